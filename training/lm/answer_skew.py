"""Short rounds for an instruction task whose answers are labels that differ between members.

Such a model has no fixed output layer. Within a few local steps, each member therefore makes it
prefer its own answers, and the average loses much of what tells the members' questions apart.
"""

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np

from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.gossip.rule.run_plan import RunPlan
from shoal.gossip.rule.short_rounds import SHORT_RATE, initial_parameters, steps_if_skewed
from shoal.training.lm.corpus import Corpus
from shoal.training.lm.encoding import TARGET
from shoal.training.lm.packing import document_begins
from shoal.training.lm.shuffled_epochs import default_step_tokens
from shoal.training.settings import WorkloadSettings

# Answers are labels if this share of the conversations has one that occurs at least this often.
LABELLED_SHARE, REPEATS_MIN = 0.5, 10
# See `skew`. It is 1 - 1/n for n equal members with disjoint labels.
SKEW_MIN = 1 / 3
# The factor on the learning rate in short rounds, in which the members' steps largely cancel out.
RATE_TIMES = 2


def answers_of(corpus: Corpus) -> Counter[bytes]:
    """Count the training conversations by the tokens of their answers."""
    if corpus.marks is None or not corpus.summary.conversations:
        return Counter()
    tokens, marks = corpus.train, corpus.marks[0]
    bounds = pairwise([*np.union1d(0, document_begins(marks)).tolist(), len(marks)])
    answers = (tokens[start:end][marks[start:end] == TARGET] for start, end in bounds)
    return Counter(each.astype(np.uint32).tobytes() for each in answers)


def skew(members: Sequence[Counter[bytes]]) -> float | None:
    """Return the mean total variation distance of the members' labels from the pooled ones.

    Returns None if the answers are not labels.
    """
    pooled = sum(members, Counter[bytes]())
    labels = {answer: count for answer, count in pooled.items() if count >= REPEATS_MIN}
    total, difference = sum(labels.values()), 0.0
    if total <= LABELLED_SHARE * pooled.total():
        return None
    for own in members:
        share = sum(own[each] for each in labels) / total
        difference += sum(abs(own[each] - share * count) for each, count in labels.items())
    return difference / (2 * total)


def round_length(
    data: Sequence[Corpus], settings: WorkloadSettings, rate: float, rate_max: float
) -> dict[str, Any]:
    """Return the mesh parameters for short rounds, if the initial members' answers are labels."""
    total = sum(len(each.train) for each in data)
    size = total // len(data)
    run_tokens = round(RunPlan(total).epochs(MeshParameters(), total) * size)
    step_tokens = default_step_tokens(
        size, batch=settings.batch, sequence=settings.sequence, run_tokens=run_tokens
    )
    # A long run has enough rounds anyway, so a large corpus is not read.
    steps = steps_if_skewed(run_tokens // step_tokens)
    if not steps or (distance := skew([*map(answers_of, data)])) is None:
        return {}
    if distance < SKEW_MIN:
        return initial_parameters(0)
    return initial_parameters(steps) | {
        SHORT_RATE: float(f"{min(RATE_TIMES * rate, rate_max):.3g}")
    }
