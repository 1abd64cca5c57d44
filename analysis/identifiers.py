"""Recognise the columns that identify people. No analysis uses them."""

import re

import numpy as np

from shoal.tables.dictionary import Kind
from shoal.tables.table import Column

_PERSON = "patient|pat|person|subject|participant|client|customer|member|record|case|account|user"
_NAME = re.compile(
    rf"(({_PERSON}|study|row|first|last|full|family|given|sur|nick) ?)?(id|name)"
    rf"|({_PERSON}|nhs|hospital) ?(no|nr|num|number)"
    r"|patient|mrn|ssn|uid|uuid|guid|usubjid|subjid|iban|e ?mail|(tele)?phone( number)?|address"
)
# Fewer values may all differ by chance.
_ROWS_MIN = 20


def is_identifier(name: str, column: Column, *, is_declared: bool) -> bool:
    """Return whether a column is an identifier, by its type, its name or its values.

    A job's dictionary can overrule the values, but not the name: only a site can rename a column.
    """
    if column.kind is Kind.IDENTIFIER or _NAME.fullmatch(re.sub(r"[\W_]+", " ", name.lower())):
        return True
    if is_declared or column.kind not in (Kind.NUMBER, Kind.CATEGORY):
        return False
    if column.kind is Kind.CATEGORY:
        rows = np.count_nonzero(~np.isnan(column.values))
        return bool(rows >= _ROWS_MIN and len(column.categories) > 0.9 * rows)
    head = column.values[:2000]
    head = np.sort(head[~np.isnan(head)])
    if len(head) < _ROWS_MIN or head[0] < 1000 or (head % 1).any() or not np.diff(head).all():
        return False
    digits = [len(f"{each:.0f}") for each in head[[0, -1]]]
    return bool(np.median(np.diff(head)) == 1 or digits[0] == digits[1] >= 7)


def identifier_fault(name: str) -> str:
    """Return why a request cannot name this column."""
    return f'the column "{name}" identifies people, and is never analysed'
