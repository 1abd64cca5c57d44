"""The guide "Run a study", for a generated table in the trial's shape."""

import numpy as np
import pandas as pd
import pytest

from benchmarks.study import TOLERANCE, compare, in_process, on_nodes
from examples.stroke.exports import SITES
from shoal.analysis.request import Limits

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.filterwarnings("ignore:::lifelines"),
]


def generated_trial(rows: int) -> pd.DataFrame:
    random = np.random.default_rng(0)
    age = np.clip(random.normal(68, 14, rows).round(), 20, 99).astype(int)
    state = random.choice(3, rows, p=[0.6, 0.25, 0.15])
    days = 7 * np.floor(random.exponential(40 * np.exp(-0.03 * (age - 68) - 0.6 * state)))
    seen = 10 * random.integers(17, 24, rows)
    return pd.DataFrame(
        {
            "COUNTRY": random.choice([*SITES, "NORW"], rows),
            "AGE": age,
            "SEX": random.choice(["F", "M"], rows),
            "RSBP": np.clip(random.normal(160, 25, rows).round(), 80, 250).astype(int),
            "RCONSC": np.array(["F", "D", "U"])[state],
            "RATRIAL": random.choice(["N", "Y", ""], rows, p=[0.75, 0.2, 0.05]),
            "RXASP": random.choice(["N", "Y"], rows),
            "OCCODE": np.where(days < seen, 1, random.choice([2, 3, 4, 9], rows)),
            "DIED": (days < seen).astype(int),
            "TD": np.where(np.arange(rows) < 2, np.nan, np.minimum(days, seen)),
        }
    )


def assert_equal_to_pooled(trial, results):
    for job, figures in compare(trial, results).items():
        assert all(each < TOLERANCE for each in figures.values()), (job, figures)
        assert results[job].limits == Limits()


def test_eight_exports_give_the_results_of_the_pooled_rows(tmp_path):
    generated_trial(1800).to_csv(trial := tmp_path / "trial.csv", index=False)
    assert_equal_to_pooled(trial, in_process(trial, tmp_path))


def test_the_commands_of_the_guide_write_its_reports(tmp_path):
    """Three of the sites are nodes here; `python -m benchmarks.study --nodes` starts all eight."""
    rows, trial = generated_trial(1800), tmp_path / "trial.csv"
    rows.to_csv(trial, index=False)
    results = on_nodes(trial, home := tmp_path / "home", nodes=3)
    rows[rows.COUNTRY.isin([*SITES][:3])].to_csv(trial, index=False)
    assert_equal_to_pooled(trial, results)
    assert all("Flow chart" in (home / f"{job}.html").read_text("utf-8") for job in results)
