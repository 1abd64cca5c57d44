"""Text that several members have: each learns the documents that fall to it.

A document falls to the member with the highest score for it, as pieces of checkpoints do
(gossip/chunks/placement.py). So members agree without a word on who learns what, and when one comes
or goes, only its documents change hands. There may be millions of them, so the scores for all are
worked out at once.
"""

import hashlib
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from shoal.training.data import Corpus
from shoal.training.packing import document_begins
from shoal.training.token_files import MEMORY_BYTES, Owners

PRIVATE = (
    "?split=members: with [privacy], members do not tell each other how much text they have, so "
    "they cannot share one; leave it out"
)
# Steps of a mixing function for 64 bits: a right shift, then a factor.
# Source: SplitMix64 (Steele et al., 2014, doi:10.1145/2660193.2660195), in Stafford's variant 13.
_MIX = ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1))


def fall_to_first(documents: Owners, members: Sequence[str]) -> npt.NDArray[np.bool_]:
    """Return which documents fall to the first of these members.

    documents: their numbers, which are hashes. The order of the other members does not matter.
    """
    own, *others = (_scores(documents, member) for member in members)
    found = np.ones(len(documents), bool)
    for each in others:
        # Different members never have the same score.
        found &= own > each
    return found


def _scores(documents: Owners, member: str) -> Owners:
    key = hashlib.sha256(member.encode()).digest()[:8]
    mixed = documents ^ np.uint64(int.from_bytes(key))
    for shift, factor in _MIX:
        mixed ^= mixed >> np.uint64(shift)
        mixed *= np.uint64(factor)
    return mixed


def part_of(
    text: Corpus, members: Sequence[str], *, one_stream: bool, least: int, directory: Path | None
) -> Corpus:
    """Return the part of a shared text that the first of these members learns.

    That is all of it if no other shares it, or if less than `least` tokens fall to this one.
    one_stream: for a model that reads on from one document to the next. directory: for the file
    that a large part is copied to; None for the system's.
    """
    if not text.is_shared:
        return text
    assert text.marks is not None, "a shared text is kept with its marks"
    train, marks = text.train, text.marks[0]
    # A single document, of which the end is held out, has no number.
    if len(members) > 1 and text.owners is not None:
        begins = document_begins(marks)
        ends = np.append(begins[1:], len(marks))
        own = fall_to_first(text.owners, members)
        if (ends - begins)[own].sum() >= least:
            places = [*zip(begins[own].tolist(), ends[own].tolist(), strict=True)]
            train, marks = (_taken(each, places, directory) for each in (train, marks))
    return replace(text, train=train, marks=None if one_stream else (marks, text.marks[1]))


def _taken(values: Any, places: Sequence[tuple[int, int]], directory: Path | None) -> Any:
    """Return a copy of these places of an array, in a file without a name if it is large."""
    size = sum(end - begin for begin, end in places)
    if size * values.itemsize <= MEMORY_BYTES:
        return np.concatenate([values[begin:end] for begin, end in places])
    with tempfile.TemporaryFile(dir=directory) as file:
        taken = np.memmap(file, values.dtype, shape=(size,))
    at = 0
    for begin, end in places:
        taken[at : at + end - begin] = values[begin:end]
        at += end - begin
    return taken
