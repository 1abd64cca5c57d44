"""Local steps with differential privacy for each record.

The optimiser sees the sum of clipped gradients with noise, and nothing else of the text. So all
that follows from it costs no more privacy: weights, deltas, what others make of them.
"""

from concurrent.futures import Future, ThreadPoolExecutor

import torch

from shoal.training.data import Source
from shoal.training.flat_model import FlatModel
from shoal.training.local_steps import LocalTrainer, Schedule
from shoal.training.privacy.budget import Budget, Spent, Steps
from shoal.training.privacy.privacy import Privacy
from shoal.training.privacy.record_gradients import record_gradients
from shoal.training.privacy.secret_numbers import SecretNumbers

# The share of the steps in which the learning rate falls to zero.
DECAY_SHARE = 0.5
# The share of the steps that momentum spans: the usual ten would be a quarter of a short run.
MOMENTUM_SHARE = 0.05


class PrivateTrainer(LocalTrainer):
    """The optimiser of a model, and the node's own records."""

    def __init__(
        self,
        model: FlatModel,
        corpus: Source,
        schedule: Schedule,
        *,
        privacy: Privacy,
        spent: list[Steps],
        sequence: int,
        weight_decay: float,
        muon_scale: float = 0.0,
        at_once: int = 0,
    ) -> None:
        """spent: the steps of all former runs. sequence: tokens of a record in a step. at_once: as
        in RecordGradients. Raises TrainingError."""
        super().__init__(
            model,
            corpus,
            schedule,
            batch=privacy.lot,
            sequence=sequence,
            weight_decay=weight_decay,
            muon_scale=muon_scale,
            # Nothing here follows from a seed.
            seed=0,
        )
        self.optimiser.shorten_momentum(max(2, MOMENTUM_SHARE * privacy.steps))
        self._privacy = privacy
        self._numbers = SecretNumbers()
        self._gradients = record_gradients(
            model, corpus, privacy.clip, sequence=sequence, at_once=at_once
        )
        self.budget = Budget.of(privacy, self._gradients.count, spent)
        self._steps_allowed = self.budget.steps_left
        self._accountant = ThreadPoolExecutor(1, "privacy")

    def spend(self, steps: int) -> Future[Spent]:
        """Charge the budget for steps, before they are made; the result is what all have cost,
        worked out meanwhile."""
        self.budget.charge(steps)
        return self._accountant.submit(self.budget.state)

    def _learning_rate(self, tokens: int) -> float:
        """Falls as this member's budget ends, however many have joined, so that the noise of the
        last steps does not stay. The warm-up of a late member could take all of it."""
        left = (self._steps_allowed - self._steps_done) / self._privacy.steps
        return min(self.schedule.at(tokens), self.schedule.learning_rate * left / DECAY_SHARE)

    def _add_gradient(self, *, round: int, step: int) -> torch.Tensor:
        """Leave the noisy mean of the records' gradients in the model; returns their mean loss."""
        del round, step
        drawn = self._numbers.draw(self._gradients.count, self.budget.rate)
        total = torch.zeros((), device=self._model.device)
        for group in self._gradients.groups(drawn):
            total += self._gradients.add(group)
        gradient = self._model.gradient
        noise = torch.from_numpy(self._numbers.normal(len(gradient))).to(gradient.device)
        gradient.add_(noise, alpha=self.budget.noise * self._privacy.clip)
        # By the expected number of records: the real one is private.
        gradient.div_(self._privacy.lot)
        return total / max(1, len(drawn))
