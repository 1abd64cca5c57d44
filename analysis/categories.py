"""Discover the categories of a column in three sums, without sending the names of rare ones.

1. The sites count their categories in a count-min sketch, which rules out nearly all rare ones.
2. They count the remaining ones exactly, by key.
3. They spell out the names of the keys that have at least the minimum cell count.
"""

import hashlib
import math
from collections import Counter
from dataclasses import dataclass

import numpy as np

from shoal.analysis.cells import category_key, literal_key, literal_value, read_cell, truth
from shoal.analysis.column import Column
from shoal.analysis.errors import AnalysisError
from shoal.analysis.levels import OTHER, Levels
from shoal.analysis.profile import Content, Profile, profile
from shoal.analysis.query import Integers, Steps, ask, both, integers
from shoal.analysis.site_data import Selection, SiteData
from shoal.analysis.sparse_counts import encode_counts, summed_counts
from shoal.analysis.study import Study

CATEGORIES_MAX = 100
# A column with more distinct values at one site, or more candidates overall, is free text.
_DISTINCT_MAX = 4 * CATEGORIES_MAX
_SKETCH_ROWS, _SKETCH_WIDTH = 3, 128


@dataclass(frozen=True)
class Sketch:
    """The buckets that reach the minimum cell count, or None if the values identify rows."""

    profile: Profile
    frequent: list[int] | None


@dataclass(frozen=True)
class Categories:
    """A column's levels, the count of each key, and the number of rows without a level."""

    profile: Profile
    levels: Levels
    counts: tuple[int, ...] = ()
    left_out: int = 0

    @property
    def selection(self) -> Selection:
        """The selection of the rows that have a level."""
        return {self.profile.name: self.levels.to_json()} if self.left_out else {}


def sketch(study: Study, name: str, *, counts_numbers: bool) -> Steps[Sketch]:
    """Do the first sum. Numbers enter it only if they are to be categories."""
    length = 2 + _SKETCH_ROWS * _SKETCH_WIDTH
    found, sums = yield from both(
        profile(study, name), ask(hashed_counts, length, name=name, counts_numbers=counts_numbers)
    )
    too_many, unique = sums[:2].tolist()
    if too_many or 2 * unique > found.present > 0:
        return Sketch(found, None)
    return Sketch(found, np.flatnonzero(sums[2:] >= study.limits.min_cell_count).tolist())


def hashed_counts(data: SiteData, name: str, counts_numbers: bool) -> Integers:
    """Answer `sketch`."""
    column, buckets = data.column(name), np.zeros(_SKETCH_ROWS * _SKETCH_WIDTH, np.int64)
    if not counts_numbers and Content.of(column) is not Content.TEXT:
        return integers(0, 0, buckets)
    if np.count_nonzero(column.counts) > _DISTINCT_MAX:
        return integers(1, 0, buckets)
    counts = _counts(column)
    for key, count in counts.items():
        buckets[_buckets(key)] += count
    return integers(0, sum(count == 1 for count in counts.values()), buckets)


def find_categories(study: Study, first: Sketch) -> Steps[Categories | None]:
    """Do the second sum. Returns None for identifiers, free text and too many categories."""
    if first.profile.is_binary:
        return Categories(first.profile, Levels(is_binary=True))
    if not first.frequent:
        return None
    counts = yield from summed_counts(
        candidate_counts,
        len(first.frequent) // _SKETCH_ROWS,
        _DISTINCT_MAX,
        name=first.profile.name,
        frequent=first.frequent,
    )
    least = study.limits.min_cell_count
    named = {key: count for key, count in (counts or {}).items() if count >= least and key & 255}
    if not 0 < len(named) <= CATEGORIES_MAX:
        return None
    rest = first.profile.present - sum(named.values())
    levels = Levels(tuple(named), has_other=rest >= least)
    return Categories(first.profile, levels, tuple(named.values()), 0 if rest >= least else rest)


def require_categories(study: Study, first: Sketch) -> Steps[Categories]:
    """Do the second sum for a column that decides which rows are used; raises AnalysisError."""
    name, least = first.profile.name, study.limits.min_cell_count
    if (found := (yield from find_categories(study, first))) is None:
        raise AnalysisError(
            f'the column "{name}" has more than {CATEGORIES_MAX} categories, or its values are too '
            "rare to be categories"
        )
    if found.left_out or found.levels.has_other:
        fate = "their rows are dropped" if found.left_out else f'they are combined as "{OTHER}"'
        study.warnings.append(
            f'the column "{name}" has categories with fewer than {least} rows; {fate}'
        )
    return found


def candidate_counts(data: SiteData, name: str, frequent: list[int], width: int) -> Integers:
    """Answer `find_categories`."""
    counts, passing = _counts(data.column(name)), {*frequent}
    return encode_counts({k: n for k, n in counts.items() if passing >= {*_buckets(k)}}, width)


def name_categories(study: Study, found: Categories) -> Steps[list[str]]:
    """Do the third sum, which returns the name of each level, and warn about spellings."""
    name, keys = found.profile.name, found.levels.keys
    if found.levels.is_binary:
        return ["0", "1"] if found.profile.is_numeric else ["no", "yes"]
    lengths = [key & 255 for key in keys]
    sums, flags = yield from both(
        ask(spelled_names, 2 * sum(lengths), name=name, keys=[*keys]),
        ask(
            has_other_categories, len(study.sites), name=name, keys=[*keys], counts=[*found.counts]
        ),
    )
    letters = np.split(sums.reshape(-1, 2), np.cumsum(lengths)[:-1])
    names = [*map(_decoded, letters, found.counts)]
    if tuple(map(category_key, names)) != keys:
        raise AnalysisError(f'the sums for the categories of "{name}" are inconsistent')
    meanings = [each for each in map(truth, names) if not math.isnan(each)]
    if flags.any():
        study.warnings.append(
            f'the column "{name}" has other categories at {study.names(flags)} than in most rows; '
            "check that the sites spell them alike"
        )
    elif len(meanings) > len({*meanings}) == 2:
        study.warnings.append(f'the column "{name}" has several spellings of yes or no')
    return names + [OTHER] * found.levels.has_other


def spelled_names(data: SiteData, name: str, keys: list[int]) -> Integers:
    """Answer with each letter in lower case, and whether it is a capital, times the rows."""
    column = data.column(name)
    letters = {key: np.zeros((key & 255, 2), np.int64) for key in keys}
    for key, text, count in zip(column.keys, column.names, column.counts, strict=True):
        if key in letters:
            pairs = zip(text.lower(), text.ljust(key & 255), strict=True)
            letters[key] += count * np.array([(ord(low), own.isupper()) for low, own in pairs])
    return integers(*letters.values())


def has_other_categories(data: SiteData, name: str, keys: list[int], counts: list[int]) -> Integers:
    """Answer whether this site has several categories, which at most half of all rows have."""
    own = _counts(data.column(name))
    shared = [count for key, count in zip(keys, counts, strict=True) if key in own]
    is_large = own.total() >= 2 * len(keys)
    return data.attributed(is_large and len(shared) > 1 and 2 * sum(shared) <= sum(counts))


def level_order(found: Categories, names: list[str], reference: str = "") -> list[int]:
    """Sort the levels: the reference, then numbers by size, texts by alphabet, and the rest."""
    keys = found.levels.keys
    if reference and found.levels.is_binary:
        if literal_value(reference) != 0:
            raise AnalysisError(f'the reference of "{found.profile.name}" is always 0 or no')
    elif reference and literal_key(reference) not in keys:
        raise AnalysisError(f'the column "{found.profile.name}" has no category "{reference}"')

    def rank(index: int) -> tuple[bool, float, str]:
        number = read_cell(names[index])[0]
        is_later = not reference or keys[index] != literal_key(reference)
        return is_later, math.inf if math.isnan(number) else number, names[index].lower()

    return [*sorted(range(len(keys)), key=rank), *range(len(keys), len(names))]


def _counts(column: Column) -> Counter[int]:
    counts = Counter[int]()
    for key, count in zip(column.keys, column.counts.tolist(), strict=True):
        counts[key] += count
    return +counts


def _buckets(key: int) -> list[int]:
    digest = hashlib.sha256(key.to_bytes(8)).digest()
    return [row * _SKETCH_WIDTH + digest[row] % _SKETCH_WIDTH for row in range(_SKETCH_ROWS)]


def _decoded(letters: Integers, count: int) -> str:
    """Return a name, with capitals where most rows have them."""
    pairs = [(chr(total // count), 2 * capitals >= count) for total, capitals in letters.tolist()]
    name = "".join(letter.upper() if is_capital else letter for letter, is_capital in pairs)
    lower = "".join(letter for letter, _ in pairs)
    return name if name.lower() == lower else lower


QUESTIONS = (hashed_counts, candidate_counts, spelled_names, has_other_categories)
