"""Measure the errors of private summaries and curves, and how often their intervals cover.

    python -m benchmarks.private_tables DATA

DATA is as for benchmarks/tables.py. The sites run in one process and read their tables once, and
each run has its own secrets. The truth is the same statistic of the pooled rows.
"""

import argparse
import json
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from lifelines import KaplanMeierFitter

from benchmarks.tables import Sites, adult_sites, stroke_sites
from shoal.analysis.chance import Key
from shoal.analysis.private.mechanism import Mechanism
from shoal.analysis.private.reading import PrivateTable
from shoal.analysis.protocol import analyse
from shoal.analysis.query import Query, drive, integers
from shoal.analysis.request import Limits, Request
from shoal.analysis.result import Result
from shoal.analysis.site import private_site
from shoal.analysis.study import Study
from shoal.tables.table import Integers

# Round limits from the meaning of each variable. The categories are taken as public.
ADULT_RANGES = {
    "age": [16, 100],
    "fnlwgt": [0, 1_500_000],
    "education_num": [1, 16],
    "capital_gain": [0, 100_000],
    "capital_loss": [0, 5000],
    "hours_per_week": [0, 100],
}
STROKE = {
    "TD": {"type": "number", "unit": "days", "range": [0, 180]},
    "DIED": {"type": "yes_no"},
    "RXASP": {"type": "yes_no"},
}
# A figure's name, its estimate, the ends of its interval, and the truth.
Trial = tuple[str, float, float, float, float]


def results(request: Request, sites: Sites, runs: int) -> Iterator[Result]:
    """Yield the result of each run, with secure aggregation among independent sites."""
    tables = [PrivateTable(str(each), request) for each in sites.values()]
    for run in range(runs):
        study = Study(request, [*sites], Limits(), range(len(sites)), is_secure=True)
        own = [private_site(it, study, at, Key(b"").of(run, at)) for at, it in enumerate(tables)]
        yield drive(analyse(study), partial(_total, own))


def _total(sites: list[Mechanism], query: Query) -> Integers:
    return integers(sum(each.answer(query) for each in sites))


def adult_trials(sites: Sites, epsilon: float, runs: int) -> Iterator[Trial]:
    """Describe all 15 columns in one analysis. Shares are in percent."""
    rows = pd.concat(map(pd.read_csv, sites.values()))
    shares = {
        it: 100 * rows[it].value_counts(normalize=True) for it in rows.drop(columns=[*ADULT_RANGES])
    }
    truth = rows[[*ADULT_RANGES]].agg(["mean", "median", "std"]).rename({"std": "sd"})
    dictionary: dict[str, Any] = {it: {"type": "number", "range": ADULT_RANGES[it]} for it in truth}
    dictionary |= {
        it: {"type": "category", "categories": sorted(shares[it].index)} for it in shares
    }
    for result in results(Request("stats", dictionary=dictionary, epsilon=epsilon), sites, runs):
        tables = result.tables()
        for row in (each for each in tables["columns"] if each["column"] in truth):
            for name, true in truth[row["column"]].items():
                bounds = row[f"{name}_lower"], row[f"{name}_upper"]
                yield f"{name} of {row['column']}", row[name], *bounds, true
        for row in tables["categories"]:
            name, true = (
                f"share: {row['column']} {row['category']}",
                shares[row["column"]][row["category"]],
            )
            yield name, row["percent"], row["percent_lower"], row["percent_upper"], true


def stroke_trials(sites: Sites, epsilon: float, runs: int) -> Iterator[Trial]:
    """Estimate the survival with and without aspirin, in percent, at each step."""
    rows = pd.concat(pd.read_csv(it, usecols=[*STROKE]) for it in sites.values()).dropna()
    arms = {"no": rows[rows.RXASP == "N"], "yes": rows[rows.RXASP == "Y"]}
    days = np.arange(181)
    exact = {
        name: KaplanMeierFitter().fit(each.TD, each.DIED).predict(days).to_numpy()
        for name, each in arms.items()
    }
    request = Request("survival", "Surv(TD, DIED) ~ RXASP", dictionary=STROKE, epsilon=epsilon)
    for result in results(request, sites, runs):
        for row in result.tables()["curves"]:
            true = exact[row["group"]][int(row["time"])]
            name = f"survival: {row['group']} {row['time']:g}"
            yield name, 100 * row["survival"], 100 * row["lower"], 100 * row["upper"], 100 * true


def figures(trials: Iterator[Trial]) -> Iterator[dict[str, Any]]:
    """Yield the errors and the coverage. Names that agree up to a colon are reported together."""
    kinds: dict[str, dict[str, list[Any]]] = defaultdict(lambda: defaultdict(list))
    for name, *values in trials:
        kinds[name.partition(":")[0]][name].append(values)
    for kind, names in kinds.items():
        parts = [np.array(each, float).T for each in names.values()]
        estimate, lower, upper, true = np.hstack(parts)
        yield {
            "figure": kind,
            "values": len(names),
            "truth": round(true.mean(), 3),
            "mean error": round(np.nanmean(abs(estimate - true)), 3),
            "largest error": round(np.nanmax(abs(estimate - true)), 3),
            "drowned": round(np.isnan(estimate).mean(), 3),
            "half width": round((upper - lower).mean() / 2, 3),
            "coverage": round(((lower <= true) & (true <= upper)).mean(), 3),
            "least coverage": min(((a <= it) & (it <= b)).mean() for _, a, b, it in parts),
        }


def main() -> None:
    """Print each figure as a line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("data", type=Path)
    parser.add_argument("--epsilon", type=float, default=1.0)
    parser.add_argument("--runs", type=int, default=200)
    arguments = parser.parse_args()
    for write, trials in ((adult_sites, adult_trials), (stroke_sites, stroke_trials)):
        with tempfile.TemporaryDirectory() as folder:
            sites = write(arguments.data, Path(folder))
            for each in figures(trials(sites, arguments.epsilon, arguments.runs)):
                print(json.dumps(each), flush=True)


if __name__ == "__main__":
    main()
