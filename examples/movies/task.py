"""Rating prediction as a Shoal task. Each member has the ratings of its own users.

The model has parameters for movies only. A user is represented by their other ratings, which are
an input, so no per-user parameter is ever sent to another member.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

import shoal

# A user, a movie's number in the catalogue, and a rating from 0 to 10.
Rating = tuple[int, int, int]
# A movie, and other movies with the user's rating of each.
Query = tuple[int, list[tuple[int, int]]]

HISTORY = 32
TYPICAL_RATING = 7.0
# Parameters are fractions of the rating scale. In points, they would need a learning rate at
# which AdamW's weight decay erases them.
SCALE = 10.0
# Ratings of the average user that are added to each history, so that short ones count for less.
SHRINKAGE = 2.0
MOVIES_MAX = 10_000_000
HELD_OUT_EVERY = 10
# As `local_steps` in preset.toml.
ROUND_STEPS = 5


class Recommender(nn.Module):
    """The mean rating, plus the movie's bias, plus the user's mean deviation on other movies."""

    def __init__(self, movies: int) -> None:
        super().__init__()
        self.offset = nn.Parameter(torch.zeros(1))
        self.bias = nn.Parameter(torch.zeros(movies))

    def forward(self, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        mean, bias, mask = TYPICAL_RATING + SCALE * self.offset, SCALE * self.bias, batch["mask"]
        deviations = mask * (batch["seen_ratings"] - mean - bias[batch["seen"]])
        user_bias = deviations.sum(1) / (mask.sum(1) + SHRINKAGE)
        return mean + bias[batch["movie"]] + user_bias


class Movies(shoal.Task):
    """Predict a user's rating of a movie. config: `movies`, the size of the shared catalogue."""

    version = "1"

    def build(self) -> nn.Module:
        movies = self.config.get("movies")
        if type(movies) is not int or not 1 <= movies <= MOVIES_MAX:
            raise ValueError(f"movies must be a whole number from 1 to {MOVIES_MAX:,}")
        return Recommender(movies)

    def read(self, source: str) -> tuple[Any, Any]:
        """source: a CSV file without a header, with a user, a movie and a rating on each line."""
        lines = (line.split(",") for line in Path(source).read_text().split())
        train = [(int(user), int(movie), int(rating)) for user, movie, rating in lines]
        held_out = train[::HELD_OUT_EVERY]
        del train[::HELD_OUT_EVERY]
        return _encoded(train, train), _encoded(held_out, train)

    def choose(self, count: int, cursor: shoal.Cursor, size: int) -> Sequence[int]:
        # Most movies have only a few ratings. Sampling with replacement would weight them unevenly.
        epoch, start = divmod((cursor.round * ROUND_STEPS + cursor.step) * size, count)
        orders = (
            np.random.default_rng((cursor.seed, epoch + n)).permutation(count) for n in (0, 1)
        )
        return [int(index) for index in np.concatenate([*orders])[start : start + size]]

    def loss(self, module: nn.Module, batch: Any) -> torch.Tensor:
        # There is no L2 penalty. A member's AdamW would scale its gradient up to full-size steps
        # for every movie that its own users have not rated, and undo what the others learned.
        return nn.functional.mse_loss(module(batch), batch["rating"])

    def evaluate(self, module: nn.Module, batches: Iterable[Any]) -> dict[str, float]:
        errors = torch.cat([module(batch) - batch["rating"] for batch in batches])
        loss = float(errors.square().mean())
        return {"loss": loss, "rmse": math.sqrt(loss)}


def queries(ratings: Sequence[Rating], known: Sequence[Rating]) -> list[Query]:
    """For each rating, its movie and the same user's known ratings of other movies."""
    histories = defaultdict(list)
    for user, movie, rating in known:
        histories[user].append((movie, rating))
    return [
        (movie, [each for each in histories[user][: HISTORY + 1] if each[0] != movie][:HISTORY])
        for user, movie, _ in ratings
    ]


def encode(query: Query, rating: int) -> dict[str, torch.Tensor]:
    """Return the tensors of one example, with the history padded to a fixed length."""
    movie, history = query
    padding = [0] * (HISTORY - len(history))
    return {
        "movie": torch.tensor(movie),
        "seen": torch.tensor([seen for seen, _ in history] + padding),
        "seen_ratings": torch.tensor([value for _, value in history] + padding),
        "mask": torch.arange(HISTORY) < len(history),
        "rating": torch.tensor(float(rating)),
    }


def _encoded(ratings: Sequence[Rating], known: Sequence[Rating]) -> list[dict[str, torch.Tensor]]:
    pairs = zip(queries(ratings, known), ratings, strict=True)
    return [encode(query, rating) for query, (_, _, rating) in pairs]
