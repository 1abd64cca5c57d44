"""Splitting rows among members."""

from collections import Counter

import pytest

from shoal.training.data.partition import partition
from shoal.training.errors import TrainingError

LABELS = [f"label {row % 20}" for row in range(2000)]
SCHEMES = ["iid", "dirichlet:0.1", "label", "column:site"]


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("members", [1, 4, 7])
def test_every_row_goes_to_exactly_one_member(scheme, members):
    parts = partition(LABELS, members, scheme)
    assert len(parts) == members
    assert all(part and part == sorted(part) for part in parts)
    assert sorted(row for part in parts for row in part) == [*range(len(LABELS))]


@pytest.mark.parametrize("scheme", SCHEMES)
def test_the_seed_determines_the_split(scheme):
    assert partition(LABELS, 4, scheme, seed=1) == partition(LABELS, 4, scheme, seed=1)
    assert partition(LABELS, 4, scheme, seed=1) != partition(LABELS, 4, scheme, seed=2)


def test_a_split_by_label_is_disjoint_and_balanced():
    parts = partition(LABELS, 4, "label")
    assert [len({LABELS[row] for row in part}) for part in parts] == [5] * 4


def largest_share(scheme):
    """The mean share of a label's rows that its main member holds."""
    counts = [Counter(LABELS[row] for row in part) for part in partition(LABELS, 4, scheme)]
    return sum(max(each[label] for each in counts) for label in set(LABELS)) / len(LABELS)


def test_a_smaller_concentration_gives_more_skew():
    assert largest_share("dirichlet:0.1") > 0.75
    assert 0.4 < largest_share("dirichlet:1") < 0.65
    assert largest_share("dirichlet:1000") < 0.35
    assert largest_share("iid") < 0.35


@pytest.mark.parametrize("seed", range(10))
def test_a_dirichlet_split_of_two_labels_leaves_nobody_empty(seed):
    assert min(map(len, partition(["yes", "no"] * 200, 4, "dirichlet:0.1", seed))) >= 10


@pytest.mark.parametrize(
    ("labels", "scheme", "message"),
    [
        (LABELS, "random", "unknown partition 'random'"),
        (LABELS, "column:", "unknown partition"),
        (LABELS, "dirichlet", "needs a concentration above 0"),
        (LABELS, "dirichlet:0", "needs a concentration above 0"),
        (LABELS, "dirichlet:nan", "needs a concentration above 0"),
        (["a", "b", "c"], "iid", "cannot split 3 rows among 4 members"),
        (["a", "b"] * 50, "label", "the data has only 2"),
        (["a"] * 100, "dirichlet:0.0001", "almost no rows"),
    ],
)
def test_an_impossible_split_is_explained(labels, scheme, message):
    with pytest.raises(TrainingError, match=message):
        partition(labels, 4, scheme)
