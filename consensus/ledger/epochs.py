"""Epochs: who may vote when, and the chain of proofs that leads there from the genesis.

An epoch is a range of the log with one validator set, named in the epoch's record. The record is
part of the ledger, whose digest a quorum of the previous epoch signed at the stability point where
that epoch ended. So anyone who trusts the genesis can check every later set offline, link by link.
Two different sets cannot both follow from one, as that would take two certified ledgers at one
sequence.

Record 0 needs no certificate: the mesh id is the hash of the genesis document.
"""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.certificate import Certificate, read_certificate, verify_certificate
from shoal.consensus.ledger.fields import DIGEST_BYTES, ID_BYTES, Reader, blob, u8, u64
from shoal.consensus.ledger.validators import Validators, Verify
from shoal.consensus.ledger.votes import VoteKind
from shoal.consensus.quorum import VALIDATORS_MAX

EPOCH_PARAMETERS_BYTES_MAX = 4096
EPOCHS_MAX = 65_536
# A link of 31 validators and full parameters is about 7 KiB.
LINK_BYTES_MAX = 8192
# The length field, and a record and a certificate of one validator.
MIN_LINK_BYTES = 4 + 117 + 32 + 61 + 64


@dataclass(frozen=True, slots=True, kw_only=True)
class EpochRecord:
    """One epoch: its validators' keys (ascending) and the last sequence of the previous epoch.

    `parameters` are opaque here; `b""` means those of the genesis.
    """

    mesh_id: bytes
    number: int
    parent: bytes
    start: int
    keys: tuple[bytes, ...]
    parameters: bytes = b""

    def to_bytes(self) -> bytes:
        return b"".join(
            (
                self.mesh_id,
                u64(self.number),
                self.parent,
                u64(self.start),
                u8(len(self.keys)),
                *self.keys,
                blob(self.parameters),
            )
        )

    @property
    def digest(self) -> bytes:
        return hashlib.sha256(b"SHOAL-EPOCH\x01" + self.to_bytes()).digest()

    def validators(self, interval: int) -> Validators:
        """The voting set; `interval` is the mesh's distance between stability points."""
        return Validators(self.mesh_id, self.number, self.keys, interval)


def first_epoch(mesh_id: bytes, keys: Iterable[bytes]) -> EpochRecord:
    """Epoch 0, which follows from the genesis alone."""
    ordered = tuple(sorted(keys))
    return EpochRecord(mesh_id=mesh_id, number=0, parent=mesh_id, start=0, keys=ordered)


def read_epoch(reader: Reader) -> EpochRecord:
    """Read one record; raises ConsensusError for an invalid validator set."""
    mesh_id, number, parent = reader.take(ID_BYTES), reader.u64(), reader.take(DIGEST_BYTES)
    start, count = reader.u64(), reader.u8()
    if not 1 <= count <= VALIDATORS_MAX:
        raise ConsensusError(
            "bad-epoch",
            f"the validator epoch has {count} validators; expected 1 to {VALIDATORS_MAX}",
        )
    keys = tuple(reader.take(ID_BYTES) for _ in range(count))
    if list(keys) != sorted(set(keys)):
        raise ConsensusError(
            "bad-epoch", "the validators listed for a validator epoch are repeated or unsorted"
        )
    return EpochRecord(
        mesh_id=mesh_id,
        number=number,
        parent=parent,
        start=start,
        keys=keys,
        parameters=reader.blob(EPOCH_PARAMETERS_BYTES_MAX),
    )


def ledger_digest_of(epoch_digest: bytes, body_digest: bytes) -> bytes:
    """The digest that STABLE votes sign, of the epoch record and the rest of the ledger."""
    return hashlib.sha256(b"SHOAL-LEDGER\x02" + epoch_digest + body_digest).digest()


@dataclass(frozen=True, slots=True)
class EpochLink:
    """A record, and the previous epoch's stability certificate over a ledger that contains it."""

    record: EpochRecord
    body_digest: bytes
    certificate: Certificate

    def to_bytes(self) -> bytes:
        return self.record.to_bytes() + self.body_digest + self.certificate.to_bytes()


def read_link(reader: Reader) -> EpochLink:
    """Read one link; raises ConsensusError."""
    return EpochLink(read_epoch(reader), reader.take(DIGEST_BYTES), read_certificate(reader))


def parse_link(data: bytes) -> EpochLink:
    """Decode one link; raises ConsensusError."""
    reader = Reader(data)
    link = read_link(reader)
    reader.end()
    return link


class EpochChain:
    """The epochs from the genesis on, each checked against the previous one when it was added."""

    def __init__(self, genesis: EpochRecord, interval: int) -> None:
        self._interval = interval
        self._records = [genesis]
        self._links: list[EpochLink] = []
        self._sets = [genesis.validators(interval)]

    @property
    def last(self) -> int:
        """The number of the newest proved epoch."""
        return len(self._records) - 1

    def record(self, number: int) -> EpochRecord:
        """The record of a proved epoch; raises ConsensusError("unknown-epoch")."""
        if not 0 <= number <= self.last:
            raise ConsensusError(
                "unknown-epoch",
                "this node has not received the signed list of validators for validator epoch "
                f"{number}",
            )
        return self._records[number]

    def validators(self, number: int) -> Validators:
        """The voting set of a proved epoch; raises ConsensusError."""
        self.record(number)
        return self._sets[number]

    def link(self, number: int) -> EpochLink:
        """The proof of epoch `number`, from 1 to `last`."""
        return self._links[number - 1]

    def require_within(self, number: int, sequence: int) -> None:
        """Raise ConsensusError unless epoch `number` may certify something at this sequence.

        Once a later epoch is proved, the earlier set can certify nothing beyond its start, since
        keys of validators that left long ago may have been stolen.
        """
        ended = number < self.last and sequence > self._records[number + 1].start
        if sequence <= self.record(number).start or ended:
            raise ConsensusError(
                "outside-epoch",
                f"consensus decision {sequence} was not made during validator epoch {number}",
            )

    def recent(self, number: int, count: int) -> tuple[Validators, ...]:
        """The sets of up to `count` epochs that end with `number`."""
        return tuple(self._sets[max(0, number - count + 1) : number + 1])

    def check(self, link: EpochLink, verify: Verify) -> None:
        """Raise ConsensusError unless this is the proof of the epoch after `last`."""
        record, certificate = link.record, link.certificate
        before = self._records[-1]
        if record.number != before.number + 1 or record.number > EPOCHS_MAX:
            raise ConsensusError(
                "epoch-out-of-order",
                f"validator epoch {record.number} does not directly follow the last one that this "
                "node knows",
            )
        if record.mesh_id != before.mesh_id or record.parent != before.digest:
            raise ConsensusError(
                "epoch-of-another-chain",
                f"validator epoch {record.number} belongs to another mesh, or does not continue "
                "the history that this node knows",
            )
        if record.start <= before.start or record.start % self._interval:
            raise ConsensusError(
                "epoch-start",
                f"the validator epoch cannot start at sequence number {record.start}; the "
                f"start must be a multiple of {self._interval} and come after the previous "
                f"epoch's start ({before.start})",
            )
        claim = (
            VoteKind.STABLE,
            before.number,
            record.start,
            ledger_digest_of(record.digest, link.body_digest),
        )
        proof = (
            certificate.kind,
            certificate.epoch,
            certificate.sequence,
            certificate.digest,
        )
        if proof != claim:
            raise ConsensusError(
                "epoch-proof-of-something-else",
                f"the certificate sent with validator epoch {record.number} does not show "
                "that the previous validators approved this epoch",
            )
        verify_certificate(certificate, self._sets[-1], verify)

    def append(self, link: EpochLink) -> None:
        """Add a link that `check` has accepted, or that was read back from our own storage."""
        assert link.record.number == self.last + 1, "epochs are added in order"
        self._records.append(link.record)
        self._links.append(link)
        self._sets.append(link.record.validators(self._interval))

    def __iter__(self) -> Iterator[EpochLink]:
        return iter(self._links)

    def links(self, number: int) -> tuple[bytes, ...]:
        """The links of epochs 1 to `number`, which with the genesis prove that epoch to anyone."""
        return tuple(link.to_bytes() for link in self._links[:number])


def split_links(data: bytes) -> tuple[bytes, ...]:
    """Split a list of links (epochs.bin): their number and each one's length are u32."""
    reader = Reader(data)
    count = reader.u32()
    if count > min(EPOCHS_MAX, len(data) // MIN_LINK_BYTES):
        raise ConsensusError(
            "too-many", f"the mesh's history lists too many validator epochs ({count})"
        )
    links = tuple(reader.blob(LINK_BYTES_MAX) for _ in range(count))
    reader.end()
    return links


def join_links(links: Sequence[bytes]) -> bytes:
    """Serialise a list of links, the inverse of `split_links`."""
    return len(links).to_bytes(4, "big") + b"".join(blob(link) for link in links)


def build_chain(
    links: Iterable[bytes], genesis: EpochRecord, interval: int, verify: Verify
) -> EpochChain:
    """Rebuild and check a chain from the result of `EpochChain.links`; raises ConsensusError."""
    chain = EpochChain(genesis, interval)
    for data in links:
        link = parse_link(data)
        chain.check(link, verify)
        chain.append(link)
    return chain
