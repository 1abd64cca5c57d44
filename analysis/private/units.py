"""The test of columns/units.py with noise: do the sites' values of a column lie apart?

The sites' means suggest a cut, and their counts on both sides of it decide. Where the noise hides
either, the analysis goes on.
"""

import math
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from shoal.analysis.columns.units import other_unit
from shoal.analysis.linear_algebra import total
from shoal.analysis.private.budget import Budget
from shoal.analysis.private.scales import Columns, Scale
from shoal.analysis.query import Steps
from shoal.analysis.site_data import Rows
from shoal.analysis.study import Study
from shoal.tables.table import Floats

_MEANS_SHARE, _COUNTS_SHARE = 0.03, 0.05
# Values are clipped at this many standard deviations of all sites' values.
_REACH = 2.0
# Sites lie apart if no more than this part of each is on the other's side of the cut.
_OVERLAP = 0.1
# That is tested if a site's mean differs from the others' by this many standard deviations.
_GAP = 0.7
# Sites that do not lie apart still get a warning if their means are certain to differ this much.
_SUSPECT = 0.8


def find_other_unit(
    study: Study,
    budget: Budget,
    people: float,
    columns: Columns,
    numbers: Mapping[int, tuple[str, Scale]],
) -> Steps[tuple[int, str] | None]:
    """Return the place and the fault of a column whose sites lie apart, if there is one.

    `numbers` are the columns to test, by their places.
    """
    sites = len(study.sites)
    if sites == 1 or not numbers or people / sites < 5 * budget.deviation(_COUNTS_SHARE):
        return None
    width = len(numbers) + 1
    norm, scales = math.sqrt(width), [(at, scale) for at, (_, scale) in numbers.items()]
    share = budget.share_for(people / sites / norm / 50, _MEANS_SHARE)
    (found,) = yield from budget.spend(
        to_means, (sites * width, share), columns=columns, sites=sites, scales=scales
    )
    sums, noise = norm * found.values.reshape(sites, width), norm * found.deviation
    sizes = np.maximum(sums[:, -1], noise)
    # The most distinct site of any column, and the middle between its mean and the others'.
    suspects = []
    for index, (at, (name, scale)) in enumerate(numbers.items()):
        own = sums[:, index]
        others = (total(own) - own) / (total(sizes) - sizes)
        gaps = _REACH * (np.abs(own / sizes - others) - noise / sizes)
        site = int(gaps.argmax())
        middle = _REACH * (own[site] / sizes[site] + others[site]) / 2
        cut = scale.mean + scale.deviation * float(middle)
        suspects.append((float(gaps[site]), at, name, cut, site))
    gap, at, name, cut, site = max(suspects)
    if gap > _GAP and (odd := (yield from _apart(budget, columns, sites, at, cut))):
        return at, other_unit(name, study.names(odd))
    if gap - 2 * _REACH * noise / sizes[site] > _SUSPECT:
        study.warn(
            f'the column "{name}" has other values at {study.sites[site]}; check its unit, and '
            "whether a code stands for a missing value"
        )
    return None


def _apart(budget: Budget, columns: Columns, sites: int, at: int, cut: float) -> Steps[list[bool]]:
    """Return which sites are on the rarer side of a cut, or nothing unless it separates them."""
    (found,) = yield from budget.spend(
        to_sides, (2 * sites, _COUNTS_SHARE), columns=columns, sites=sites, at=at, cut=cut
    )
    below, above = found.values.reshape(sites, 2).T
    most, fewest = np.maximum(below, above), np.minimum(below, above)
    # A site's side is known if it is clearly the fuller one.
    is_known = most - fewest > 4 * found.deviation
    sides = [is_known & (below > above), is_known & (above > below)]
    if not all(each.any() for each in sides):
        return []
    for side in (*sides, ~is_known):
        doubt = found.deviation * math.sqrt(side.sum())
        if total(fewest[side]) > _OVERLAP * total((below + above)[side]) + 3 * doubt:
            return []
    return [*map(bool, min(sides, key=lambda each: int(each.sum())))]


def to_means(
    rows: Rows, place: int, columns: Columns, sites: int, scales: Sequence[tuple[int, Scale]]
) -> Iterator[tuple[Floats]]:
    """Contribute each standardised value, and 1, to the sums of this site."""
    for block in columns.blocks(rows, place):
        values = [(block[:, at] - each.mean) / (_REACH * each.deviation) for at, each in scales]
        own = np.nan_to_num(np.column_stack([*values, np.ones(len(block))])).clip(-1, 1)
        yield (_at_site(own / math.sqrt(own.shape[1]), place, sites),)


def to_sides(
    rows: Rows, place: int, columns: Columns, sites: int, at: int, cut: float
) -> Iterator[tuple[Floats]]:
    """Contribute to this site's count below or above a cut."""
    for block in columns.blocks(rows, place):
        # The codes 0 and 1 at some sites, and 1 and 2 at others, overlap in 1 alone.
        values = np.where((block[:, at] == 1) & (abs(cut - 1) < 0.4), np.nan, block[:, at])
        yield (_at_site(np.column_stack([values < cut, values >= cut]), place, sites),)


def _at_site(values: Floats, place: int, sites: int) -> Floats:
    vectors = np.zeros((len(values), sites, values.shape[1]))
    vectors[:, place] = values
    return vectors.reshape(len(values), -1)
