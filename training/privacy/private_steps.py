"""Local DP-SGD steps with record-level differential privacy.

The optimiser sees only the noisy sum of clipped gradients. Everything derived from it is
post-processing and costs no further privacy: weights, deltas and other members' use of them.
"""

from concurrent.futures import Future, ThreadPoolExecutor

import torch

from shoal.training.lm.corpus import Source
from shoal.training.models.flat_model import FlatModel
from shoal.training.optim.local_steps import LocalTrainer, Schedule
from shoal.training.privacy.budget import Budget, Spent, Steps
from shoal.training.privacy.record_gradients import record_gradients
from shoal.training.privacy.secure_random import SecureRandom
from shoal.training.privacy.settings import Privacy

# The final fraction of the steps, over which the learning rate decays to zero.
DECAY_SHARE = 0.5
# The momentum horizon as a fraction of the steps. The default of ten steps would be a quarter of a
# short run.
MOMENTUM_SHARE = 0.05


class PrivateTrainer(LocalTrainer):
    """Trains a model with DP-SGD on this node's records."""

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
        """Set up DP-SGD; raises TrainingError.

        `spent` holds the steps of all previous runs, and `sequence` is the number of tokens per
        record in a step. For `at_once`, see RecordGradients.
        """
        super().__init__(
            model,
            corpus,
            schedule,
            batch=privacy.lot,
            sequence=sequence,
            weight_decay=weight_decay,
            muon_scale=muon_scale,
            # Private training uses no seeded randomness.
            seed=0,
        )
        self.optimiser.shorten_momentum(max(2, MOMENTUM_SHARE * privacy.steps))
        self._privacy = privacy
        self._numbers = SecureRandom()
        self._gradients = record_gradients(
            model, corpus, privacy.clip, sequence=sequence, at_once=at_once
        )
        self.budget = Budget.of(privacy, self._gradients.count, spent)
        self._steps_allowed = self.budget.steps_left
        self._accountant = ThreadPoolExecutor(1, "privacy")

    def spend(self, steps: int) -> Future[Spent]:
        """Charge the budget before the steps run; the total cost is computed in the background."""
        self.budget.charge(steps)
        return self._accountant.submit(self.budget.state)

    def _learning_rate(self, tokens: int) -> float:
        """Decay to zero as this member's budget runs out, regardless of the number of members.

        This keeps the noise of the last steps out of the model. A member that joins late gets no
        warm-up of its own, which could use up its whole budget.
        """
        left = (self._steps_allowed - self._steps_done) / self._privacy.steps
        return min(self.schedule.at(tokens), self.schedule.learning_rate * left / DECAY_SHARE)

    def _add_gradient(self, *, round: int, step: int) -> torch.Tensor:
        """Store the noisy mean gradient in the model and return the records' mean loss."""
        del round, step
        drawn = self._numbers.draw(self._gradients.count, self.budget.rate)
        total = torch.zeros((), device=self._model.device)
        for group in self._gradients.groups(drawn):
            total += self._gradients.add(group)
        gradient = self._model.gradient
        noise = torch.from_numpy(self._numbers.normal(len(gradient))).to(gradient.device)
        gradient.add_(noise, alpha=self.budget.noise * self._privacy.clip)
        # Divide by the expected batch size, because the actual size is private.
        gradient.div_(self._privacy.lot)
        return total / max(1, len(drawn))
