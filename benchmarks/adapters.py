"""Quality of LoRA on the top layers only, compared with all layers. Prints JSON lines.

    python -m benchmarks.adapters MODEL [--texts facts style pages] [--last 8] [--seconds 90]
        [--rates 0.001] [--batch 2]

MODEL is a `save_pretrained` directory. On each dataset, adapters on all layers and adapters on the
top layers are trained for the same CPU time. The loss is in nats per token on held-out data of the
same kind: paraphrased facts, other questions in the same style, or other pages.
"""

import argparse
import json
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import torch

from shoal.recipe.recipe import Recipe
from shoal.training.lm.build import outline
from shoal.training.lm.corpus import Corpus
from shoal.training.lm.plan import plan_adapters, with_tokenizer
from shoal.training.models.config import as_trained
from shoal.training.models.inspection import layers_of
from shoal.training.rounds import RoundOrder
from shoal.training.session import TrainingSession
from shoal.training.settings import SessionConfig
from shoal.training.workload import ModelRequest

RANK = 8
SEQUENCE = 128
# Steps between two checks of the time.
ROUND = 4
THINGS = (
    *("rake", "ladder", "drill", "tent", "kayak", "projector", "trailer", "loom", "anvil"),
    *("wheelbarrow", "telescope", "megaphone", "bicycle", "sledge", "printer", "tripod", "saw"),
    *("oven", "kettle", "canoe"),
)
PLACES = ("the cellar", "the yard", "room 3", "the attic", "the garage", "the kitchen", "shelf A")
NAMES = ("Ana", "Bo", "Cem", "Dia", "Eli")
PAGES = Path(__file__).parents[1] / "docs" / "design"
Text = Sequence[Mapping[str, Any]]


def conversation(question: str, answer: str) -> dict[str, Any]:
    """One row of a file of conversations."""
    return {"prompt": question, "completion": answer}


def facts() -> tuple[Text, Text]:
    """Return facts about tools (place, price, expert) to train on, and paraphrases to test on."""
    train, test = [], []
    for number, thing in enumerate(THINGS):
        place, name = PLACES[number * 5 % 7], NAMES[number * 3 % 5]
        where, price = f"The {thing} is in {place}.", f"{2 + number * 7 % 37} euros a day."
        train += [
            conversation(f"Where is the {thing}?", where),
            conversation(f"I need the {thing}, where do I find it?", where),
            conversation(f"What does the {thing} cost a day?", price),
            conversation(f"Price of the {thing}?", price),
            conversation(f"Who explains the {thing}?", f"{name} does."),
        ]
        test += [
            conversation(f"Can you tell me where the {thing} is kept?", where),
            conversation(f"How much is the {thing} for one day?", price),
        ]
    return train, test


def style() -> tuple[Text, Text]:
    """Return sums answered in a sailor's style to train on, and other questions to test on."""
    numbers = range(2, 11)
    answers = [(f"What is {a} plus {b}?", f"That is {a + b}.") for a in numbers for b in numbers]
    others = [(f"Which number comes after {a}?", f"After {a} comes {a + 1}.") for a in range(20)]
    train, test = (
        [conversation(question, f"Ahoy! {answer} Fair winds!") for question, answer in pairs]
        for pairs in (answers, others)
    )
    return train, test


def pages() -> tuple[Text, Text]:
    """Return prose that is longer than a sequence."""
    found = [{"text": page.read_text(encoding="utf-8")} for page in sorted(PAGES.glob("*.md"))]
    return found[2:8], found[1:2]


TEXTS = {"facts": facts, "style": style, "pages": pages}


def layer_count(model: Path) -> int:
    """Return the number of a pretrained model's hidden layers."""
    config = json.loads((model / "config.json").read_text(encoding="utf-8"))
    return len([*layers_of(outline(as_trained(config)))])


def tuning(
    model: Path,
    text: Text,
    place: Path,
    *,
    last: int | None,
    by_epochs: bool = False,
    **settings: Any,
) -> TrainingSession:
    """Set up LoRA training of the top `last` layers, or all if None, as a node does."""
    config = json.loads((model / "config.json").read_text(encoding="utf-8"))
    config, _, files = with_tokenizer(config, model)
    layers = None if last is None else [*range(layer_count(model))][-last:]
    table = {"rank": RANK, "alpha": 2 * RANK, "layers": layers}
    request = ModelRequest(base=model, base_name=model.name, lora=table)
    for name, content in files.items():
        (place / name).write_bytes(content)
    return TrainingSession(
        SessionConfig(
            model=config,
            recipe=Recipe(fine_tunes=by_epochs),
            data=written(text, place / "train.jsonl"),
            lora=plan_adapters(request, outline(config), masked=False),
            base=str(model),
            tokenizer=str(place),
            device="cpu",
            sequence=SEQUENCE,
            warmup_tokens=0,
            schedule_tokens=1 << 50,
            **settings,
        )
    )


def written(text: Text, path: Path) -> str:
    """Write rows as a file of data."""
    path.write_text("".join(json.dumps(row) + "\n" for row in text), encoding="utf-8")
    return str(path)


def run(
    session: TrainingSession, test: Corpus, *, seconds: float, steps: int
) -> Iterator[tuple[int, float]]:
    """Train for `seconds` of CPU time, and yield the step count and the loss at the end.

    The same is yielded earlier after `steps` steps, which may be 0.
    """
    session.rebase(session.model.flat.clone())
    delta = torch.empty(session.parameters)
    steps_done, spent = 0, 0.0
    if not steps:
        yield 0, session.evaluate(session.model.flat.clone(), test)["loss"]
    while spent < seconds:
        order = RoundOrder(round=steps_done, steps=ROUND, tokens_done=0, tokens_per_step=0)
        began = time.process_time()
        session.run_round(order, delta, lambda: None)
        spent += time.process_time() - began
        steps_done += ROUND
        if steps_done == steps or spent >= seconds:
            yield steps_done, session.evaluate(session.model.flat.clone(), test)["loss"]


def compare(model: Path, name: str, last: int | None, steps: int, **options: Any) -> dict[str, Any]:
    """Train adapters on the top `last` layers, or all if None, on one dataset."""
    train, test = TEXTS[name]()
    seconds = options.pop("seconds")
    with tempfile.TemporaryDirectory() as directory:
        place = Path(directory)
        session = tuning(model, train, place, last=last, **options)
        read = session.workload.read(written(test, place / "test.jsonl"))
        assert isinstance(read, Corpus) and read.marks is not None
        held_out = replace(read, held_out=read.train, marks=(read.marks[0], read.marks[0]))
        found = list(run(session, held_out, seconds=seconds, steps=steps))
    (equal_steps, at_equal_steps), (steps_done, at_equal_time) = found[0], found[-1]
    return {
        "model": model.name,
        "text": name,
        "layers": "all" if last is None else last,
        "learning_rate": options["learning_rate"],
        "steps": steps_done,
        "loss": round(at_equal_time, 3),
        f"loss_after_{equal_steps}_steps": round(at_equal_steps, 3),
    }


def main() -> None:
    """Print one line for each text, choice of layers and learning rate."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("model", type=Path)
    parser.add_argument("--texts", nargs="+", choices=TEXTS, default=[*TEXTS])
    parser.add_argument(
        "--last", nargs="+", type=int, default=[8], help="numbers of top layers to adapt"
    )
    parser.add_argument("--seconds", type=float, default=90.0)
    parser.add_argument("--rates", nargs="+", type=float, default=[1e-3])
    parser.add_argument("--batch", type=int, default=2, help="sequences of 128 tokens per step")
    options = parser.parse_args()
    torch.set_num_threads(1)
    for name in options.texts:
        steps = 0
        for last, rate in product((None, *options.last), options.rates):
            found = compare(
                options.model,
                name,
                last,
                steps,
                seconds=options.seconds,
                learning_rate=rate,
                batch=options.batch,
            )
            steps = steps or found["steps"]
            print(json.dumps(found), flush=True)


if __name__ == "__main__":
    main()
