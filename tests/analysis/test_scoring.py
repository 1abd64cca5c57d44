"""An evaluation's intervals against independent computations, and what its sums may reveal."""

import re

import numpy as np
import pytest
import statsmodels.api as sm
from scipy import stats
from sklearn.metrics import roc_auc_score
from statsmodels.stats.proportion import proportion_confint

from shoal.analysis.models.concordance import concordant_pairs
from shoal.analysis.query import drive
from shoal.analysis.scoring.estimates import scores_of, totals_of
from shoal.analysis.scoring.fits import pairs_of_rows
from shoal.analysis.scoring.protocol import Scorer, evaluate
from shoal.analysis.scoring.request import KEPT, Findings, Scoring
from shoal.analysis.scoring.result import UNCLEAR, WORSE, ModelId
from shoal.analysis.scoring.text import evaluation_lines, regression_lines
from shoal.analysis.union import names_in, table_length, table_of
from shoal.jobs.kinds.evaluation.scored_records import ScoredRecords
from shoal.node.settings.node_settings import PolicySettings

MODELS = ModelId("1", "old", "a"), ModelId("2", "new", "b")
HIDING = {"secure_aggregation": True}


def terms(values, weights=1.0):
    """`values` has a row for each record, and a column for each model."""
    return np.stack(np.broadcast_arrays(np.asarray(values, float), weights), axis=-1)


def metric(name, values, weights=1.0):
    return scores_of(totals_of({name: terms(values, weights)}, len(values))).metrics[0]


def bonett_price(correct):
    """The published formula, from the counts of the two kinds of disagreement."""
    old, new = correct.T
    won, lost = ((each.sum() + 1) / (len(old) + 2) for each in (new > old, new < old))
    return stats.norm.interval(
        0.95, won - lost, np.sqrt((won + lost - (won - lost) ** 2) / (len(old) + 2))
    )


def ends(estimate):
    return pytest.approx((estimate.low, estimate.high), rel=1e-3)


@pytest.mark.parametrize("count", [6, 30, 2000])
def test_a_difference_of_means_has_the_interval_of_the_paired_t_test(count):
    rng = np.random.default_rng(count)
    losses = rng.gamma(9, size=(count, 1)) + rng.normal([0, 0.5], 0.1, (count, 2))
    found = metric("loss", losses)
    assert tuple(stats.ttest_rel(*losses.T[::-1]).confidence_interval()) == ends(
        found.differences[0]
    )
    assert tuple(stats.ttest_1samp(losses[:, 0], 0).confidence_interval()) == ends(found.values[0])
    assert found.verdicts == (WORSE,)


@pytest.mark.parametrize("correct", [0, 31, 40])
def test_an_accuracy_has_the_interval_of_wilson(correct):
    found = metric("accuracy", np.tile(np.arange(40)[:, None] < correct, 2))
    expected = proportion_confint(correct, 40, method="wilson")
    assert (found.values[0].low, found.values[0].high) == pytest.approx(expected, abs=1e-9)
    assert found.verdicts == (UNCLEAR,)


@pytest.mark.parametrize("lost", range(9))
def test_few_disagreements_get_the_verdict_of_mcnemars_exact_test(lost):
    found = metric("accuracy", correct := np.arange(51)[:, None] < [49, 49 - lost])
    is_clear = lost > 0 and stats.binomtest(0, lost).pvalue < 0.05
    assert found.verdicts == (WORSE if is_clear else UNCLEAR,)
    assert bonett_price(correct) == ends(found.differences[0])


def test_the_rows_of_a_record_count_as_one_observation():
    rng = np.random.default_rng(0)
    sizes = rng.integers(1, 9, 40)
    people = np.repeat(np.arange(40), sizes)
    losses = 9 + rng.normal(size=(40, 2))[people] + rng.normal(size=(len(people), 2))
    summed = np.array([losses[people == each].sum(axis=0) for each in range(40)])
    fit = sm.OLS(losses[:, 1] - losses[:, 0], np.ones(len(people)))
    expected = fit.fit(cov_type="cluster", cov_kwds={"groups": people}, use_t=True).conf_int()[0]
    assert tuple(expected) == ends(metric("loss", summed, sizes[:, None]).differences[0])


def test_a_difference_of_areas_has_the_interval_of_delong():
    rng = np.random.default_rng(1)
    is_case = rng.random(600) < 0.4
    risks = is_case[:, None] * [1, 0.6] + rng.normal(size=(600, 1)) + rng.normal(size=(600, 2))
    risks = risks.round(1)
    pairs = np.stack([pairs_of_rows(-1.0 * is_case, is_case, each) for each in risks.T], axis=1)
    (found,) = scores_of(totals_of({"auroc": pairs}, 600)).metrics
    areas = [roc_auc_score(is_case, each) for each in risks.T]
    assert [each.value for each in found.values] == pytest.approx(areas)
    wins = np.sign(risks[is_case][:, None] - risks[~is_case]) @ [-0.5, 0.5]
    error = np.sqrt(sum(stats.sem(wins.mean(axis)) ** 2 for axis in (0, 1)))
    difference = found.differences[0]
    assert difference.high - difference.value == pytest.approx(1.96 * error, rel=0.01)


def test_the_pairs_of_each_row_give_harrells_concordance():
    rng = np.random.default_rng(2)
    times, risks = rng.integers(0, 9, (2, 200)).astype(float)
    is_event = rng.random(200) < 0.6
    totals = pairs_of_rows(times, is_event, risks).sum(axis=0) / 2
    assert tuple(totals) == concordant_pairs(times, is_event, risks)


def test_a_difference_of_rmse_has_the_interval_of_a_paired_bootstrap():
    rng = np.random.default_rng(3)
    squares = (1e6 * (rng.normal(size=(1500, 1)) + rng.normal(0, [0.3, 0.6], (1500, 2)))) ** 2
    samples = np.sqrt(squares[rng.integers(0, 1500, (2000, 1500))].mean(axis=1)) @ [-1, 1]
    found = metric("rmse", squares).differences[0]
    assert found.high - found.value == pytest.approx(1.96 * samples.std(), rel=0.05)


def test_the_union_has_every_name_once():
    names = [f"étiquette {number}" for number in range(900)]
    sets = names[:500], names[300:], [names[0], "x" * 129], []
    length = table_length(sum(map(len, sets)))
    total = sum(table_of(each, length, bytes([n])) for n, each in enumerate(sets))
    assert names_in(total) == sorted(names)


class Sites:
    """Sites a, b, c... with these policies. Each has 60 records, which the new model gets wrong
    more often at a."""

    def __init__(self, directory, *policies):
        self._directory, self._jobs = directory, 0
        self.policies = dict(zip("abcdef", policies, strict=False))
        rng = np.random.default_rng(0)
        self.correct = {it: rng.random((60, 2)) < [0.9, 0.9 - 0.5 * (it == "a")] for it in "abcdef"}

    def evaluate(self, names, *, by_site=False, rows=None, parties=None):
        self._jobs += 1
        scorers = []
        for place, name in enumerate(names):
            own = (rows or {}).get(name, range(60))
            totals = totals_of({"accuracy": terms(self.correct[name][[*own]])}, len(own))
            (node := self._directory / name).mkdir(exist_ok=True)
            earlier = ScoredRecords(node, str(self._jobs), own)
            stance = KEPT
            if (policy := self.policies[name]) is not None:
                stance = earlier.stance(PolicySettings(**policy), Findings(totals=totals))
            scorers.append(Scorer(names, place, Findings(stance, totals=totals), earlier, b"x"))
        same = {each: each for each in names}
        steps = evaluate(Scoring(MODELS, (*names,), by_site), "data", same, parties or same)
        return drive(steps, lambda query: sum(each.answer(query) for each in scorers))


def test_pooled_scores_are_those_of_all_rows_and_a_loss_is_named(tmp_path):
    sites = Sites(tmp_path, {}, {}, {}, None, None)
    result = sites.evaluate("abcde", by_site=True)
    correct = np.concatenate([sites.correct[each] for each in "abc"]).astype(float)
    assert bonett_price(correct) == ends(result.pooled.metrics[0].differences[0])
    assert result.pooled_sites == (*result.by_site,) == ("a", "b", "c")
    assert re.findall(r"old at (\w)", " ".join(regression_lines(result, only=1))) == ["a"]
    assert not regression_lines(result, only=0)
    assert any(
        it.startswith("Warning: new is worse than old at a") for it in evaluation_lines(result)
    )
    assert sites.evaluate("abc").by_site == {}


def test_protected_sites_need_three_of_their_kind(tmp_path):
    sites = Sites(tmp_path, HIDING, HIDING, HIDING, {}, {})
    assert sites.evaluate("ab").pooled is None
    assert sites.evaluate("abde").pooled_sites == ("d", "e")
    assert sites.evaluate("abc", parties={"a": "a", "b": "a", "c": "c"}).pooled is None
    result = sites.evaluate("abcd", by_site=True)
    assert (result.pooled.records, [*result.by_site]) == (240, ["d"])


def test_no_difference_of_evaluations_reveals_a_protected_site(tmp_path):
    sites, half = Sites(tmp_path, *[HIDING] * 4), range(30)
    first = sites.evaluate("abc", rows=dict.fromkeys("abc", half))
    assert first.pooled.records == 90
    for names, changed in [("abcd", {}), ("abd", {}), ("abc", {"c": range(20)})]:
        assert sites.evaluate(names, rows=dict.fromkeys("abc", half) | changed).pooled is None
    assert sites.evaluate("abc", rows={"a": half, "b": half, "c": range(30, 60)}).pooled is None
    assert sites.evaluate("abc", rows=dict.fromkeys("abc", half)) == first
    # A site that relaxes its policy would expose the others of its sum.
    sites.policies["a"] = {}
    assert sites.evaluate("a", rows={"a": half}).pooled is None


def test_no_evaluation_reveals_a_few_records(tmp_path):
    sites = Sites(tmp_path, {})
    assert sites.evaluate("a", rows={"a": range(4)}).pooled is None
    assert sites.evaluate("a", rows={"a": range(50)}).pooled.records == 50
    assert sites.evaluate("a", rows={"a": range(51)}).pooled is None
    assert sites.evaluate("a", rows={"a": range(55)}).pooled.records == 55
