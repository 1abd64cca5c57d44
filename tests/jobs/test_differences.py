"""Which sites the sums of several jobs expose."""

from itertools import permutations

import numpy as np
import pytest

from shoal.jobs.kinds.model.differences import exposed_by


def sums(text):
    return [*map(frozenset, text.split())]


@pytest.mark.parametrize(
    ("earlier", "new", "expected"),
    [
        ("", "abc", ""),
        ("abc", "abc", ""),
        ("abcd", "abc", "d"),
        ("abc", "abcd", "d"),
        # Each of two sites can subtract its own update.
        ("abc", "abd", "cd"),
        ("abc", "abcde", "de"),
        ("abc", "abcdef", ""),
        ("abcd", "abef", ""),
        ("abcd abe", "cdef", "ef"),
        ("abcde", "abcfg", ""),
        # A job without masks shows each update.
        ("abc", "a b", "abc"),
        # What was exposed before does not hold up a job that has no bearing on it...
        ("abcd abc", "abcdefg", ""),
        # ...and does not excuse one that has.
        ("abcd abc", "abc", "d"),
    ],
)
def test_a_site_is_exposed_if_a_combination_gives_its_update(earlier, new, expected):
    assert exposed_by(sums(new), sums(earlier)) == {*expected}


def by_rank(rows, count):
    """Return the sites whose unit vector adds nothing to the rows and another site's."""
    unit, rank = np.eye(count), np.linalg.matrix_rank
    return {
        str(site)
        for site, observer in permutations(range(count), 2)
        if rank([*rows, unit[observer]]) == rank([*rows, unit[observer], unit[site]])
    }


@pytest.mark.parametrize("seed", range(40))
def test_no_site_that_least_squares_would_find_is_missed(seed):
    rng, count = np.random.default_rng(seed), 8
    rows = [rng.permutation(count) < rng.integers(3, count) for _ in range(rng.integers(2, 6))]
    *earlier, new = (frozenset(map(str, np.flatnonzero(each))) for each in rows)
    found, after = exposed_by([new], earlier), by_rank(rows, count)
    assert after - by_rank(rows[:-1], count) <= found <= after
    # Some earlier sums may be on other data, and then only the rest counts.
    assert by_rank(rows[1:], count) - by_rank(rows[1:-1], count) <= found
