"""Two members learn a task of transformers without any code, and are compared with each alone.

    python examples/tasks/run.py [--directory DIR] classifier [-- OPTIONS OF shoal init]

The mesh takes `shoal init` and `shoal run`, nothing else. Alone, a member makes as many steps on
its own data, and nothing is compressed. Printed is a line of JSON, with the metric on the held-out
examples of the first and of the second member.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import samples  # type: ignore[import-not-found]
import transformers

from shoal.node.common.free_ports import free_ports
from shoal.node.daemon.daemon import worker_configuration
from shoal.node.settings.node_settings import load_settings
from shoal.node.settings.run_length import schedule
from shoal.node.storage.checkpoint_dirs import chosen_checkpoint, newest_checkpoint
from shoal.node.storage.checkpoints import model_file
from shoal.node.storage.genesis import load_genesis
from shoal.node.telemetry.run_store import read_run, runs_of
from shoal.training.kinds.media import sound
from shoal.training.local_steps import LocalTrainer, Schedule
from shoal.training.session import SessionConfig, TrainingSession
from shoal.training.weights_file import read_weights

# The model, and what is compared.
EXAMPLES = {
    "classifier": ("distilbert/distilbert-base-uncased", "accuracy"),
    "tagger": ("distilbert/distilbert-base-uncased", "f1"),
    "translator": ("google/flan-t5-small", "chrf"),
    "speech": ("openai/whisper-tiny", "wer"),
    "images": ("google/vit-base-patch16-224", "accuracy"),
}


def shoal(*words: object) -> list[str]:
    """A command line of Shoal's."""
    return [sys.executable, "-m", "shoal.node", *map(str, words)]


def together(place: Path, model: str, data: Path, options: Sequence[str]) -> list[Path]:
    """Found a mesh of two, and run it to its end; returns the nodes."""
    founding = shoal(
        "init",
        place,
        "--nodes",
        2,
        "--port",
        free_ports(2)[0],
        "--model",
        model,
        "--data",
        data,
        *options,
    )
    subprocess.run(founding, check=True, stdout=sys.stderr)
    nodes = [place / "node0", place / "node1"]
    with ExitStack() as stack:
        members = []
        for node in nodes:
            log = stack.enter_context(node.with_suffix(".log").open("w"))
            members.append(
                subprocess.Popen(shoal("run", node, "--until-done"), stdout=log, stderr=log)
            )
            stack.callback(members[-1].terminate)
        if any(member.wait() for member in members):
            raise SystemExit(f"a member has failed; see {place}")
    return nodes


def compared(nodes: Sequence[Path], metric: str, *, with_alone: bool) -> dict[str, Any]:
    """Measure the model before, the mesh's, and those of the members alone."""
    genesis, anchor, _ = load_genesis(nodes[0] / "genesis")
    config = SessionConfig.from_json(worker_configuration(load_settings(nodes[0]), genesis))
    session = TrainingSession(config)
    sources: list[Any] = [session.read(load_settings(node).train.data) for node in nodes]

    def measured(weights: Any) -> list[float]:
        return [round(session.evaluate(weights, each)[metric], 2) for each in sources]

    best = model_file(chosen_checkpoint(nodes[0]))
    found = {
        "before": measured(anchor.to_weights()),
        "together": measured(read_weights(best, session.model)),
    }
    for node, source in zip(nodes, sources, strict=True) if with_alone else ():
        steps = sum(each.steps for each in read_run(runs_of(node)[-1]).rounds)
        rates: dict[str, Any] = schedule(genesis.parameters, steps)
        session.model.flat.copy_(anchor.to_weights())
        trainer = LocalTrainer(
            session.model,
            source,
            Schedule(**rates),
            batch=config.batch,
            sequence=1,
            weight_decay=config.weight_decay,
            seed=0,
        )
        for step in range(steps):
            trainer.step(round=1, step=step, tokens=step)
        found[f"{node.name}_alone"] = measured(session.model.flat.clone())
    given = sources[1].held_out[0].given
    return {**found, "asked": str(given), "answer": opened(nodes[0], genesis.kind, given)}


def opened(node: Path, task: Any, given: Any) -> str:
    """What transformers by itself makes of the best checkpoint."""
    place = chosen_checkpoint(node)
    if (place / "adapter_config.json").exists():
        place = node / "whole"
        subprocess.run(
            shoal("export", node, "--transformers", place), check=True, stdout=sys.stderr
        )
    if task == "text2text-generation":
        # transformers 5 has no pipeline for it.
        tokenizer: Any = transformers.AutoTokenizer.from_pretrained(place)
        model = transformers.AutoModelForSeq2SeqLM.from_pretrained(place)
        written = model.generate(**tokenizer(given, return_tensors="pt"), max_new_tokens=40)
        return str(tokenizer.decode(written[0], skip_special_tokens=True))
    asked = sound(given, 16_000, 30) if str(given).endswith(".wav") else str(given)
    answer = transformers.pipeline(task, str(place))(asked)
    return str(answer[:1] if isinstance(answer, list) else answer)


def main() -> None:
    """See the top of this file."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("example", choices=EXAMPLES)
    parser.add_argument("options", nargs="*")
    parser.add_argument("--directory", type=Path, help="where to keep everything; default: nowhere")
    parser.add_argument("--together-only", action="store_true")
    given = parser.parse_args()
    model, metric = EXAMPLES[given.example]
    with tempfile.TemporaryDirectory() as temporary:
        (place := given.directory or Path(temporary)).mkdir(parents=True, exist_ok=True)
        first, _ = (getattr(samples, given.example)(place, member) for member in (0, 1))
        data, began = first.with_name(first.name.replace("0", "{index}")), time.monotonic()
        nodes = together(place / "mesh", f"hub:{model}", data, given.options)
        sent = read_run(runs_of(nodes[0])[-1]).rounds[-1].sent_bytes
        line = {
            "minutes": round((time.monotonic() - began) / 60, 1),
            "sent_mb": round(sum(sent.values()) / 1e6, 1),
            "checkpoints": int(newest_checkpoint(nodes[0]).name),
            "metric": metric,
        }
        print(json.dumps(line | compared(nodes, metric, with_alone=not given.together_only)))


if __name__ == "__main__":
    main()
