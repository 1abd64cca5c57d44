"""Agree on the type of a column, and find the sites at which it has another scale."""

import math
from dataclasses import dataclass
from enum import IntEnum

import numpy as np

from shoal.analysis.column import Column
from shoal.analysis.fixed_point import MOMENTS_LENGTH, Moments, encode_moments
from shoal.analysis.query import Floats, Integers, Steps, ask, integers, one_hot
from shoal.analysis.site_data import Selection, SiteData
from shoal.analysis.study import Study

DECIMALS_MAX = 6
# The powers of two between which the scales of sites are compared.
_EXPONENT_MAX = 64
_SCALE_RATIO_MAX = 6


class Content(IntEnum):
    """What a column holds at one site."""

    EMPTY = 0
    NUMBERS = 1
    MOSTLY_NUMBERS = 2
    TEXT = 3

    @classmethod
    def of(cls, column: Column) -> "Content":
        """Classify a column."""
        present, texts = column.is_present.sum(), column.is_text.sum()
        if not texts:
            return cls.NUMBERS if present else cls.EMPTY
        return cls.TEXT if 2 * texts >= present else cls.MOSTLY_NUMBERS


@dataclass(frozen=True)
class Profile:
    """What a column holds over all sites."""

    name: str
    present: int
    # Whether all cells are 0, 1, yes or no.
    is_binary: bool
    # The most decimals of any number, or None if there are more than DECIMALS_MAX.
    decimals: int | None
    contents: tuple[Content, ...]

    @property
    def is_numeric(self) -> bool:
        """Whether no site has text."""
        return max(self.contents) <= Content.NUMBERS

    def conflict(self, study: Study) -> str:
        """Describe how the column mixes numbers and text, or return "" if it does not."""
        if self.is_binary or self.is_numeric or {*self.contents} <= {Content.EMPTY, Content.TEXT}:
            return ""
        mixed, numbers, texts = (
            study.names(each is content for each in self.contents)
            for content in (Content.MOSTLY_NUMBERS, Content.NUMBERS, Content.TEXT)
        )
        fault = (
            f"text among its numbers at {mixed}"
            if mixed
            else f"text at {texts} but numbers at {numbers}"
        )
        return (
            f'the column "{self.name}" has {fault}; correct it, or write C({self.name}) if its '
            "values are categories"
        )


@dataclass(frozen=True)
class Scale:
    """The moments of a numeric column, and the binary exponent of its typical magnitude."""

    moments: Moments
    exponent: int


def count_rows() -> Steps[tuple[int, int]]:
    """Return the numbers of usable rows, including held-out ones, and of incomplete rows."""
    usable, incomplete = (yield from ask(row_counts, 2)).tolist()
    return usable, incomplete


def row_counts(data: SiteData) -> Integers:
    """Answer `count_rows`."""
    return integers(len(data.table) + len(data.held_out), data.incomplete)


def profile(study: Study, name: str) -> Steps[Profile]:
    """Return the profile of a column, which reveals none of its values."""
    sums = yield from ask(content_counts, DECIMALS_MAX + 4 + len(study.sites), name=name)
    present, binary, *rest = sums.tolist()
    votes, contents = rest[: DECIMALS_MAX + 2], rest[DECIMALS_MAX + 2 :]
    decimals = max(index for index, count in enumerate(votes) if count)
    return Profile(
        name,
        present,
        is_binary=0 < binary == present,
        decimals=decimals if decimals <= DECIMALS_MAX else None,
        contents=tuple(map(Content, contents)),
    )


def content_counts(data: SiteData, name: str) -> Integers:
    """Answer `profile`."""
    column = data.column(name)
    numbers = column.numbers[~np.isnan(column.numbers)]
    exact = (each for each in range(DECIMALS_MAX + 1) if (numbers.round(each) == numbers).all())
    return integers(
        column.is_present.sum(),
        np.isin(column.values, (0, 1)).sum(),
        one_hot(next(exact, DECIMALS_MAX + 1), DECIMALS_MAX + 2),
        data.attributed(Content.of(column)),
    )


def measure(name: str, selection: Selection) -> Steps[Scale]:
    """Return the scale of a numeric column that has at least the minimum cell count of values."""
    length = MOMENTS_LENGTH + 2 * _EXPONENT_MAX + 1
    sums = yield from ask(moments_and_magnitude, length, name=name, selection=selection)
    # Each site has one vote, so that a large site in other units cannot move the median.
    votes = np.cumsum(sums[MOMENTS_LENGTH:])
    median = int(np.searchsorted(votes, votes[-1] / 2))
    return Scale(Moments.decode(sums[:MOMENTS_LENGTH])[0], median - _EXPONENT_MAX)


def moments_and_magnitude(data: SiteData, name: str, selection: Selection) -> Integers:
    """Answer `measure`."""
    values = data.numbers(name, selection)
    exponent = _exponent(values, data.limits.min_cell_count)
    vote = -1 if exponent is None else round(exponent) + _EXPONENT_MAX
    return integers(encode_moments([Moments.of(values)]), one_hot(vote, 2 * _EXPONENT_MAX + 1))


def compare_scales(study: Study, name: str, scale: Scale, selection: Selection) -> Steps[None]:
    """Warn about the sites whose values are much larger or smaller than is typical."""
    flags = yield from ask(
        has_other_scale,
        len(study.sites),
        name=name,
        selection=selection,
        typical=scale.exponent,
        is_rarely_zero=abs(scale.moments.mean) > scale.moments.deviation(),
    )
    if flags.any():
        study.warnings.append(
            f'the column "{name}" is on a very different scale at {study.names(flags)}; check its '
            "unit and how missing values are coded"
        )


def has_other_scale(
    data: SiteData, name: str, selection: Selection, typical: int, is_rarely_zero: bool
) -> Integers:
    """Answer `compare_scales`."""
    values, least = data.numbers(name, selection), data.limits.min_cell_count
    if (exponent := _exponent(values, least)) is None:
        return data.attributed(is_rarely_zero and len(values) >= least and not values.any())
    return data.attributed(abs(exponent - typical) > math.log2(_SCALE_RATIO_MAX))


def _exponent(values: Floats, least: int) -> float | None:
    magnitudes = np.abs(values[values != 0])
    if len(magnitudes) < least:
        return None
    return min(max(math.log2(np.median(magnitudes)), -_EXPONENT_MAX), _EXPONENT_MAX)


QUESTIONS = (row_counts, content_counts, moments_and_magnitude, has_other_scale)
