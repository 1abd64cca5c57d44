"""`shoal verify`: is this directory a checkpoint that a mesh certified? Works offline.

The chain of proof, each link checked against the one before it:

  mesh id  >  genesis.json  >  validators of epoch 0  >  epochs.bin: each set signs the next
  >  certificate.bin: a quorum of the last set signs operation.bin
  >  its record: Merkle root, settled state, deltas, and a second quorum's attestation
  >  manifest.bin  >  the weights files, value for value

Independent of the node's implementation (see formats.py). Every check has its own reason word;
docs/verify.md lists them.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median_low
from struct import Struct
from typing import Any

from shoal.node.common.errors import UserError
from shoal.node.verify.adapters import Adapters
from shoal.node.verify.agreement import Agreement, agreement_in
from shoal.node.verify.content import (
    DeltaFacts,
    ProgressCallback,
    check_deltas,
    check_manifest,
    check_model_files,
    check_nothing_else,
    check_settled,
    check_weights,
    signed,
)
from shoal.node.verify.formats import (
    ATTEST,
    CERTIFICATE_BYTES_MAX,
    COMMIT,
    GENESIS_BYTES_MAX,
    INDEX,
    OPERATION_BYTES_MAX,
    STABLE,
    UNTRUSTED,
    Certificate,
    Epoch,
    Fields,
    Genesis,
    Record,
    Refused,
    genesis_epoch,
    hash_of,
    mesh_id_of,
    parse_certificate,
    parse_genesis,
    parse_links,
    parse_operation,
    read_file,
)
from shoal.node.verify.origin import Origin, guarantee_of, history_caveat, origin_lines
from shoal.node.verify.parameters import Parameters, density, parameters_after

_VOTE = Struct(">10sB32sQQQ32s")
NOT_PROVED = (
    "that the weights are good: no signature rules out a backdoor learned from poisoned data",
    "that this is the newest checkpoint, or that fewer than a third of the validators are "
    "Byzantine",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Proof:
    """What was proved about a directory. `named`: the caller named the required mesh."""

    directory: Path
    mesh_id: bytes
    named: bool
    record: Record
    epoch: Epoch
    in_force: Parameters
    changed: tuple[str, ...]
    signers: tuple[bytes, ...]
    attested_by: tuple[bytes, ...]
    parameters: int
    chunks: int
    deltas_here: bool
    weights_name: str
    adapters: Adapters | None
    # The (epsilon, delta) of this run alone, and the epsilon that the cut's members had spent.
    privacy: tuple[float, float] | None
    spent: Mapping[bytes, float]
    # Who agreed to the job that produced the checkpoint; None for a mesh's own model.
    job: Agreement | None = None
    origin: Origin = ()

    @property
    def tolerated(self) -> int:
        """How many validators of the epoch can be dishonest without invalidating the proof."""
        return (len(self.epoch.validators) - 1) // 3

    def to_json(self) -> dict[str, Any]:
        """The proof as JSON."""
        restored = self.record.restored
        return {
            "proved": True,
            "mesh": self.mesh_id.hex(),
            "mesh_named": self.named,
            "height": self.record.height,
            "round": self.record.round,
            "epoch": self.epoch.number,
            "root": self.record.anchor_root.hex(),
            "record": self.record.digest.hex(),
            "mesh_parameters": dict(self.in_force),
            "validators": len(self.epoch.validators),
            "quorum": quorum(len(self.epoch.validators)),
            "tolerated": self.tolerated,
            "signers": [key.hex() for key in self.signers],
            "attested_by": [key.hex() for key in self.attested_by],
            "parameters": self.parameters,
            "chunks": self.chunks,
            "deltas": len(self.record.cut),
            "deltas_here": self.deltas_here,
            "restore": restored and dict(zip(("source", "height"), restored, strict=True)),
            "base": self._base(),
            "privacy": self._privacy(),
            "job": self.job and self.job.to_json(),
            "origin": [*map(asdict, self.origin)],
            "not_trusted": [UNTRUSTED],
            "not_proved": list(NOT_PROVED),
        }

    def lines(self) -> list[str]:
        """The proof as text, one fact per line."""
        n = len(self.epoch.validators)
        trust = (
            "matches --trust"
            if self.named
            else "read from the directory; compare it with the id that you expect"
        )
        since = "the initial members" if not self.epoch.number else "each set signed the next"
        deltas = (
            "all present and signed"
            if self.deltas_here
            else "not stored here, so it cannot be audited"
        )
        return [
            f"proved     {self.directory} is a certified checkpoint",
            f"mesh       {self.mesh_id.hex()} ({trust})",
            *(self.job.lines() if self.job else ()),
            *(f"origin     {line}" for line in origin_lines(self.origin)),
            f"height     {self.record.height}, round {self.record.rounds}",
            f"epoch      {self.epoch.number}: {n} validators, {since}",
            f"in force   {self._parameters()}",
            f"root       {self.record.anchor_root.hex()}",
            f"signed     {len(self.signers)} of {n}, {quorum(n)} needed, {self.tolerated} may be "
            "Byzantine",
            *(f"             {key.hex()}" for key in self.signers),
            f"attested   {len(self.attested_by)} of {n} recomputed the root before it was ordered",
            f"model      {self.parameters:,} parameters in {self.chunks} chunks; "
            f"{self._weights()} matches them exactly",
            *(f"base       {name} has SHA-256 {digest}" for name, digest in self._base().items()),
            f"deltas     {len(self.record.cut)} in the cut: {deltas}",
            *self._restore_lines(),
            *self._privacy_lines(),
            *(f"not proved {what}" for what in NOT_PROVED),
            f"not read   {UNTRUSTED}: it is not certified, so do not rely on it",
        ]

    def _weights(self) -> str:
        is_split = (self.directory / INDEX).exists()
        return "each of its two weights files" if is_split else self.weights_name

    def _restore_lines(self) -> list[str]:
        if self.record.restored is None:
            return []
        source, height = self.record.restored
        what = f"checkpoint {source}" if source else "the initial model"
        return [f"restored   checkpoint {height} returned to {what}, and dropped the updates since"]

    def _base(self) -> dict[str, str]:
        """SHA-256 of the files of the adapters' base model, which is not stored here."""
        if self.adapters is None:
            return {}
        files = self.adapters.base_files.items()
        return {f"{self.adapters.base}/{name}": digest.hex() for name, digest in files}

    def _privacy(self) -> dict[str, Any] | None:
        if self.privacy is None:
            return None
        spent = {member.hex(): epsilon for member, epsilon in self.spent.items()}
        epsilon, delta = guarantee_of(self.privacy, self.origin) or (None, None)
        return {"epsilon": epsilon, "delta": delta, "spent": spent}

    def _privacy_lines(self) -> list[str]:
        if self.privacy is None:
            return []
        epsilon, delta = self.privacy
        claim = (
            f"each member guarantees epsilon {epsilon:g} at delta {delta:g} for each of its "
            "records, and reports this epsilon as spent:"
        )
        if caveat := history_caveat(self.privacy, self.origin):
            claim = f"{caveat}; the members report this epsilon as spent in this run:"
        return [
            f"privacy    {claim}",
            *(f"             {member.hex()} {spent:.3f}" for member, spent in self.spent.items()),
        ]

    def _parameters(self) -> str:
        if not self.changed:
            return "the mesh parameters of the genesis"
        values = ", ".join(f"{name} {self.in_force[name]}" for name in self.changed)
        return f"{values} by vote of the validators, the rest as in the genesis"


def quorum(validators: int) -> int:
    """The smallest size at which any two quorums share an honest validator."""
    return (validators + (validators - 1) // 3 + 2) // 2


def trusted_mesh(text: str) -> bytes:
    """Parse `--trust`: a mesh id in hex, or the path of a genesis.json to hash.

    Raises UserError if it is neither.
    """
    try:
        named = bytes.fromhex(text)
    except ValueError:
        named = b""
    if len(named) == 32:
        return named
    path = Path(text)
    if not path.is_file() or path.stat().st_size > GENESIS_BYTES_MAX:
        raise UserError(
            f"--trust {text} is neither a mesh id (64 hexadecimal digits) nor the path of a "
            "genesis.json"
        )
    return mesh_id_of(path.read_bytes())


def verify_checkpoint(
    directory: Path,
    trust: bytes | None = None,
    *,
    deltas: bool = True,
    tell: ProgressCallback = lambda what, done, of: None,
) -> Proof:
    """Check everything in a checkpoint directory.

    trust: the required mesh id; without it the one in the directory is accepted, and the caller
    should compare it. deltas: whether to check deltas.bin as well. tell: progress callback.

    Raises Refused, whose `reason` names the check that failed; UserError if there is no checkpoint.
    """
    _require_a_checkpoint(directory)
    if directory.is_symlink():
        # A running node may move the link `best` between two of the checks.
        directory = directory.resolve()
    tell("checking signatures", 0, 0)
    genesis, job = _check_genesis(directory, trust)
    epoch, in_force = _check_epochs(directory, genesis)
    commit, record = _check_operation(directory, genesis, epoch)
    kept = density(in_force, record[0].members)
    if record[0].kept_per_chunk != kept:
        raise Refused(
            "record-density",
            f"the checkpoint's deltas keep {record[0].kept_per_chunk} values per chunk, but a "
            f"bandwidth budget of {in_force['budget']} with {record[0].members} members gives "
            f"{kept}",
        )
    if not in_force["trust"] and record[0].trust != {1000}:
        raise Refused(
            "record-trust",
            "the checkpoint weights members by trust, but the mesh has trust disabled",
        )
    attestation = record[1]
    addresses = check_manifest(directory, genesis, record[0])
    check_settled(directory, record[0])
    check_model_files(directory, genesis)
    check_nothing_else(directory, genesis, [delta_id for *_, delta_id in record[0].cut])
    tell("checking deltas", 0, 0)
    delta_facts = check_deltas(directory, genesis, record[0]) if deltas else None
    _check_steps(record[0], in_force, delta_facts)
    check_weights(directory, genesis, record[0], addresses, tell)
    return Proof(
        directory=directory,
        mesh_id=genesis.mesh_id,
        named=trust is not None,
        record=record[0],
        epoch=epoch,
        in_force=in_force,
        changed=tuple(k for k, value in in_force.items() if value != genesis.parameters[k]),
        signers=tuple(epoch.validators[signer] for signer in commit.signers),
        attested_by=tuple(epoch.validators[signer] for signer in attestation.signers),
        parameters=genesis.parameter_count,
        chunks=len(addresses),
        deltas_here=delta_facts is not None,
        weights_name=genesis.weights_name,
        adapters=genesis.adapters,
        privacy=genesis.privacy,
        spent={each.member: each.spent / 1000 for each in delta_facts or () if genesis.privacy},
        job=job,
        origin=genesis.origin,
    )


def _require_a_checkpoint(directory: Path) -> None:
    if not directory.is_dir():
        raise UserError(
            f"{directory} is not a directory; pass one of a node's checkpoints/HEIGHT directories"
        )
    names = set(os.listdir(directory))
    if not names & {"certificate.bin", "operation.bin", "manifest.bin"}:
        raise UserError(
            f"{directory} contains no checkpoint; pass one of a node's checkpoints/HEIGHT "
            "directories"
        )


def _check_genesis(directory: Path, trust: bytes | None) -> tuple[Genesis, Agreement | None]:
    document = read_file(directory, "genesis.json", GENESIS_BYTES_MAX)
    found = mesh_id_of(document)
    if trust is not None and found != trust:
        raise Refused(
            "wrong-mesh",
            f"the checkpoint belongs to mesh {found.hex()}, but the trusted mesh is {trust.hex()}",
        )
    return parse_genesis(document), agreement_in(document)


def _check_epochs(directory: Path, genesis: Genesis) -> tuple[Epoch, Parameters]:
    """The last epoch of the chain, each signed by the previous one's validators, and the mesh
    parameters in force in it."""
    epoch, in_force = genesis_epoch(genesis.mesh_id, genesis.validators), genesis.parameters
    for link in parse_links(directory):
        new = link.epoch
        if new.number != epoch.number + 1:
            raise Refused(
                "epoch-order",
                f"epochs.bin lists epoch {new.number} directly after epoch {epoch.number}",
            )
        if link.mesh_id != genesis.mesh_id:
            raise Refused("epoch-mesh", f"epoch {new.number} in epochs.bin belongs to another mesh")
        if link.parent != epoch.digest:
            raise Refused(
                "epoch-parent",
                f"epoch {new.number} in epochs.bin does not refer to the epoch before it",
            )
        if new.start <= epoch.start:
            raise Refused(
                "epoch-start",
                f"epoch {new.number} in epochs.bin does not start after the epoch before it",
            )
        _require_certificate(
            link.certificate,
            f"epoch {new.number}",
            "epoch",
            mesh_id=genesis.mesh_id,
            epoch=epoch,
            kind=STABLE,
            view=0,
            sequence=new.start,
            digest=hash_of(b"SHOAL-LEDGER\x02", new.digest + link.ledger_body_digest),
        )
        epoch = new
        in_force = parameters_after(in_force, new.parameters, genesis.parameters)
    return epoch, in_force


def _check_operation(
    directory: Path, genesis: Genesis, epoch: Epoch
) -> tuple[Certificate, tuple[Record, Certificate]]:
    """The commit certificate, and the operation's record and attestation."""
    fields = Fields(read_file(directory, "certificate.bin", CERTIFICATE_BYTES_MAX), "certificate")
    commit = parse_certificate(fields)
    fields.end()
    operation = read_file(directory, "operation.bin", OPERATION_BYTES_MAX)
    _require_certificate(
        commit,
        "the commit certificate",
        "commit",
        mesh_id=genesis.mesh_id,
        epoch=epoch,
        kind=COMMIT,
        view=commit.view,
        sequence=max(commit.sequence, epoch.start + 1),
        digest=hash_of(b"SHOAL-OPERATION\x01", operation),
    )
    record, attestation = parse_operation(operation)
    _check_record(directory, genesis, epoch, record)
    _require_certificate(
        attestation,
        "the attestation",
        "attestation",
        mesh_id=genesis.mesh_id,
        epoch=epoch,
        kind=ATTEST,
        view=record.attempt,
        sequence=record.height,
        digest=record.digest,
    )
    return commit, (record, attestation)


def _check_record(directory: Path, genesis: Genesis, epoch: Epoch, record: Record) -> None:
    name = directory.resolve().name
    if record.height < 1 or (name.isdecimal() and name.isascii() and int(name) != record.height):
        raise Refused(
            "record-height",
            f"the certificate is for checkpoint {record.height}, but the directory is named {name}",
        )
    if int.from_bytes(record.parameters[:8], "big") != record.height:
        raise Refused("record-parameters", "the checkpoint's conditions belong to another height")
    if record.mesh_id != genesis.mesh_id:
        raise Refused("record-mesh", "the checkpoint belongs to another mesh")
    if record.height == 1 and record.parent != genesis.mesh_id:
        raise Refused(
            "record-parent",
            "the first checkpoint does not name this mesh's genesis as its starting point",
        )
    if record.restored and record.restored[1] == record.height and record.cut:
        raise Refused("record-restore", "a checkpoint that restores another cannot have deltas")
    turn = (record.height + record.attempt) % len(epoch.validators)
    if record.proposer != epoch.validators[turn]:
        raise Refused("record-proposer", "a validator proposed the checkpoint out of turn")


def _check_steps(
    record: Record, in_force: Parameters, delta_facts: Sequence[DeltaFacts] | None
) -> None:
    """Check that the usual steps follow from the cut; `delta_facts` has the steps of each delta."""
    if not in_force["normalise_steps"] or not record.cut:
        wrong = record.steps != 0 and not in_force["normalise_steps"]
    elif delta_facts is None:
        wrong = record.steps == 0
    else:
        own: dict[bytes, list[int]] = {}
        for member, steps, _ in delta_facts:
            own.setdefault(member, []).append(steps)
        means = [max(1, sum(each) // len(each)) for each in own.values()]
        middle = median_low(means) << 32
        total = sum(min(max(middle // mean, 1 << 30), 4 << 32) for mean in means)
        due = (2 * len(means) * middle + total) // (2 * total)
        wrong = record.steps != min(max(1, due), 2**32 - 1)
    if wrong:
        raise Refused(
            "record-steps",
            f"the checkpoint records {record.steps} steps per delta, which does not match its "
            "deltas",
        )


def _require_certificate(
    certificate: Certificate,
    what: str,
    reason: str,
    *,
    mesh_id: bytes,
    epoch: Epoch,
    kind: int,
    view: int,
    sequence: int,
    digest: bytes,
) -> None:
    """Raise Refused unless a quorum of the epoch's validators signed exactly this vote."""
    n = len(epoch.validators)
    if certificate.kind != kind:
        raise Refused(f"{reason}-kind", f"{what} is a certificate for another kind of vote")
    if certificate.epoch != epoch.number:
        raise Refused(
            f"{reason}-epoch",
            f"{what} was signed in validator epoch {certificate.epoch}, but the last one in "
            f"epochs.bin is {epoch.number}",
        )
    if certificate.digest != digest:
        raise Refused(f"{reason}-subject", f"{what} does not match the content of this directory")
    if (certificate.view, certificate.sequence) != (view, sequence):
        raise Refused(
            f"{reason}-position",
            f"{what} was signed for a different consensus decision (wrong PBFT view or sequence "
            "number)",
        )
    if any(signer >= n for signer in certificate.signers):
        raise Refused(f"{reason}-signer", f"{what} names a signer that is not a validator")
    if len(certificate.signers) < quorum(n):
        have = len(certificate.signers)
        raise Refused(
            f"{reason}-quorum", f"{what} has {have} signatures, but {quorum(n)} are needed"
        )
    vote = _VOTE.pack(
        b"SHOAL-BFT\x01", kind, mesh_id, epoch.number, certificate.view, sequence, digest
    )
    for signer, signature in zip(certificate.signers, certificate.signatures, strict=True):
        if not signed(epoch.validators[signer], vote, signature):
            who = epoch.validators[signer].hex()[:8]
            raise Refused(
                f"{reason}-signature", f"{what} has an invalid signature for validator {who}"
            )
