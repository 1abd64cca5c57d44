"""Generated patients, divided among sites."""

from pathlib import Path

import numpy as np
import pandas as pd

from shoal.analysis.in_process import run_in_process
from shoal.analysis.request import Limits, Request

SITES = ("east", "north", "west")
# What sites set to allow exact times and any small cell.
UNLIMITED = Limits(min_cell_count=1)


def cohort(rows: int = 600, seed: int = 0) -> pd.DataFrame:
    random = np.random.default_rng(seed)
    site = random.choice(SITES, rows, p=[0.5, 0.3, 0.2])
    age = np.round(random.normal(60, 10, rows) + 5 * (site == "west"))
    dose = np.round(random.lognormal(0, 0.5, rows), 2)
    smoker, stage = random.integers(0, 2, rows), random.choice(["I", "II", "III"], rows)
    risk = 0.04 * (age - 60) + 0.5 * smoker - 0.4 * dose + 0.6 * (stage == "III")
    years = random.integers(1, 6, rows)
    return pd.DataFrame(
        {
            "site": site,
            "age": age,
            "dose": dose,
            "smoker": smoker,
            "stage": stage,
            "years": years,
            "pressure": 120 + 10 * risk + random.normal(0, 8, rows),
            "ill": (random.random(rows) < 1 / (1 + np.exp(-risk))).astype(int),
            "visits": random.poisson(years * np.exp(risk)),
            "time": np.ceil(random.exponential(40 * np.exp(-risk))),
            "died": (random.random(rows) < 0.7).astype(int),
        }
    )


def write_sites(rows: pd.DataFrame, folder: Path) -> dict[str, Path]:
    for name, part in rows.groupby("site"):
        part.drop(columns="site").to_csv(folder / f"{name}.csv", index=False)
    return {name: folder / f"{name}.csv" for name in sorted({*rows.site})}


def fitted(rows, folder, formula, family, limits=None, **options):
    request = Request("fit", formula, family=family, **options)
    return run_in_process(request, write_sites(rows, folder), limits)


def coefficients(result) -> pd.DataFrame:
    return result.frames()["coefficients"].set_index("term")
