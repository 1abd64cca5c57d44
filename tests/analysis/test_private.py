"""Differentially private summaries and curves: the noise, what it must cover, and the intervals."""

from dataclasses import replace
from fractions import Fraction

import numpy as np
import pandas as pd
import pytest
from lifelines import KaplanMeierFitter
from scipy import stats

from shoal.analysis.chance import Key
from shoal.analysis.errors import AnalysisError
from shoal.analysis.in_process import run_in_process
from shoal.analysis.presentation.report import html_report
from shoal.analysis.private.noise import SCALE_PARTS, Noise
from shoal.analysis.private.reading import UNFIT, notes_for_operator, private_rows
from shoal.analysis.private.sums import exact_cells, noisy_cells, shares_of
from shoal.analysis.request import Limits, Request
from shoal.analysis.result import Result
from shoal.analysis.study import Study

DICTIONARY = {
    "age": {"type": "number", "range": [18, 100]},
    "days": {"type": "number", "range": [0, 100]},
    "arm": {"type": "category", "categories": ["a", "b", "unused"]},
    "died": {"type": "yes_no"},
    "seen": {"type": "date"},
}
SUMMARY = Request("stats", by="arm", dictionary=DICTIONARY, epsilon=1.0)
CURVES = Request("survival", "Surv(days, died) ~ arm", dictionary=DICTIONARY, epsilon=1.0)
SELECTIVE = replace(
    SUMMARY,
    by="old",
    derive=(
        "old = cut(age, c(40, 65))",
        'side = merge(arm, "x" = "a", "y")',
        "r = log(age * days)",
    ),
    where=('seen >= "2020-01-01"', "r > 0"),
)


def people(count, seed):
    random = np.random.default_rng(seed)
    death, loss = random.exponential(90, count), random.uniform(0, 300, count)
    return pd.DataFrame(
        {
            "who": np.arange(count),
            "age": np.where(random.random(count) < 0.1, np.nan, random.integers(18, 90, count)),
            "days": np.minimum(death, loss).round(2),
            "arm": random.choice(["a", "b"], count, p=[0.6, 0.4]),
            "died": (death < loss).astype(int),
            "seen": "2021-03-04",
        }
    )


def written(folder, parts, options=""):
    for number, part in enumerate(parts):
        part.to_csv(folder / f"{number}.csv", index=False)
    return {f"site{it}": f"{folder / f'{it}.csv'}{options}" for it in range(len(parts))}


@pytest.fixture(scope="module")
def cohort(tmp_path_factory):
    parts = [people(1500, seed) for seed in range(3)]
    return pd.concat(parts), written(tmp_path_factory.mktemp("private"), parts)


def asked(request, sources, **options):
    """Return the arguments of all questions, which must all be for tables with noise."""
    questions = []
    run_in_process(
        request,
        sources,
        observe=lambda query, *_: questions.extend(query.questions),
        **{"seed": b"1"} | options,
    )
    assert {each.function for each in questions} == {noisy_cells}
    return [dict(each.arguments) for each in questions]


@pytest.mark.parametrize(("scale", "shares"), [(0.7, 1), (2.5, 3), (40, 7)])
def test_the_shares_add_up_to_discrete_laplace_noise(scale, shares):
    noise, parts = Noise(Key(b"test")), round(scale * SCALE_PARTS)
    sums = [sum(noise.laplace(parts, shares) for _ in range(shares)) for _ in range(6000)]
    law = stats.dlaplace(SCALE_PARTS / parts)
    edges = np.unique(law.ppf(np.linspace(0.005, 0.995, 30)))
    expected = len(sums) * np.diff([0, *law.cdf(edges), 1])
    assert stats.chisquare(np.bincount(np.searchsorted(edges, sums)), expected).pvalue > 0.001


@pytest.mark.parametrize("is_secure", [True, False])
@pytest.mark.parametrize("parties", [[0], [0, 0, 2], [0, 1, 2], [0, 0, 0, 3, 4, 4, 6]])
def test_the_full_noise_is_left_when_a_party_subtracts_its_own(parties, is_secure):
    study = Study(SUMMARY, [*map(str, parties)], Limits(), parties, is_secure)
    parts = [Fraction(1, shares_of(study, place)) for place in range(len(parties))]
    if not is_secure or len({*parties}) < 3:
        assert {*parts} == {1}
        return
    for party in parties:
        assert sum(part for part, own in zip(parts, parties, strict=True) if own != party) == 1


@pytest.mark.parametrize("request_", [SUMMARY, SELECTIVE, CURVES, replace(CURVES, time_step=7.0)])
def test_no_person_costs_more_than_epsilon_or_changes_a_fault(tmp_path, request_):
    others = people(40, 0).astype(str).assign(age="44.125")
    cells = ["", "?", "text", "1,5", "1,234", "1e999", "-3", "100", "1e6", "Total", "31/02/2020"]
    typical = others.iloc[[0]].assign(who="x")
    persons = [pd.concat([typical] * 30), typical.assign(who="")]
    persons += [typical.assign(**dict.fromkeys(DICTIONARY, each)) for each in cells]
    persons += [typical.assign(age=each, days=each) for each in cells]
    (source,) = (sources := written(tmp_path, [others], "?record=who")).values()
    tables, before = asked(request_, sources), private_rows(source, request_)
    assert len({each.pop("nonce") for each in tables}) == len(tables)
    scales = [Fraction(each.pop("scale"), SCALE_PARTS) for each in tables]
    costs = []
    for person in persons:
        for rows in ([person, others], [others, person]):
            written(tmp_path, [pd.concat(rows)])
            after = private_rows(source, request_)
            changes = (exact_cells(after, **it) - exact_cells(before, **it) for it in tables)
            pairs = zip(changes, scales, strict=True)
            costs.append(sum(int(abs(change).sum()) / scale for change, scale in pairs))
    assert 0.999 < max(costs) <= request_.epsilon


@pytest.mark.parametrize("request_", [SUMMARY, CURVES, replace(SUMMARY, where=("age > 200",))])
@pytest.mark.parametrize("count", [0, 1])
def test_a_site_without_people_takes_part_like_any_other(tmp_path, request_, count):
    sources = written(tmp_path, [people(count, 0)], "?record=who")
    for seed in range(5):
        result = run_in_process(request_, sources, seed=bytes([seed]))
        assert Result.from_json(result.to_json()) == result
        assert "epsilon 1" in result.text()


def test_only_the_operator_hears_of_a_value_outside_the_dictionary(tmp_path):
    (source,) = written(tmp_path, [people(20, 0).assign(age=[777, *[50] * 19])]).values()
    assert '"777" on line 2' in " ".join(notes_for_operator(source, SUMMARY))
    result = run_in_process(replace(SUMMARY, by="", epsilon=100.0), {"a": source}, seed=b"1")
    assert result.summary.columns[0].statistics[0].missing == 1 and not result.warnings
    (tmp_path / "0.csv").write_text("age,secret\n1,2\n")
    with pytest.raises(AnalysisError, match=f"^a: {UNFIT}$"):
        run_in_process(SUMMARY, {"a": source})


def test_the_noise_follows_the_secret_and_hinders_no_exact_analysis(cohort, tmp_path):
    _, sources = cohort
    first, again, other = (run_in_process(CURVES, sources, seed=it) for it in (b"1", b"1", b"2"))
    assert first == again != other
    assert run_in_process(SUMMARY, sources) != run_in_process(SUMMARY, sources, memories=tmp_path)
    exact = Request("stats", columns=("age",))
    more = sources | {"new": written(tmp_path, [people(50, 9)])["site0"]}
    assert run_in_process(exact, more, memories=tmp_path).rows_used == 4550


@pytest.mark.parametrize("request_", [replace(SUMMARY, columns=("age", "died")), CURVES])
def test_the_text_and_the_report_state_the_guarantee_and_the_noise(cohort, request_):
    result = run_in_process(request_, cohort[1], seed=b"1")
    for text in (result.text(), html_report(result, {})):
        assert "epsilon 1 and delta 0 holds against any one party" in text
        assert "All values have noise" in text and "at least 5" not in text


def test_the_intervals_of_a_summary_cover_the_pooled_values(cohort):
    rows, sources = cohort
    request, covered = replace(SUMMARY, columns=("age", "died")), []
    for seed in range(30):
        summary = run_in_process(request, sources, seed=bytes([seed])).summary
        assert summary.groups == ("a", "b", "unused")
        parts = rows, rows[rows.arm == "a"], rows[rows.arm == "b"]
        for part, age, died in zip(parts, *(it.statistics for it in summary.columns), strict=False):
            true = part.age.agg(["count", "mean", "std", "median"]).rename({"std": "sd"})
            pairs = [(age.intervals[name], value) for name, value in true.items()]
            pairs.append((died.share_intervals[1], part.died.mean()))
            covered.append([lower <= value <= upper for (lower, upper), value in pairs])
            assert np.ptp(age.intervals["mean"]) < 1.5 and np.ptp(died.share_intervals[1]) < 0.02
    assert np.mean(covered, axis=0).min() >= 0.88


def test_a_curve_is_near_kaplan_meier_and_its_interval_grows_with_the_noise(cohort):
    rows, sources = cohort
    own = rows[rows.arm == "a"]
    exact, widths = KaplanMeierFitter().fit(own.days, own.died), []
    for epsilon in (100.0, 0.1):
        request = replace(CURVES, epsilon=epsilon, time_step=10.0)
        curve, _, unused = run_in_process(request, sources, seed=b"1").survival.curves
        lower, upper = np.array(curve.intervals).T
        true = exact.predict(curve.times).to_numpy()
        assert curve.is_complete and (lower <= true).all() and (true <= upper).all()
        assert not unused.times
        widths.append(upper[-1] - lower[-1])
    greenwood = np.ptp(exact.confidence_interval_.loc[:100].iloc[-1].to_numpy())
    assert widths[0] == pytest.approx(greenwood, rel=0.05) and widths[1] > 1.3 * widths[0]


@pytest.mark.parametrize(
    ("request_", "changes", "message"),
    [
        (SUMMARY, {"dictionary": {}}, "pass --dictionary"),
        (SUMMARY, {"epsilon": float("nan")}, "epsilon must be between"),
        (SUMMARY, {"columns": ("other",)}, 'range or the categories of "other"'),
        (SUMMARY, {"dictionary": DICTIONARY | {"age": {"type": "number"}}}, "range = "),
        (SUMMARY, {"dictionary": DICTIONARY | {"arm": {"type": "category"}}}, "categories = "),
        (SUMMARY, {"dictionary": DICTIONARY | {"who": {"type": "identifier"}}}, "--record"),
        (SUMMARY, {"by": "age"}, "cut()"),
        (SUMMARY, {"derive": ('m = merge(age, "x" = 44)',)}, "needs categories"),
        (SUMMARY, {"where": ('arm == "c"',)}, 'no category "c"'),
        (CURVES, {"formula": "Surv(days, arm) ~ 1"}, "yes or no"),
        (CURVES, {"time_step": 0.5}, "must be 1 or more"),
        (CURVES, {"kind": "fit", "family": "cox", "robust": True}, "no private form"),
    ],
)
def test_what_would_need_the_data_is_refused(cohort, request_, changes, message):
    with pytest.raises(AnalysisError, match=message):
        run_in_process(replace(request_, **changes), cohort[1])
