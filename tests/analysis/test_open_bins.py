"""Values beyond the last closed bin, of which there are many if each site is limited alone."""

import numpy as np
import pandas as pd
import pytest
from lifelines import KaplanMeierFitter

from shoal.analysis.errors import AnalysisError
from shoal.analysis.in_process import run_in_process
from shoal.analysis.request import Request
from tests.analysis.cohort import SITES, write_sites
from tests.analysis.test_summary import QUANTILES

PARTIES = pytest.mark.parametrize("parties", [(0, 1, 2), (0, 0, 0)])


def trial(seed, rows=450):
    random = np.random.default_rng(seed)
    death, loss = 1500 * random.weibull(0.8, rows), random.uniform(1500, 3300, rows)
    return pd.DataFrame(
        {
            "site": random.choice(SITES, rows),
            "days": np.ceil(np.minimum(death, loss)),
            "died": (death < loss).astype(int),
            "weight": random.lognormal(4, 0.4, rows).round(1),
        }
    )


@PARTIES
@pytest.mark.parametrize("seed", range(4))
def test_late_events_do_not_move_to_the_start_of_the_last_step(tmp_path, seed, parties):
    request, rows = Request("survival", "Surv(days, died) ~ 1"), trial(seed)
    result = run_in_process(request, write_sites(rows, tmp_path), parties=parties)
    (curve,), (group,) = result.survival.curves, result.tables()["groups"]
    exact = KaplanMeierFitter().fit(rows.days, rows.died)
    np.testing.assert_allclose(curve.survival, exact.predict(curve.times), atol=0.06)
    assert group["median_lower"] <= exact.median_survival_time_ <= group["median_upper"]


@PARTIES
@pytest.mark.parametrize("seed", range(8))
def test_the_stated_error_bounds_every_quantile(tmp_path, seed, parties):
    request, rows = Request("stats", columns=("weight",)), trial(seed, 200)
    result = run_in_process(request, write_sites(rows, tmp_path), parties=parties)
    (found,) = result.summary.columns[0].statistics
    assert "median" in found.quantiles
    for name, value in found.quantiles.items():
        assert abs(value - rows.weight.quantile(QUANTILES[name])) <= found.quantile_error + 1e-9


def test_invited_sites_learn_why_their_limits_are_stricter(tmp_path):
    rows = trial(0)
    sites = write_sites(rows.assign(rare=1 * (rows.groupby("site").cumcount() < 4)), tmp_path)
    (warning,) = run_in_process(
        Request("stats", columns=("died",)), sites, parties=[0] * 3
    ).warnings
    assert "independent_sites" in warning
    with pytest.raises(AnalysisError, match="independent_sites"):
        run_in_process(Request("fit", "weight ~ rare", family="gaussian"), sites, parties=[0] * 3)
