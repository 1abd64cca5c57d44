"""From any two analyses, a member learns no value of a person elsewhere, and no hidden count.

For a longer search, set SHOAL_CURIOUS_SEEDS to a range of seeds, such as 100-600.
"""

import os
import sys
from dataclasses import replace

import numpy as np
import pytest

from shoal.analysis import threshold
from shoal.analysis.columns import categories
from shoal.analysis.errors import AnalysisError
from shoal.analysis.models import event_times
from shoal.analysis.models.system import sum_openly
from shoal.analysis.query import known
from shoal.analysis.request import Limits
from shoal.analysis.summaries import survival
from tests.analysis import curious
from tests.analysis.curious import Member
from tests.analysis.planted import (
    ADDRESS,
    LAYOUTS,
    VISITORS,
    World,
    curves,
    draw,
    fit,
    stats,
    twisted,
)

pytestmark = pytest.mark.slow

FIRST, LAST = map(int, os.environ.get("SHOAL_CURIOUS_SEEDS", "0-7").split("-"))
PAIRS = 8
WIDE = "marker ~ sex + hiv + stage + treated + age"
COMMON = "Surv(time, died) ~ marker"
# Analyses that aim at one planted person each.
PROBES = {
    "everything": [stats(), stats(by="sex")],
    "small cell": [stats("hiv", "marker", by="sex")],
    "rare names": [stats("marker", "diagnosis"), stats("age", by="diagnosis")],
    "identifier": [stats("address"), curves("Surv(time, died) ~ address")],
    "near filter": [stats("marker"), stats("marker", where="age < 90")],
    "near groups": [
        stats("marker", by="old", derive="old = age >= 90"),
        stats("marker", where="age > 30"),
    ],
    "joined steps": [
        stats("age", where='stage != "I" & age < 90 & age > 30'),
        stats("dose", where='stage != "I"'),
    ],
    "complete cases": [fit("marker ~ age"), fit("marker ~ age + dose")],
    "held out": [stats("marker"), fit("marker ~ dose", validation=0.3)],
    "changed table": [stats("marker"), replace(stats("marker"), is_changed=True)],
    "outlier": [stats("cost"), fit("cost ~ age")],
    "one differing row": [fit("marker ~ age + stated_age")],
    "two by two": [fit("hiv ~ sex", "binomial")],
    "two by two as numbers": [fit("hiv ~ sex")],
    "sum with a flag": [stats("marker", "sum", by="sex", derive="sum = marker + hiv")],
    "sparse pair": [fit(WIDE)],
    "curve": [curves("Surv(time, died) ~ 1"), curves("Surv(time, died) ~ sex", time_step=1e-7)],
    "common baseline": [fit(COMMON, "cox", common_baseline=True)],
}


@pytest.fixture(scope="module")
def worlds(tmp_path_factory):
    folder = tmp_path_factory.mktemp("planted")
    return {each: World(folder / each, each, 0) for each in LAYOUTS}


def leaks(world, analyses):
    member = Member(world)
    for each in analyses:
        member.ask(each)
    return member.leaks()


@pytest.mark.parametrize("probe", PROBES)
def test_a_probe_finds_nothing(worlds, probe):
    for world in worlds.values():
        analyses = PROBES[probe]
        for order in (analyses, analyses[::-1])[: len(analyses)]:
            assert not leaks(world, order), world.layout


@pytest.mark.parametrize(
    "aim",
    [
        lambda band: stats("band", derive=band),
        lambda band: stats("marker", by="band", derive=band),
        lambda band: fit("marker ~ band + sex", derive=band),
        lambda band: curves("Surv(time, died) ~ band", derive=band),
    ],
    ids=["column", "groups", "term", "curves"],
)
def test_a_narrow_cell_does_not_tell_one_person_from_none(worlds, aim):
    views = []
    for age in (95, 97):
        member = Member(worlds["independent"])
        member.ask(aim(f"band = cut(age, c(60, {age}, {age + 1}))"))
        views.append((member.flags, member.refusals))
    assert views[0] == views[1]


@pytest.mark.parametrize(
    "definition",
    [
        "marker * sqrt((age - 97) * (age - 97))",
        "marker * (1e9 * (age - 97)^2 + 2) / (1e9 * (age - 97)^2 + 1)",
        "marker * sqrt(97.000000000001 - age)",
        "marker * log(1 + age * -0.0103092783)",
        "1 / (age - 97.000001)",
        "complete(1 / (age - 97))",
    ],
)
def test_arithmetic_cannot_aim_at_a_value(definition):
    with pytest.raises(AnalysisError, match="the definition"):
        stats("aimed", derive=f"aimed = {definition}")


@pytest.mark.parametrize(
    "analysis",
    [fit("I(hiv + 2) ~ sex"), fit("marker ~ sex", weights="hiv + 2")],
    ids=["outcome", "weight"],
)
def test_a_flag_in_disguise_is_still_a_small_cell(worlds, analysis):
    member = Member(worlds["independent"])
    assert not member.ask(analysis) and "fewer than 5 people" in member.refusals[0]


def random_world(folder, seed):
    layout = [*LAYOUTS][seed % len(LAYOUTS)]
    return World(folder / str(seed), layout, seed, has_visits=seed % 3 > 0)


@pytest.mark.parametrize("seed", range(FIRST, LAST + 1))
def test_random_pairs_find_nothing(tmp_path, seed):
    world, random = random_world(tmp_path, seed), np.random.default_rng(seed)
    for _ in range(PAIRS):
        first = draw(random, is_probing=True)
        is_twin = random.random() < 0.7
        second = twisted(random, first, world) if is_twin else draw(random, is_probing=True)
        pair = [first, second][:: random.choice([1, -1])]
        assert not leaks(world, pair), pair


def test_most_ordinary_pairs_are_answered(tmp_path):
    refusals = []
    for seed in range(len(LAYOUTS)):
        world, random = random_world(tmp_path, seed), np.random.default_rng(seed)
        for _ in range(PAIRS):
            member, pair = Member(world), [draw(random, is_probing=False) for _ in range(2)]
            for each in pair:
                member.ask(each)
            assert not member.leaks(), pair
            refusals += member.refusals[:1]
    assert len(refusals) <= len(LAYOUTS) * PAIRS / 4, refusals


def everywhere(name, replacement):
    """Replace a function in each file of the engine that has it."""

    def patch(monkeypatch):
        engine = (each for path, each in [*sys.modules.items()] if "shoal.analysis." in path)
        modules = [each for each in engine if hasattr(each, name)]
        assert modules, f"the engine has no {name}"
        for each in modules:
            monkeypatch.setattr(each, name, replacement)

    return patch


def without_threshold(monkeypatch):
    """Let one person at a site count as enough."""
    own = threshold._Test.own
    monkeypatch.setattr(
        threshold._Test, "own", lambda test, site: site.study.least * (own(test, site) > 0)
    )


def without_subtraction(monkeypatch):
    """Let the member's own people make up the number."""
    own, counts = threshold._Test.own, {}

    def with_members(test, site):
        found = counts[test.nonce, site.study.sites[site.place]] = own(test, site)
        if site.study.sites[site.place] != "d":
            return found
        return np.minimum(found + counts[test.nonce, "b"] * (found > 0), site.study.least)

    monkeypatch.setattr(threshold._Test, "own", with_members)


def exact_curves(study, *rest):
    return (yield from survival._exact_curves(unlimited(study), *rest))[:2]


def exact_times(study, _, design):
    return event_times.exact_event_times(unlimited(study), design.outcome)


def unlimited(study):
    return replace(study, limits=Limits(min_cell_count=1))


def within(owner, name, replacement):
    return lambda monkeypatch: monkeypatch.setattr(owner, name, replacement)


# For each protection, how to turn it off, the probe that then succeeds, and what that finds.
PROTECTIONS = {
    "threshold test": (without_threshold, "small cell", "the count 1"),
    "own people subtracted": (without_subtraction, "small cell", "the count 1"),
    "people, not rows": (everywhere("record_column", lambda _: ""), "rare names", VISITORS),
    "rare names": (within(categories, "enough", threshold.anywhere), "rare names", "the hash of"),
    "identifiers": (everywhere("is_identifier", lambda *_, **__: False), "identifier", ADDRESS),
    "notices": (within(curious, "overlaps", lambda *_: []), "near filter", "marker of the oldest"),
    "dominance": (everywhere("is_dominated", lambda *_, **__: known(False)), "outlier", "the cost"),
    "leverage": (everywhere("_LEVERAGE_MAX", np.inf), "one differing row", "misstated"),
    "pair cells": (everywhere("sparse_pair", lambda *_: known(False)), "two by two", "small cell"),
    "concealment": (
        everywhere("sum_concealed", lambda _, __, *rest: sum_openly(*rest)),
        "sparse pair",
        "small cell",
    ),
    "steps of curves": (everywhere("_stepped_curves", exact_curves), "curve", "time of the oldest"),
    "steps of baselines": (
        everywhere("stepped_event_times", exact_times),
        "common baseline",
        "the marker of",
    ),
}


@pytest.mark.parametrize("protection", PROTECTIONS)
def test_the_member_succeeds_without_a_protection(worlds, monkeypatch, protection):
    turn_off, probe, secret = PROTECTIONS[protection]
    turn_off(monkeypatch)
    assert secret in "; ".join(leaks(worlds["independent"], PROBES[probe]))
