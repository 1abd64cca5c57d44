"""Compare the analyses of docs/study.md with statsmodels and lifelines on the pooled, clean rows.

    python -m benchmarks.study DATA            all sites in one process
    python -m benchmarks.study DATA --nodes    the guide's commands, on eight real nodes

DATA holds stroke-trial/IST.csv, the International Stroke Trial (doi:10.7488/ds/104). The command
prints the largest absolute differences as lines of JSON, and fails if one is 1e-6 or more.
"""

import argparse
import json
import shlex
import tempfile
from collections.abc import Mapping
from contextlib import chdir, closing
from dataclasses import fields
from pathlib import Path
from typing import Any

import numpy as np
import statsmodels.api as sm
from lifelines import CoxPHFitter
from scipy.interpolate import BSpline
from scipy.stats import chi2
from typer.main import get_command

from examples.stroke.exports import SITES, study_rows, write_exports
from shoal.analysis.in_process import run_in_process
from shoal.analysis.request import Request
from shoal.analysis.result import Result
from shoal.cli.jobs import split_names
from shoal.cli.main import app
from shoal.jobs.kinds.analysis.request import request_with
from shoal.node.common.free_ports import free_ports
from shoal.node.storage.result_reading import read_result
from tests.docs.blocks import read_blocks
from tests.docs.reader import Reader

PAGE, TOLERANCE = "docs/study.md", 1e-6
Figures = dict[str, float]


def on_nodes(trial: Path, home: Path, nodes: int = len(SITES)) -> dict[str, Result]:
    """Type the guide for its first sites, and return the result of each job."""
    with closing(Reader(home, {})) as reader:
        (home / "IST.csv").symlink_to(trial.resolve())
        reader.place.replaced["--nodes 8"] = f"--nodes {nodes} --port {free_ports(nodes)[0]}"
        reader.place.settings = {}
        for block in read_blocks(PAGE):
            reader.follow(block)
    return {each.name: read_result(each) for each in (home / "runs/stroke/node0/jobs").iterdir()}


def write_study(trial: Path, home: Path) -> dict[str, str]:
    """Write the guide's files, and return each site's source."""
    write_exports(study_rows(trial), home)
    for block in read_blocks(PAGE):
        if block.title:
            (home / block.title).write_text(block.text)
    places = (home / f"site{index}" for index in range(len(SITES)))
    return {each.name: f"{each}?mapping={each}.toml" for each in places}


def guide_commands() -> list[list[str]]:
    """Return the words of the guide's analyses, after "shoal"."""
    blocks = (each for each in read_blocks(PAGE) if "--job" in each.text)
    return [shlex.split(command)[1:] for each in blocks for command in each.commands()]


def in_process(trial: Path, home: Path) -> dict[str, Result]:
    """Run the guide's analyses without nodes."""
    sources, results = write_study(trial, home), {}
    root: Any = get_command(app)
    for kind, *words in guide_commands():
        given = root.commands[kind].make_context(kind, words).params
        given |= {
            "horizons": given.get("horizon"),
            "columns": split_names(given.get("columns", "")),
        }
        options = {it.name: given[it.name] for it in fields(Request) if given.get(it.name)}
        with chdir(home):
            request = request_with(kind, **options)
        results[given["job"]] = run_in_process(request, sources)
    return results


def compare(trial: Path, results: Mapping[str, Result]) -> dict[str, Figures]:
    """Return the largest differences of each job from the pooled analysis."""
    rows = study_rows(trial).query("age >= 40").dropna(subset=["fibrillation", "last_seen"])
    for name in ("fibrillation", "aspirin", "poor", "died"):
        rows[name] = rows[name].map({"no": 0.0, "yes": 1.0})
    for name, level in (("sex", "male"), ("state", "drowsy"), ("state", "unconscious")):
        rows[f"{name}[{level}]"] = (rows[name] == level).astype(float)
    rows["(Intercept)"], rows["days"] = 1.0, (rows.last_seen - rows.randomised).dt.days
    rows["stratum"] = rows.groupby(["country", "state"]).ngroup()
    return {
        "baseline": _first_table(rows, results["baseline"].frames()),
        "effect": _weighted_effect(rows.dropna(subset="poor"), results["effect"].frames()),
        "prognosis": _cox_model(rows, results["prognosis"].frames()),
        "curves": _log_rank(rows, results["curves"].frames()),
    }


def _gap(found: Any, expected: Any) -> float:
    return float(np.abs(np.asarray(found, float) - np.asarray(expected, float)).max())


def _gaps(table: Any, pooled: Any, label: str = "") -> Figures:
    return {
        f"{label}coefficients": _gap(table.estimate, pooled.params),
        f"{label}standard errors": _gap(table.std_error, pooled.bse),
        f"{label}p-values": _gap(table.p_value, pooled.pvalues),
    }


def _first_table(rows: Any, frames: Any) -> Figures:
    names = ["age", "pressure"]
    arms = rows.groupby("aspirin")[names]
    found = frames["columns"].query("group != '(all)'").pivot(index="group", columns="column")
    differences = arms.mean().diff().abs().iloc[1] / np.sqrt(arms.var().mean())
    return {
        "rows": _gap(frames["groups"].rows, arms.size()),
        "means": _gap(found["mean"][names], arms.mean()),
        "standard deviations": _gap(found["sd"][names], arms.std()),
        "SMD": _gap(frames["differences"].set_index("column").smd[names], differences),
    }


def _weighted_effect(rows: Any, frames: Any) -> Figures:
    first, second, family = frames["propensity"], frames["coefficients"], sm.families.Binomial()
    propensity = sm.GLM(rows.aspirin, rows[first.term], family).fit(tol=1e-13)
    weights = rows.aspirin / propensity.mu + (1 - rows.aspirin) / (1 - propensity.mu)
    model = sm.GLM(rows.poor, rows[second.term], family, var_weights=weights)
    return _gaps(second, model.fit(tol=1e-13, cov_type="HC0")) | _gaps(
        first, propensity, "propensity "
    )


def _natural_spline(values: Any, knots: Any) -> Any:
    """Return the basis of R's ns() from SciPy's B-splines."""
    ends = knots[[0, -1]]
    splines = BSpline(np.sort([*knots, *ends.repeat(3)]), np.eye(len(knots) + 2)[:, 1:], 3)
    inside = np.clip(values, *ends)
    basis = splines(inside) + (values - inside)[:, None] * splines(inside, 1)
    return basis @ np.linalg.qr(splines(ends, 2).T, mode="complete").Q[:, 2:]


def _cox_model(rows: Any, frames: Any) -> Figures:
    table, tests = frames["coefficients"], frames["proportional_hazards"]
    terms, basis = (
        [*table.term],
        _natural_spline(rows.age.to_numpy(), frames["knots"].knot.to_numpy()),
    )
    rows = rows.assign(**{f"ns(age)[{at}]": each for at, each in enumerate(basis.T, start=1)})
    pooled = _hazards(rows, terms, rows.died).fit(tol=1e-13)
    other = CoxPHFitter().fit(
        rows[[*terms, "days", "died", "stratum"]],
        "days",
        "died",
        strata="stratum",
        fit_options={"precision": 1e-12, "r_precision": 1e-16},
    )
    statistics = _trend_tests(rows, terms, pooled.params, tests.degrees[:-1])
    return _gaps(table, pooled) | {
        "coefficients, lifelines": _gap(table.estimate, other.params_),
        "standard errors, lifelines": _gap(table.std_error, other.standard_errors_),
        "proportional hazards, chi-squared": _gap(tests.chi_squared, statistics),
        "proportional hazards, p-values": _gap(tests.p_value, chi2.sf(statistics, tests.degrees)),
    }


def _hazards(rows: Any, terms: list[str], events: Any) -> Any:
    # statsmodels ignores the events at time 0.
    columns = (rows.days + 1, rows[terms], events.astype(float))
    return sm.PHReg(*map(np.asarray, columns), strata=np.asarray(rows.stratum), ties="efron")


def _trend_tests(rows: Any, terms: list[str], estimates: Any, degrees: Any) -> list[Any]:
    """Return the score tests of term * time, from statsmodels' derivatives in each risk set."""
    size = len(terms)
    score, information = np.zeros(2 * size), np.zeros((2 * size, 2 * size))
    for time in rows.days[rows.died == 1].unique():
        at_risk, powers = rows[rows.days >= time], np.array([1, time / 100])
        model = _hazards(at_risk, terms, (at_risk.days == time) & (at_risk.died == 1))
        score += np.kron(powers, model.score(estimates))
        information -= np.kron(np.outer(powers, powers), model.hessian(estimates))
    trends = np.arange(size, 2 * size)
    tested = ([*range(size), *it] for it in (*np.split(trends, degrees.cumsum()[:-1]), trends))
    return [score[it] @ np.linalg.solve(information[np.ix_(it, it)], score[it]) for it in tested]


def _log_rank(rows: Any, frames: Any) -> Figures:
    columns = map(np.asarray, (rows.days, rows.died, rows.aspirin))
    statistic, p_value = sm.duration.survdiff(*columns, strata=np.asarray(rows.stratum))
    test = frames["log_rank"]
    return {
        "chi-squared": _gap(test.chi_squared, statistic),
        "p-value": _gap(test.p_value, p_value),
    }


def main() -> None:
    """Print the differences of each job."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("data", type=Path)
    parser.add_argument("--nodes", action="store_true")
    arguments = parser.parse_args()
    trial = arguments.data / "stroke-trial" / "IST.csv"
    with tempfile.TemporaryDirectory() as folder:
        results = (on_nodes if arguments.nodes else in_process)(trial, Path(folder))
    figures = compare(trial, results)
    for job, each in figures.items():
        print(json.dumps({"job": job, "rows used": results[job].rows_used, "differences": each}))
    if not all(it < TOLERANCE for each in figures.values() for it in each.values()):
        raise SystemExit(f"a difference is not below {TOLERANCE:g}")


if __name__ == "__main__":
    main()
