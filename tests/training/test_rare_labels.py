"""The counts of rare labels stay with their member."""

import pytest

from shoal.training.scores import (
    MEAN_F1,
    OTHER_LABELS,
    LabelCounts,
    Score,
    combine,
    without_rare_labels,
)


def score(**references):
    labels = {name: LabelCounts(n // 2, max(1, n), n) for name, n in references.items()}
    return Score({"loss": 1.0}, sum(references.values()), labels)


@pytest.mark.parametrize(
    ("references", "kept"),
    [
        ({"flu": 50, "cold": 10, "absent": 0}, {"flu", "cold", "absent"}),
        ({"flu": 50, "rare": 1}, {OTHER_LABELS}),
        ({"flu": 50, "cold": 20, "rare": 1, "absent": 0}, {"flu", OTHER_LABELS}),
        ({"flu": 50, "cold": 20, "rare": 6, "rarer": 5}, {"flu", "cold", OTHER_LABELS}),
    ],
)
def test_neither_a_count_nor_a_difference_reveals_a_rare_label(references, kept):
    shared = without_rare_labels(score(**references))
    assert shared.labels.keys() == kept
    assert sum(each.references for each in shared.labels.values()) == shared.count


def test_micro_f1_stays_exact_and_macro_f1_becomes_a_mean_of_members():
    own, other = score(flu=30, cold=20, rare=3), score(flu=40, cold=11, rare=2)
    seen, exact = combine([own, without_rare_labels(other)]), combine([own, other])
    assert seen["micro_f1"] == pytest.approx(exact["micro_f1"])
    assert seen.summary.keys() == {"loss", "micro_f1", MEAN_F1}
    assert seen[MEAN_F1] == pytest.approx((own["f1"] + other["f1"]) / 2)
