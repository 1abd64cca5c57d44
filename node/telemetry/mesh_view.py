"""Combines the status of several nodes into one view of the mesh. Pure.

Nodes may disagree about each other. A member is shown as dead if most of the nodes that answer and
know it say so, and as suspect if any of them doubts. The height is the one that most of them have.
The last status of a node that no longer answers is shown, but does not count.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from math import isfinite
from statistics import fmean
from typing import Any

from shoal.node.common.terminal import printable
from shoal.node.telemetry.learning_state import metrics_state
from shoal.node.telemetry.mesh_state import mesh_state
from shoal.node.telemetry.status_client import CheckpointReply, PeerReply, StatusReply
from shoal.node.telemetry.validation_text import (
    describe_metrics,
    member_rows,
    metric_title,
    metrics_of,
    undertrained_advice,
    unit_of,
    validation_scope,
)

# One height behind is normal while a checkpoint is being rebuilt.
BEHIND_HEIGHTS = 2
CHECKPOINTS_SHOWN = 20
# As in page/graph.js.
CROWD = 20
WORD_MAX = 64
SENTENCE_MAX = 200
# Of the mesh's state, and of answers.
TEXT_MAX = 400

EXAMPLE = ("question", "before", "now", "wanted")

Snapshot = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Answer:
    """A node's newest reply; fresh: it still answers."""

    reply: StatusReply
    fresh: bool


def clean(text: str, limit: int = WORD_MAX) -> str:
    """Shorten text from another machine and remove control characters."""
    return printable(text[:limit]).replace("\n", " ")


def _finite(value: float) -> float:
    return value if isfinite(value) else 0.0


def snapshot(ids: Sequence[str], answers: Mapping[str, Answer], home: str = "") -> Snapshot:
    """The view as JSON; `answers` by id, of all nodes that have ever answered.

    home: the node that is the source of single values like the epoch, as long as it answers.
    Byte counts are sums over the nodes that answer, the shared model's loss is their mean.
    """
    fresh = {node: answer.reply for node, answer in answers.items() if answer.fresh}
    if not fresh:
        return {"trouble": "no node answers"}
    replies = [fresh[node] for node in sorted(fresh, key=lambda node: (node != home, node))]
    told_by, height = replies[0], _height(replies)
    checkpoints = list(_checkpoints(replies, height))
    state = mesh_state(told_by, {node: clean(each.reply.node) for node, each in answers.items()})
    seen = _opinions(ids, fresh)
    before = [loss for each in replies if (loss := _finite(each.run.loss_before))]
    return {
        "id": clean(told_by.mesh_id),
        "version": clean(told_by.version),
        "parameters": told_by.training.parameters,
        "rounds_per_checkpoint": max(1, told_by.training.rounds_per_checkpoint),
        "epoch": told_by.consensus.epoch,
        "view": told_by.consensus.view,
        "view_active": told_by.consensus.view_active,
        "validators": told_by.consensus.validators,
        "quorum": told_by.consensus.quorum,
        "height": height,
        "state": state._replace(sentence=clean(state.sentence, TEXT_MAX))._asdict(),
        "tokens": _tokens(told_by),
        "length": told_by.run.length,
        "done": told_by.run.done,
        "loss_before": fmean(before) if before else 0.0,
        "unit": unit_of(told_by),
        "validation": _validation(told_by),
        "privacy": _privacy(replies),
        "committed_s": _finite(told_by.consensus.commit_seconds),
        "loss": next((each["loss"] for each in checkpoints if each["loss"]), 0.0),
        "answering": len(fresh),
        "members": sorted(
            (_member(node, seen[node], answers.get(node), height) for node in ids),
            key=lambda member: (member["name"], member["id"]),
        ),
        "links": list(_links(ids, seen)),
        "bytes": list(_bytes(replies)),
        "checkpoints": checkpoints,
        "best": told_by.best_height,
        "examples": [
            {name: clean(getattr(each, name), TEXT_MAX) for name in EXAMPLE}
            | {"answers": [(said.height, clean(said.text, TEXT_MAX)) for said in each.answers]}
            for each in told_by.examples
        ],
    }


def _opinions(
    ids: Sequence[str], fresh: Mapping[str, StatusReply]
) -> dict[str, dict[str, PeerReply]]:
    """For each node, what each of the others that answer reports about it."""
    seen: dict[str, dict[str, PeerReply]] = {node: {} for node in ids}
    for other, reply in fresh.items():
        for peer in reply.peers:
            if peer.node_id in seen and peer.node_id != other:
                seen[peer.node_id][other] = peer
    return seen


def _tokens(reply: StatusReply) -> int:
    """What all members have learned; older versions say it of checkpoints alone."""
    return reply.gossip.tokens or max((each.tokens for each in reply.checkpoints), default=0)


def verdict(opinions: Sequence[str], *, answers: bool) -> str:
    """alive, suspect, dead, or unknown without any opinion; the module describes the rule."""
    known = Counter(each for each in opinions if each)
    if not known:
        return "alive" if answers else "unknown"
    if 2 * known["dead"] > known.total():
        return "dead"
    return "suspect" if known["dead"] or known["suspect"] else "alive"


def _member(
    node: str, said: Mapping[str, PeerReply], answer: Answer | None, mesh_height: int
) -> Snapshot:
    reply = answer.reply if answer is not None else StatusReply()
    fresh = answer is not None and answer.fresh
    trains = fresh and reply.training.state == "training"
    state = verdict([peer.liveness for peer in said.values()], answers=fresh)
    own = [each.height for each in reply.checkpoints if each.materialised]
    height = max([*own, *(peer.committed_height for peer in said.values())], default=0)
    behind = mesh_height - height if state == "alive" else 0
    newest = max([reply.training.round, *(peer.last_sequence for peer in said.values())])
    elsewhere = sum(peer.pending_deltas for peer in reply.peers)
    kept = max(0, reply.gossip.pending_deltas - elsewhere) if fresh else 0
    validator = reply.role == "validator" if fresh else any(p.validator for p in said.values())
    return {
        "id": node,
        "name": clean(reply.node or max((p.name for p in said.values()), default="")) or node[:8],
        "role": "validator" if validator else clean(reply.role) or "member",
        "answers": fresh,
        "state": state,
        "shown": "behind" if behind >= BEHIND_HEIGHTS else state,
        "words": _words(state, behind),
        "through": [clean(each) for each in reply.reached_through] if fresh else [],
        "why": "" if state == "alive" else _why(state, said.values()),
        "height": height,
        "round": reply.training.round,
        "loss": _finite(reply.training.loss),
        "trains": trains,
        "tokens": reply.training.tokens,
        "mesh_tokens": _tokens(reply),
        "device": clean(reply.training.device),
        "up_s": _finite(reply.uptime_seconds) if fresh else 0.0,
        "metrics": clean(metrics_state(reply), TEXT_MAX),
        "tokens_per_second": _finite(reply.training.tokens_per_second) if trains else 0.0,
        "sent": sum(reply.sent_bytes.values()),
        "received": sum(reply.received_bytes.values()),
        "newest": newest,
        "held_by": sum(p.last_sequence >= newest for p in said.values()) + fresh,
        "pending": max([kept, *(p.pending_deltas for p in said.values())]),
    }


def _validation(reply: StatusReply) -> Snapshot | None:
    """Return the mesh's validation metrics as one node has combined them, or None."""
    metrics = metrics_of(reply.validation.metrics)
    if not metrics:
        return None
    name, value = next(iter(metrics.items()))
    return {
        "name": clean(metric_title(name)),
        "value": f"{value:.4g}",
        "metrics": clean(describe_metrics(metrics), TEXT_MAX),
        "scope": clean(validation_scope(reply), TEXT_MAX),
        "rows": [[*map(clean, row)] for row in member_rows(reply)],
        "advice": undertrained_advice(reply),
    }


def _privacy(replies: Sequence[StatusReply]) -> Snapshot | None:
    """What privacy has cost the member that spent most, of those that answer."""
    found = [reply.privacy for reply in replies if reply.HasField("privacy")]
    if not found:
        return None
    return {
        "epsilon": max(_finite(each.epsilon) for each in found),
        "limit": _finite(found[0].epsilon_limit),
        "rounds_left": min(each.rounds_left for each in found),
    }


def _why(state: str, said: Iterable[PeerReply]) -> str:
    """The reasons given by the nodes that report this state."""
    return clean(next((p.why for p in said if p.liveness == state and p.why), ""), SENTENCE_MAX)


def _words(state: str, behind: int) -> str:
    if behind >= BEHIND_HEIGHTS:
        return f"{behind} checkpoints behind"
    return "no status yet" if state == "unknown" else state


def _links(ids: Sequence[str], seen: Mapping[str, Mapping[str, PeerReply]]) -> Iterator[Snapshot]:
    """Pairs of which at least one side answers and knows the other; in a crowd, linked ones."""
    for a, b in combinations(ids, 2):
        ends = [seen[a].get(b), seen[b].get(a)]
        said = [peer.state for peer in ends if peer is not None]
        if "connected" in said or (said and len(ids) <= CROWD):
            yield {"a": a, "b": b, "up": "connected" in said}


def _bytes(replies: Sequence[StatusReply]) -> Iterator[Snapshot]:
    sent, received = Counter[str](), Counter[str]()
    for reply in replies:
        sent.update(dict(reply.sent_bytes))
        received.update(dict(reply.received_bytes))
    for kind in sorted({*sent, *received}, key=lambda kind: (-sent[kind], kind)):
        yield {"kind": clean(kind), "sent": sent[kind], "received": received[kind]}


def _height(replies: Sequence[StatusReply]) -> int:
    """The newest height that most nodes have, so that a single one cannot invent it."""
    having = Counter(height for r in replies for height in {each.height for each in r.checkpoints})
    return max((height for height, n in having.items() if 2 * n > len(replies)), default=0)


def _checkpoints(replies: Sequence[StatusReply], newest: int) -> Iterator[Snapshot]:
    """Newest first, from the first of `replies` that has it; `roots` is the number of different
    roots, which should be 1."""
    by_height: dict[int, list[CheckpointReply]] = {}
    for reply in replies:
        for each in reply.checkpoints:
            if each.height <= newest:
                by_height.setdefault(each.height, []).append(each)
    for height in sorted(by_height, reverse=True)[:CHECKPOINTS_SHOWN]:
        found = by_height[height]
        told = found[0]
        losses = [loss for each in found if (loss := _finite(each.held_out_loss))]
        yield {
            "height": height,
            "round": told.round,
            "root": clean(told.root),
            "roots": len({each.root for each in found}),
            "signatures": told.signatures,
            "signers": [clean(signer) for signer in told.signers],
            "tokens": told.tokens,
            "deltas": told.deltas,
            "loss": fmean(losses) if losses else 0.0,
        }


def news(before: Snapshot, after: Snapshot) -> Iterator[tuple[str, str]]:
    """Changes between two views, as (good, warn, bad or plain; a sentence)."""
    if "trouble" in before or "trouble" in after:
        return
    known = {member["id"]: member for member in before["members"]}
    for member in after["members"]:
        was = known.get(member["id"])
        if was is None:
            yield "plain", f"{member['name']} is a member"
        elif member["shown"] != was["shown"]:
            because = f": {member['why']}" if member["why"] else ""
            yield TONES[member["shown"]], f"{member['name']} is {member['words']}{because}"
    for each in reversed(after["checkpoints"]):
        if each["height"] > before["height"]:
            signed = f"{each['signatures']} of {after['validators']} signed"
            yield "good", f"checkpoint {each['height']}, {signed}, root {each['root'][:12]}"
    conflicts = {each["height"] for each in before["checkpoints"] if each["roots"] > 1}
    for each in after["checkpoints"]:
        if each["roots"] > 1 and each["height"] not in conflicts:
            yield "bad", f"the roots of checkpoint {each['height']} differ"
    if after["view"] != before["view"]:
        yield "warn", f"view {after['view']} after {before['view']}"
    if after["epoch"] != before["epoch"]:
        voters = f"{after['validators']} validators vote"
        yield "plain", f"epoch {after['epoch']} begins: {voters}"


TONES = {"alive": "good", "behind": "warn", "suspect": "warn", "dead": "bad", "unknown": "plain"}
