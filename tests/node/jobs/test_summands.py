"""Masks cancel only in the sum over all sites, and for one query."""

import numpy as np
import pytest

from shoal.node.common.errors import PeerError
from shoal.node.jobs.summands import Sum
from tests.node.jobs.made_up import IDS, KEYS

SUM = Sum(bytes(32), [each.node_id for each in KEYS], 0, b"query")
VALUES = np.random.default_rng(0).integers(-(1 << 52), 1 << 52, (len(KEYS), 100))


def summands(this=SUM, is_masked=True):
    return [
        this.summand(key, it, is_masked=is_masked) for key, it in zip(KEYS, VALUES, strict=True)
    ]


@pytest.mark.parametrize("is_masked", [True, False])
def test_the_sum_is_exact(is_masked):
    assert (SUM.total(summands(is_masked=is_masked), 100) == VALUES.sum(axis=0)).all()


def test_fewer_sites_or_two_sums_reveal_nothing():
    words = [np.frombuffer(each[64:], "<i8") for each in summands()]
    assert not (sum(words[1:]) == VALUES[1:].sum(axis=0)).any()
    for other in (
        SUM._replace(number=1),
        SUM._replace(query=b"other"),
        SUM._replace(start=b"1" * 32),
    ):
        assert not (np.frombuffer(summands(other)[0][64:], "<i8") == words[0]).any()


def test_a_summand_for_another_query_names_its_site():
    mixed = summands()
    mixed[2] = summands(SUM._replace(query=b"other"))[2]
    with pytest.raises(PeerError) as error:
        SUM.total(mixed, 100)
    assert error.value.reason == IDS[2]
