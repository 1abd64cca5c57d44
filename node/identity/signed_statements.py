"""Signed statements that prove misbehaviour when a member has signed two that conflict.

Consensus evicts members on such evidence (consensus/ledger/evidence.py), but does not know the
format of deltas and boots; this module parses them. A member signs one delta per sequence number.
A process signs, once per start, the count of its key's starts and a nonce of its own: two nonces
for one count are two processes with one key.

An honest node never produces evidence: sequence numbers and counts are durable before they are
signed.
"""

from dataclasses import dataclass

from shoal.consensus.ledger.evidence import Evict, ProofKind
from shoal.consensus.ledger.records import operation_bytes
from shoal.consensus.ledger.validators import ReadStatement, Statement
from shoal.gossip.delta import HEADER_BYTES, SIGNATURE_BYTES, Delta, DeltaHeader
from shoal.gossip.errors import DeltaError
from shoal.node.identity.identity import verify

_DELTA, _BOOT = b"\x01", b"\x02"
_BOOT_DOMAIN = b"SHOAL-BOOT\x01"
NONCE_BYTES = 16
BOOT_STATEMENT_BYTES = 1 + 32 + 8 + NONCE_BYTES + SIGNATURE_BYTES


@dataclass(frozen=True, slots=True)
class Boot:
    """One start of a key: the durable count, and a nonce that differs between processes."""

    node_id: bytes
    count: int
    nonce: bytes

    def signed_bytes(self, mesh_id: bytes) -> bytes:
        """The bytes that the key signs."""
        return _BOOT_DOMAIN + mesh_id + self.node_id + self.count.to_bytes(8, "big") + self.nonce

    def statement(self, signature: bytes) -> bytes:
        """The signed statement, as sent to peers and used in evidence."""
        return _BOOT + self.node_id + self.count.to_bytes(8, "big") + self.nonce + signature


def delta_statement(delta: Delta) -> bytes:
    """A delta's header and signature, which determine its number and content."""
    return header_statement(delta.header.to_bytes() + delta.signature)


def header_statement(signed: bytes) -> bytes:
    """The same from a signed header, with which every stored delta begins."""
    return _DELTA + signed


def delta_sequence(statement: bytes, mesh_id: bytes, sender: bytes) -> int:
    """The number of the delta that such a statement is about, 0 unless this sender signed it."""
    read = _read_delta(statement, mesh_id) if statement[:1] == _DELTA else None
    return int.from_bytes(read.place[1:], "big") if read and read.author == sender else 0


def parse_boot(data: bytes, mesh_id: bytes) -> Boot | None:
    """Parse a signed boot; None unless the signature is valid for this mesh."""
    if len(data) != BOOT_STATEMENT_BYTES or data[:1] != _BOOT:
        return None
    boot = Boot(data[1:33], int.from_bytes(data[33:41], "big"), data[41 : 41 + NONCE_BYTES])
    signature = data[41 + NONCE_BYTES :]
    return boot if verify(boot.node_id, boot.signed_bytes(mesh_id), signature) else None


def statement_reader(mesh_id: bytes) -> ReadStatement:
    """Return the replica's parser for evidence; it ignores statements of other meshes."""

    def read(data: bytes) -> Statement | None:
        if data[:1] == _BOOT:
            boot = parse_boot(data, mesh_id)
            if boot is None:
                return None
            return Statement(boot.node_id, data[:1] + data[33:41], boot.nonce)
        return _read_delta(data, mesh_id) if data[:1] == _DELTA else None

    return read


def _read_delta(data: bytes, mesh_id: bytes) -> Statement | None:
    if len(data) != 1 + HEADER_BYTES + SIGNATURE_BYTES:
        return None
    try:
        header = DeltaHeader.from_bytes(data[1 : 1 + HEADER_BYTES])
    except DeltaError:
        return None
    signature = data[1 + HEADER_BYTES :]
    if header.mesh_id != mesh_id or not verify(header.sender, header.signing_bytes, signature):
        return None
    return Statement(header.sender, data[:1] + header.sequence.to_bytes(8, "big"), header.id)


def eviction(member: bytes, one: bytes, other: bytes) -> bytes:
    """The operation that evicts a member for two conflicting statements."""
    first, second = sorted((one, other))
    return operation_bytes(Evict(member, ProofKind.STATEMENTS, first, second))
