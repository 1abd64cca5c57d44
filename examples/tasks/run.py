"""Two members train a built-in task without any code, and are compared with each training alone.

    python examples/tasks/run.py [--directory DIR] classifier [-- OPTIONS OF shoal init]

The mesh needs only `shoal init` and `shoal run`. Alone, a member takes the same number of steps on
its own data, without compression. Prints one JSON line with the metric on each member's held-out
examples.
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
from shoal.node.storage.checkpoint_dirs import chosen_checkpoint, newest_checkpoint
from shoal.node.storage.checkpoints import model_file
from shoal.node.storage.genesis import load_genesis
from shoal.node.telemetry.run_store import read_run, runs_of
from shoal.recipe.next_round import schedule
from shoal.training.data.media import sound
from shoal.training.models.weights_file import read_weights
from shoal.training.optim.local_steps import LocalTrainer
from shoal.training.optim.schedule import Schedule
from shoal.training.session import TrainingSession
from shoal.training.settings import SessionConfig

# The model and the metric of each example.
EXAMPLES = {
    "classifier": ("distilbert/distilbert-base-uncased", "accuracy"),
    "tagger": ("distilbert/distilbert-base-uncased", "f1"),
    "translator": ("google/flan-t5-small", "chrf"),
    "speech": ("openai/whisper-tiny", "wer"),
    "images": ("google/vit-base-patch16-224", "accuracy"),
}


def shoal(*words: object) -> list[str]:
    """Return the command line for a Shoal command."""
    return [sys.executable, "-m", "shoal.node", *map(str, words)]


def together(place: Path, model: str, data: Path, options: Sequence[str]) -> list[Path]:
    """Create a mesh of two, run it to completion and return the nodes."""
    init = shoal(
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
    subprocess.run(init, check=True, stdout=sys.stderr)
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
    """Evaluate the initial model, the mesh's model, and each member's model trained alone."""
    genesis, anchor, _ = load_genesis(nodes[0] / "genesis")
    config = SessionConfig.from_json(worker_configuration(load_settings(nodes[0]), genesis))
    session = TrainingSession(config)
    sources: list[Any] = [session.workload.read(load_settings(node).train.data) for node in nodes]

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
            session.workload.prepare(session.model, source).sampler,
            Schedule(**rates),
            weight_decay=config.weight_decay,
            seed=0,
        )
        for step in range(steps):
            trainer.step(round=1, step=step, tokens=step)
        found[f"{node.name}_alone"] = measured(session.model.flat.clone())
    sample = sources[1].held_out[0].inputs
    return {
        **found,
        "asked": str(sample),
        "answer": opened(nodes[0], genesis.workload.task, sample),
    }


def opened(node: Path, task: Any, sample: Any) -> str:
    """Load the best checkpoint with plain Transformers and return its prediction."""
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
        generated = model.generate(**tokenizer(sample, return_tensors="pt"), max_new_tokens=40)
        return str(tokenizer.decode(generated[0], skip_special_tokens=True))
    inputs = sound(sample, 16_000, 30) if str(sample).endswith(".wav") else str(sample)
    answer = transformers.pipeline(task, str(place))(inputs)
    return str(answer[:1] if isinstance(answer, list) else answer)


def main() -> None:
    """Run the example."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("example", choices=EXAMPLES)
    parser.add_argument("options", nargs="*")
    parser.add_argument(
        "--directory",
        type=Path,
        help="directory in which to keep the results; default: a temporary one",
    )
    parser.add_argument("--together-only", action="store_true")
    args = parser.parse_args()
    model, metric = EXAMPLES[args.example]
    with tempfile.TemporaryDirectory() as temporary:
        (place := args.directory or Path(temporary)).mkdir(parents=True, exist_ok=True)
        first, _ = (getattr(samples, args.example)(place, member) for member in (0, 1))
        data, began = first.with_name(first.name.replace("0", "{index}")), time.monotonic()
        nodes = together(place / "mesh", f"hub:{model}", data, args.options)
        sent = read_run(runs_of(nodes[0])[-1]).rounds[-1].sent_bytes
        line = {
            "minutes": round((time.monotonic() - began) / 60, 1),
            "sent_mb": round(sum(sent.values()) / 1e6, 1),
            "checkpoints": int(newest_checkpoint(nodes[0]).name),
            "metric": metric,
        }
        print(json.dumps(line | compared(nodes, metric, with_alone=not args.together_only)))


if __name__ == "__main__":
    main()
