"""Measure a model on the rows that the sites have held out."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from shoal.analysis.column import Table
from shoal.analysis.concordance import concordant_pairs
from shoal.analysis.event_times import follow_up
from shoal.analysis.fixed_point import MOMENTS_LENGTH, VALUE_MAX, Moments, encode_moments
from shoal.analysis.glm import deviances, mean_of
from shoal.analysis.json_form import JsonForm
from shoal.analysis.model import Model
from shoal.analysis.query import Floats, Integers, Steps, ask, integers
from shoal.analysis.request import BINOMIAL, COX, GAUSSIAN
from shoal.analysis.site_data import SiteData
from shoal.analysis.study import Study

# The linear predictor is counted in this many bins, within four deviations of its mean.
_BINS = 512
_CALIBRATION_GROUPS = 10


@dataclass(frozen=True)
class CalibrationGroup(JsonForm):
    """The mean prediction and the mean outcome of rows with similar predictions."""

    rows: int
    predicted: float
    observed: float


@dataclass(frozen=True)
class Validation(JsonForm):
    """The number of rows that were scored, and the metrics over all of them."""

    rows: int
    metrics: dict[str, float]
    calibration: tuple[CalibrationGroup, ...] = ()


def validate(study: Study, model: Model) -> Steps[Validation | None]:
    """Return the metrics, or None with a warning if there are too few rows."""
    least, given = study.limits.min_cell_count, {"model": model.to_json()}
    rows, events = (yield from ask(scorable_rows, 2, **given)).tolist()
    smallest = {BINOMIAL: min(events, rows - events), COX: events}.get(model.family, rows)
    if smallest < max(2, least):
        study.warnings.append("there are too few held-out rows or events for validation metrics")
        return None
    if model.family == COX:
        pairs = Moments.decode((yield from ask(pair_counts, 2 * MOMENTS_LENGTH, **given)))
        concordant, comparable = (each.total for each in pairs)
        return Validation(
            rows, {"concordance": float(concordant / comparable)} if comparable else {}
        )
    sums = yield from ask(error_moments, 4 * MOMENTS_LENGTH, **given)
    linear, outcome, errors, deviance = Moments.decode(sums)
    cuts = linear.mean + linear.deviation() * (np.arange(1, _BINS) * (8 / _BINS) - 4)
    classes = 2 if model.family == BINOMIAL else 1
    sums = yield from ask(prediction_counts, classes * _BINS, cuts=cuts.tolist(), **given)
    counts = sums.reshape(classes, _BINS).tolist()
    squared_error = float(errors.squares / rows)
    if model.family == BINOMIAL:
        metrics = {"auroc": _auroc(*counts), "brier": squared_error, "log_loss": deviance.mean / 2}
    else:
        metrics = {"rmse": math.sqrt(squared_error), "mae": errors.mean}
        if model.family != GAUSSIAN:
            metrics["mean_deviance"] = deviance.mean
        elif deviation := outcome.deviation():
            metrics["r_squared"] = 1 - squared_error / (deviation * deviation)
    edges = [float(cuts[each]) for each in _group_ends(counts, least)]
    length = 2 * MOMENTS_LENGTH * (len(edges) + 1)
    groups = Moments.decode((yield from ask(calibration_moments, length, cuts=edges, **given)))
    calibration = (
        CalibrationGroup(predicted.count, predicted.mean, observed.mean)
        for predicted, observed in zip(groups[::2], groups[1::2], strict=True)
    )
    return Validation(rows, metrics, tuple(calibration))


def _auroc(negatives: Sequence[int], positives: Sequence[int]) -> float:
    doubled = lower = 0
    for negative, positive in zip(negatives, positives, strict=True):
        doubled += positive * (2 * lower + negative)
        lower += negative
    return doubled / (2 * lower * sum(positives))


def _group_ends(counts: list[list[int]], least: int) -> list[int]:
    """Return the last bin of all groups but the last. No group has a small count in any class."""
    below = np.cumsum(counts, axis=1).T
    share, start, ends = below[-1].sum() / _CALIBRATION_GROUPS, np.zeros_like(below[0]), []
    for index, reached in enumerate(below):
        own, rest = reached - start, below[-1] - reached
        is_small = any(0 < count < least for count in (*own, *rest))
        if own.sum() >= share and rest.sum() >= share / 2 and not is_small:
            start = reached
            ends.append(index)
    return ends


@dataclass(frozen=True)
class Scored:
    """The rows for which a model has a prediction, with their outcomes."""

    model: Model
    table: Table
    linear: Floats
    outcome: Floats

    @classmethod
    def of(cls, data: SiteData, model: Any) -> "Scored":
        """Score a site's held-out rows with a model in JSON."""
        parsed = Model.from_json(model)
        place = data.place if data.request.site_term else None
        linear = parsed.linear_predictor(data.held_out, place)
        outcome = parsed.design.outcome.read(data.held_out)
        keep = ~np.isnan(linear + outcome)
        return cls(parsed, data.held_out.take(keep), linear[keep], outcome[keep])

    @property
    def predicted(self) -> Floats:
        """The predictions, on the scale of the outcome."""
        return mean_of(self.model.family, self.linear)


def scorable_rows(data: SiteData, model: object) -> Integers:
    """Answer with the numbers of held-out rows and of their events."""
    scored = Scored.of(data, model)
    events = scored.outcome.sum() if scored.model.design.outcome.levels else 0
    return integers(len(scored.outcome), events)


def pair_counts(data: SiteData, model: object) -> Integers:
    """Answer with the numbers of concordant and comparable pairs within this site."""
    scored = Scored.of(data, model)
    times, is_event = follow_up(scored.table, data.request, scored.model.design.outcome)
    pairs = concordant_pairs(times, is_event, scored.linear)
    return _moments(*(np.array([each], np.float64) for each in pairs))


def error_moments(data: SiteData, model: object) -> Integers:
    """Answer with the moments of the linear predictor, outcome, absolute error and deviance."""
    scored = Scored.of(data, model)
    deviance = deviances(scored.model.family, scored.outcome, scored.linear)
    return _moments(scored.linear, scored.outcome, abs(scored.outcome - scored.predicted), deviance)


def prediction_counts(data: SiteData, model: object, cuts: list[float]) -> Integers:
    """Answer with a histogram of the linear predictor, for a binary outcome by class."""
    scored = Scored.of(data, model)
    bins = np.searchsorted(cuts, scored.linear)
    if scored.model.family != BINOMIAL:
        return integers(np.bincount(bins, minlength=_BINS))
    return integers(*(np.bincount(bins[scored.outcome == n], minlength=_BINS) for n in (0, 1)))


def calibration_moments(data: SiteData, model: object, cuts: list[float]) -> Integers:
    """Answer with the moments of the predictions and the outcomes in each group."""
    scored = Scored.of(data, model)
    groups, both = np.searchsorted(cuts, scored.linear), (scored.predicted, scored.outcome)
    return _moments(*(each[groups == group] for group in range(len(cuts) + 1) for each in both))


def _moments(*values: Floats) -> Integers:
    return encode_moments(Moments.of(np.clip(each, -VALUE_MAX, VALUE_MAX)) for each in values)


QUESTIONS = (scorable_rows, pair_counts, error_moments, prediction_counts, calibration_moments)
