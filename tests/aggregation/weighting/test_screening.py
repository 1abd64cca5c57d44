"""The verdicts on other members' updates. The cases follow the thresholds, whatever they are."""

import pytest

from shoal.aggregation.weighting.screening import (
    GRAVE_MIN,
    HARMFUL,
    LOSS_MIN,
    LOSS_SHARE,
    OUTLIER,
    SIZE_FACTOR,
    STRIKES,
    Effect,
    Finding,
    Result,
    after_collapse,
    by_first_slopes,
    by_full_trust,
    by_loss,
    by_mean_loss,
    by_size,
    confirmed,
    cost,
    strongest,
    with_effects,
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


@pytest.mark.parametrize(("factor", "expected"), [(ABOVE, {A}), (BELOW, set())])
def test_a_size_is_compared_with_the_largest_ordinary_one_so_far(factor, expected):
    norms = named([2 * factor * SIZE_FACTOR, 0.01, 0.01, 0.01])
    assert by_size(norms, named([norms[A], 2, 1, 1]), {}, 7).keys() == expected


def test_no_size_is_harmful_while_the_others_have_sent_only_zeros():
    norms = named([1.0, 0, 0, 0])
    assert not by_size(norms, norms, {}, 7)


def test_a_member_with_more_data_may_send_a_larger_update():
    norms = named([2.0 * SIZE_FACTOR, 1, 1, 1])
    assert by_size(norms, norms, named([0.25] * 4), 7)
    assert not by_size(norms, norms, named([0.7, 0.1, 0.1, 0.1]), 7)


def test_a_collapse_is_not_blamed_on_a_member_with_most_of_the_data():
    results = named([Result(HARMFUL, "")] * 2)
    assert after_collapse(results, named([0.9, 0.05, 0.05])).keys() == {B}
    assert after_collapse(results, named([0.9, 0.05, 0.05]), is_repeated=True).keys() == {A, B}


def test_the_ordinary_loss_only_adds_weight_to_harm_that_remains_with_own_rates():
    grave = Result(STRIKES, "ordinary")
    own = named([Result(2, "own"), Result(1, "own"), Result(0, "own")])
    assert confirmed(own, named([grave] * 4)) == own | {A: grave}
    assert confirmed(own, {}) == own


@pytest.mark.parametrize(
    ("loss", "lowest", "share"), [(2, 1.5, 0.25), (2, 1.99, 0), (2, 3, 0), (0, 0, 0), (0, -1, 1)]
)
def test_a_cost_is_a_share_of_the_loss(loss, lowest, share):
    assert cost(loss, lowest) == share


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
    after = with_results({}, [A, B, C, D], named([Result(1, "first")] * 4), 5)
    after = with_results(after, [A, B, D], {A: Result(1, "second"), D: Result(0, "unclear")}, 6)
    first = Finding(1, 4, "first")
    assert after == {A: Finding(2, 4, "second"), C: first, D: first}
    assert with_results(after, [B], {B: Result(1, "again")}, 7)[B] == Finding(1, 6, "again")


def test_a_muted_member_is_judged_by_the_harm_that_it_would_do():
    results = by_full_trust(2.0, {b"harms": 2.1, b"negligible": 2.005, b"helps": 1.9}, 3)
    assert {member: each.strikes for member, each in results.items()} == {b"harms": HARMFUL}


def lasting(*tests, error=0.007):
    """The members that `by_mean_loss` finds after tests of a loss of 1 with these harms."""
    recent = {}
    for harms in tests:
        effects = {n: Effect(1 - each, 1.0, error) for n, each in named(harms).items()}
        recent = with_effects(recent, 1.0, effects)
    return {n: it.strikes for n, it in by_mean_loss(1.0, recent, effects, 5, 9).items()}


# Like those of a member that negates its updates in rounds of five steps.
NOISY = [
    (0.030, -0.025, 0.002, -0.010),
    (0.024, 0.020, -0.024, 0.010),
    (0.029, -0.015, 0.015, -0.007),
    (0.027, 0.002, -0.004, -0.020),
]


def test_harm_that_noise_hides_in_each_test_shows_in_their_mean():
    for harms in NOISY:
        effects = {n: Effect(1 - each, 1.0, 0.007) for n, each in named(harms).items()}
        assert not any(each.strikes for each in by_loss(1.0, effects, 5, 9).values())
    assert lasting(*NOISY) == lasting((-1.0, 0, 0, 0), *NOISY) == {A: HARMFUL}
    assert not lasting(*NOISY[1:])
    assert not lasting(*NOISY, error=0.02)


def test_neither_one_bad_round_nor_shared_harm_counts_as_lasting():
    assert not lasting(*[(-0.001, 0, 0, 0)] * 3, (1.0, 0, 0, 0))
    assert not lasting(*[(0.06, 0.02, 0.0, 0.0)] * 4)


def test_the_stronger_of_two_results_counts():
    slight, grave = Result(1, "slight"), Result(STRIKES, "grave")
    both = strongest({A: slight, B: grave}, {A: grave, C: slight})
    assert both == {A: grave, B: grave, C: slight}


@pytest.mark.parametrize(
    ("harms", "error", "expected"),
    [
        ((0.016, -0.004, -0.003, -0.013), 0.002, {A}),
        ((0.016, -0.004, -0.003, -0.013), 0.005, set()),
        ((0.004, -0.004, -0.003, -0.013), 0.0, set()),
        ((0.016, 0.002, 0.001, -0.001), 0.0, set()),
    ],
    ids=["opposes", "noise", "negligible", "nobody helps"],
)
def test_first_slopes_name_a_member_that_raises_a_loss_that_the_others_lower(
    harms, error, expected
):
    effects = {n: Effect(1 - each, 1.0, error) for n, each in named(harms).items()}
    results = by_first_slopes(1.0, with_effects({}, 1.0, effects), effects, 5, 3)
    assert {member for member, each in results.items() if each.strikes} == expected
