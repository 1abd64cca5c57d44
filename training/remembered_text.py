"""What the layers below the trained ones give for a text, computed once for each document.

It never changes, so most of a step's work is left out when a document comes up again. It lies in a
file without a name, of which the system keeps in memory what there is room for, and which ends with
the process: nothing in it can be outdated. Each part of a long document that fills a sequence
counts as a document of its own.
"""

import errno
import os
import shutil
import tempfile
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch

from shoal.training.data import Corpus
from shoal.training.encoding import Marks
from shoal.training.lower_layers import LowerLayers
from shoal.training.packing import split_into_windows
from shoal.training.tokenizer import Tokens

# For both parts of a corpus. What is larger is hardly read often enough.
BYTES_MAX = 4 << 30
# Checkpoints need the rest of the disk.
DISK_SHARE = 0.25
VALUE_BYTES = 4
Places = npt.NDArray[np.int64]


class RememberedText:
    """The states of each token of a text, float32."""

    def __init__(
        self,
        tokens: Tokens,
        marks: Marks,
        lower: LowerLayers,
        *,
        sequence: int,
        at_once: int,
        directory: Path,
    ) -> None:
        """at_once: sequences to compute together. directory: for the file. Raises OSError."""
        self._tokens, self.lower = tokens, lower
        self._at_once = at_once
        self._begins, self._ends = split_into_windows(marks, sequence)
        self._is_known = np.zeros(len(self._begins), bool)
        shape = (len(tokens), lower.width)
        with tempfile.TemporaryFile(dir=directory) as file:
            # Else a full disk would end the process once it writes there.
            os.posix_fallocate(file.fileno(), 0, VALUE_BYTES * shape[0] * shape[1])
            self._states = np.memmap(file, np.float32, shape=shape)

    def starts(self, wanted: Places) -> Places:
        """Return where sequences begin in which these tokens are predicted."""
        found: Places = self._begins[np.maximum(0, np.searchsorted(self._begins, wanted) - 1)]
        return found

    def giving(self, places: torch.Tensor) -> AbstractContextManager[None]:
        """`Packed.remembered` of this text."""
        return self.lower.giving(self.states(places))

    def states(self, places: torch.Tensor) -> torch.Tensor:
        """Return the states of the tokens there, int64 [n, length]: float32 [n, length, width]."""
        # What is missing at the end of the text is not learned.
        there = np.minimum(places.numpy(), len(self._tokens) - 1)
        parts = np.unique(np.searchsorted(self._begins, there, side="right") - 1)
        unknown = parts[~self._is_known[parts]]
        for first in range(0, len(unknown), self._at_once):
            self._compute(unknown[first : first + self._at_once])
        return torch.from_numpy(self._states[there])

    def _compute(self, parts: Places) -> None:
        begins, ends = self._begins[parts], self._ends[parts]
        # What follows a shorter one does not change it.
        places = begins[:, None] + np.arange((ends - begins).max())
        tokens = self._tokens[np.minimum(places, ends[:, None] - 1)].astype(np.int64)
        found = self.lower.states(torch.from_numpy(tokens)).cpu().numpy()
        for begin, end, states in zip(begins, ends, found, strict=True):
            self._states[begin:end] = states[: end - begin]
        self._is_known[parts] = True


def remembering(
    corpus: Corpus, lower: LowerLayers, *, sequence: int, at_once: int, directory: Path | None
) -> Corpus:
    """Return a corpus of separate documents that remembers what the lower layers give.

    directory: None for the system's. Raises OSError, also if there is too little room.
    """
    assert corpus.marks is not None, "one stream has no documents"
    place = Path(tempfile.gettempdir()) if directory is None else directory
    place.mkdir(mode=0o700, parents=True, exist_ok=True)
    needed = VALUE_BYTES * lower.width * (len(corpus.train) + len(corpus.held_out))
    if needed > min(BYTES_MAX, DISK_SHARE * shutil.disk_usage(place).free):
        raise OSError(errno.ENOSPC, f"it takes {needed / 2**30:.1f} GiB on {place}")
    train, held_out = (
        RememberedText(tokens, marks, lower, sequence=sequence, at_once=at_once, directory=place)
        for tokens, marks in zip((corpus.train, corpus.held_out), corpus.marks, strict=True)
    )
    return replace(corpus, remembered=(train, held_out))
