"""The threshold test equals its plain definition, and shows a party nothing else."""

import numpy as np
import pytest
from scipy.stats import chisquare

from shoal.analysis import threshold
from shoal.analysis.chance import Key, agreed_keys
from shoal.analysis.memory import DisclosedSums, Memory
from shoal.analysis.query import drive
from shoal.analysis.request import Limits, Request
from shoal.analysis.site import answer_query
from shoal.analysis.site_data import SiteData
from shoal.analysis.study import Study


class Sites:
    """Sites without tables that have shared their keys, and the answers to their queries."""

    def __init__(self, parties, least, is_secure=True):
        names, limits = [*map(str, range(len(parties)))], Limits(min_cell_count=least)
        self.study = Study(Request("stats"), names, limits, parties, is_secure)
        self.sites = [
            SiteData(
                self.study,
                place,
                {},
                np.zeros(0),
                agreed_keys(b"", place, len(names)),
                Key(b""),
                Memory(None, DisclosedSums("")),
            )
            for place in range(len(names))
        ]
        self.run(threshold.receive_keys(self.run(threshold.share_keys(self.study))))

    def run(self, steps):
        self.answers = []

        def total(query):
            self.answers.append(np.array([answer_query(each, query) for each in self.sites]))
            return self.answers[-1].sum(axis=0)

        return drive(steps, total)

    def test(self, function, counts, blocks=None):
        cells = counts.shape[1] if blocks is None else blocks
        return self.run(function(self.study, lambda site: counts[site.place], cells))

    def unpadded(self):
        """Return the lanes of the last test, for each party, without the answer of site 0."""
        rest = self.answers[0][1:].sum(axis=0).reshape(len(self.study.leaders), -1)
        return rest.view(threshold._lane(self.study))


def is_below(study, counts, lowest):
    """The definition."""
    parties, left = np.array(study.parties), counts
    if study.is_pooled:
        left = np.array([counts[parties != each].sum(axis=0) for each in study.leaders])
    found = ((left >= lowest) & (left < study.least)).any(axis=0)
    # A site that shares a party is not hidden from it.
    shared = counts[np.bincount(parties)[parties] > 1]
    return found | ((shared > 0) & (shared < study.least)).any(axis=0)


@pytest.mark.parametrize("seed", range(40))
def test_the_tests_equal_their_definition(seed):
    random = np.random.default_rng(seed)
    count, least = int(random.integers(1, 10)), int(random.choice([2, 3, 5, 5, 11, 60]))
    owners = random.integers(0, 2 * count, count).tolist()
    sites = Sites([*map(owners.index, owners)], least, is_secure=seed % 5 > 0)
    sizes = random.choice([2, least + 1, 3 * least, 10**9], 300)
    counts = random.integers(0, sizes, (count, 300)) * (
        random.random((count, 300)) < random.random(300)
    )
    small = is_below(sites.study, counts, 1)
    assert (sites.test(threshold.few, counts) == small).all()
    assert (sites.test(threshold.enough, counts) == ~is_below(sites.study, counts, 0)).all()
    blocks = random.integers(-1, 100, 300)
    expected = [small[blocks == each].any() for each in range(blocks.max() + 1)]
    assert sites.test(threshold.any_few, counts, blocks).tolist() == expected


def test_a_minimum_of_one_hides_nothing():
    sites, counts = Sites(range(3), 1), np.array([[0, 0, 1], [0, 1, 1], [0, 0, 7]])
    assert not sites.test(threshold.few, counts).any()
    assert sites.test(threshold.enough, counts).tolist() == [False, True, True]


def is_uniform(values, choices):
    counts = [np.count_nonzero(values == each) for each in choices]
    return sum(counts) == values.size and chisquare(counts).pvalue > 1e-4


@pytest.mark.parametrize(
    "others", [(0, 0, 0), (1, 0, 0), (0, 0, 4), (1, 1, 1), (2, 0, 3), (9, 9, 9)]
)
def test_what_a_party_can_unpad_is_uniform(others):
    sites, cells = Sites(range(4), 5), 4000
    sites.test(threshold.few, np.tile(np.array([3, *others])[:, None], cells))
    prime, lanes = threshold._prime(sites.study), sites.unpadded()
    values = lanes[0, : 4 * cells].reshape(cells, 4) % prime
    # A small count gives one zero, at a place that does not tell which count it is.
    assert ((values == 0).sum(axis=1) == (0 < sum(others) < 5)).all()
    assert not 0 < sum(others) < 5 or is_uniform(values.argmin(axis=1), range(4))
    assert is_uniform(values[values > 0], range(1, prime))
    pairs = values[values[:, :2].all(axis=1), :2].astype(int)
    assert is_uniform((pairs - 1) @ [prime - 1, 1], range((prime - 1) ** 2))
    # The tests of the other parties are under their pads.
    assert is_uniform(lanes[1:], range(256))


def test_a_block_hides_which_of_its_cells_is_small():
    sites, blocks = Sites(range(4), 5), np.repeat(np.arange(500), 4)
    counts = np.tile([[9, 9, 9, 9], [1, 9, 0, 9], [0, 9, 0, 9], [0, 0, 0, 9]], 500)
    assert sites.test(threshold.any_few, counts, blocks).all()
    values = sites.unpadded()[0].reshape(500, 16) % threshold._prime(sites.study)
    assert is_uniform(values.argmin(axis=1), range(16))
