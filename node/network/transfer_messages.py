"""Messages of bulk transfers, converted between protobuf and checked values.

Every bound on their content is a constant and a check here.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from shoal.consensus.ledger.records import OPERATION_BYTES_MAX
from shoal.consensus.recall import HELD_BYTES_MAX
from shoal.gossip.chunks.chunks import ADDRESS_BYTES, chunk_count
from shoal.gossip.chunks.tree import CHUNK_BYTES
from shoal.node.common.errors import PeerError
from shoal.node.network.link_messages import (
    ADDRESS_BYTES_MAX,
    MESSAGE_BYTES_MAX,
    SEQUENCE_MAX,
    Reference,
    make_reference,
    parse_reference,
)
from shoal.node.network.message_screen import Screen, require, sound
from shoal.proto import mesh_pb2

CERTIFICATE_BYTES_MAX = 4096
EPOCHS_BYTES_MAX = 4 << 20
# 32 768 chunks, an anchor of 32 GiB.
MANIFEST_BYTES_MAX = 1 << 20
CONTACTS_MAX = 16
# Data per message of a stream.
DATA_BYTES_MAX = CHUNK_BYTES
GENESIS_FILES_MAX = 16
GENESIS_FILE_BYTES_MAX = 64 << 20
# The longest request has the name of a file.
FETCH_BYTES_MAX = 1024
JOIN_BYTES_MAX = OPERATION_BYTES_MAX + 16
# One vote of each kind, of which only a VIEW-CHANGE is long (consensus/recall.py).
RECALLED_VOTES_MAX = 16
RECALL_BYTES_MAX = HELD_BYTES_MAX + (1 << 12)

FETCHES = Screen(mesh_pb2.FetchRequest, bytes_max=FETCH_BYTES_MAX)
JOINS = Screen(mesh_pb2.JoinRequest, bytes_max=JOIN_BYTES_MAX)
# An empty message, since the caller is the one who leaves.
FAREWELLS = Screen(mesh_pb2.FarewellRequest, bytes_max=0)
RECALLS = Screen(mesh_pb2.RecallRequest, bytes_max=0)
RECALL_REPLIES = Screen(
    mesh_pb2.RecallReply,
    bytes_max=RECALL_BYTES_MAX,
    counts={"RecallReply.votes": RECALLED_VOTES_MAX},
)
CHUNKS = Screen(
    mesh_pb2.Chunk,
    bytes_max=MESSAGE_BYTES_MAX,
    counts={"GenesisHeader.files": GENESIS_FILES_MAX, "Contacts.contacts": CONTACTS_MAX},
)


@dataclass(frozen=True, slots=True)
class Recalled:
    """The signatures of one key that another member holds: its votes, and the statements of its
    newest delta and boot (b"" for none).
    """

    votes: tuple[bytes, ...] = ()
    delta: bytes = b""
    boot: bytes = b""


def make_recalled(held: Recalled) -> mesh_pb2.RecallReply:
    """Encode what is held."""
    return mesh_pb2.RecallReply(votes=held.votes, delta=held.delta, boot=held.boot)


def parse_recalled(received: mesh_pb2.RecallReply | PeerError) -> Recalled:
    """Check a reply; raises PeerError."""
    reply = sound(received)
    return Recalled(tuple(reply.votes), reply.delta, reply.boot)


@dataclass(frozen=True, slots=True)
class WantDelta:
    """Request for one delta."""

    reference: Reference


@dataclass(frozen=True, slots=True)
class WantDescription:
    """Request for the description of a checkpoint; height 0 is the newest."""

    height: int


@dataclass(frozen=True, slots=True)
class WantChunk:
    """Request for one chunk of an anchor; height 0 means a file of the genesis."""

    height: int
    address: bytes


@dataclass(frozen=True, slots=True)
class WantDeltaLog:
    """Request for the deltas of a height's cut."""

    height: int


@dataclass(frozen=True, slots=True)
class WantHoldings:
    """Request for the list of pieces held of a height; height 0 means the genesis."""

    height: int


@dataclass(frozen=True, slots=True)
class WantGenesis:
    """Request for the genesis."""


@dataclass(frozen=True, slots=True)
class WantContacts:
    """Request for the members that a node has links to."""


@dataclass(frozen=True, slots=True)
class WantEpochs:
    """Request for the chain of epochs."""


@dataclass(frozen=True, slots=True)
class WantFile:
    """Request for a file that the layer above the node serves (services.py)."""

    collection: str
    name: str


type Want = (
    WantDelta
    | WantGenesis
    | WantDescription
    | WantChunk
    | WantDeltaLog
    | WantHoldings
    | WantContacts
    | WantEpochs
    | WantFile
)


@dataclass(frozen=True, slots=True)
class Description:
    """Everything about a checkpoint, with proof, but its anchor.

    addresses: of the anchor's chunks, 32 bytes each, in order; epochs: the chain of epochs.
    """

    height: int
    operation: bytes
    certificate: bytes
    settled: bytes
    anchor_bytes: int
    addresses: tuple[bytes, ...]
    epochs: bytes


@dataclass(frozen=True, slots=True)
class HeldChunks:
    """The pieces of a height that a node claims to hold: chunk addresses, and the delta log."""

    addresses: frozenset[bytes]
    delta_log: bool


@dataclass(frozen=True, slots=True)
class Contact:
    """A member as another one knows it, with its addresses for members and joining nodes."""

    node_id: bytes
    address: str
    join_address: str


@dataclass(frozen=True, slots=True)
class FilePieces:
    """A file to fetch in chunks: its size, and the chunks' addresses in order."""

    size: int = 0
    addresses: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True)
class GenesisParts:
    """A genesis as it is sent: the document, and the chunks of the anchor and the tokenizer."""

    document: bytes
    anchor: FilePieces
    tokenizer: dict[str, FilePieces]

    @property
    def addresses(self) -> tuple[bytes, ...]:
        """The addresses of all chunks without duplicates, in the order used by holdings."""
        files = (*(file for _, file in sorted(self.tokenizer.items())), self.anchor)
        return tuple(dict.fromkeys(address for file in files for address in file.addresses))


def make_fetch(mesh_id: bytes, want: Want) -> mesh_pb2.FetchRequest:
    """Encode the request for `want`."""
    match want:
        case WantDelta(reference):
            return mesh_pb2.FetchRequest(mesh_id=mesh_id, delta=make_reference(reference))
        case WantGenesis():
            return mesh_pb2.FetchRequest(mesh_id=mesh_id, genesis=mesh_pb2.Nothing())
        case WantDescription(height):
            return mesh_pb2.FetchRequest(mesh_id=mesh_id, describe=height)
        case WantChunk(height, address):
            chunk = mesh_pb2.ChunkReference(height=height, address=address)
            return mesh_pb2.FetchRequest(mesh_id=mesh_id, chunk=chunk)
        case WantDeltaLog(height):
            return mesh_pb2.FetchRequest(mesh_id=mesh_id, delta_log=height)
        case WantHoldings(height):
            return mesh_pb2.FetchRequest(mesh_id=mesh_id, holdings=height)
        case WantContacts():
            return mesh_pb2.FetchRequest(mesh_id=mesh_id, contacts=mesh_pb2.Nothing())
        case WantEpochs():
            return mesh_pb2.FetchRequest(mesh_id=mesh_id, epochs=mesh_pb2.Nothing())
        case WantFile(collection, name):
            file = mesh_pb2.FileReference(collection=collection, name=name)
            return mesh_pb2.FetchRequest(mesh_id=mesh_id, file=file)


def parse_fetch(request: mesh_pb2.FetchRequest) -> Want:
    """Check a request for bulk data; raises PeerError."""
    kind = request.WhichOneof("what")
    if kind == "delta":
        return WantDelta(parse_reference(request.delta, id_required=False))
    if kind == "genesis":
        return WantGenesis()
    if kind == "describe":
        require(request.describe <= SEQUENCE_MAX, "a height is out of range")
        return WantDescription(request.describe)
    if kind == "chunk":
        require(len(request.chunk.address) == ADDRESS_BYTES, "a chunk's address is not 32 bytes")
        return WantChunk(_height(request.chunk.height, least=0), request.chunk.address)
    if kind == "delta_log":
        return WantDeltaLog(_height(request.delta_log))
    if kind == "holdings":
        return WantHoldings(_height(request.holdings, least=0))
    if kind == "contacts":
        return WantContacts()
    if kind == "epochs":
        return WantEpochs()
    if kind == "file":
        return WantFile(request.file.collection, request.file.name)
    raise PeerError("malformed-message", "the download request does not say what to download")


def _height(height: int, *, least: int = 1) -> int:
    require(least <= height <= SEQUENCE_MAX, "a height is out of range")
    return height


def _addresses(joined: bytes, total_bytes: int) -> tuple[bytes, ...]:
    count = chunk_count(total_bytes)
    require(len(joined) == ADDRESS_BYTES * count, "the manifest has the wrong length")
    return tuple(joined[at : at + ADDRESS_BYTES] for at in range(0, len(joined), ADDRESS_BYTES))


def parse_description(chunk: mesh_pb2.Chunk) -> tuple[Description, int]:
    """Check the first message of a description; raises PeerError.

    Returns it without its epochs, and the number of bytes (at most 4 MiB) of epochs that follow.
    """
    header = chunk.checkpoint
    require(chunk.HasField("checkpoint"), "the first chunk does not describe a checkpoint")
    require(len(header.operation) <= OPERATION_BYTES_MAX, "an operation is too long")
    require(len(header.certificate) <= CERTIFICATE_BYTES_MAX, "a certificate is too long")
    require(len(header.addresses) <= MANIFEST_BYTES_MAX, "a manifest is too long")
    require(header.epochs_bytes <= EPOCHS_BYTES_MAX, "a chain of epochs is too long")
    require(header.anchor_bytes > 0, "the checkpoint has no weights")
    described = Description(
        _height(header.height),
        header.operation,
        header.certificate,
        header.settled,
        header.anchor_bytes,
        _addresses(header.addresses, header.anchor_bytes),
        b"",
    )
    return described, header.epochs_bytes


def make_description(described: Description) -> mesh_pb2.Chunk:
    """Return the first message of a description; its epochs follow as data."""
    return mesh_pb2.Chunk(
        checkpoint=mesh_pb2.CheckpointHeader(
            height=described.height,
            operation=described.operation,
            certificate=described.certificate,
            settled=described.settled,
            anchor_bytes=described.anchor_bytes,
            addresses=b"".join(described.addresses),
            epochs_bytes=len(described.epochs),
        )
    )


def parse_holdings(chunk: mesh_pb2.Chunk, addresses: Sequence[bytes]) -> HeldChunks:
    """Check a reply about the chunks `addresses`; raises PeerError."""
    require(chunk.HasField("holdings"), "the reply has no list of stored chunks")
    bitmap = chunk.holdings.bitmap
    require(
        len(bitmap) == -(-len(addresses) // 8), "the bitmap of stored chunks has the wrong length"
    )
    held = (address for i, address in enumerate(addresses) if bitmap[i // 8] >> i % 8 & 1)
    return HeldChunks(frozenset(held), chunk.holdings.delta_log)


def make_holdings(holdings: HeldChunks, addresses: Sequence[bytes]) -> mesh_pb2.Chunk:
    """Encode which of the chunks `addresses` are held."""
    bitmap = bytearray(-(-len(addresses) // 8))
    for i, address in enumerate(addresses):
        if address in holdings.addresses:
            bitmap[i // 8] |= 1 << i % 8
    return mesh_pb2.Chunk(
        holdings=mesh_pb2.Holdings(bitmap=bytes(bitmap), delta_log=holdings.delta_log)
    )


def parse_contacts(chunk: mesh_pb2.Chunk) -> tuple[Contact, ...]:
    """Check a list of members; raises PeerError. Its content is not proved."""
    require(chunk.HasField("contacts"), "the reply has no list of members")
    found = chunk.contacts.contacts
    require(len(found) <= CONTACTS_MAX, "too many contacts")
    for each in found:
        require(len(each.node_id) == 32, "a member id is not 32 bytes")
        for address in (each.address, each.join_address):
            require(len(address.encode()) <= ADDRESS_BYTES_MAX, "an address is too long")
    return tuple(Contact(each.node_id, each.address, each.join_address) for each in found)


def make_contacts(contacts: Sequence[Contact]) -> mesh_pb2.Chunk:
    """Encode the members that this node has links to."""
    return mesh_pb2.Chunk(
        contacts=mesh_pb2.Contacts(
            contacts=[
                mesh_pb2.Contact(
                    node_id=each.node_id, address=each.address, join_address=each.join_address
                )
                for each in contacts[:CONTACTS_MAX]
            ]
        )
    )


def parse_genesis_header(chunk: mesh_pb2.Chunk) -> GenesisParts:
    """Check a genesis; raises PeerError."""
    header = chunk.genesis
    require(chunk.HasField("genesis"), "the reply does not describe a genesis")
    require(len(header.files) <= GENESIS_FILES_MAX, "too many tokenizer files")
    sizes = [file.size for file in header.files]
    require(max(sizes, default=0) <= GENESIS_FILE_BYTES_MAX, "a tokenizer file is too long")
    require(len(header.anchor_addresses) <= MANIFEST_BYTES_MAX, "a manifest is too long")
    return GenesisParts(
        header.document,
        FilePieces(header.anchor_bytes, _addresses(header.anchor_addresses, header.anchor_bytes)),
        {it.name: FilePieces(it.size, _addresses(it.addresses, it.size)) for it in header.files},
    )


def make_genesis_header(parts: GenesisParts) -> mesh_pb2.Chunk:
    """Encode a genesis."""
    header = mesh_pb2.GenesisHeader(
        document=parts.document,
        anchor_bytes=parts.anchor.size,
        anchor_addresses=b"".join(parts.anchor.addresses),
    )
    for name, file in sorted(parts.tokenizer.items()):
        header.files.add(name=name, size=file.size, addresses=b"".join(file.addresses))
    return mesh_pb2.Chunk(genesis=header)
