"""A node's local model: the running mean of its weights over its last rounds.

Between exchanges a node's weights contain updates that it has not sent, more so with a small
bandwidth budget. With a small budget its own weights beat the anchor on everybody's data, and they
always fit its own data better. The mean removes noise that a constant learning rate leaves. With
x_n its weights after round n, and a window of N rounds,

    m_n = m_{n-1} + (x_n - m_{n-1}) / min(n, N)

(Izmailov et al. 2018, arXiv:1803.05407; Kaddour 2022, arXiv:2209.14981). It is never sent or
signed. It reveals more of the node's own data than the deltas do: share it only if you would share
the data.
"""

from pathlib import Path

import numpy as np
import structlog
from safetensors import SafetensorError
from safetensors.numpy import save_file

from shoal.compression.vectors import Array, blocks
from shoal.gossip.schema import ModelSchema

log = structlog.get_logger()

OWN = "own.safetensors"
# Metadata keys of the file: the last round in the mean, and N.
ROUND, ROUNDS = "round", "rounds"


class OwnMean:
    """The running mean of one node, and its file."""

    def __init__(self, directory: Path, schema: ModelSchema, rounds: int) -> None:
        """rounds: N; 0 keeps no mean."""
        self._path = directory / OWN
        self._schema = schema
        self._rounds = rounds
        self._seen = 0
        self.weights: Array | None = None

    @property
    def wanted(self) -> bool:
        """Whether a mean is kept at all."""
        return self._rounds > 0

    def add(self, start: Array, delta: Array) -> None:
        """Add the weights after one more round, start - delta, each [P]."""
        self._seen += 1
        if self.weights is None:
            self.weights = start - delta
        else:
            # In place: for a large model, allocating another vector takes as long as the rest.
            share = 1 / min(self._seen, self._rounds)
            for block in blocks(start):
                self.weights[block] += share * (start[block] - delta[block] - self.weights[block])

    def write(self, round: int, weights: Array) -> None:
        """Replace the file with `weights`, the mean after that round (any thread)."""
        parts = np.split(weights, self._schema.layout.offsets[1:-1])
        named = {
            tensor.name: part.reshape(tensor.shape)
            for tensor, part in zip(self._schema.tensors, parts, strict=True)
        }
        metadata = {"format": "pt", ROUND: str(round), ROUNDS: str(self._rounds)}
        partial = self._path.with_suffix(".partial")
        try:
            save_file(named, partial, metadata)
            partial.rename(self._path)
        except (OSError, SafetensorError) as error:
            # The mesh does not depend on this file; the previous one stays.
            log.warning("own-mean.not-written", path=str(self._path), why=str(error))
