"""The secure sum of the members' final validation scores."""

import asyncio
from itertools import combinations

import pytest

from shoal.aggregation.sums.single_sum import WORD_BYTES, Summand, unmasked
from shoal.node.daemon.score_sum import PATIENCE_S, ScoreSum
from shoal.node.identity.identity import Identity
from shoal.node.telemetry.status_client import STATUSES, StatusReply
from shoal.training.scores import LabelCounts, Score, combine, regression_score, totals_of

SCORES = [Score({"loss": 1 / n, "accuracy": n / 10}, 10 * n) for n in range(1, 5)]
ROOT = b"root"


class Member:
    def __init__(self, score):
        self.identity, self.score, self.stored = Identity.generate(), score, None
        self.id, self.state = self.identity.node_id, "finished"
        self.restart()

    def restart(self):
        self.sum = ScoreSum(self.identity, self.remember)
        self.sum.restore(self.stored)

    async def remember(self, key, value):
        self.stored = value

    def status(self):
        reply = StatusReply(masked_score=self.sum.message, training={"state": self.state})
        return STATUSES.read(reply.SerializeToString())


def exchange(mesh, active=None, *, online=None, now_s=0.0, root=ROOT, turns=3):
    """Let the active members take some turns, and return their results."""
    active, ids = active or mesh, {each.id for each in mesh}
    for member in active * turns:
        replies = {each.id: each.status() for each in online or mesh if each is not member}
        asyncio.run(member.sum.advance(root, member.score, ids, replies, now_s))
    return [each.sum.total(root) for each in active]


@pytest.fixture
def mesh():
    return [*map(Member, SCORES)]


@pytest.mark.parametrize(
    "score",
    [
        lambda n: Score({"loss": -1 / n, "accuracy": n / 16}, n, {str(n): LabelCounts(1, 1, 1)}),
        lambda n: Score({"loss": n, "size/loss": 3 + n}, 7, {str(n): LabelCounts(1, n, 2 * n)}),
        lambda n: Score({"loss": n, "wer": 1 / n, "size/wer": n}, 9 * n, generated=12 * (n > 1)),
        lambda n: regression_score([1e-6, n * 1e-6], [0, 2e-6], 0, 1e-6),
        lambda n: Score({"loss": n, "rmse": 1e12 / n}, 1 << 22),
        lambda n: Score({"loss": n}),
    ],
    ids=["classifier", "entities", "speech", "tiny errors", "huge errors", "unknown size"],
)
@pytest.mark.parametrize("members", [3, 16])
def test_every_member_gets_the_metrics_of_a_mesh_without_privacy(score, members):
    scores = [score(n) for n in range(1, members + 1)]
    clear = combine(scores)
    wanted = {k: v for k, v in clear.summary.items() if k not in ("macro_f1", "mean_spearman")}
    for total, count in exchange([*map(Member, scores)]):
        assert total.summary == pytest.approx(wanted, rel=1e-9, abs=0)
        assert (total.count, total.generated, count) == (clear.count, clear.generated, members)


def test_only_the_whole_group_can_be_unmasked(mesh):
    exchange(mesh)
    summands = [Summand(b"", (), each.sum.message.masked) for each in mesh]
    assert not any(bytes(8) in each.masked for each in summands)
    for size in range(1, 5):
        for some in combinations(summands, size):
            assert bool(unmasked(some, len(totals_of(SCORES[0])))) == (size == 4)


def test_a_slow_member_is_left_out_after_a_wait_and_still_learns_the_sum(mesh):
    assert exchange(mesh, mesh[:3]) == [None] * 3
    exchange(mesh, mesh[:1], now_s=PATIENCE_S)
    assert [(total.count, count) for total, count in exchange(mesh)] == [(60, 3)] * 4
    assert not mesh[3].sum.message.masked


@pytest.mark.parametrize("is_online", [True, False])
def test_nobody_waits_for_a_member_that_will_not_score(mesh, is_online):
    mesh[3].state = "failed: out of memory"
    assert all(exchange(mesh, mesh[:3], online=mesh[: 3 + is_online]))


@pytest.mark.parametrize(("members", "ready"), [(3, 2), (4, 2), (7, 4)])
def test_too_few_members_publish_nothing_until_another_is_ready(members, ready):
    mesh = [Member(SCORES[0]) for _ in range(members)]
    exchange(mesh, mesh[:ready], online=mesh[:ready])
    assert not any(each.sum.message.masked for each in mesh)
    assert all(exchange(mesh, mesh[: ready + 1], online=mesh[: ready + 1]))


@pytest.mark.parametrize("group", [(0, 1), (0, 1, 1), (0, 1, 4)])
def test_a_peer_cannot_draw_a_member_into_a_small_group(mesh, group):
    everyone = [*mesh, Member(SCORES[0])]
    exchange(mesh, [everyone[1], everyone[4]], turns=1)
    mesh[1].sum.message.group.extend(everyone[each].id for each in group)
    exchange(mesh, mesh[:1], online=everyone)
    assert not mesh[0].sum.message.masked


def test_a_score_is_in_only_one_group_for_the_same_weights_even_after_a_restart(mesh):
    exchange(mesh)
    published, remaining = [each.status() for each in mesh[:3]], mesh[:3]
    for each in remaining:
        each.restart()
    assert [count for _, count in exchange(remaining)] == [4] * 3
    assert [each.status() for each in remaining] == published
    assert [count for _, count in exchange(remaining, root=b"other")] == [3] * 3


def test_nothing_is_published_before_it_is_stored(mesh):
    async def fail(key, value):
        raise OSError("the disk is full")

    mesh[3].sum = ScoreSum(mesh[3].identity, fail)
    with pytest.raises(OSError, match="full"):
        exchange(mesh)
    assert mesh[3].sum.message.nonce and not mesh[3].sum.message.masked


@pytest.mark.parametrize(
    "change",
    [
        lambda data: data[:-1],
        lambda data: data[::-1],
        lambda data: data[:WORD_BYTES].ljust(len(data)),
    ],
)
def test_an_invalid_summand_gives_no_result(mesh, change):
    exchange(mesh, turns=1)
    mesh[3].sum.message.masked = change(mesh[3].sum.message.masked)
    assert exchange(mesh) == [None] * 4


def test_members_with_different_metrics_get_no_result(mesh):
    mesh[0].score = Score({"loss": 1.0, "auc": 0.5}, 10)
    assert exchange(mesh) == [None] * 4
