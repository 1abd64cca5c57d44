"""Measure how far private fits are from exact ones, and how often their intervals cover the truth.

    python -m benchmarks.private_fits stroke DATA
    python -m benchmarks.private_fits adult DATA
    python -m benchmarks.private_fits coverage

DATA is as for benchmarks/tables.py. The sites run in one process, and each run has its own secrets.
"""

import argparse
import json
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from benchmarks.tables import ADULT_COLUMNS
from shoal.analysis.in_process import run_in_process
from shoal.analysis.request import Limits, Request

Figures = dict[str, Any]
STROKE = {
    "AGE": {"type": "number", "range": [16, 100]},
    "RSBP": {"type": "number", "range": [70, 300]},
    "RDELAY": {"type": "number", "range": [0, 48]},
    "TD": {"type": "number"},
    "SEX": {"type": "category", "categories": ["F", "M"]},
    "RCONSC": {"type": "category", "categories": ["F", "D", "U"]},
    "STYPE": {"type": "category", "categories": ["LACS", "PACS", "POCS", "TACS"]},
    **{name: {"type": "yes_no"} for name in ("FDEAD", "DIED", "RATRIAL", "RXASP", "RVISINF")},
}
TERMS = "AGE + RSBP + RDELAY + SEX + awake + STYPE + RATRIAL + RXASP + RVISINF"
STROKE_SITES = 8
ADULT_MODELS = {
    "hours_per_week ~ age + I(age^2) + sex * rich": "gaussian",
    "capital_gain ~ age + sex": "gaussian",
    "rich ~ age + education_num + capital_gain": "binomial",
}
SIMULATED = {
    "age": {"type": "number", "range": [18, 110]},
    "treated": {"type": "yes_no"},
    "stage": {"type": "category", "categories": ["I", "II", "III"]},
    "ill": {"type": "yes_no"},
    "died": {"type": "yes_no"},
    "pressure": {"type": "number", "range": [0, 300]},
    "visits": {"type": "number", "range": [0, 100]},
    "days": {"type": "number", "range": [0, 2000]},
}
# The coefficients of "age + treated + stage", and each family's outcome and intercept.
SLOPES = (0.03, -0.5, 0.3, 0.7)
SIMULATED_TERMS = ("age", "treated", "stage[II]", "stage[III]")
OUTCOMES = {
    "gaussian": ("pressure", [100.0]),
    "binomial": ("ill", [-2.5]),
    "poisson": ("visits", [-1.5]),
    "cox": ("Surv(days, died)", []),
}


def written(rows: pd.DataFrame, sites: Any, folder: Path) -> dict[str, Path]:
    """Write each site's rows, and return the files by the sites' names."""
    for name, own in rows.groupby(sites):
        own.to_csv(folder / f"{name}.csv", index=False)
    return {str(name): folder / f"{name}.csv" for name in sorted({*sites})}


def coefficients(request: Request, sites: dict[str, Path], seed: int) -> pd.DataFrame:
    """Return the table of a fit. An exact one has no limits on small groups."""
    limits = Limits(min_cell_count=1)
    result = run_in_process(request, sites, limits, seed=str(seed).encode())
    return result.frames()["coefficients"].set_index("term").drop(columns="hidden", errors="ignore")


def stroke(
    data: Path, folder: Path, epsilon: float, runs: int, *, has_dictionary: bool
) -> Iterator[Figures]:
    """Compare fits on the stroke trial. The largest countries are sites; the others form one."""
    rows = pd.read_csv(data / "stroke-trial" / "IST.csv", dtype=str, encoding="latin1")
    is_known = rows.FDEAD.isin(["Y", "N"]) & rows.RATRIAL.isin(["Y", "N"])
    rows = rows[is_known & (rows.STYPE != "OTH")]
    largest = rows.COUNTRY.value_counts().index[: STROKE_SITES - 1]
    rows = rows[[*STROKE]].assign(site=rows.COUNTRY.where(rows.COUNTRY.isin(largest), "others"))
    for family, outcome, people in (
        ("binomial", "FDEAD", len(rows)),
        ("binomial", "FDEAD", 4000),
        ("cox", "Surv(TD, DIED)", len(rows)),
    ):
        request = Request(
            "fit",
            f"{outcome} ~ {TERMS}",
            family=family,
            dictionary=STROKE if has_dictionary else {},
            derive=("awake = RCONSC == 'F'",),
        )
        squares, ratios, stated, drowned = [], [], [], 0
        for run in range(runs):
            if run == 0 or people < len(rows):
                sample = rows.sample(people, random_state=run)
                sites = written(sample, sample.site, folder)
                exact = coefficients(request, sites, run)
            found = coefficients(replace(request, epsilon=epsilon), sites, run).astype(float)
            found = found.reindex(exact.index)
            squares.append((((found.estimate - exact.estimate) / exact.std_error) ** 2).mean())
            ratios.append((found.std_error / exact.std_error).mean())
            stated.append(found.widening.mean())
            drowned += int(found.estimate.isna().sum())
        distance = np.sqrt(np.nanmean(squares))
        yield {
            "family": family,
            "people": people,
            "coefficients": len(exact),
            "distance": round(distance, 3),
            "its standard error": round(np.nanstd(squares) / np.sqrt(runs) / (2 * distance), 3),
            "widening": round(np.nanmean(ratios), 2),
            "stated widening": round(np.nanmean(stated), 2),
            "drowned": drowned,
        }


def adult(data: Path, folder: Path, epsilon: float, runs: int) -> Iterator[Figures]:
    """Compare models that do not describe their data well, on four random parts of Adult."""
    path = data / "adult" / "adult-train.csv"
    rows = pd.read_csv(path, names=ADULT_COLUMNS.split(), skipinitialspace=True)
    rows["rich"] = (rows.income == ">50K").astype(int)
    for people in (len(rows), 5000):
        sites = written(rows.sample(people, random_state=0), np.arange(people) % 4, folder)
        for formula, family in ADULT_MODELS.items():
            request = Request("fit", formula, family=family)
            # Without its range, an exact fit takes the greatest gain for a missing code.
            gains = {"capital_gain": {"type": "number", "range": [0, 100_000]}}
            exact = coefficients(replace(request, dictionary=gains), sites, 0)
            tables = [
                coefficients(replace(request, epsilon=epsilon), sites, run).reindex(exact.index)
                for run in range(runs)
            ]
            found, exact = pd.concat(tables).astype(float), pd.concat([exact] * runs)
            errors = (found.estimate - exact.estimate) / exact.std_error
            yield {
                "model": formula,
                "people": people,
                "distance": round(np.sqrt((errors**2).mean()), 2),
                "widening": round((found.std_error / exact.std_error).median(), 2),
                "shown": round(errors.notna().mean(), 2),
            }


def simulated(people: int, random: np.random.Generator) -> pd.DataFrame:
    """Return patients of three sites, whose outcomes follow SLOPES and OUTCOMES."""
    age = np.clip(random.normal(62, 13, people), 18, 105).round()
    treated, stage = random.integers(0, 2, people), random.choice(3, people, p=[0.45, 0.35, 0.2])
    risk = np.column_stack([age, treated, stage == 1, stage == 2]) @ SLOPES
    site, loss = np.arange(people) % 3, random.uniform(200, 1500, people)
    death = 3000 * (random.exponential(1, people) / np.exp(risk + 0.2 * site)) ** (1 / 1.2)
    columns = {
        "site": site,
        "age": age,
        "treated": treated,
        "stage": np.array(["I", "II", "III"])[stage],
        "pressure": (100 + risk + random.normal(0, 2, people)).round(2),
        "ill": (random.logistic(size=people) < risk - 2.5).astype(int),
        "visits": random.poisson(np.exp(risk - 1.5)),
        "days": np.ceil(np.minimum(death, loss)),
        "died": (death < loss).astype(int),
    }
    return pd.DataFrame(columns)


def coverage(folder: Path, epsilon: float, runs: int, *, has_dictionary: bool) -> Iterator[Figures]:
    """Count the intervals that cover the true coefficient, among those that are shown."""
    random = np.random.default_rng(0)
    for people in (300, 1000, 4000, 20_000):
        tables: dict[str, list[pd.DataFrame]] = {family: [] for family in OUTCOMES}
        for run in range(runs):
            rows = simulated(people, random)
            sites = written(rows, rows.site, folder)
            for family, (outcome, intercept) in OUTCOMES.items():
                formula = f"{outcome} ~ age + treated + stage"
                request = Request(
                    "fit",
                    formula,
                    family=family,
                    dictionary=SIMULATED if has_dictionary else {},
                    epsilon=epsilon,
                )
                found = coefficients(request, sites, people + run).astype(float)
                terms = ["(Intercept)"] * len(intercept) + [*SIMULATED_TERMS]
                # A flag is a number unless a dictionary says otherwise.
                found = found.rename({"treated[yes]": "treated"}).reindex(terms)
                tables[family].append(found.assign(truth=[*intercept, *SLOPES]))
        for family, each in tables.items():
            shown = (whole := pd.concat(each)).dropna()
            yield {
                "family": family,
                "people": people,
                "shown": round(len(shown) / len(whole), 3),
                "coverage": round(shown.truth.between(shown.lower, shown.upper).mean(), 3),
                "widening": round(shown.widening.median(), 2),
            }


def main() -> None:
    """Print each figure as a line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("figures", choices=("stroke", "adult", "coverage"))
    parser.add_argument("data", type=Path, nargs="?")
    parser.add_argument("--epsilon", type=float, default=2.0)
    parser.add_argument("--dictionary", action="store_true", help="declare ranges and categories")
    parser.add_argument("--runs", type=int, help="default: 30, and 200 for coverage")
    arguments = parser.parse_args()
    if arguments.figures != "coverage" and not arguments.data:
        parser.error(f"{arguments.figures} needs DATA")
    with tempfile.TemporaryDirectory() as folder:
        frame = Path(folder), arguments.epsilon
        if arguments.figures == "stroke":
            found = stroke(
                arguments.data, *frame, arguments.runs or 30, has_dictionary=arguments.dictionary
            )
        elif arguments.figures == "adult":
            found = adult(arguments.data, *frame, arguments.runs or 30)
        else:
            found = coverage(*frame, arguments.runs or 200, has_dictionary=arguments.dictionary)
        for each in found:
            print(json.dumps(each), flush=True)


if __name__ == "__main__":
    main()
