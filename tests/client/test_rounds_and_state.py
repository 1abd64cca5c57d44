"""A program knows its round, ends with the shared model, and keeps its state."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import numpy as np
import pytest
import torch

import shoal
from shoal.client.site_state import FOLDER, SiteState
from shoal.training.rounds import RoundOrder, RunPosition
from shoal.training.worker.program_restarts import restarts
from shoal.training.worker.program_session import ProgramConfig, ProgramSession
from shoal.training.worker.program_states import NEWEST_KEPT, ProgramStates

pytestmark = pytest.mark.timeout(60)
FINAL = 42.0


@contextmanager
def node(directory, *positions, name="w"):
    """Order a round at each position, given by its fields or its number, and then end the run."""
    config = ProgramConfig(
        directory=directory, tensors=[(name, (1,))], shard_tokens=1, example_tokens=1, batch=1
    )

    def run():
        for each in positions:
            fields = each if isinstance(each, dict) else {"round": each, "height": each - 1}
            session.position = RunPosition(rounds=9, site="b", sites=["a", "b"], **fields)
            order = RoundOrder(round=1, steps=1, tokens_done=0, tokens_per_step=1)
            session.run_round(order, np.zeros(1, np.float32), lambda: None)
        session.rebase(np.full(1, FINAL))
        session.rest()

    with closing(ProgramSession(config, lambda _: None)) as session:
        (thread := threading.Thread(target=run, daemon=True)).start()
        yield
        thread.join()


def train(directory, *, dies_in=0):
    """Run a program whose state lists its rounds; returns the state at the start of each."""
    seen = []
    with shoal.join_training(directory) as mesh:
        state = mesh.state
        state.setdefault("rounds", ["initial"])
        while not mesh.done:
            weights = mesh.receive()
            seen.append(state["rounds"][1:])
            state["rounds"].append(mesh.round)
            if mesh.round == dies_in:
                # It has saved its state, but its update has not left.
                mesh.site_state.save(mesh._state_file)
                break
            mesh.send(weights)
    return seen


def test_the_loop_trains_each_round_once_and_ends_with_the_shared_model(tmp_path):
    rounds = []
    with node(tmp_path, 1, 2, 3), shoal.join_training(tmp_path) as mesh:
        assert (mesh.round, mesh.rounds, mesh.site, mesh.sites) == (1, 9, "b", ["a", "b"])
        while not mesh.done:
            received = mesh.receive()
            rounds.append(mesh.round)
            mesh.send(sent := {"w": (array := received["w"]) + 1})
    assert rounds == [1, 2, 3] and mesh.round == 3 and mesh.restores == 0 and mesh.done
    assert sent["w"][0] == received["w"][0] == array[0] == FINAL
    assert not (tmp_path / FOLDER).exists() and not restarts(tmp_path)


def test_a_program_that_dies_continues_from_its_last_update(tmp_path):
    with node(tmp_path, 1, 2, 3):
        assert train(tmp_path, dies_in=2) == [[], [1]]
        assert train(tmp_path) == [[1], [1, 2]]
    assert restarts(tmp_path) == [2]


@pytest.mark.parametrize(
    ("positions", "last"),
    [
        ((1, 1), []),
        ((1, 2, 2), [1]),
        ((1, 2, 5), [1, 2]),
        ((1, {"round": 1, "is_ahead": True}, 2), [1, 1]),
        ((1, 2, 3, {"round": 2, "height": 4, "restores": 1, "restored_height": 1}), [1]),
        ((1, 2, 3, {"round": 4, "height": 4, "restores": 1, "restored_height": 1}), [1]),
        ((1, 2, {"round": 1, "height": 3, "restores": 1}), []),
    ],
    ids=["first", "repeated", "missed", "alone", "restored", "not rewound", "to the start"],
)
def test_the_state_matches_the_round_that_is_trained(tmp_path, positions, last):
    with node(tmp_path, *positions):
        assert train(tmp_path)[-1] == last


def test_a_change_after_send_belongs_to_its_round(tmp_path, caplog):
    seen = []
    with node(tmp_path, 1, 2, 2), shoal.join_training(tmp_path) as mesh:
        while not mesh.done:
            seen.append(mesh.state.get("last"))
            mesh.send(mesh.receive())
            mesh.state["last"] = mesh.round
    assert seen == [None, 1, 1] and caplog.text.count("changed after `send`") == 1


def test_a_program_learns_its_site_and_its_state_before_it_must_measure(tmp_path):
    with node(tmp_path, 1):
        train(tmp_path)
    config = ProgramConfig(
        directory=tmp_path, tensors=[("w", (1,))], shard_tokens=1, example_tokens=1, batch=1
    )
    with closing(ProgramSession(config, lambda _: None)) as session, ThreadPoolExecutor() as pool:
        session.position = RunPosition(round=2, site="north")
        session.rebase(np.zeros(1))
        score = pool.submit(lambda: (session.measure(lambda: None), session.rest())[0])
        with shoal.join_training(tmp_path, measure=lambda _: data + len(mesh.state)) as mesh:
            data = len(mesh.site)
            assert mesh.done
    assert score.result().means == {"loss": 6}


def test_only_states_that_a_restore_can_need_are_kept(tmp_path):
    (tmp_path / FOLDER).mkdir()
    (tmp_path / "checkpoints/25").mkdir(parents=True)
    states = ProgramStates(tmp_path, 10, 2)
    for height in range(60):
        files = states.files_for(RunPosition(round=height + 1, height=height))
        (tmp_path / FOLDER / files.save).touch()
        assert not files.has_gap
    assert len([*(tmp_path / FOLDER).iterdir()]) == 3 + NEWEST_KEPT + 1

    def restored(number, to):
        return states.files_for(
            RunPosition(round=to + 1, height=70, restores=number, restored_height=to)
        )

    assert restored(1, 40) == ("40-40-39-0", "41-41-70-1", False)
    assert restored(2, 30) == ("25-25-24-0", "26-31-70-2", True)


def test_values_come_back_with_their_types(tmp_path):
    module = torch.nn.Linear(2, 1)
    optimizer = torch.optim.Adam(module.parameters())
    module(torch.ones(2)).sum().backward()
    optimizer.step()
    plain = {"none": None, 3: (1, [2.5, "text", True]), "bytes": b"\0\1", "inf": float("inf")}
    saved, loaded = SiteState(tmp_path), SiteState(tmp_path)
    saved.values |= {
        "plain": plain,
        "optimizer": optimizer.state_dict(),
        "half": torch.tensor([1.5], dtype=torch.bfloat16),
        "counts": np.arange(6).reshape(2, 3).T,
        "scalar": np.float32(2),
    }
    assert saved.save("file") and loaded.load("file")
    values = loaded.values
    assert values["plain"] == plain and type(values["scalar"]) is np.float32
    assert values["optimizer"]["param_groups"] == optimizer.state_dict()["param_groups"]
    torch.testing.assert_close(values["optimizer"]["state"], optimizer.state_dict()["state"])
    torch.testing.assert_close(values["half"], saved.values["half"])
    np.testing.assert_array_equal(values["counts"], saved.values["counts"], strict=True)


@pytest.mark.parametrize("value", [object(), {1}, np.array([None])], ids=["object", "set", "array"])
def test_a_value_that_would_need_pickle_stops_the_update(tmp_path, value):
    with node(tmp_path, 1), shoal.join_training(tmp_path) as mesh:
        mesh.state["bad"] = value
        with pytest.raises(TypeError, match=r"mesh\.state cannot hold"):
            mesh.send(mesh.receive())
        mesh.state.clear()
        mesh.send(mesh.receive())


class Personal(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.w, self.head = torch.nn.Parameter(torch.ones(1)), torch.nn.Parameter(torch.zeros(1))


def test_a_module_gets_its_local_tensors_back(tmp_path):
    seen = []

    def program(rounds):
        module = Personal()
        with shoal.join_training(tmp_path, module, local="head") as mesh:
            for _ in range(rounds):
                seen.append((mesh.round, module.head.item(), mesh.state.get("count", 0)))
                module.head.data += 1
                mesh.state["count"] = mesh.state.get("count", 0) + 1
                mesh.step()
        return module

    with node(tmp_path, 1, 1, 2, 3, 3):
        program(3)
        program(2)
        assert program(0).head.item() == 3
    assert seen == [(1, 0, 0), (1, 0, 0), (2, 1, 1), (3, 2, 2), (3, 2, 2)]


def test_changed_integers_are_named_once_but_counters_are_not(tmp_path, caplog):
    integers = {name: np.zeros((), np.int64) for name in ("n", "bn.num_batches_tracked", "same")}
    weights = {"dense/kernel:0": np.zeros(1, np.float32), **integers}
    (directory,) = shoal.create_mesh(tmp_path / "mesh", weights, host="127.0.0.1")
    with node(directory, 1, 2, name="dense/kernel:0"), shoal.join_training(directory) as mesh:
        while not mesh.done:
            mesh.send(mesh.receive() | {"n": 30, "bn.num_batches_tracked": 5, "same": 0})
    (message,) = [each for each in caplog.messages if "is not sent" in each]
    assert "changed n," in message and "mesh.sum" in message


def test_a_module_is_told_of_an_integer_buffer_that_it_changes(tmp_path, caplog):
    module = Personal()
    module.register_buffer("sizes", torch.zeros(2, dtype=torch.long))
    (directory,) = shoal.create_mesh(tmp_path / "mesh", module, host="127.0.0.1", local="head")
    with node(directory, 1, 2), shoal.join_training(directory, module) as mesh:
        while not mesh.done:
            module.sizes += 1
            mesh.step()
    assert caplog.text.count("has changed sizes") == 1
