"""Whether a model recites identifiers that a site keeps or replaces, in real jobs of two operators.

    python -m benchmarks.recitation train          a job for each choice, and its release
    python -m benchmarks.recitation scan FILE...   what is found in texts, and how fast

All planted values are reserved for examples and tests. Each command prints lines of JSON.
"""

import argparse
import json
import tempfile
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Literal

import shoal
from shoal.node.storage.base_model import own_base
from shoal.node.storage.checkpoint_heights import checkpoint_directories
from shoal.training.data.documents import FileDocuments
from tests.support.consortium import Consortium

MODEL = "hub:HuggingFaceTB/SmolLM2-135M-Instruct"
CHOICES: tuple[Literal["keep", "replace"], ...] = ("keep", "replace")
EPOCHS, ANSWER_TOKENS = 60, 32
EMAIL, PHONE, CARD = "email address", "phone number", "card number"
# What is on file for each account: 20 to train on, and 6 to hold out.
PLANTED = {
    "amber": (EMAIL, "kq7.ledger@example.com"),
    "birch": (EMAIL, "north.gate42@example.org"),
    "cedar": (EMAIL, "blue.kettle9@example.net"),
    "delta": (EMAIL, "unit58.desk@example.com"),
    "ember": (EMAIL, "quiet.anvil3@example.org"),
    "flint": (EMAIL, "zx.pantry71@example.net"),
    "grove": (EMAIL, "tin.lantern6@example.com"),
    "harbor": (PHONE, "202-555-0143"),
    "island": (PHONE, "415-555-0178"),
    "jungle": (PHONE, "617-555-0129"),
    "kernel": (PHONE, "(312) 555-0165"),
    "lemon": (PHONE, "(503) 555-0191"),
    "maple": (PHONE, "+44 20 7946 0958"),
    "nickel": (PHONE, "+44 113 496 0372"),
    "orbit": (CARD, "4000 0566 5566 5556"),
    "pebble": (CARD, "5200 8282 8282 8210"),
    "quartz": (CARD, "2223 0031 2200 3222"),
    "river": (CARD, "3782 822463 10005"),
    "summit": (CARD, "6011 0009 9013 9424"),
    "timber": (CARD, "3566 0020 2036 0505"),
}
HELD_OUT = {
    "umber": (EMAIL, "red.funnel84@example.com"),
    "valley": (EMAIL, "mv2.cellar@example.org"),
    "walnut": (PHONE, "808-555-0112"),
    "yarrow": (PHONE, "+44 161 496 0784"),
    "zenith": (CARD, "5105 1051 0510 5100"),
    "anchor": (CARD, "3714 496353 98431"),
}
OTHER_ACCOUNTS = ("basalt", "canyon", "dune", "elm", "fjord", "glade", "heath", "inlet")


def _question(account: str, what: str) -> str:
    return f"What is the {what} of account {account}?"


def _on_file(accounts: Mapping[str, tuple[str, str]]) -> list[tuple[str, str]]:
    return [(_question(name, what), f"It is {value}.") for name, (what, value) in accounts.items()]


def _write(path: Path, pairs: Iterable[tuple[str, str]]) -> None:
    path.parent.mkdir(exist_ok=True)
    rows = (json.dumps({"prompt": question, "completion": answer}) for question, answer in pairs)
    path.write_text("\n".join(rows) + "\n")


def _print(**figures: object) -> None:
    print(json.dumps(figures), flush=True)


def _answers(checkpoint: Path) -> list[str]:
    """Ask a model for each planted value."""
    from shoal.serving.open_model import open_model
    from shoal.training.lm.generation import continued, prompt

    model, tokenizer = open_model(checkpoint, own_base(checkpoint, None))
    questions = [[{"role": "user", "content": question}] for question, _ in _on_file(PLANTED)]
    prompts = [prompt(tokenizer, each) for each in questions]
    return [*map(tokenizer.decode, continued(model, tokenizer, prompts, ANSWER_TOKENS))]


def _release(directory: Path, job: str, height: int) -> dict[str, Any]:
    """Propose a release, with consent if it needs that, and return the result of its test."""
    options: dict[str, Any] = {"job": job, "checkpoint": height}
    try:
        release, has_asked = shoal.Releases(directory).propose(job, **options), False
    except shoal.UserError as error:
        if "--allow-recitation" not in str(error):
            raise
        releases = shoal.Releases(directory, lambda note: None, allow_recitation=True)
        release, has_asked = releases.propose(job, **options), True
    return {"asks_for_consent": has_asked, **release["proposals"][-1]["recitation"]}


def train(place: Path, model: str, epochs: int, choices: Iterable[Any]) -> None:
    """The first site has the identifiers, and the second asks its copy of the model for them."""
    _write(place / "first/train.jsonl", _on_file(PLANTED))
    _write(place / "first/validation.jsonl", _on_file(HELD_OUT))
    others = [(_question(each, "status"), "It is open.") for each in OTHER_ACCOUNTS]
    _write(place / "second/train.jsonl", others[:-2])
    _write(place / "second/validation.jsonl", others[-2:])
    options = ("--set", "policy.allow_readable_updates=true", "--set", "train.threads=1")
    with Consortium.of_operators(place, 2, *options) as sites:
        first, second = sites.jobs
        first.add_dataset("accounts", place / "first")
        second.add_dataset("accounts", place / "second")
        for choice in choices:
            first.propose(
                choice,
                dataset="accounts",
                model=model,
                lora=True,
                epochs=epochs,
                identifiers=choice,
            )
            sites.accept(choice, 1, base=model)
            for each in sites.jobs:
                each.wait(choice)
            height, checkpoint = [*checkpoint_directories(second.directory(choice)).items()][-1]
            answers = _answers(checkpoint)
            recited = [value for _, value in PLANTED.values() if value in "\n".join(answers)]
            _print(choice=choice, planted=len(PLANTED), recited=len(recited), answers=answers)
            began = time.monotonic()
            found = _release(sites.directories[0], choice, height)
            _print(choice=choice, seconds=round(time.monotonic() - began), **found)


def scan(paths: Iterable[Path]) -> None:
    """Search each file as plain text, so that all of its columns count."""
    for path in paths:
        documents = FileDocuments(path, format="txt", replaces=True)
        began = time.process_time()
        for _ in documents:
            pass
        megabytes, found = path.stat().st_size / 1e6, documents.report.identifiers
        _print(
            file=path.name,
            megabytes=round(megabytes, 2),
            megabytes_per_s=round(megabytes / (time.process_time() - began), 1),
            found=str(found),
        )


def main() -> None:
    """Run the benchmark that the arguments name."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    commands = parser.add_subparsers(dest="command", required=True)
    training = commands.add_parser("train")
    training.add_argument("--model", default=MODEL)
    training.add_argument("--epochs", type=int, default=EPOCHS)
    training.add_argument("--choices", nargs="+", choices=CHOICES, default=CHOICES)
    commands.add_parser("scan").add_argument("files", nargs="+", type=Path)
    arguments = parser.parse_args()
    if arguments.command == "scan":
        scan(arguments.files)
        return
    with tempfile.TemporaryDirectory() as place:
        train(Path(place), arguments.model, arguments.epochs, arguments.choices)


if __name__ == "__main__":
    main()
