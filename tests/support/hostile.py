"""A Byzantine member for tests.

It holds a real validator's key and uses the real protocol, but sends and serves arbitrary content.
"""

import struct
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import numpy as np
import torch

from shoal.compression.codec import encode
from shoal.compression.select import select
from shoal.consensus.ledger.epochs import join_links
from shoal.gossip.delta import Delta, make_delta
from shoal.gossip.liveness.messages import Kind, Message
from shoal.node.common.counters import Meters
from shoal.node.identity.identity import Identity
from shoal.node.network.link_messages import Announced, ConsensusMessages, LinkMessage
from shoal.node.network.server import Server
from shoal.node.network.transfer_messages import Contact, Recalled
from shoal.node.replication.archive import Archive
from shoal.node.replication.retention import Retention
from shoal.node.settings.node_settings import load_settings
from shoal.node.storage.genesis import load_genesis
from shoal.node.storage.served_genesis import ServedGenesis
from shoal.node.telemetry.status_client import ExplainReply, StatusReply
from tests.support.tls import make_links

FRAME_HEADER_BYTES = 16


class Hostile:
    """Serves any blob under any name (server.Backend)."""

    def __init__(self, directory: Path) -> None:
        self.settings = load_settings(directory)
        self.identity = Identity.load(directory / "identity.key")
        self.genesis_document, _, _ = load_genesis(directory / "genesis")
        self.mesh_id = self.genesis_document.mesh_id
        self.layout = self.genesis_document.schema.layout
        self.blobs: dict[bytes, bytes] = {}
        self.meters = Meters()
        # The consensus messages that it has received, with their senders.
        self.heard: list[tuple[bytes, bytes]] = []
        self.genesis = ServedGenesis(
            self.genesis_document, {}, anchor=directory / "nothing", meters=self.meters
        )
        # It keeps no checkpoints.
        self.holdings = Archive(
            directory / "nothing", anchor_bytes=4, retention=Retention(), meters=self.meters
        )
        # The height that its deltas claim to be made under.
        self.height = 0
        initial_members = self.genesis_document.initial_members
        self.links = make_links(
            self.identity,
            {initial_member.node_id for initial_member in initial_members},
            mesh_id=self.mesh_id,
            address=self.settings.node.listen,
            meters=self.meters,
            on_message=self._note,
            load_delta=self.delta_blob,
        )

    def _note(self, peer: bytes, message: LinkMessage) -> None:
        if isinstance(message, ConsensusMessages):
            self.heard += [(peer, data) for data in message.messages]
        if isinstance(message, Message) and message.kind is Kind.PROBE and not message.member:
            # Answer probes: a member that seems dead is not asked for anything.
            self.links.send(peer, Message(Kind.ACK, message.nonce))

    async def delta_blob(self, member: bytes, sequence: int, delta_id: bytes) -> bytes | None:
        del member, sequence
        return self.blobs.get(delta_id)

    best_height = 0

    def contacts(self) -> list[Contact]:
        return []

    def epochs(self) -> bytes:
        return join_links(())

    async def submit(self, operation: bytes) -> str:
        del operation
        return "no"

    def status(self) -> StatusReply:
        return StatusReply()

    status_for_others = brief_status = status

    async def recall(self, member: bytes) -> Recalled:
        del member
        return Recalled()

    def download_refusal(self, invitation: bytes, *, with_deltas: bool) -> str:
        del invitation, with_deltas
        return ""

    def address_of(self, member: bytes) -> str:
        del member
        return ""

    def explain(self, number: int) -> ExplainReply:
        return ExplainReply()

    def frame(self, *, size: float = 1e-3, seed: int = 0) -> bytes:
        """An honest frame of random values."""
        error = torch.randn(self.layout.total, generator=torch.Generator().manual_seed(seed))
        kept = self.genesis_document.first_conditions().kept_per_chunk
        return encode(select(error * size, self.layout, kept))

    def delta(self, frame: bytes, *, sequence: int, height: int | None = None) -> Delta:
        """A validly signed delta, whether or not its frame is valid."""
        return make_delta(
            frame,
            mesh_id=self.mesh_id,
            sender=self.identity.node_id,
            sequence=sequence,
            height=self.height if height is None else height,
            steps=1,
            tokens=1,
            sign=self.identity.sign,
        )

    def offer(self, victim: bytes, delta: Delta, blob: bytes | None = None) -> None:
        """Announce a delta, and serve `blob` (by default the delta itself) under its name."""
        header = delta.header
        self.blobs[header.id] = delta.to_bytes() if blob is None else blob
        self.links.send(victim, Announced((header.reference,)))

    def send_consensus(self, victim: bytes, data: bytes) -> None:
        """Send bytes as a consensus message."""
        self.links.send(victim, ConsensusMessages((data,)))


@asynccontextmanager
async def hostile_member(directory: Path) -> AsyncIterator[Hostile]:
    """Run a hostile member in the place of the node that `directory` belongs to."""
    member = Hostile(directory)
    server = Server(member, member.links, member.meters)
    await server.start(member.settings.node.listen)
    targets = {
        initial_member.address: initial_member.node_id
        for initial_member in member.genesis_document.initial_members
        if initial_member.node_id != member.identity.node_id
    }
    member.links.dial(targets)
    try:
        yield member
    finally:
        await server.stop()
        await member.links.close()


def resealed(frame: bytes, offset: int, replacement: bytes) -> bytes:
    """The frame with some bytes replaced and its checksum made right again."""
    changed = bytearray(frame[:-4])
    changed[offset : offset + len(replacement)] = replacement
    return bytes(changed) + struct.pack("<I", zlib.crc32(changed))


def with_nan(frame: bytes) -> bytes:
    """The frame with a magnitude that is not a number."""
    return resealed(frame, FRAME_HEADER_BYTES, np.float32("nan").tobytes())


def with_shifted_gaps(frame: bytes, tensors: int) -> bytes:
    """The frame with a gap stream that is not zstd any more."""
    return resealed(frame, FRAME_HEADER_BYTES + 8 * tensors + 64, b"\xff" * 32)
