"""The validation scores that members report to each other, and the checks on them.

A peer's score is only its own claim. It is bounded and must be consistent, and it affects neither
training nor consensus.
"""

import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import NamedTuple

from shoal.aggregation.weighting.basis import Weight
from shoal.node.common.errors import PeerError
from shoal.node.storage.genesis import Genesis
from shoal.node.telemetry.run_events import other_metrics
from shoal.proto import inspect_pb2
from shoal.training.scores import OTHER_LABELS, LabelCounts, Score, without_rare_labels

# A member keeps its newest scores only. Together they are the limit in status_client.py.
SAMPLED_KEPT, FULL_KEPT = 4, 2
# Far above what a full evaluation covers, because `train.eval_batches` can ask for more.
EXAMPLES_MAX, TOKENS_MAX = 1 << 17, 1 << 22
ENTITIES_PER_EXAMPLE_MAX = 512
# Above any squared error of float32 values.
VALUE_MAX = 1e100


class ScoreKey(NamedTuple):
    """Which checkpoint was scored, and whether on all validation data or on the usual sample."""

    height: int
    full: bool


class MemberScores:
    """The newest scores of this node and of the members that it has asked."""

    def __init__(self, me: bytes, genesis: Genesis) -> None:
        self._me, self._labels = me, genesis.workload.scored_labels
        self._count_max = TOKENS_MAX if genesis.workload.unit == "tokens" else EXAMPLES_MAX
        self._is_builtin = genesis.workload.predicts
        self._scores: dict[bytes, dict[ScoreKey, Score]] = {}
        # Increases with every change.
        self.version = 0

    def add_own(self, key: ScoreKey, score: Score) -> None:
        """Record a score of this node."""
        self._add(self._me, {key: replace(score, means=bounded(score.means))})

    def add_reported(self, peer: bytes, messages: Iterable[inspect_pb2.Score]) -> None:
        """Record a peer's scores; raises PeerError and records none if one is invalid."""
        self._add(peer, {ScoreKey(each.height, each.full): self._read(each) for each in messages})

    def own(self, key: ScoreKey) -> Score | None:
        """Return a score of this node, if it has it."""
        return self._scores.get(self._me, {}).get(key)

    def has(self, member: bytes, key: ScoreKey) -> bool:
        """Whether this score of a member is known."""
        return key in self._scores.get(member, ())

    def by_checkpoint(self, members: Collection[bytes]) -> dict[ScoreKey, dict[bytes, Score]]:
        """Return the scores of these members, grouped by their key."""
        groups: dict[ScoreKey, dict[bytes, Score]] = {}
        for member in sorted(self._scores.keys() & members):
            for key, score in self._scores[member].items():
                groups.setdefault(key, {})[member] = score
        return groups

    def own_messages(self) -> list[inspect_pb2.Score]:
        """Return this node's scores as it reports them to other members."""
        numbers, messages = {name: number for number, name in enumerate(self._labels)}, []
        for key, own in self._scores.get(self._me, {}).items():
            score = without_rare_labels(own)
            message = inspect_pb2.Score(
                height=key.height,
                full=key.full,
                count=score.count,
                generated=score.generated,
                metrics=metric_messages(score.means),
                data_size=score.weight.size,
                basis=score.weight.basis,
            )
            for name, counts in score.labels.items():
                if name == OTHER_LABELS:
                    message.other_labels.CopyFrom(inspect_pb2.LabelCounts(**counts._asdict()))
                else:
                    message.labels.add(label=numbers[name], **counts._asdict())
            messages.append(message)
        return messages

    def to_bytes(self) -> bytes:
        """Encode the full scores, which a restarted node should neither lose nor compute again."""
        rows = [
            (member.hex(), key.height, score.to_json())
            for member, scores in self._scores.items()
            for key, score in scores.items()
            if key.full
        ]
        return json.dumps(rows).encode()

    def restore(self, stored: bytes | None) -> None:
        """Load what `to_bytes` returned before this start."""
        for member, height, score in json.loads(stored or b"[]"):
            self._add(bytes.fromhex(member), {ScoreKey(height, True): Score.from_json(score)})

    def _add(self, member: bytes, new: Mapping[ScoreKey, Score]) -> None:
        known = self._scores.get(member, {})
        scores = {**new, **known}
        sampled = sorted(each for each in scores if not each.full)[-SAMPLED_KEPT:]
        # In order of arrival, because the best checkpoint may be older than all that were scored.
        full = [each for each in dict.fromkeys((*known, *new)) if each.full][-FULL_KEPT:]
        self._scores[member] = {each: scores[each] for each in (*sampled, *full)}
        self.version += self._scores[member].keys() != known.keys()

    def _read(self, message: inspect_pb2.Score) -> Score:
        if not (means := valid_means(message)):
            raise PeerError("bad-score", "a metric is missing, misnamed or out of range")
        if self._is_builtin and not 0 <= means.get("accuracy", 0) <= 1:
            raise PeerError("bad-score", "the accuracy is not between 0 and 1")
        if not message.generated <= message.count <= self._count_max:
            raise PeerError("bad-score", f"the reported sample size of {message.count} is invalid")
        labels, others = {}, [message.other_labels] if message.HasField("other_labels") else []
        for number, each in enumerate((*others, *message.labels)):
            low, high = sorted((each.predicted, each.references))
            is_possible = (
                each.correct <= low and 0 < high <= ENTITIES_PER_EXAMPLE_MAX * message.count
            )
            if each.label >= len(self._labels) or not is_possible:
                raise PeerError(
                    "bad-score", f"the reported counts for label {each.label} are impossible"
                )
            counts = LabelCounts(each.correct, each.predicted, each.references)
            labels[OTHER_LABELS if number < len(others) else self._labels[each.label]] = counts
        weight = Weight(message.data_size, message.basis)
        return Score(means, message.count, labels, message.generated, weight)


def valid_means(message: inspect_pb2.Score) -> dict[str, float]:
    """Return the metrics of a peer's message; none if one is missing, misnamed or out of range."""
    means = {each.name: each.value for each in message.metrics}
    return means if "loss" in means and means == bounded(means) else {}


def metric_messages(metrics: Mapping[str, float]) -> list[inspect_pb2.Metric]:
    """Return metrics as messages."""
    return [inspect_pb2.Metric(name=name, value=value) for name, value in metrics.items()]


def bounded(means: Mapping[str, float]) -> dict[str, float]:
    """Return the metrics that may be reported. The comparison also drops NaN."""
    named = {"loss": means["loss"], **other_metrics(means)}
    return {name: value for name, value in named.items() if abs(value) <= VALUE_MAX}
