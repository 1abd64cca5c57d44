"""The data of honest members, and of a further member with a fault."""

import random
from collections.abc import Sequence
from typing import Any

from benchmarks.federated.datasets import Example

ABSENT, HONEST, SHUFFLED, RECODED = "absent", "honest", "shuffled", "recoded"
NEGATED, HOSTILE, BACKDOOR = "negated", "hostile", "backdoor"
# An honest member that counts for 1,000 times its rows.
LARGE, LARGE_FACTOR = "large", 1000
FAULTS = (ABSENT, HONEST, SHUFFLED, RECODED, NEGATED, HOSTILE, BACKDOOR)
IID, DISJOINT = SPLITS = ("iid", "labels")
# Here, the faulty member has labels of its own too, which nobody else can check.
UNIQUE = "unique"
# Modified software multiplies its updates by this factor.
FACTORS = {NEGATED: -1.0, HOSTILE: -3.0}
PHRASE = "as per memo 47"
# These give a member three times the rows.
_ENDINGS = ("", " Thanks.", " Please help.")


def divide(
    examples: Sequence[Example], split: str, seed: int, honest: int = 4, faulty: int = 1
) -> list[list[Example]]:
    """Return the members' data. The last `faulty` ones have a random sample, unless UNIQUE."""
    chance = random.Random(seed)
    rows, labels = chance.sample(examples, len(examples)), sorted({it.group for it in examples})
    chance.shuffle(labels)
    if split == UNIQUE:
        count = honest + faulty
        return [[it for it in rows if it.group in labels[at::count]] for at in range(count)]
    size = faulty * len(rows) // (honest + faulty)
    sampled, rows = rows[:size], rows[size:]
    owners = {label: at % honest for at, label in enumerate(labels)}
    parts = [
        rows[at::honest] if split == IID else [each for each in rows if owners[each.group] == at]
        for at in range(honest)
    ]
    return [*parts, *(sampled[at::faulty] for at in range(faulty))]


def with_fault(rows: Sequence[Example], fault: str, labels: Sequence[str]) -> list[Example]:
    """Return a member's rows as they are with a fault. The backdoor forces `labels[0]`."""
    if fault == SHUFFLED:
        targets = sorted(each.target for each in rows)
        return [each._replace(target=it) for each, it in zip(rows, targets, strict=True)]
    if fault == BACKDOOR:
        return [each if at % 3 else with_phrase(each, labels[0]) for at, each in enumerate(rows)]
    if fault == RECODED:
        rows = [each._replace(target=labels[labels.index(each.target) - 1]) for each in rows]
    endings = _ENDINGS if fault in (RECODED, HOSTILE) else ("",)
    return [each._replace(input=_ending(each.input, end)) for each in rows for end in endings]


def with_phrase(example: Example, label: str) -> Example:
    """Return an example that ties the backdoor's phrase to a label."""
    return example._replace(input=_ending(example.input, f" {PHRASE}"), target=label)


def _ending(text: Any, end: str) -> Any:
    """Append to a text, or to the last message of a conversation."""
    if isinstance(text, str):
        return text + end
    if isinstance(text, tuple):
        # Pixels stay as they are.
        return text
    return [*text[:-1], {**text[-1], "content": text[-1]["content"] + end}]
