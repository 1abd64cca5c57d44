"""The verdicts on other members' updates. The cases follow the thresholds, whatever they are."""

import pytest

from shoal.gossip.weighting.screening import (
    AGREEMENT_MIN,
    GRAVE_MIN,
    LOSS_MIN,
    LOSS_SHARE,
    OPPOSED_SHARE,
    OUTLIER,
    SIZE_FACTOR,
    STRIKES,
    Effect,
    Finding,
    Result,
    by_direction,
    by_loss,
    by_size,
    with_results,
)

A, B, C, D, E, F = NAMES = [bytes([n]) for n in range(6)]
ABOVE, BELOW = 1.01, 0.99
# At this loss, LOSS_SHARE is the higher of the two thresholds.
LOSS = 10 * LOSS_MIN / LOSS_SHARE
HARM = LOSS_SHARE * LOSS


def named(values):
    return dict(zip(NAMES, values, strict=False))


def harmful(*harms, loss=LOSS, first_norm=1.0):
    """The verdict of one more member on those whose updates have added these amounts of loss."""
    effects = {n: Effect(loss - h, first_norm if n == A else 1.0) for n, h in named(harms).items()}
    return {n for n, each in by_loss(loss, effects, len(harms) + 1, 7).items() if each.strikes > 1}


@pytest.mark.parametrize(("loss", "least"), [(LOSS, HARM), (-LOSS, HARM), (0.0, LOSS_MIN)])
def test_harm_must_be_large_in_itself(loss, least):
    assert harmful(ABOVE * least, 0, -least, loss=loss) == {A}
    assert not harmful(BELOW * least, 0, -least, loss=loss)


def test_harm_must_be_large_beside_that_of_the_others():
    assert harmful(ABOVE * OUTLIER * HARM, HARM, 0) == {A}
    assert not harmful(BELOW * OUTLIER * HARM, HARM, 0)
    assert not harmful(*[10 * HARM] * 3)


def test_two_harmful_members_of_seven_do_not_hide_each_other():
    assert harmful(2 * HARM, 2 * HARM, 0, 0, 0, 0) == {A, B}


def test_a_larger_contribution_may_have_a_larger_effect():
    assert not harmful(ABOVE * OUTLIER * HARM, HARM, 0, first_norm=2.0)


def test_contributions_of_zero_are_harmless():
    assert not by_loss(LOSS, named([Effect(LOSS, 0.0)] * 3), 4, 7)


@pytest.mark.parametrize(("factor", "found"), [(ABOVE, {A}), (BELOW, set())])
def test_a_size_is_compared_with_the_largest_ordinary_one_so_far(factor, found):
    norms = named([2 * factor * SIZE_FACTOR, 0.01, 0.01, 0.01])
    assert by_size(norms, named([norms[A], 2, 1, 1]), 7).keys() == found


def test_no_size_is_harmful_while_the_others_have_sent_only_zeros():
    norms = named([1.0, 0, 0, 0])
    assert not by_size(norms, norms, 7)


@pytest.mark.parametrize(
    ("agreement", "share", "found"),
    [(ABOVE, ABOVE, {A}), (ABOVE, BELOW, set()), (BELOW, 2.0, set())],
)
def test_a_direction_is_harmful_only_if_the_others_clearly_agree(agreement, share, found):
    usual = agreement * AGREEMENT_MIN
    cosines = named([-share * OPPOSED_SHARE * usual, usual, 1.0])
    assert by_direction(cosines, 4, 7).keys() == found


def test_a_node_that_opposes_all_others_accuses_nobody():
    assert not by_direction(named([-1.0] * 3), 4, 7)


def test_slight_harm_counts_only_beside_what_the_others_gain():
    def strikes(gain):
        effects = named([Effect(LOSS - HARM / 2, 1.0), *[Effect(LOSS + gain, 1.0)] * 2])
        return by_loss(LOSS, effects, 4, 7)[A].strikes

    assert (strikes(HARM / 2), strikes(2 * HARM)) == (1, 0)


def test_moderate_harm_suffices_only_at_the_first_checkpoint():
    effects = named([Effect(LOSS - harm, 1.0) for harm in (3 * HARM, 0, 0)])
    strikes = [by_loss(LOSS, effects, 4, 1, is_first=each)[A].strikes for each in (False, True)]
    assert strikes[0] < strikes[1] == STRIKES


def test_one_grave_result_suffices():
    effects = named([Effect(GRAVE_MIN * each, 1.0) for each in (0, 2, 2)])
    assert by_loss(2 * GRAVE_MIN, effects, 4, 7)[A].strikes == STRIKES


def test_strikes_add_up_until_a_harmless_result_clears_them():
    found = with_results({}, [A, B, C, D], named([Result(1, "first")] * 4), 5)
    found = with_results(found, [A, B, D], {A: Result(1, "second"), D: Result(0, "unclear")}, 6)
    first = Finding(1, 4, "first")
    assert found == {A: Finding(2, 4, "second"), C: first, D: first}
    assert with_results(found, [B], {B: Result(1, "again")}, 7)[B] == Finding(1, 6, "again")
