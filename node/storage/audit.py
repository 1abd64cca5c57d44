"""`shoal audit`: recompute a certified model from the signed deltas, and report who contributed.

`shoal verify` proves that a quorum signed a checkpoint. An audit also recomputes it: it takes the
previous checkpoint, applies the signed deltas of the cut with the nodes' own code, and compares the
root. So it detects even a dishonest quorum, as far back as the checkpoints were kept.

Not recomputed: the members' next weights, which need the member list of that time.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any

from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.aggregation.rules.restoring import restored_conditions, restored_outcome, source_of
from shoal.aggregation.rules.rule import Deltas, Outcome, Roster, Rule
from shoal.aggregation.rules.shrinkage import removed_share
from shoal.compression.frame import FrameError
from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.epochs import LINK_BYTES_MAX, parse_link
from shoal.consensus.ledger.records import Checkpoint, CheckpointRecord, parse_operation
from shoal.gossip.anchor import Anchor
from shoal.gossip.conditions import WHOLE_SHARE, Conditions
from shoal.gossip.delta import BLOB_OVERHEAD_BYTES, Delta
from shoal.gossip.errors import DeltaError, GossipError
from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.gossip.relay.settled import SettledState
from shoal.node.common.errors import DamagedError, PeerError, UserError
from shoal.node.common.progress import report_progress
from shoal.node.identity.identity import verify
from shoal.node.settings.parameters_in_force import follow
from shoal.node.storage.certified_checkpoint import DIGEST_BYTES, conditions_of, cut_of
from shoal.node.storage.checkpoint_heights import checkpoint_directories, ranges
from shoal.node.storage.checkpoints import read_blobs, read_checkpoint, read_list
from shoal.node.storage.cut_deltas import read_delta_log
from shoal.node.storage.genesis import Genesis, anchor_from_bytes, parse_document
from shoal.node.verify.verify import verify_checkpoint
from shoal.recipe.run_plan import max_shrunk


@dataclass(frozen=True, slots=True)
class Share:
    """One member's contribution to a cut.

    kept: values in its deltas; norm: L2 norm of the change that its deltas made to the weights,
    after gain, weight and clipping; percent: its share of the sum of all members' norms.
    """

    member: str
    deltas: int
    kept: int
    tokens: int
    norm: float
    percent: float


@dataclass(frozen=True, slots=True)
class Problem:
    """A deviation from the certified record; `reason` is a word, `detail` a line."""

    reason: str
    detail: str


@dataclass(frozen=True, slots=True)
class Audit:
    """The replay of one checkpoint. root: the result of applying the deltas, in hex.

    shrinkage: the fraction by which it shrank the weights, because it started a stage.
    restores: the earlier checkpoint whose weights it has, if it is a restore.
    blamed: by member, the fault in a secure sum that the cut proves.
    """

    height: int
    mesh_id: str
    certified_root: str
    root: str
    shares: tuple[Share, ...]
    problems: tuple[Problem, ...]
    shrinkage: float = 0.0
    restores: int | None = None
    blamed: dict[str, str] = field(default_factory=dict)

    @property
    def reproduced(self) -> bool:
        """Whether every delta was valid and their result equals the certified one."""
        return not self.problems

    def to_json(self) -> dict[str, Any]:
        """The audit as JSON."""
        return {**asdict(self), "reproduced": self.reproduced}

    def lines(self) -> list[str]:
        """The audit as lines of text."""
        verdict = "reproduced, bit for bit" if self.reproduced else "NOT REPRODUCED"
        deltas, tokens = (
            sum(share.deltas for share in self.shares),
            sum(share.tokens for share in self.shares),
        )
        head = (
            f"{'member':<16} {'deltas':>6} {'kept':>12} {'tokens':>12} {'L2 norm':>12} {'share':>7}"
        )
        stage = f"a new stage moved the weights {self.shrinkage:.0%} of the way to the initial ones"
        # A mesh that stores only the sum of a round knows nothing about its parts.
        is_known = any(share.tokens or share.norm for share in self.shares)
        unknown = f"{'unknown':>12} {'unknown':>12} {'unknown':>7}"
        return [
            f"checkpoint {self.height} of mesh {self.mesh_id}: {verdict}",
            f"certified root {self.certified_root}",
            f"replayed root  {self.root}  from {deltas} deltas, {tokens:,} tokens",
            head,
            *(
                f"{share.member[:16]:<16} {share.deltas:>6} {share.kept:>12,} "
                + (
                    f"{share.tokens:>12,} {share.norm:>12.6g} {share.percent:>6.1f}%"
                    if is_known
                    else unknown
                )
                for share in self.shares
            ),
            *([stage] if self.shrinkage else []),
            *([] if self.restores is None else [f"it restores checkpoint {self.restores}"]),
            *(f"member {member[:16]} is at fault: {why}" for member, why in self.blamed.items()),
            *(f"problem: {problem.reason}: {problem.detail}" for problem in self.problems),
        ]


def audit_checkpoint(directory: Path, previous: Path | None = None, strategy: str = "") -> Audit:
    """Replay one checkpoint directory.

    previous: directory of the previous checkpoint, or for height 1 the one with the genesis'
    anchor.bin; by default found next to it, as in a node's directory. strategy: the module:Class
    that may be imported.
    Raises Refused as `shoal verify` does, DamagedError if the previous checkpoint is not its
    parent, and a plain UserError if something was not kept.
    """
    proof = verify_checkpoint(directory, deltas=False, tell=report_progress)
    directory = proof.directory
    record = _record(directory)
    if not (directory / "deltas.bin").exists():
        raise UserError(
            f"{directory} has no deltas.bin, because its node downloaded this checkpoint "
            "instead of computing it from the deltas; run the audit on a node that took part "
            "in creating it"
        )
    genesis = _genesis(directory)
    anchor, settled = _base(directory, genesis, record, previous)
    initial = directory.resolve().parent.parent / "genesis"
    rule, base = genesis.rule_with_weights(initial, strategy), DeltaIndex(record.mesh_id, settled)
    before = previous or directory.resolve().parent / str(base.height)
    if (restore := _audit_restore(directory, genesis, rule, base, record)) is not None:
        return restore
    problems: list[Problem] = []
    cut = list(_valid(directory, rule, base, record, problems))
    try:
        certified = Conditions.from_bytes(record.parameters[:-DIGEST_BYTES])
        shrinkage = removed_share(base.conditions(base.height), certified)
        if shrinkage and not (initial / "anchor.bin").is_file():
            raise UserError(
                f"{directory} starts a stage, so auditing it needs the initial model, but "
                f"{initial / 'anchor.bin'} is missing; run the audit in a member's directory"
            )
        earlier = dict(_earlier(before, record, rule, base))
        outcome = rule.apply_cut(base, anchor, cut, certified, earlier)
    except (GossipError, PeerError) as error:
        raise DamagedError(f"{directory} cannot be replayed: {error}") from None
    # A missing delta makes everything else differ, so it is reported alone.
    if not problems:
        members = [(member, 1, 1000) for member, _ in certified.weights]
        roster = Roster(_in_force(directory, genesis), members, certified.weights)
        # Like the weights, the stage depends on the sizes that members had declared at that time.
        try:
            conditions, restored = (
                rule.conditions_after(base, cut, roster),
                base.conditions(base.height).restored,
            )
            conditions = replace(conditions, stage=certified.stage, restored=restored)
            problems += _differences(record, outcome, outcome.completed(base, conditions))
        except GossipError as error:
            problems.append(Problem(error.reason, str(error)))
        limit = max_shrunk(roster.mesh, base.conditions(base.height), len(members)) / WHOLE_SHARE
        if shrinkage > limit:
            why = f"stage_shrink and the change of members allow {limit:.1%}"
            detail = f"the checkpoint shrinks the weights by {shrinkage:.1%}, but {why}"
            problems.append(Problem("shrinkage-too-large", detail))
    parts = rule.parts(base, cut, outcome)
    total = sum(part.norm for part in parts.values()) or math.inf
    counts = Counter(delta.header.sender for delta in cut)
    return Audit(
        height=record.height,
        mesh_id=proof.mesh_id.hex(),
        certified_root=record.anchor_root.hex(),
        root=outcome.root.hex(),
        shares=tuple(
            Share(member.hex(), counts[member], *part, percent=100 * part.norm / total)
            for member, part in parts.items()
        ),
        problems=tuple(problems),
        shrinkage=shrinkage,
        blamed={member.hex(): why for member, why in sorted(outcome.blamed.items())},
    )


def _audit_restore(
    directory: Path, genesis: Genesis, rule: Rule, base: DeltaIndex, record: CheckpointRecord
) -> Audit | None:
    """Compare a restore with the checkpoint that it names; None if it is no restore."""
    try:
        certified = conditions_of(record)
        if (source := source_of(base.conditions(base.height), certified)) is None:
            return None
        around = directory.resolve().parent
        if not source:
            anchor, settled = _genesis_base(around.parent / "genesis", genesis)
        elif (place := around / str(source)).is_dir():
            verify_checkpoint(place, genesis.mesh_id, deltas=False)
            anchor, settled = _state(place, genesis, source)
        else:
            raise UserError(f"{directory} restores checkpoint {source}, which is not at {place}")
        members = [(member, 1, 1000) for member, _ in certified.weights]
        decision = certified.restored.number, source
        # Only a secure run may undo rounds without repeating them.
        rewinds = not rule.is_masked or certified.tokens != base.conditions(base.height).tokens
        roster = Roster(
            _in_force(directory, genesis), members, certified.weights, decision, rewinds
        )
        outcome = restored_outcome(base, anchor, record.cut, certified)
        problems = _differences(record, outcome, restored_conditions(rule, base, settled, roster))
    except GossipError as error:
        raise DamagedError(f"{directory} cannot be replayed: {error}") from None
    roots = record.anchor_root.hex(), outcome.root.hex()
    return Audit(record.height, genesis.mesh_id.hex(), *roots, (), (*problems,), restores=source)


def audit_all(
    directory: Path, previous: Path | None = None, strategy: str = ""
) -> tuple[list[Audit], dict[int, str]]:
    """Replay a checkpoint directory, or every checkpoint of a node's directory.

    Returns the audits by height, and the reason for each height that could not be audited.
    Raises what `audit_checkpoint` raises, and UserError if no height could be audited.
    """
    if not (directory / "checkpoints").is_dir():
        return [audit_checkpoint(directory, previous, strategy)], {}
    if previous is not None:
        raise UserError(
            "--previous applies to a single checkpoint; pass DIR/checkpoints/HEIGHT instead of "
            "the node directory"
        )
    audits, skipped = [], {}
    for height, path in checkpoint_directories(directory).items():
        try:
            audits.append(audit_checkpoint(path, strategy=strategy))
        except DamagedError:
            raise
        except UserError as error:
            skipped[height] = str(error)
    if not audits:
        why = next(iter(skipped.values()), "it contains no checkpoint yet")
        raise UserError(f"nothing in {directory} can be audited: {why}")
    return audits, skipped


def coverage(audits: Sequence[Audit], skipped: Collection[int]) -> str:
    """Return which of the checkpoints up to a node's newest were audited, and which were not."""
    heights = {each.height for each in audits}
    if missing := {*range(1, max(*heights, *skipped, 0) + 1)} - heights:
        return f"audited: checkpoints {ranges(heights)}; NOT audited: {ranges(missing)}"
    return "audited: every checkpoint of this node, from the initial model on"


def _record(directory: Path) -> CheckpointRecord:
    try:
        operation = parse_operation((directory / "operation.bin").read_bytes())
    except ConsensusError as error:
        raise DamagedError(f"{directory}/operation.bin cannot be read: {error}") from None
    if not isinstance(operation, Checkpoint):
        raise DamagedError(f"{directory}/operation.bin is not a checkpoint")
    return operation.record


def _genesis(directory: Path) -> Genesis:
    try:
        return parse_document((directory / "genesis.json").read_bytes())
    except PeerError as error:
        raise DamagedError(
            f"{directory}/genesis.json is not a valid genesis file: {error}"
        ) from None


def _in_force(directory: Path, genesis: Genesis) -> MeshParameters:
    """The mesh parameters of the epoch that certified this checkpoint, the last in its chain."""
    links = read_list(directory / "epochs.bin", LINK_BYTES_MAX)
    return follow(genesis.parameters, (parse_link(link).record.parameters for link in links))


def _base(
    directory: Path, genesis: Genesis, record: CheckpointRecord, previous: Path | None
) -> tuple[Anchor, SettledState]:
    """The state before the cut. The record names it as `parent`, so no certificate is needed."""
    around = directory.resolve().parent
    if record.height == 1:
        return _genesis_base(previous or around.parent / "genesis", genesis)
    before = previous or around / str(record.height - 1)
    if not (before / "operation.bin").is_file():
        raise UserError(
            f"the checkpoint before {directory} was not found at {before}; pass its path with "
            "--previous"
        )
    if _record(before).digest != record.parent:
        raise DamagedError(f"{before} is not the checkpoint directly before {directory}")
    return _state(before, genesis, record.height - 1)


def _state(before: Path, genesis: Genesis, height: int) -> tuple[Anchor, SettledState]:
    """The state in a checkpoint directory, checked against its own record."""
    files, parent = read_checkpoint(before, height, genesis.schema), _record(before)
    try:
        settled = SettledState.from_bytes(files.settled)
        anchor = anchor_from_bytes(genesis.schema, files.anchor)
    except (GossipError, PeerError) as error:
        raise DamagedError(f"{before} is damaged: {error}") from None
    if settled.digest != parent.parameters[-DIGEST_BYTES:] or anchor.root() != parent.anchor_root:
        raise DamagedError(f"{before} is damaged: its content does not match its certificate")
    tensors = {len(conditions.clip) for conditions in settled.recent_conditions}
    if settled.height != parent.height or tensors != {len(genesis.schema.trainable.tensors)}:
        raise DamagedError(
            f"{before} is certified but inconsistent: settled.bin (the list of processed deltas) "
            "was written for a different checkpoint height or a different number of tensors"
        )
    return anchor, settled


def _genesis_base(directory: Path, genesis: Genesis) -> tuple[Anchor, SettledState]:
    path = directory / "anchor.bin"
    if not path.is_file():
        raise UserError(
            f"auditing the first checkpoint needs the initial model, but {path} is missing; pass "
            "a node's genesis directory with --previous"
        )
    try:
        anchor = genesis.read_anchor(path.read_bytes())
    except PeerError as error:
        raise DamagedError(f"{path} is damaged: {error}") from None
    return anchor, genesis.first_settled()


def _earlier(
    place: Path, record: CheckpointRecord, rule: Rule, base: DeltaIndex
) -> Iterator[tuple[int, Deltas]]:
    """The earlier cuts that the rule needs, by height. place: the directory of the record's
    parent."""
    for height in reversed(rule.cuts_needed(base.settled)):
        log = place / "deltas.bin"
        if not log.exists():
            raise UserError(
                f"the audit needs the deltas of earlier checkpoints, but {log} is missing"
            )
        parent, record = record.parent, _record(place)
        if record.digest != parent:
            raise DamagedError(
                f"{place} is not one of the checkpoints that the audited checkpoint was built on"
            )
        cut = list(read_delta_log(record, log, frame_bytes_max=rule.frame_bytes_max()))
        for delta in cut:
            delta.require_signature(verify)
        yield height, cut
        place = place.resolve().parent / str(height - 1)


def _valid(
    directory: Path, rule: Rule, base: DeltaIndex, record: CheckpointRecord, problems: list[Problem]
) -> Iterator[Delta]:
    """Yield the valid deltas; adds a problem for each of the others."""
    frame_max = rule.frame_bytes_max(max(t.kept_per_chunk for t in base.settled.recent_conditions))
    blobs = read_blobs(directory / "deltas.bin", BLOB_OVERHEAD_BYTES + frame_max)
    for number, entry in enumerate(cut_of(record)):
        report_progress(f"replaying checkpoint {record.height}, deltas", number, len(record.cut))
        name = f"delta {entry.sequence} of {entry.member.hex()[:16]}"
        try:
            blob = next(blobs, None)
        except GossipError as error:
            problems.append(
                Problem(error.reason, f"cannot read {name} or any later delta: {error}")
            )
            return
        if blob is None:
            problems.append(Problem("missing", f"{name} is not in deltas.bin"))
            continue
        try:
            delta = Delta.from_bytes(blob, frame_bytes_max=frame_max)
            if (head := delta.header).reference != entry:
                found = f"{head.sequence} of {head.sender.hex()[:16]}, id {head.id.hex()[:16]}"
                raise DeltaError(
                    "out-of-place",
                    f"deltas.bin contains delta {found}, but the checkpoint lists a different "
                    "delta at this position",
                )
            rule.open(delta, base)
            yield delta
        except (GossipError, FrameError) as error:
            problems.append(Problem(error.reason, f"{name}: {error}"))
    try:
        left = sum(1 for _ in blobs)
    except GossipError as error:
        problems.append(Problem(error.reason, str(error)))
    else:
        if left:
            problems.append(
                Problem(
                    "not-in-the-cut", f"deltas.bin has {left} more deltas than the checkpoint lists"
                )
            )


def _differences(record: CheckpointRecord, outcome: Outcome, due: Conditions) -> Iterator[Problem]:
    """Entries of the record that do not follow from its cut. due: the recomputed conditions."""
    if outcome.root != record.anchor_root:
        yield Problem(
            "root-differs", "applying the deltas does not reproduce the certified Merkle root"
        )
    for name in (each.name for each in fields(due)):
        if getattr(due, name) != getattr(outcome.conditions, name):
            yield Problem(
                "parameters-differ",
                f"the certified value of {name} differs from the one recomputed from the deltas",
            )
    if outcome.settled.digest != record.parameters[-DIGEST_BYTES:]:
        yield Problem(
            "settled-differs",
            "the certified settled state differs from the one recomputed from the deltas",
        )
