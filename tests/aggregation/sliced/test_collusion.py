"""Two of seven members work together to get a wrong sum certified, or an honest member blamed."""

from dataclasses import replace
from functools import partial
from unittest.mock import ANY

import numpy as np
import pytest

from shoal.aggregation.rules.exact_masked import REJECTED, ExactMaskedRule
from shoal.aggregation.sliced import check, sketch
from shoal.aggregation.sliced.messages import Evidence, Lost, PairKeys, Repair, SliceSum, Statement
from shoal.aggregation.sliced.words import Words
from shoal.aggregation.sums import wide
from shoal.aggregation.sums.sum import Mask
from tests.aggregation.sliced import test_clear_rounds, test_rounds
from tests.aggregation.sliced.liars import make_liar
from tests.aggregation.sliced.test_rounds import Mesh


class Plot:
    """`first` owns the first slice, and `second` helps it."""

    def __init__(self):
        self.mesh = Mesh(7).begin()
        self.first, self.second, self.honest = self.mesh.ids[:3]
        self.round = self.mesh.tallies[self.first].collecting
        self.error = np.zeros(self.round.size, self.round.word_type)

    @property
    def check(self):
        return self.mesh.tallies[self.first].check

    def alter(self, member, kind, change):
        sender = self.mesh.senders[member]
        answer = sender._answer
        sender._answer = lambda it: change(answer(it)) if it is kind else answer(it)

    def with_error(self, message):
        words = self.round.words(message.words)
        return replace(message, words=(words + self.error[: len(words)]).tobytes())

    def add_wrongly(self, amount):
        self.error[:50] = amount
        self.alter(self.first, SliceSum, self.with_error)

    def covering(self, stated):
        error = self.check.sketch.of(sketch.signed(self.error), self.round.cell_type)
        cells = self.round.cells(stated.cells) + error
        return replace(stated, cells=cells.tobytes())

    def rejected(self):
        before = self.mesh.values
        self.mesh.train()
        outcome = self.mesh.finish()
        assert outcome.problems and (self.mesh.values == before).all()
        return outcome


def test_an_error_that_a_statement_covers_is_that_members_own_update():
    covered, chosen = Plot(), Plot()
    covered.add_wrongly(1 << 20)
    covered.alter(covered.second, Statement, covered.covering)
    # The same round, in which the second member adds the error to its update instead.
    factor = chosen.round.scale.units(chosen.mesh.anchor)[0]
    own = np.float32((covered.error * factor) / chosen.mesh.weights[chosen.second])
    chosen.mesh.senders[chosen.second].absorb(own, 0, 0)
    for plot in covered, chosen:
        plot.mesh.train()
        assert not plot.mesh.finish().problems
    assert np.abs(covered.mesh.values - chosen.mesh.values).max() < 1e-7


@pytest.mark.parametrize("help", ["covers", "is silent"])
def test_a_large_error_passes_neither_as_a_statement_nor_as_silence(help):
    plot = Plot()
    plot.add_wrongly((1 << 31) - (1 << 28))
    plot.alter(plot.second, Statement, plot.covering if help == "covers" else lambda it: Lost())
    outcome = plot.rejected()
    assert {*outcome.blamed, *outcome.silent} == {plot.second}


def test_a_sum_that_wraps_around_is_repeated_until_wide_words_hold_it(monkeypatch):
    mesh = Mesh(size=4000, weights=[5] * 4).begin()
    rounded, largest = Words.rounded, (1 << 31) - 1

    def too_large(self):
        found = rounded(self)
        if self._update[0] == 0:
            found.words[0] = largest
            self.plain = sketch.signed(found.words.copy()).copy
        return found

    monkeypatch.setattr(Words, "rounded", too_large)
    for width, counted in (32, 0), (32, 0), (64, 1):
        assert mesh.collecting.scale.bits == width
        for place, sender in enumerate(mesh.senders.values()):
            sender.absorb(np.full(4000, place / 100, np.float32), 1, 10)
        mesh.send()
        assert not mesh.finish().blamed and mesh.rounds == counted


def test_a_repair_cannot_be_made_to_fit_a_wrong_slice():
    plot = Plot()
    plot.add_wrongly(1)
    plot.alter(plot.second, Repair, plot.with_error)
    assert plot.rejected().blamed == {plot.second: check.OTHER_UPDATE}


@pytest.mark.parametrize("proof", ["true", "forged", "none"])
def test_an_error_that_is_passed_on_to_an_honest_member_stays_with_the_last_liar(proof):
    plot = Plot()
    make_liar(plot.mesh.senders[plot.first], lambda: "mask", plot.mesh.chance)

    def shifted(evidence, signs):
        own = plot.mesh.senders[plot.first]._own
        found = plot.check._value(evidence.cell, plot.first, Repair(0, own.head.weight, own.masked))
        masks = plot.check.evidence(plot.first, own.mask_key, evidence.cell).values
        stated = plot.mesh.tallies[plot.first].progress.said.of(Statement)[plot.first]
        error = found - sum(masks) - plot.check._stated_values(stated, evidence.cell)[0]
        pairs = zip(plot.mesh.ids, evidence.values, strict=True)
        values = [(it + signs.get(who, 0) * error) % (1 << 64) for who, it in pairs]
        return replace(evidence, values=values)

    plot.alter(plot.first, Evidence, lambda it: shifted(it, {plot.second: 1}))
    plot.alter(plot.second, Evidence, lambda it: shifted(it, {plot.first: -1, plot.honest: 1}))
    proofs = {"forged": PairKeys({2: bytes(range(32))}), "none": Lost()}
    plot.alter(plot.second, PairKeys, lambda it: proofs.get(proof, it))
    assert plot.rejected().blamed == {plot.second: check.WRONG_MASK}


def test_a_wrong_mask_in_a_round_without_slices_does_not_reach_the_model():
    mesh = Mesh(kind=ExactMaskedRule).begin()
    masker = mesh.senders[mesh.ids[0]]._member
    masks, before = masker.masks, mesh.values

    def wrong(begun):
        (*right, last), key = masks(begun)
        return [*right, Mask(bytes(32), last.sign)], key

    masker.masks = wrong
    mesh.train()
    assert mesh.finish().problems == (REJECTED,) and (mesh.values == before).all()
    assert mesh.rounds == 0
    masker.masks = masks
    mesh.right_round()


def _counting_silence(self, said, verdict=check.Check.verdict):
    self.round.is_private = True
    return verdict(self, said)


def _blaming_no_owner(self, wholes, repair=check.Check._repair):
    return repair(self, wholes)[0], {}


# Those that test_rounds.py does not find with its lies, each with the test that does.
MUTANTS = {
    "trusts any key": (
        (check, "public_key", lambda key: ANY),
        partial(
            test_an_error_that_is_passed_on_to_an_honest_member_stays_with_the_last_liar, "forged"
        ),
    ),
    "has no range": (
        (wide, "is_possible", lambda *given: True),
        test_a_wrong_mask_in_a_round_without_slices_does_not_reach_the_model,
    ),
    "ignores a second answer": (
        (check, "ANSWERS", {}),
        test_rounds.test_two_statements_of_one_member_convict_it,
    ),
    "blames no owner": (
        (check.Check, "_repair", _blaming_no_owner),
        partial(test_clear_rounds.test_a_lie_changes_nothing_and_loses_no_update, "slice"),
    ),
    "needs no statement": (
        (check.Check, "verdict", _counting_silence),
        test_clear_rounds.test_a_wrong_slice_does_not_pass_beside_a_missing_statement,
    ),
}


@pytest.mark.parametrize("mutant", MUTANTS)
def test_further_mutants_of_the_checks_are_found(mutant, monkeypatch):
    mistake, test = MUTANTS[mutant]
    monkeypatch.setattr(*mistake)
    with pytest.raises(AssertionError):
        test()
