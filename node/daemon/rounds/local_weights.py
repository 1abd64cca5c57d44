"""Store a node's local weights between rounds: their running average, and snapshots."""

import asyncio
from pathlib import Path

import numpy as np

from shoal.aggregation.rules.rule import Sender
from shoal.compression.vectors import Array
from shoal.node.daemon.shared_model import SharedModel
from shoal.node.daemon.trainer import TrainerProcess
from shoal.node.settings.node_settings import TrainSettings
from shoal.node.storage.local_average import OwnMean
from shoal.node.storage.weight_snapshots import WeightSnapshots


class LocalWeights:
    """The local weights are a round's starting weights minus the update that is not yet shared."""

    def __init__(
        self,
        sender: Sender,
        model: SharedModel,
        trainer: TrainerProcess,
        train: TrainSettings,
        directory: Path,
    ) -> None:
        self._sender, self._model, self._trainer = sender, model, trainer
        self._max_rounds = train.max_rounds
        self._snapshots = WeightSnapshots(directory, train.snapshot_rounds)
        self._average = OwnMean(directory, model.schema.weights, train.own_mean_rounds)
        self._writing: asyncio.Task[None] | None = None
        # Whether the starting weights of each round must be kept.
        self.needs_starts = self._average.wanted or bool(train.snapshot_rounds)

    async def save(self, sequence: int) -> None:
        """Store the weights after the round with this number, if the settings ask for it."""
        wants_snapshot, average = sequence in self._snapshots.rounds, self._average
        if not wants_snapshot and not average.wanted:
            return
        is_last = sequence == self._max_rounds
        is_due = is_last or sequence % self._model.mesh_now.rounds_per_checkpoint == 0
        # The weights from which the process started this round, or will start the next.
        start = await self._trainer.weights_slot()

        def keep() -> Array | None:
            delta = self._sender.local_update
            if len(delta) < len(start):
                delta = np.pad(delta, (0, len(start) - len(delta)))
            if average.wanted:
                average.add(start, delta)
            if wants_snapshot:
                self._model.live.write_weights(live := np.empty_like(start))
                kinds = {"own": start - delta, "live": live}
                mean = {} if average.weights is None else {"mean": average.weights}
                self._snapshots.keep(sequence, {**kinds, **mean})
            # Copied, since the next round changes it while this one is being written.
            return average.weights.copy() if is_due and average.weights is not None else None

        mean = await self._model.compute(keep)
        if mean is not None:
            # A slow disk delays neither others' deltas nor the next round.
            await self.flush()
            self._writing = asyncio.create_task(asyncio.to_thread(average.write, sequence, mean))

    async def flush(self) -> None:
        """Wait until the average is on disk."""
        if self._writing is not None:
            await self._writing
