"""Choose among weights by their held-out loss, so that no row reports on a choice it has made.

A site holds out too few rows to spend half of them on the choice. They are therefore divided into
folds, and each fold is scored with the weights that the other folds choose (cross-fitting). The
model that the site gets is the choice of all folds.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from shoal.training.models.inspection import evaluating
from shoal.training.session import TrainingSession


class Candidate(NamedTuple):
    """Weights, which are computed on demand to save memory, and a phrase for how they arose."""

    how: str
    weights: Callable[[], torch.Tensor]


def load(session: TrainingSession, weights: torch.Tensor) -> None:
    """Give a session's model these weights, the frozen ones too, and train on from there."""
    session.rebase(weights)
    session.model.flat.copy_(weights)


class Choice:
    """The best candidates so far. Of equal ones, the first remains."""

    def __init__(self, session: TrainingSession, folds: Sequence[Sequence[Any]]) -> None:
        """`folds` has the contents of the held-out items."""
        self._session, self._folds = session, folds
        # Without each fold, and last with all of them.
        self._losses = [math.inf] * (len(folds) + 1)
        self._chosen: dict[int, Candidate] = {}

    def offer(self, candidate: Candidate) -> None:
        """Consider a candidate, whose weights the session's model has now."""
        workload, model = self._session.workload, self._session.model
        with evaluating(model.module):
            losses = [len(each) * workload.mean_loss(model, each) for each in self._folds]
        for fold, lowest in enumerate(self._losses):
            loss = math.fsum(losses[:fold] + losses[fold + 1 :])
            # A single fold has no others to choose for it, and gets the last candidate.
            if loss < lowest or fold not in self._chosen or not (losses[1:] or fold):
                self._losses[fold], self._chosen[fold] = loss, candidate

    @property
    def best(self) -> Candidate:
        """The choice of all folds."""
        return self._chosen[len(self._folds)]

    @property
    def by_fold(self) -> list[Candidate]:
        """For each fold, the choice of the others."""
        return [self._chosen[fold] for fold in range(len(self._folds))]
