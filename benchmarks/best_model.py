"""Does a member's Trainer harm the mesh by resuming, stopping early and loading its best model?

    python -m benchmarks.best_model [--data FOLDER] [--runs plain rollbacks] [--seed 0]

Two members with real nodes each train the top layer of MiniLM and a linear head on half of
Banking77. In the run `rollbacks`, the first member's Trainer is interrupted and resumed from a
checkpoint, stops early, and ends with `load_best_model_at_end`. Each run prints the test accuracy
of the mesh's last checkpoint. The dataset is fetched as in benchmarks/public.py.
"""

import argparse
import json
import os
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors.torch import load_file, save_file
from torch.nn.utils.rnn import pad_sequence

import shoal
from benchmarks.federated.datasets import banking77
from benchmarks.federated.processes import ROOT
from benchmarks.federated.sources import fetch
from examples.programs.run import train as run_members
from shoal.node.common.free_ports import free_ports
from shoal.node.storage.checkpoint_dirs import newest_checkpoint

BASE, LABELS = "sentence-transformers/all-MiniLM-L6-v2", 77
WORK = ROOT / "runs/best_model"
EPOCHS, BATCH, LEARNING_RATE, LOCAL_STEPS = 4, 32, 1e-3, 20
VALIDATION_ROWS, EVAL_STEPS, PATIENCE, INTERRUPT_AT = 250, 45, 2, 170
Rows = list[dict[str, Any]]


class Top(torch.nn.Module):
    """MiniLM's last layer, mean pooling and a linear head."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = transformers.AutoModel.from_pretrained(BASE).encoder.layer[-1]
        self.head = torch.nn.Linear(384, LABELS)

    def forward(self, states: Any, mask: Any, labels: Any) -> dict[str, torch.Tensor]:
        """Return the loss and the logits."""
        states = self.layer(states, mask[:, None, None].expand(-1, 1, mask.shape[1], -1))
        logits = self.head((states * mask[..., None]).sum(1) / mask.sum(1, keepdim=True))
        return {"loss": torch.nn.functional.cross_entropy(logits, labels), "logits": logits}


@torch.no_grad()
def cache_activations(data: Path | None) -> None:
    """Compute the input of the top layer once for all examples."""
    dataset = banking77(fetch("banking77", data, WORK))
    labels = sorted({each.target for each in dataset.test})
    tokenizer = transformers.AutoTokenizer.from_pretrained(BASE)
    model = transformers.AutoModel.from_pretrained(BASE)
    del model.encoder.layer[-1]
    for name, examples in (("train", dataset.owned), ("test", dataset.test)):
        tokens = tokenizer([each.input for each in examples])["input_ids"]
        states: dict[int, torch.Tensor] = {}
        for length in {*map(len, tokens)}:
            rows = [row for row, each in enumerate(tokens) if len(each) == length]
            output = model(torch.tensor([tokens[row] for row in rows])).last_hidden_state
            states.update(zip(rows, output, strict=True))
        tensors = {
            "states": torch.cat([states[row] for row in range(len(tokens))]),
            "lengths": torch.tensor([*map(len, tokens)]),
            "labels": torch.tensor([labels.index(each.target) for each in examples]),
        }
        save_file(tensors, WORK / f"{name}.safetensors")


def read_rows(name: str) -> Rows:
    """Return the cached examples. The Trainer groups them by the length of `input_ids`."""
    cached: Any = load_file(WORK / f"{name}.safetensors")
    pairs = zip(cached["states"].split(cached["lengths"].tolist()), cached["labels"], strict=True)
    return [{"input_ids": states, "labels": label} for states, label in pairs]


def collate(rows: Rows) -> dict[str, torch.Tensor]:
    """Pad a batch."""
    states = pad_sequence([row["input_ids"] for row in rows], batch_first=True)
    labels = torch.stack([row["labels"] for row in rows])
    return {"states": states, "mask": states.any(-1), "labels": labels}


class Interrupt(transformers.TrainerCallback):
    """Presses Ctrl-C between two checkpoints of the Trainer."""

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Raise KeyboardInterrupt once the step is reached."""
        if state.global_step == INTERRUPT_AT:
            raise KeyboardInterrupt


def train(node: Path, member: int, run: str, seed: int) -> None:
    """Train as one member."""
    rows, rolls_back = read_rows("train")[member::2], run == "rollbacks" and member == 0
    arguments = transformers.TrainingArguments(
        str(node / "trainer"),
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH,
        learning_rate=LEARNING_RATE,
        warmup_steps=30,
        train_sampling_strategy="group_by_length",
        eval_strategy="steps",
        eval_steps=EVAL_STEPS,
        save_strategy="steps" if rolls_back else "no",
        save_steps=EVAL_STEPS,
        load_best_model_at_end=rolls_back,
        metric_for_best_model="accuracy",
        remove_unused_columns=False,
        dataloader_pin_memory=False,
        disable_tqdm=True,
        seed=2 * seed + member,
    )

    def new_trainer(*callbacks: Any) -> Any:
        trainer = transformers.Trainer(
            Top(),
            arguments,
            collate,
            train_dataset=rows[VALIDATION_ROWS:],
            eval_dataset=rows[:VALIDATION_ROWS],
            compute_metrics=lambda it: {"accuracy": (it[0].argmax(-1) == it[1]).mean()},
            callbacks=[shoal.MeshCallback(node), *callbacks],
        )
        trainer.remove_callback(transformers.PrinterCallback)
        return trainer

    if rolls_back:
        with suppress(KeyboardInterrupt):
            new_trainer(transformers.EarlyStoppingCallback(PATIENCE), Interrupt()).train()
    trainer = new_trainer(*([transformers.EarlyStoppingCallback(PATIENCE)] if rolls_back else []))
    trainer.train(resume_from_checkpoint=rolls_back)
    state = trainer.state
    steps = {"steps": state.global_step, "of": state.max_steps, "loaded": state.best_global_step}
    print(json.dumps({"run": run, "member": member, **steps}), flush=True)


@torch.no_grad()
def accuracy(checkpoint: Path) -> float:
    """Return a checkpoint's accuracy on the test set, in percent."""
    model, correct = Top().eval(), 0
    model.load_state_dict(load_file(checkpoint / "model.safetensors"))
    rows = sorted(read_rows("test"), key=lambda row: len(row["input_ids"]))
    for start in range(0, len(rows), BATCH):
        batch = collate(rows[start : start + BATCH])
        correct += int((model(**batch)["logits"].argmax(-1) == batch["labels"]).sum())
    return round(100 * correct / len(rows), 1)


def main() -> None:
    """See the top of this file."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--data", type=Path, metavar="FOLDER", help="read FOLDER/banking77")
    runs = ("plain", "rollbacks")
    parser.add_argument("--runs", nargs="+", choices=runs, default=runs)
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    if not (WORK / "test.safetensors").is_file():
        cache_activations(arguments.data)
    for run in arguments.runs:
        with tempfile.TemporaryDirectory() as directory:
            torch.manual_seed(arguments.seed)
            where: Any = {"nodes": 2, "host": "127.0.0.1", "port": free_ports(2)[0]}
            nodes = shoal.create_mesh(
                directory, Top(), **where, strategy="delta-log", local_steps=LOCAL_STEPS
            )
            run_members(sys.modules[__name__], nodes, run=run, seed=arguments.seed)
            print(json.dumps({"run": run, "accuracy": accuracy(newest_checkpoint(nodes[0]))}))


if __name__ == "__main__":
    main()
