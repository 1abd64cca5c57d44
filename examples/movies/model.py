"""Matrix factorisation (Koren et al., 2009), trained with SGD alone or as a member of a mesh."""

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import torch
from torch import nn

import shoal

RANK, TYPICAL_RATING = 8, 7.0
BATCH = 1000


class Ratings(NamedTuple):
    """For each rating, the numbers of its user and its movie, and its value from 0 to 10."""

    users: torch.Tensor
    movies: torch.Tensor
    values: torch.Tensor

    def select(self, rows: torch.Tensor) -> Ratings:
        return Ratings(*(column[rows] for column in self))


class Factorisation(nn.Module):
    """Each user and each movie has a bias, followed by RANK factors."""

    def __init__(self, users: int, movies: int) -> None:
        super().__init__()
        self.movies = nn.Parameter(0.02 * torch.randn(movies, 1 + RANK))
        self.offset = nn.Parameter(torch.zeros(1))
        self.users = nn.Parameter(0.02 * torch.randn(users, 1 + RANK))

    def forward(self, ratings: Ratings) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the sum of the squared errors, and that of the squared factors that were used."""
        user, movie = self.users[ratings.users], self.movies[ratings.movies]
        # Every rating of a batch moves the offset, so it needs smaller steps than the rest.
        biases = TYPICAL_RATING + self.offset / BATCH**0.5 + user[:, 0] + movie[:, 0]
        errors = biases + (user[:, 1:] * movie[:, 1:]).sum(1) - ratings.values
        return errors.square().sum(), user[:, 1:].square().sum() + movie[:, 1:].square().sum()


def epochs(model: Factorisation, data: Ratings, rate: float, penalty: float) -> Iterator[float]:
    """Train for one epoch at a time, and yield its mean squared error."""
    optimizer = torch.optim.SGD(model.parameters(), rate)
    while True:
        total = 0.0
        for rows in torch.split(torch.randperm(len(data.values)), BATCH):
            errors, factors = model(data.select(rows))
            optimizer.zero_grad()
            ((errors + penalty * factors) / 2).backward()
            optimizer.step()
            total += errors.item()
        yield total / len(data.values)


def rounds(
    node: Path, model: Factorisation, data: Ratings, rate: float, penalty: float
) -> Iterator[float]:
    """Like `epochs`, with an exchange after each. The mesh was created with `local=["users"]`."""
    losses = epochs(model, data, rate, penalty)
    with shoal.join_training(node, model, dataset_size=len(data.values)) as mesh:
        while not mesh.done:
            loss = next(losses)
            # The mesh has `local_steps=1`, and an epoch counts as one step.
            mesh.step(examples=len(data.values), loss=loss)
            yield loss
