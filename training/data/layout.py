"""Infer the layout of a table from its first lines: the separator, the header, or CoNLL."""

import re
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any, NamedTuple

from shoal.tables.separated import DOUBLE_COLON, SEPARATORS, common_width, sampled_rows
from shoal.tables.spelling import TOTALS
from shoal.training.data.column_names import plain
from shoal.training.data.report import NoColumns

# The number of rows searched for a table's separator and header, because spreadsheets may begin
# with a title.
HEAD_ROWS = 20
# The number of rows from which the content of a column is judged.
SAMPLE_ROWS = 1000
# Long lines are sampled up to this size, because each possible separator parses all of them.
SAMPLE_CHARACTERS = 1 << 20
NUMBERED = re.compile(r"column \d+")
DOCUMENT_START = "-DOCSTART-"
# A column's name has fewer words than this.
_SENTENCE_WORDS = 5
_ENTITY_TAG = re.compile(r"O|[BIESLU]-\S+")
_OTHER_TAG = re.compile(r"[^a-z\s]{1,8}")
# The fields are the ID, form, lemma, part of speech, two more tags, the head, and three others.
_CONLLU_WORD = re.compile(r"[\d.-]+(\t[^\t]+){2}\t[A-Z_]+(\t[^\t]+){2}\t[\d_]+(\t[^\t]+){3}")
_SUMMARY_CHARACTERS = 24
_NUMBER = re.compile(r"[-+]?(\d+([.,]\d*)?|[.,]\d+)(e[-+]?\d+)?|\?|n/?an?|", re.IGNORECASE)
_FULL_WIDTH = {ord(each) + 0xFEE0: each for each in "0123456789+-.,eE"}

# Returns the columns that the caller needs, or raises NoColumns.
Select = Callable[[Sequence[str]], list[str]]


class Header(NamedTuple):
    """A table's column names and the zero-based index of the last row above its data, or -1."""

    names: list[str]
    row: int


@dataclass(frozen=True, slots=True)
class HeaderFinder:
    """Finds the header of a table by the names that `select` knows, or else by its shape."""

    select: Select

    def of_lines(self, lines: Sequence[str]) -> tuple[str, Header]:
        """Return the separator and header with the most known names, else the most equal rows."""
        parsed = {each: sampled_rows(lines, each) for each in (*SEPARATORS, DOUBLE_COLON)}
        known = {each: header for each in parsed if (header := self._known_header(parsed[each]))}

        def score(separator: str) -> tuple[int, int]:
            names, start = known[separator]
            equal_rows = sum(len(row) == len(names) for row in parsed[separator][start:])
            return len(self.select(names)), equal_rows

        def regularity(separator: str) -> tuple[int, ...]:
            count, width = common_width(parsed[separator])
            if not count:
                return count, width
            # Texts contain commas and semicolons, but hardly ever tabs.
            is_rare = separator in ("\t", DOUBLE_COLON)
            return count, is_rare, not _is_prose(parsed[separator]), width

        if known:
            separator = max(known, key=score)
            return separator, known[separator]
        separator = max(parsed, key=regularity)
        return separator, self._inferred_header(parsed[separator])

    def header(self, rows: Sequence[list[str]]) -> Header:
        """Return the header among the first rows of a table."""
        return self._known_header(rows) or self._inferred_header(rows)

    def _known_header(self, rows: Sequence[list[str]]) -> Header | None:
        """Return the row with the most names that the caller recognises, if any."""
        scores = {}
        for number, cells in enumerate(rows[:HEAD_ROWS]):
            with suppress(NoColumns):
                known = self.select(cells)
                if len(known) > 1 or not _is_coincidence(rows, number, known):
                    scores[number] = len(known)
        best = max(scores, key=scores.__getitem__, default=None)
        return None if best is None else Header(rows[best], best)

    def _inferred_header(self, rows: Sequence[list[str]]) -> Header:
        """Infer the header from row lengths. A first row of sentences or numbers is none."""
        filled = [sum(map(bool, row)) for row in rows[:HEAD_ROWS]]
        # A title fills one cell, and a header may lack the name of a column.
        most = max(filled, default=0)
        least = min(most, max(2, most - 1))
        header = next((index for index, count in enumerate(filled) if count >= least), 0)
        names = rows[header] if rows else []
        is_data = _recurs(names, rows, names) or any(map(_is_sentence, names))
        if is_data or any(_is_value(each.strip()) for each in names):
            # Some programs end each line with a separator.
            while names and not any(any(row[len(names) - 1 :]) for row in rows):
                names = names[:-1]
            return Header([*numbered(names)], header - 1)
        return Header(names, header)


def sample_lines(lines: Iterable[str]) -> list[str]:
    """Return the first lines of a table, from which its layout is inferred."""
    sample, size = list[str](), 0
    for line in islice(lines, SAMPLE_ROWS):
        sample.append(line)
        size += len(line)
        if size > SAMPLE_CHARACTERS and len(sample) >= HEAD_ROWS:
            break
    return sample


def numbered(cells: Iterable[Any]) -> dict[str, Any]:
    """Return the row of a table that has no header."""
    return {f"column {number}": cell for number, cell in enumerate(cells, start=1)}


def is_delimited(lines: Sequence[str]) -> bool:
    """Return whether nearly all lines have equally many cells, and are not prose or code."""
    for separator in (*SEPARATORS, DOUBLE_COLON):
        rows = [row for row in sampled_rows(lines, separator) if any(map(str.strip, row))]
        count, _ = common_width(rows)
        if count < max(2, 0.8 * len(rows)):
            continue
        # In code a tab begins a line.
        if not _is_prose(rows) and 2 * sum(not row[0] for row in rows) < count:
            return True
    return False


def split_anywhere(lines: Sequence[str]) -> list[list[str]]:
    """Split the lines below a possible header at all separators and spaces."""
    return [re.split(r"::|[,;|\s]+", line.strip()) for line in lines[1:] if line.strip()]


def is_numeric(lines: Sequence[str]) -> bool:
    """Return whether the lines below a possible header each have several numbers and no text."""
    rows = split_anywhere(lines)
    return len(rows) > 1 and all(len(row) > 1 and all(map(is_number, row)) for row in rows)


def is_number(cell: object) -> bool:
    """Return whether a cell holds a number, or marks a missing one."""
    return cell is None or _NUMBER.fullmatch(narrow(str(cell)).strip()) is not None


def narrow(text: str) -> str:
    """Replace the full-width digits and signs that East Asian keyboards type."""
    return text if text.isascii() else text.translate(_FULL_WIDTH)


def conll_fields(line: str) -> list[str] | None:
    """Return the fields of a line of CoNLL, or None for a comment."""
    fields = line.strip().split("\t") if "\t" in line.strip() else line.split()
    is_comment = line.startswith("#") and not _ENTITY_TAG.fullmatch(fields[-1])
    return None if is_comment and (len(fields) != 2 or "=" in line) else fields


def are_entity_tags(values: Collection[object]) -> bool:
    """Return whether values are tags such as O and B-PER, of both kinds."""
    are_tags = all(_ENTITY_TAG.fullmatch(str(each)) for each in values)
    return are_tags and "O" in values and any(str(each).startswith("B-") for each in values)


def is_conllu(lines: Sequence[str]) -> bool:
    """Return whether the lines are CoNLL-U, and have no entity tags in their last field."""
    words = [line.strip() for line in lines if line.strip() and not line.startswith("#")]
    are_words = bool(words) and all(map(_CONLLU_WORD.fullmatch, words))
    return are_words and not all(_ENTITY_TAG.fullmatch(each.split()[-1]) for each in words)


def is_summary(cells: Sequence[str]) -> bool:
    """Return whether a row has only numbers and a word such as "Total"."""
    words = [each for each in cells if any(map(str.isalpha, each))]
    if len(words) != 1 or len(words[0]) > _SUMMARY_CHARACTERS:
        return False
    has_number = any(map(str.isdigit, "".join(cells)))
    return has_number and TOTALS.fullmatch(plain(words[0])) is not None


def is_conll(lines: Sequence[str]) -> bool:
    """Return whether each line has one word and its tag, apart from a possible header."""
    parsed = [each for each in map(conll_fields, lines[1:]) if each is not None]
    rows = [each for each in parsed if each and each[0] != DOCUMENT_START]
    if not rows or any(" " in row[-1] for row in rows):
        return False
    words = [row for row in rows if len(row) == len(rows[0]) > 1 and " " not in row[0]]
    tags, breaks = [row[-1] for row in words], parsed.count([])
    if len(words) < 0.95 * len(rows):
        return False
    if all(map(_ENTITY_TAG.fullmatch, tags)):
        return "O" in tags or breaks > 0
    # Part-of-speech tags or tag numbers. Unlike labelled words, they come in sentences.
    is_tagged = all(map(_OTHER_TAG.fullmatch, tags)) and not all(is_number(row[0]) for row in words)
    return is_tagged and 1 < breaks < len(rows) / 2


def _is_prose(rows: Sequence[list[str]]) -> bool:
    """Return whether a space usually follows the separator, as it follows punctuation."""
    spaced = (cell.startswith(" ") and not is_number(cell) for row in rows for cell in row[1:])
    return 2 * sum(spaced) > sum(len(row) > 1 for row in rows)


def _is_coincidence(rows: Sequence[list[str]], number: int, known: Sequence[str]) -> bool:
    """Return whether a row with one known name is data, as one with the label "review" is."""
    cells = rows[number]
    above = [row for row in rows[:number] if sum(map(bool, row)) == len(cells) > 1]
    has_values = any(_is_sentence(each) or _is_value(each.strip()) for each in cells)
    # Split at the wrong separator, each line is one cell or begins with one word of a sentence.
    is_ragged = 2 * sum(len(row) == len(cells) for row in rows) < sum(map(any, rows))
    is_label = _recurs([each if each in known else "" for each in cells], rows, cells)
    return is_label or (has_values and bool(above)) or (is_ragged and number > 0)


def _recurs(cells: list[str], rows: Sequence[list[str]], own_row: list[str]) -> bool:
    """Return whether other rows repeat one of these cells in its column, as labels do."""
    pairs = (pair for row in rows if row != own_row for pair in zip(cells, row, strict=False))
    return sum(own == other for own, other in pairs if own.strip()) > 1


def _is_sentence(cell: str) -> bool:
    return len(cell.split()) >= _SENTENCE_WORDS


def _is_value(cell: str) -> bool:
    return cell.endswith((".", "?", "!", "。", "？")) or cell.replace(".", "").isdigit()  # noqa: RUF001
