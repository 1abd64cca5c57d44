"""Consortia of honest sites with different populations, and the programs that train on them."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from benchmarks.faults.words import Matrix
from benchmarks.tables import ADULT_COLUMNS, HEART_COLUMNS

ROWS_MIN, ROWS_MAX, HIDDEN, STEPS, BATCH = 12, 3000, 8, 10, 32
# The columns that divide each table into sites: those that are reported, and those on which the
# method was chosen. A column with many numbers is cut at its quantiles.
REPORTED = {
    "stroke": ("COUNTRY", "HOSPNUM", "AGE", "STYPE", "EXPDD"),
    "heart": ("hospital", "age", "oldpeak"),
    "lung": ("inst", "age", "ph.karno"),
    "adult": ("native_country", "age"),
}
TUNING = {
    "stroke": ("RSBP", "RDELAY", "EXPD14"),
    "heart": ("cp", "thalach"),
    "lung": ("pat.karno",),
    "adult": ("occupation", "education", "relationship"),
}
_NAMES = ("HOSPNUM", "inst")
SHIFTS = ("outcome", "events", "feature", "features", "size")
PROGRAMS = ("descent", "sgd", "decay", "warmup", "momentum", "adam", "network")


class Consortium(NamedTuple):
    """Each site's standardised features, with a last column of ones, and its outcomes."""

    name: str
    sites: list[tuple[Matrix, Matrix]]
    is_binary: bool = True


def _tables(data: Path) -> Iterator[tuple[str, Any, str, Any]]:
    """Yield each table's name, rows, feature columns and outcome."""
    rows = pd.read_csv(data / "stroke-trial/IST.csv", low_memory=False).query("1 <= OCCODE <= 4")
    yield "stroke", rows, "AGE RSBP RDELAY SEX RCONSC RDEF1 RDEF2 RDEF3", rows.OCCODE <= 2
    rows = pd.concat(
        pd.read_csv(path, names=HEART_COLUMNS.split(), na_values="?").assign(hospital=path.name)
        for path in sorted(data.glob("heart-disease/processed.*.data"))
    ).reset_index()
    yield "heart", rows, "age sex cp trestbps chol thalach exang oldpeak", rows.num > 0
    rows = pd.read_csv(data / "lung/lung.csv")
    yield "lung", rows, "age sex ph.ecog ph.karno wt.loss", rows.status == 2
    rows = pd.read_csv(data / "adult/adult-train.csv", names=ADULT_COLUMNS.split())
    columns = "age education_num sex hours_per_week capital_gain marital_status"
    yield "adult", rows, columns, rows.income.str.contains(">")


def natural(data: Path, *, tuning: bool = False) -> Iterator[Callable[[int], Consortium]]:
    """Yield, for each way of dividing a public table, a function from a seed to a consortium."""
    for name, rows, columns, outcome in _tables(data):
        features = pd.get_dummies(rows[columns.split()], drop_first=True).astype(float)
        features = features.fillna(features.median())
        for column in (TUNING if tuning else REPORTED)[name]:
            yield partial(_divided, f"{name} by {column}", features, outcome, rows[column])


def _divided(name: str, features: Any, outcome: Any, by: Any, seed: int) -> Consortium:
    random = np.random.default_rng(seed)
    count = int(random.integers(4, 8))
    if pd.api.types.is_numeric_dtype(by) and by.nunique() > 4 and by.name not in _NAMES:
        by = pd.qcut(by.rank(method="first"), count, labels=False)
    groups = [each for each in by.groupby(by).indices.values() if len(each) >= ROWS_MIN]
    largest = sorted(groups, key=len)[-3 * count :]
    chosen = [random.permutation(largest[at])[:ROWS_MAX] for at in random.permutation(len(largest))]
    values, rows = features.to_numpy(), np.concatenate(chosen[:count])
    values = (values - values[rows].mean(0)) / np.maximum(values[rows].std(0), 1e-9)
    values, outcomes = np.c_[values, np.ones(len(values))], outcome.to_numpy(float)
    return Consortium(name, [(values[each], outcomes[each]) for each in chosen[:count]])


def generated(shift: str, seed: int) -> Consortium:
    """Return alike sites, of which the first is shifted by one to three standard deviations."""
    random = np.random.default_rng(seed)
    slopes, amount, sites = random.normal(size=5), 1 + seed % 3, []
    for index in range(random.integers(4, 8)):
        moved = amount * (index == 0)
        x = random.normal(size=(200 * (1 + 5 * moved * (shift == "size")), 5))
        x[:, : {"feature": 1, "features": 5}.get(shift, 0)] += moved
        y = x @ slopes + 0.2 * x[:, 0] ** 2 + random.normal(size=len(x))
        y = y / np.hypot(np.linalg.norm(slopes), 1) + moved * ("feature" not in shift)
        sites.append((x, (y > 1).astype(float) if shift == "events" else y))
    every = np.concatenate([x for x, _ in sites])
    sites = [(np.c_[(x - every.mean(0)) / every.std(0), np.ones(len(x))], y) for x, y in sites]
    return Consortium(f"shifted {shift}", sites, shift == "events")


@dataclass
class Program:
    """One site's training loop, for a linear model or a network with one hidden layer."""

    kind: str
    features: Matrix
    outcomes: Matrix
    is_binary: bool
    random: np.random.Generator

    def __post_init__(self) -> None:
        self.held, self.own = np.split(np.arange(len(self.outcomes)), [len(self.outcomes) // 4])
        self._steps, self._first, self._second = 0, np.zeros(()), np.zeros(())

    def initial(self) -> Matrix:
        """Return the weights from which all sites start."""
        width = self.features.shape[1]
        if self.kind != "network":
            return np.zeros(width)
        return np.asarray(np.random.default_rng(0).normal(size=(width + 1) * HIDDEN) * 0.2)

    def _forward(self, weights: Matrix, x: Matrix) -> tuple[Matrix, Matrix]:
        if self.kind != "network":
            return x, x @ weights
        hidden = np.tanh(x @ weights[HIDDEN:].reshape(-1, HIDDEN))
        return hidden, hidden @ weights[:HIDDEN]

    def loss(self, weights: Matrix, *, with_own_rate: bool = False) -> float:
        """Return the validation loss; `with_own_rate` makes it that of a built-in task."""
        y, (_, output) = self.outcomes[self.held], self._forward(weights, self.features[self.held])
        if with_own_rate:
            rate = np.clip(self.outcomes.mean(), 0.01, 0.99)
            output = output - output.mean()
            output = output + (np.log(rate / (1 - rate)) if self.is_binary else y.mean())
        losses = np.logaddexp(0, output) - y * output if self.is_binary else (output - y) ** 2
        return float(losses.mean())

    def _gradient(self, weights: Matrix) -> Matrix:
        rows = self.own if self.kind == "descent" else self.random.choice(self.own, BATCH)
        x = self.features[rows]
        hidden, output = self._forward(weights, x)
        output = (1 + np.tanh(output / 2)) / 2 if self.is_binary else output
        errors = (output - self.outcomes[rows]) / len(rows)
        if self.kind != "network":
            return np.asarray(errors @ x)
        inner = x.T @ (np.outer(errors, weights[:HIDDEN]) * (1 - hidden**2))
        return np.concatenate([errors @ hidden, inner.ravel()])

    def update(self, start: Matrix) -> Matrix:
        """Train for one round. The optimiser keeps its state between rounds."""
        weights, rate = start.astype(float), 0.3 if self.is_binary else 0.03
        for _ in range(STEPS):
            step, self._steps = self._gradient(weights), self._steps + 1
            if self.kind in ("momentum", "adam"):
                self._second = 0.99 * self._second + 0.01 * step**2
                step = self._first = 0.9 * self._first + 0.1 * step
            if self.kind == "adam":
                step = 0.02 / rate * step / np.sqrt(self._second / (1 - 0.99**self._steps) + 1e-12)
            rounds = self._steps / STEPS
            schedule = {"decay": 1 / (1 + rounds), "warmup": min(1, rounds / 10)}
            weights -= rate * schedule.get(self.kind, 1) * step
        return np.asarray(weights - start)


def programs(consortium: Consortium, kind: str, seed: int) -> list[Program]:
    """Return the program of each site."""
    return [
        Program(kind, x, y, consortium.is_binary, np.random.default_rng([seed, index]))
        for index, (x, y) in enumerate(consortium.sites)
    ]
