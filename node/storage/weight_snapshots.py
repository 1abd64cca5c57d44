"""Weights after certain rounds, as raw float32 files for later measurements.

Between checkpoints these are not on disk otherwise: the node's own weights, the live anchor with
all deltas received so far, and the mean of its weights (local_average.py) if it keeps one.
training/models/weights_file.py reads them.
"""

from collections.abc import Collection, Mapping
from pathlib import Path

from shoal.compression.vectors import Array

SNAPSHOTS = "snapshots"


class WeightSnapshots:
    """DIRECTORY/snapshots/ROUND-KIND.f32 for the configured rounds."""

    def __init__(self, directory: Path, rounds: Collection[int]) -> None:
        self.rounds = frozenset(rounds)
        self._directory = directory / SNAPSHOTS

    def keep(self, round: int, kinds: Mapping[str, Array]) -> None:
        """Write weights by kind, float32 [P]; a file gets its name when it is complete."""
        self._directory.mkdir(exist_ok=True)
        for name, weights in kinds.items():
            path = self._directory / f"{round}-{name}.f32"
            partial = path.with_suffix(".partial")
            weights.astype("<f4", copy=False).tofile(partial)
            partial.rename(path)
