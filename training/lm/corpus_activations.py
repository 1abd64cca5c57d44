"""The activation cache: the output of the frozen lower layers, computed once per document.

That output never changes, so a step skips most of its work for a document that it has seen before.
The cache is an unnamed, memory-mapped file. The system keeps as much of it in memory as fits, and
deletes it when the process exits, so it is never stale. A document that is longer than a sequence
is cached as separate windows.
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

from shoal.training.lm.corpus import Corpus
from shoal.training.lm.encoding import Marks
from shoal.training.lm.lower_layers import LowerLayers
from shoal.training.lm.packing import split_into_windows
from shoal.training.lm.tokenizer import Tokens

# The limit for both splits together. A larger corpus is rarely repeated often enough to benefit.
BYTES_MAX = 4 << 30
# Checkpoints need the rest of the disk.
DISK_SHARE = 0.25
VALUE_BYTES = 4
Places = npt.NDArray[np.int64]


class CorpusActivations:
    """The cached hidden state of each token of one split, in float32."""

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
        """Create the file in `directory`. `at_once` is windows per forward pass. Raises OSError."""
        self._tokens, self.lower = tokens, lower
        self._at_once = at_once
        self._begins, self._ends = split_into_windows(marks, sequence)
        self._is_known = np.zeros(len(self._begins), bool)
        shape = (len(tokens), lower.width)
        with tempfile.TemporaryFile(dir=directory) as file:
            # Allocate now, because writing to a mapping on a full disk would kill the process.
            os.posix_fallocate(file.fileno(), 0, VALUE_BYTES * shape[0] * shape[1])
            self._states = np.memmap(file, np.float32, shape=shape)

    def starts(self, wanted: Places) -> Places:
        """Return the starts of the windows in which these tokens are predicted."""
        found: Places = self._begins[np.maximum(0, np.searchsorted(self._begins, wanted) - 1)]
        return found

    def giving(self, places: torch.Tensor) -> AbstractContextManager[None]:
        """The implementation of `Packed.remembered`."""
        return self.lower.giving(self.states(places))

    def states(self, places: torch.Tensor) -> torch.Tensor:
        """Return the hidden states [n, length, width] of the tokens at `places` [n, length]."""
        # Indices beyond the end of the corpus are padding and have no loss.
        there = np.minimum(places.numpy(), len(self._tokens) - 1)
        parts = np.unique(np.searchsorted(self._begins, there, side="right") - 1)
        unknown = parts[~self._is_known[parts]]
        for first in range(0, len(unknown), self._at_once):
            self._compute(unknown[first : first + self._at_once])
        return torch.from_numpy(self._states[there])

    def _compute(self, parts: Places) -> None:
        begins, ends = self._begins[parts], self._ends[parts]
        # In a causal model, padding on the right does not change a shorter window's states.
        places = begins[:, None] + np.arange((ends - begins).max())
        tokens = self._tokens[np.minimum(places, ends[:, None] - 1)].astype(np.int64)
        found = self.lower.states(torch.from_numpy(tokens)).cpu().numpy()
        for begin, end, states in zip(begins, ends, found, strict=True):
            self._states[begin:end] = states[: end - begin]
        self._is_known[parts] = True


def remembering(
    corpus: Corpus, lower: LowerLayers, *, sequence: int, at_once: int, directory: Path | None
) -> Corpus:
    """Return the corpus with an activation cache for each split.

    `directory` is None for the system's temporary directory. Raises OSError, also if there is too
    little disk space.
    """
    assert corpus.marks is not None, "one stream has no documents"
    place = Path(tempfile.gettempdir()) if directory is None else directory
    place.mkdir(mode=0o700, parents=True, exist_ok=True)
    needed = VALUE_BYTES * lower.width * (len(corpus.train) + len(corpus.held_out))
    if needed > min(BYTES_MAX, DISK_SHARE * shutil.disk_usage(place).free):
        raise OSError(
            errno.ENOSPC,
            f"the activation cache would need {needed / 2**30:.1f} GiB on {place}, which exceeds "
            "its disk limit",
        )
    train, held_out = (
        CorpusActivations(tokens, marks, lower, sequence=sequence, at_once=at_once, directory=place)
        for tokens, marks in zip((corpus.train, corpus.held_out), corpus.marks, strict=True)
    )
    return replace(corpus, remembered=(train, held_out))
