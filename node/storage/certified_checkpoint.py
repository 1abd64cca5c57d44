"""Certified checkpoints: what a quorum signed, and checks against it.

Nothing is trusted because of its sender. An operation is checked against its certificate, a
certificate against the chain of epochs from the genesis to its signers, and a state against the
digests and roots in the record.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from threading import Lock

from shoal.aggregation.rules.rule import Outcome
from shoal.compression.blob import Blob
from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.certificate import Certificate, parse_certificate, verify_certificate
from shoal.consensus.ledger.epochs import EpochChain, build_chain, parse_link, split_links
from shoal.consensus.ledger.records import (
    Checkpoint,
    CheckpointRecord,
    operation_digest,
    parse_operation,
)
from shoal.consensus.ledger.validators import STABILITY_INTERVAL
from shoal.consensus.ledger.votes import VoteKind
from shoal.gossip.anchor import Anchor
from shoal.gossip.chunks.chunks import root_of_chunks
from shoal.gossip.conditions import Conditions
from shoal.gossip.delta import DeltaReference
from shoal.gossip.errors import GossipError
from shoal.gossip.manifest import Manifest
from shoal.gossip.relay.settled import SettledState
from shoal.gossip.schema import ModelSchema
from shoal.node.common.errors import PeerError
from shoal.node.identity.identity import verify
from shoal.node.network.transfer_messages import Description
from shoal.node.storage.checkpoints import (
    CheckpointFiles,
    CheckpointStore,
    read_integers,
    read_manifest,
)
from shoal.node.storage.genesis import Genesis, anchor_from_bytes

DIGEST_BYTES = 32
FROZEN_BYTES_MIN = 1 << 20


@dataclass(frozen=True, slots=True)
class CertifiedCheckpoint:
    """A committed checkpoint operation whose certificate has been checked."""

    record: CheckpointRecord
    operation: bytes
    certificate: Certificate

    @property
    def height(self) -> int:
        """The checkpoint's height."""
        return self.record.height

    @property
    def conditions(self) -> Conditions:
        """The conditions in force from this height on."""
        return conditions_of(self.record)

    @property
    def settled_digest(self) -> bytes:
        """The digest of the settled state as of this height."""
        return self.record.parameters[-DIGEST_BYTES:]

    @property
    def cut(self) -> list[DeltaReference]:
        """The deltas in the cut."""
        return cut_of(self.record)


def conditions_of(record: CheckpointRecord) -> Conditions:
    """The conditions that a record puts in force; raises GossipError."""
    return Conditions.from_bytes(record.parameters[:-DIGEST_BYTES])


def cut_of(record: CheckpointRecord) -> list[DeltaReference]:
    """The deltas that a record names."""
    return [DeltaReference(e.member, e.sequence, e.delta_id) for e in record.cut]


def certified(operation: bytes, certificate: bytes, epochs: EpochChain) -> CertifiedCheckpoint:
    """Check a committed checkpoint of any origin; raises ConsensusError, GossipError.

    The certificate is checked against the validators of its epoch, which must be proved.
    """
    proof = parse_certificate(certificate)
    if proof.kind is not VoteKind.COMMIT or proof.digest != operation_digest(operation):
        raise ConsensusError(
            "bad-certificate",
            "the certificate does not show that the validators committed this checkpoint",
        )
    verify_certificate(proof, epochs.validators(proof.epoch), verify)
    parsed = parse_operation(operation)
    if not isinstance(parsed, Checkpoint):
        raise ConsensusError("not-a-checkpoint", "the certified operation is not a checkpoint")
    found = CertifiedCheckpoint(parsed.record, operation, proof)
    if found.conditions.height != found.height:
        raise GossipError("bad-parameters", "the checkpoint's conditions belong to another height")
    return found


def _require_settled(found: CertifiedCheckpoint, settled: bytes) -> SettledState:
    """Decode the settled state; raises GossipError, or PeerError if it is not the certified one."""
    state = SettledState.from_bytes(settled)
    if state.digest != found.settled_digest or state.height != found.height:
        raise PeerError(
            "checkpoint-settled",
            "the checkpoint's list of already processed deltas does not match its certificate",
        )
    return state


class CertificateCache:
    """Checks checkpoint descriptions from untrusted peers. Thread-safe.

    Many peers describe the same checkpoint, and later ones repeat the chain of epochs: parts that
    were checked once are not checked again.
    """

    def __init__(self, genesis: Genesis) -> None:
        self._genesis = genesis
        self._chain = EpochChain(genesis.first_epoch(), STABILITY_INTERVAL)
        self._lock = Lock()

    def check(self, described: Description) -> CertifiedCheckpoint:
        """Check a description, including the addresses of the anchor's chunks, but not the chunks.

        Raises ConsensusError, GossipError or PeerError.
        """
        links = split_links(described.epochs)
        found = certified(described.operation, described.certificate, self._epochs(links))
        if found.certificate.epoch != len(links):
            # A node that later receives these links has no other way to prove the epoch.
            raise ConsensusError(
                "unknown-epoch",
                f"the checkpoint was signed in validator epoch {found.certificate.epoch}, but the "
                f"history sent with it ends at validator epoch {len(links)}",
            )
        if found.height != described.height:
            raise PeerError(
                "checkpoint-height",
                "the checkpoint's record is for a different height than announced",
            )
        if described.anchor_bytes != 4 * self._genesis.schema.layout.total:
            raise PeerError(
                "anchor-size",
                f"the checkpoint's size of {described.anchor_bytes} bytes does not match the model",
            )
        root = root_of_chunks(self._genesis.schema, described.addresses)
        if root != found.record.anchor_root:
            raise PeerError(
                "checkpoint-root",
                "the checkpoint's chunk hashes do not match the certified Merkle root",
            )
        _require_settled(found, described.settled)
        return found

    def epochs(self, described: Description) -> EpochChain:
        """The chain of epochs in a description, perhaps extended; raises ConsensusError."""
        return self._epochs(split_links(described.epochs))

    def _epochs(self, links: Sequence[bytes]) -> EpochChain:
        with self._lock:
            known = self._chain.links(len(links))
            if tuple(links[: len(known)]) != known:
                # The links have other signatures, so check them from the genesis.
                first = self._genesis.first_epoch()
                return build_chain(links, first, STABILITY_INTERVAL, verify)
            for data in links[len(known) :]:
                link = parse_link(data)
                self._chain.check(link, verify)
                self._chain.append(link)
            return self._chain


def check_state(
    found: CertifiedCheckpoint,
    settled: bytes,
    anchor: bytes | bytearray | memoryview,
    genesis: Genesis,
) -> Outcome:
    """Check a checkpoint's state, of any origin, against its certificate.

    Raises GossipError or PeerError if it is not the certified one.
    """
    state = _require_settled(found, settled)
    values = anchor_from_bytes(genesis.schema, anchor)
    manifest = Manifest.of(values)
    if manifest.root != found.record.anchor_root:
        raise PeerError(
            "checkpoint-root", "the checkpoint's weights do not match the certified Merkle root"
        )
    return Outcome(values, manifest, found.conditions, state, out_of_range=False)


def read_anchor(directory: Path, schema: ModelSchema, height: int) -> Anchor:
    """Read the anchor of a height from a node's directory; 0 is the genesis.

    Raises OSError, GossipError or PeerError.
    """
    if height == 0:
        return anchor_from_bytes(schema, (directory / "genesis" / "anchor.bin").read_bytes())
    place = directory / "checkpoints" / str(height)
    anchor = anchor_from_bytes(schema, read_integers(place, schema))
    # Users open these files, and may have saved other weights over them.
    read_manifest(place).require(schema, anchor.root())
    return anchor


def read_settled(directory: Path, genesis: Genesis, height: int) -> SettledState:
    """Read the settled state of a height, like `read_anchor`."""
    if height == 0:
        return genesis.first_settled()
    path = directory / "checkpoints" / str(height) / "settled.bin"
    return SettledState.from_bytes(path.read_bytes())


def _shares_frozen(genesis: Genesis) -> bool:
    """Whether the frozen layers are worth a file of their own. User code expects a single file."""
    schema, workload = genesis.schema, genesis.workload
    frozen_bytes = 4 * (schema.weights.layout.total - schema.trainable.layout.total)
    return frozen_bytes >= FROZEN_BYTES_MIN and not (
        workload.needs_program or workload.runs_user_code
    )


def write_checkpoint(
    store: CheckpointStore,
    found: CertifiedCheckpoint,
    outcome: Outcome,
    genesis: Genesis,
    tokenizer: Mapping[str, bytes],
    epochs: EpochChain,
    deltas: Sequence[Blob | None] | None = None,
) -> None:
    """Write a checked checkpoint to disk, with the deltas of its cut if all are available.

    checkpoint.json records whether they are.
    """
    keys = epochs.validators(found.certificate.epoch).keys
    restored = found.conditions.restored
    whole = [blob for blob in deltas or () if blob is not None]
    complete = deltas is not None and len(whole) == len(found.record.cut)
    store.write(
        CheckpointFiles(
            height=found.height,
            operation=found.operation,
            certificate=found.certificate.to_bytes(),
            settled=outcome.settled.to_bytes(),
            anchor=outcome.anchor.data,
            links=epochs.links(found.certificate.epoch),
        ),
        outcome.anchor,
        outcome.manifest,
        genesis=genesis.document,
        deltas=whole if complete else None,
        model_config=genesis.model_config,
        adapter_config=genesis.adapter_config,
        tokenizer=tokenizer,
        shares_frozen=_shares_frozen(genesis),
        facts={
            "mesh_id": genesis.mesh_id.hex(),
            "height": found.height,
            "round": found.record.round,
            "root": found.record.anchor_root.hex(),
            "record": found.record.digest.hex(),
            "epoch": found.certificate.epoch,
            "view": found.certificate.view,
            "signatures": len(found.certificate.signers),
            "signers": [keys[signer].hex() for signer in found.certificate.signers],
            "deltas": len(found.record.cut),
            "deltas_kept": complete,
            "tokens": found.conditions.tokens,
            "alpha": found.conditions.alpha,
            **({"restored_at": restored.height} if restored.number else {}),
            **(
                {} if found.conditions.rounds is None else {"exact_rounds": found.conditions.rounds}
            ),
        },
    )
