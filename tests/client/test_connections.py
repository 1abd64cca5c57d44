"""Ordinary programs connect, and no program waits without a message."""

import multiprocessing
import threading
import time

import pytest
import torch

import shoal
from shoal.client import arrays
from tests.client.fake_node import fake_node

pytestmark = pytest.mark.timeout(60)
WEIGHTS = {"weight": torch.ones(2, 3), "bias": torch.ones(2)}


def wait_for(caplog, text):
    while text not in caplog.text:
        time.sleep(0.01)


@pytest.mark.parametrize("end", ["closed", "killed"])
def test_a_forked_process_does_not_keep_the_connection(tmp_path, end):
    with fake_node(tmp_path, WEIGHTS):
        first = shoal.join_training(tmp_path)
        worker = multiprocessing.get_context("fork").Process(target=time.sleep, args=(100,))
        worker.start()
        try:
            # The system closes the socket of a killed program without shutting it down.
            first.close() if end == "closed" else first._channel.socket.close()
            with shoal.join_training(tmp_path) as second:
                assert second.receive().keys() == WEIGHTS.keys()
        finally:
            worker.kill()
            worker.join()


@pytest.mark.parametrize("with_module", [False, True])
def test_joining_again_replaces_an_abandoned_connection(tmp_path, with_module):
    module = torch.nn.Linear(3, 2)
    with fake_node(tmp_path, WEIGHTS, steps=1) as deltas:
        abandoned = shoal.join_training(tmp_path, *[module][:with_module])
        with shoal.join_training(tmp_path, module) as mesh:
            mesh.step()
        with pytest.raises(ValueError, match="replaced by a later call"):
            abandoned.step() if with_module else abandoned.receive()
    assert len(deltas) == 1 and not module._forward_hooks


def test_a_second_program_is_told_why_it_waits(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(arrays, "WARN_AFTER_S", 0.05)
    second = threading.Thread(target=lambda: shoal.join_training(tmp_path).close(), daemon=True)
    with fake_node(tmp_path, WEIGHTS):
        with shoal.join_training(tmp_path):
            second.start()
            wait_for(caplog, "another program is connected")
        second.join()


def test_a_program_is_told_that_its_node_sends_no_weights(tmp_path, caplog, monkeypatch):
    from shoal.client.ipc import ProgramServer

    monkeypatch.setattr(arrays, "WARN_IDLE_AFTER_S", 0.05)
    server = ProgramServer(tmp_path, {"tensors": [["bias", [2]]]}, 2)
    with shoal.join_training(tmp_path) as mesh:
        program = threading.Thread(target=mesh.receive, daemon=True)
        program.start()
        wait_for(caplog, "waiting for weights from the node")
        server.set_done(True)
        program.join()
    server.close()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("rows", "collate", "examples"),
    [
        (["a text"] * 5, None, 5),
        ([("a question", "an answer")] * 6, None, 6),
        ([{"text": "a text"}] * 6, None, 6),
        ([object()] * 6, list, 6),
        ([("a text", 1)] * 5, None, 5),
    ],
    ids=["texts", "pairs", "dictionaries", "objects", "labelled"],
)
def test_lightning_counts_batches_without_tensors(tmp_path, rows, collate, examples):
    lightning = pytest.importorskip("lightning")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.bias = torch.nn.Parameter(torch.ones(2))

        def training_step(self, batch, index):
            return self.bias.sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    module = Module()
    with fake_node(tmp_path, module.state_dict()) as deltas:
        lightning.Trainer(
            max_epochs=1,
            callbacks=[shoal.LightningCallback(tmp_path)],
            accelerator="cpu",
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
        ).fit(module, torch.utils.data.DataLoader(rows, batch_size=3, collate_fn=collate))
    assert [report.tokens for report in deltas.reports] == [examples]
