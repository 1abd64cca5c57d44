"""Requests come from other members: the grammar of formulas, and the checks of every field."""

import contextlib
import json
import random

import pytest

from shoal.analysis.disclosure import disclosures
from shoal.analysis.errors import AnalysisError
from shoal.analysis.formula import parse_formula
from shoal.analysis.request import Limits, Request
from shoal.analysis.study import Study

FIT = {"kind": "fit", "formula": "y ~ x", "family": "gaussian"}


@pytest.mark.parametrize(
    ("text", "terms"),
    [
        ("y ~ 1", []),
        ("y~a:b+a+b:a", ["a", "a:b"]),
        ("y ~ a * b", ["a", "b", "a:b"]),
        ("y ~ (a + b) * c", ["a", "b", "c", "a:c", "b:c"]),
        ("y ~ a / b + (a + b + c)^2 - a:c", ["a", "b", "c", "a:b", "b:c"]),
        ("y ~ (a + b) / c", ["a", "b", "a:b:c"]),
        ("y ~ I(a / (b + 1)) + log(c + 1) + ns(d, df=3)", ["a / (b + 1)", "log(c + 1)", "d"]),
        ("Surv(end - start, s) ~ a + strata(b, site)", ["a"]),
        ("y ~ ph.ecog + `größe (cm)` + log + C", ["ph.ecog", "größe (cm)", "log", "C"]),
        ("y > 0 ~ log(a) + I(a**2) + I(a >= -1.5)", ["log(a)", "a^2", "a >= -1.5"]),
        ("Surv(t, s == 'dead') ~ C(a, ref='x y')", ["a"]),
    ],
)
def test_formulas_expand_as_in_r(text, terms):
    assert [":".join(v.name for v in term) for term in parse_formula(text).terms] == terms


@pytest.mark.parametrize(
    "text",
    [
        "",
        "y ~",
        "y ~ y",
        "y ~ a + C(a)",
        "y ~ x - 1",
        "y ~ open('file')",
        "y ~ I(x.__class__())",
        "y ~ I(2)",
        "y ~ I(a * (b > 1))",
        "y ~ I(a * sqrt((b - 3) * (b - 3)))",
        "y ~ I(a * (b - 3) / (b - 3.001))",
        "y ~ ns(a, knots=c(2, 1))",
        "y ~ " + "I(" * 500 + "a" + ")" * 500,
        "y ~ I(" + "+".join("a" * 100) + ")",
        "y ~ I(x^99)",
        "y ~ x\x1b[2J",
        "y ~ a:b:c:d",
        "y ~ " + "(" * 2000,
        "y ~ " + "*".join(f"({'+'.join(f'{c}{n}' for n in range(99))})" for c in "abc"),
    ],
    ids=lambda text: text[:20],
)
def test_everything_else_is_refused(text):
    with pytest.raises(AnalysisError):
        parse_formula(text)


def test_no_sequence_of_tokens_crashes_the_parser():
    tokens = [*"~+*:(),^1`'", "a", "b", "C(", "I(", "log(", "Surv(", "offset(", "==", "'x'", "ref="]
    tokens += [*"-/2&", "ns(", "cut(", "c(", "strata(", "knots=", "%in%", "complete("]
    chance = random.Random(0)
    for _ in range(5000):
        start = chance.choice(["", "y ~ "])
        with contextlib.suppress(AnalysisError):
            parse_formula(start + " ".join(chance.choices(tokens, k=chance.randrange(8))))


@pytest.mark.parametrize(
    "content",
    [
        [],
        {},
        {"kind": "train"},
        {"kind": "stats", "columns": "age"},
        {"kind": "stats", "columns": ["a"] * 201},
        {"kind": "stats", "by": "a\nb"},
        {"kind": "survival", "formula": "Surv(t, e) ~ a + b"},
        FIT | {"code": "1"},
        FIT | {"by": "sex"},
        FIT | {"family": "cox"},
        FIT | {"additive": 1},
        FIT | {"common_baseline": True},
        FIT | {"validation": 0.9},
        FIT | {"where": ["a > 1 | b > 1"]},
        FIT | {"where": ["a"]},
        FIT | {"where": ["complete(1 / a)"]},
        FIT | {"derive": ["x = x + 1"]},
        FIT | {"derive": ["a = b", "b = c"]},
        FIT | {"derive": [f"v{n + 1} = v{n} + v{n}" for n in range(30)]},
        FIT | {"dictionary": {"x": {"type": "colour"}}},
        FIT | {"horizons": [1.0]},
        FIT | {"weights": "w", "propensity": "x ~ z"},
        FIT | {"formula": "y ~ x + strata(z)"},
        *(FIT | {"ridge": each} for each in (True, "1", -1, float("nan"), 10**400, None)),
    ],
)
def test_invalid_requests_are_refused(content):
    with pytest.raises(AnalysisError):
        Request.from_json(content)


def test_a_request_survives_json_and_states_what_it_reveals():
    request = Request("fit", "Surv(t, e) ~ x", family="cox", common_baseline=True, ridge=2)
    assert Request.from_json(json.loads(json.dumps(request.to_json()))) == request
    assert request.describe() == "Cox regression: Surv(t, e) ~ x (common baseline hazard, ridge 2)"

    def revealed(request, limits):
        return " ".join(disclosures(Study(request, "abc", limits, range(3), True)))

    assert "every event time" in revealed(request, Limits(min_cell_count=1))
    assert "steps of at least 5 events" in revealed(request, Limits())
    assert "events" not in revealed(Request("fit", request.formula, family="cox"), Limits())


def test_the_strictest_limits_satisfy_every_site():
    both = [Limits(10, 3, 0.5, release_extremes=True), Limits(5, 11, 0.1)]
    assert Limits.from_json(Limits.strictest(both).to_json()) == Limits(10, 11, 0.1)
    with pytest.raises(AnalysisError):
        Limits.from_json({"min_cell_count": 0})
