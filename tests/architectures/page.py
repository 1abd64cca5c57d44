"""Walk the models of transformers, and write the outcomes to docs/architectures.md.

`python -m tests.architectures.page` walks all of them, and fails if one comes out wrong. With
model types as arguments, or with --again for those that were wrong or not tried, it keeps the other
rows.
"""

import argparse
import gc
import re
import sys
import traceback
from collections import Counter
from importlib.metadata import version
from pathlib import Path

from shoal.training.errors import one_line
from tests.architectures.walk import CLASSES, Model, Outcome, Status, all_models, walk

PAGE = Path(__file__).parents[2] / "docs" / "architectures.md"
INTRODUCTION = """\
# Architectures

Shoal keeps no list of supported models. It builds them with transformers, and `shoal init` refuses one that fails a trial step.
It also refuses remote code, weights that are not safetensors, and a model with a head for another task.

`make architectures` generated this page with transformers {transformers} and peft {peft}, on a CPU. It takes a tiny random model of each class into a mesh twice, to train adapters and to train all weights.
A model *works* if, after two steps:

- `shoal export --transformers` gives a model of the same class and tensor names, with the trained model's logits;
- peft loads the adapters onto that class, with the same logits;
- the server generates the same tokens, and the chat template and the end tokens are unchanged;
- the parts of a multimodal model that text does not use are unchanged.

*Not built* means that transformers could not build the test's tiny configuration, so that the class is untested.

| Kind | Classes | Work | Refused | Not built | Not tried | Wrong |
|---|---|---|---|---|---|---|
{counts}

A class counts as working only if it works in both ways. The tests of [built-in tasks](tasks.md) cover BERT, RoBERTa, DistilBERT, T5, FLAN-T5, BART, Marian, Whisper, ViT and ResNet.
"""  # noqa: E501
HEADER = "| `model_type` | Class | With `--lora` | All weights | Cause |\n|---|---|---|---|---|"
ROW = re.compile(r"^\| `(\S+)` \| `\w+` \| ([a-z ]+) \| ([a-z ]+) \| (.*?) ?\|$", re.MULTILINE)
CAUSE_LENGTH = 200


def read_page():
    """Return the outcomes with adapters and without, by model."""
    rows = {}
    for section in PAGE.read_text(encoding="utf-8").split("\n## ")[1:]:
        kind = section.split()[0].lower()
        for name, *statuses, cause in ROW.findall(section):
            rows[Model(kind, name)] = tuple(Outcome(Status(each), cause) for each in statuses)
    return rows


def page_of(rows):
    """Return the page for the result of `read_page`."""
    counts, sections = [], []
    for kind in CLASSES:
        own = {model: each for model, each in rows.items() if model.kind == kind}
        worst = Counter(_worst(each).status for each in own.values())
        cells = [kind.capitalize(), len(own), *(worst[status] for status in Status)]
        counts.append(f"| {' | '.join(map(str, cells))} |")
        lines = (_row(model, outcomes) for model, outcomes in own.items())
        sections.append("\n".join([f"\n## {kind.capitalize()} models\n", HEADER, *lines, ""]))
    versions = {name: version(name) for name in ("transformers", "peft")}
    return INTRODUCTION.format(counts="\n".join(counts), **versions) + "".join(sections)


def _worst(outcomes):
    return max(outcomes, key=lambda each: [*Status].index(each.status))


def _row(model, outcomes):
    # Shoal's messages give the cause, and then advice after a semicolon.
    cause = _worst(outcomes).cause.partition("; ")[0].replace("|", "/")[:CAUSE_LENGTH].strip()
    cells = [f"`{model.model_type}`", f"`{model.class_name}`", *(it.status for it in outcomes)]
    return f"| {' | '.join(cells)} | {cause} |".replace("|  |", "| |")


def _outcome(model, *, lora):
    # The garbage collector would otherwise search the library's modules again and again.
    gc.collect()
    gc.freeze()
    try:
        return walk(model, lora=lora)
    except Exception as error:
        traceback.print_exc(limit=-4)
        return Outcome(Status.WRONG, one_line(error))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("types", nargs="*")
    parser.add_argument("--again", action="store_true")
    options = parser.parse_args()
    known = read_page() if options.types or options.again else {}
    rows = {model: known.get(model, (Outcome(Status.PENDING),) * 2) for model in all_models()}
    chosen = [
        model for name in options.types for model in rows if name in (model.model_type, str(model))
    ]
    if options.again or not options.types:
        is_open = (Status.PENDING, Status.WRONG)
        chosen += [it for it in rows if _worst(rows[it]).status in is_open and it not in chosen]
    for model in chosen:
        rows[model] = (_outcome(model, lora=True), _outcome(model, lora=False))
        print(model, *_worst(rows[model]), flush=True)
        PAGE.write_text(page_of(rows), encoding="utf-8")
    return any(_worst(each).status == Status.WRONG for each in rows.values())


if __name__ == "__main__":
    sys.exit(main())
