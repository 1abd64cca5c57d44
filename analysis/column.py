"""Columns and tables in memory, and how they are built from cells."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from shoal.analysis.cells import (
    DASHES,
    Style,
    category_key,
    number_spelling,
    read_cell,
    spelling,
    truth,
)
from shoal.analysis.errors import SiteError
from shoal.analysis.fixed_point import VALUE_MAX
from shoal.analysis.query import Floats, Integers
from shoal.training.data.conversations import as_seen

Mask = NDArray[np.bool_]


@dataclass(frozen=True, eq=False)
class Column:
    """Cells that are numbers, texts or missing. Only all sites together decide its type."""

    # NaN where a cell is not a number.
    numbers: Floats
    # Indices into `texts`, and -1 where a cell is not a text.
    codes: NDArray[np.int32]
    texts: Sequence[str]

    @classmethod
    def of_numbers(cls, numbers: Floats) -> Self:
        """Return a column without texts."""
        return cls(numbers, np.full(len(numbers), -1, np.int32), ())

    def take(self, rows: Mask) -> Self:
        """Return some of the rows."""
        return type(self)(self.numbers[rows], self.codes[rows], self.texts)

    @property
    def is_text(self) -> Mask:
        """Which cells are texts."""
        return self.codes >= 0

    @property
    def is_present(self) -> Mask:
        """Which cells are not missing."""
        return self.is_text | ~np.isnan(self.numbers)

    @cached_property
    def values(self) -> Floats:
        """The numbers, with 1 for yes and 0 for no."""
        if not self.texts:
            return self.numbers
        meanings = np.array([*map(truth, self.texts)])
        return np.where(self.is_text, meanings[self.codes], self.numbers)

    @cached_property
    def distinct(self) -> tuple[Integers, Floats]:
        """Each cell's index among `texts` followed by the distinct numbers, and those numbers."""
        is_number = ~np.isnan(self.numbers)
        numbers, places = np.unique(self.numbers[is_number], return_inverse=True)
        indices = self.codes.astype(np.int64)
        indices[is_number] = len(self.texts) + places
        return indices, numbers

    @cached_property
    def counts(self) -> Integers:
        """The number of cells for each index of `distinct`."""
        indices, numbers = self.distinct
        return np.bincount(indices[indices >= 0], minlength=len(self.texts) + len(numbers))

    @cached_property
    def names(self) -> list[str]:
        """The category's name for each index of `distinct`."""
        return [*self.texts, *map(number_spelling, self.distinct[1].tolist())]

    @cached_property
    def keys(self) -> list[int]:
        """The category's key for each index of `distinct`. Spellings may share a key."""
        return [*map(category_key, self.names)]

    def places(self, keys: Sequence[int]) -> Integers:
        """Return each cell's place among `keys`: their number for other cells, -1 if missing."""
        place = {key: index for index, key in enumerate(keys)}
        places = np.array([*(place.get(key, len(keys)) for key in self.keys), -1], np.int64)
        return places[self.distinct[0]]


@dataclass(frozen=True, eq=False)
class Table:
    """Columns of equal length, and the line in its file of each row."""

    columns: Mapping[str, Column]
    lines: Integers

    def __len__(self) -> int:
        return len(self.lines)

    def take(self, rows: Mask) -> Self:
        """Return some of the rows."""
        if rows.all():
            return self
        columns = {name: column.take(rows) for name, column in self.columns.items()}
        return type(self)(columns, self.lines[rows])


class TableBuilder:
    """Converts rows batch by batch, so that the texts of numbers never pile up in memory."""

    def __init__(self, names: Iterable[str]) -> None:
        self._columns = {name: _ColumnBuilder() for name in names}
        self._lines = [np.zeros(0, np.int64)]

    def add(self, lines: Sequence[int], cells: Mapping[str, Iterable[Any]]) -> None:
        """Append rows, given as the cells of each column."""
        self._lines.append(np.array(lines, np.int64))
        for name, column in self._columns.items():
            column.add(cells[name])

    def table(self) -> Table:
        """Return the table; raises SiteError if a number is ambiguous or too large."""
        lines = np.concatenate(self._lines)
        styles = {style for column in self._columns.values() for style in column.styles}
        columns = {
            name: self._columns.pop(name).column(name, lines, styles) for name in [*self._columns]
        }
        return Table(columns, lines)


class _ColumnBuilder:
    def __init__(self) -> None:
        self.styles: set[Style] = set()
        self._texts: dict[str, int] = {}
        self._batches: list[tuple[Any, Any, Any]] = []
        self.add([])

    def add(self, cells: Iterable[Any]) -> None:
        seen: dict[str, int] = {}
        texts = (
            each if type(each) is str else "" if each is None else as_seen(each) for each in cells
        )
        places = np.array([seen.setdefault(text, len(seen)) for text in texts], np.int64)
        read = [*map(read_cell, seen)]
        styles = [style for _, style in read]
        self.styles.update(styles)
        codes = [
            self._texts.setdefault(spelling(text), len(self._texts)) if style is Style.TEXT else -1
            for text, style in zip(seen, styles, strict=True)
        ]
        self._batches.append(
            (
                np.array([number for number, _ in read], np.float64)[places],
                np.array(styles, np.int8)[places],
                np.array(codes, np.int32)[places],
            )
        )

    def column(self, name: str, lines: Integers, table_styles: set[Style]) -> Column:
        numbers, styles, codes = map(np.concatenate, zip(*self._batches, strict=True))
        sure = {Style.POINT, Style.COMMA}
        own = self.styles & sure
        marks = own or table_styles & sure
        # Other columns can confirm a decimal mark, but only the column itself can show that its
        # marks separate thousands.
        for unsure, mark, is_decimal, sign in (
            (Style.UNSURE_POINT, Style.POINT, Style.COMMA not in marks, "."),
            (Style.UNSURE_COMMA, Style.COMMA, marks == {Style.COMMA}, ","),
        ):
            rows = styles == unsure
            if is_decimal or not rows.any():
                continue
            if own != sure - {mark}:
                value = f"{numbers[rows][0]:.3f}".replace(".", sign)
                fault = f'in the column "{name}", "{sign}" may mark either decimals or thousands'
                raise SiteError(
                    fault,
                    f'{fault}, as in "{value}" on line {lines[rows][0]}; save the table with '
                    "decimal points and without thousands separators",
                )
            numbers[rows] = np.rint(1000 * numbers[rows])
        if (rows := np.abs(numbers) > VALUE_MAX).any():
            fault = f'the column "{name}" has a number beyond {VALUE_MAX:g}'
            raise SiteError(fault, f"{fault} on line {lines[rows][0]}")
        if not any(text.startswith("+") for text in self._texts):
            codes[np.isin(codes, [self._texts.get(each, -1) for each in DASHES])] = -1
        return Column(numbers, codes, [*self._texts])
