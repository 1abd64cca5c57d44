"""Partition a dataset that several members have, so that each document is trained on by one.

A document is assigned by rendezvous hashing, like checkpoint chunks (gossip/chunks/placement.py).
Members thus agree on the partition without communicating, and when one joins or leaves, only its
own documents move. The scores are vectorised because there may be millions of documents.
"""

import hashlib
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from shoal.training.lm.corpus import Corpus
from shoal.training.lm.packing import document_begins
from shoal.training.lm.token_files import MEMORY_BYTES, Owners

PRIVATE = (
    "?split=members cannot be combined with [privacy], because members then do not disclose the "
    "size of their data; remove ?split=members"
)
# Steps of a mixing function for 64 bits: a right shift, then a factor.
# Source: SplitMix64 (Steele et al., 2014, doi:10.1145/2660193.2660195), in Stafford's variant 13.
_MIX = ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1))


def assigned_to_first(documents: Owners, members: Sequence[str]) -> npt.NDArray[np.bool_]:
    """Return a mask of the documents that are assigned to the first of these members.

    `documents` holds their hashes. The order of the other members does not matter.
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
    """Return the first member's partition of a shared dataset.

    That is the whole dataset if no other member shares it, or if the partition would have fewer
    than `least` tokens. one_stream: for a model that reads across document boundaries. directory:
    where a large partition is stored; None for the system's temporary directory.
    """
    if not text.is_shared:
        return text
    assert text.marks is not None, "a shared text is kept with its marks"
    train, marks = text.train, text.marks[0]
    # A dataset of one document, whose end is held out, has no document ids.
    if len(members) > 1 and text.owners is not None:
        begins = document_begins(marks)
        ends = np.append(begins[1:], len(marks))
        own = assigned_to_first(text.owners, members)
        if (ends - begins)[own].sum() >= least:
            places = [*zip(begins[own].tolist(), ends[own].tolist(), strict=True)]
            train, marks = (_taken(each, places, directory) for each in (train, marks))
    return replace(text, train=train, marks=None if one_stream else (marks, text.marks[1]))


def _taken(values: Any, places: Sequence[tuple[int, int]], directory: Path | None) -> Any:
    """Copy these ranges of an array, into an unnamed file if they are large."""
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
