"""The interfaces through which the servicers of server.py access a node."""

import asyncio
from typing import Protocol

from shoal.compression.blob import Blob
from shoal.node.network.transfer_messages import (
    Contact,
    Description,
    GenesisParts,
    HeldChunks,
    Recalled,
)
from shoal.proto import inspect_pb2


class Serving(Protocol):
    """Access to the checkpoints that a node keeps (node/replication/archive.py)."""

    async def describe(self, height: int) -> Description | None:
        """Return the description of a checkpoint (0: the newest complete one), or None."""

    async def chunk(self, height: int, address: bytes) -> bytes | None:
        """Return one chunk, or None."""

    async def delta_log(self, height: int) -> Blob | None:
        """Return a height's delta log, or None."""

    async def held(self, height: int) -> tuple[HeldChunks, tuple[bytes, ...]] | None:
        """Return the pieces of a height that are here, and all chunk addresses, or None."""


class ServingGenesis(Protocol):
    """Access to the genesis for joining nodes (node/storage/served_genesis.py)."""

    # What a client without an invitation gets instead; None if the model is public.
    for_strangers: GenesisParts | None

    def listing(self) -> asyncio.Future[GenesisParts]:
        """Return the document and the lists of chunks; all callers share the future."""

    async def chunk(self, address: bytes) -> bytes | None:
        """Return a chunk of the tokenizer or the first anchor, or None."""


class Backend(Protocol):
    """Access to the node."""

    mesh_id: bytes

    @property
    def holdings(self) -> Serving:
        """The checkpoints that this node keeps."""

    @property
    def genesis(self) -> ServingGenesis:
        """The genesis for joining nodes."""

    async def delta_blob(self, member: bytes, sequence: int, delta_id: bytes) -> Blob | None:
        """Return a delta, or None if it is not here."""

    async def recall(self, member: bytes) -> Recalled:
        """Return the newest signatures of this member that this node holds."""

    @property
    def best_height(self) -> int:
        """The height of the best checkpoint; 0 if there is none or the mesh keeps it private."""

    def contacts(self) -> list[Contact]:
        """Return the members that joining nodes can contact."""

    def epochs(self) -> bytes:
        """Return the known part of the chain of epochs (consensus/ledger/epochs.py)."""

    async def submit(self, operation: bytes) -> str:
        """Forward a signed operation to the validators; returns "", or the reason for refusal."""

    def download_refusal(self, invitation: bytes, *, with_deltas: bool) -> str:
        """Return why the bearer of an invitation may not use the join port, or "" if it may."""

    def address_of(self, member: bytes) -> str:
        """Return a member's address in the ledger, "" if there is none."""

    def status(self) -> inspect_pb2.StatusReply:
        """Return the status of this node, for this machine."""

    def status_for_others(self) -> inspect_pb2.StatusReply:
        """Return this node's status, reduced to the fields that it discloses."""

    def brief_status(self) -> inspect_pb2.StatusReply:
        """Return the same without the lists of peers and signers, which grow with the mesh."""

    def explain(self, number: int) -> inspect_pb2.ExplainReply:
        """Explain how the checkpoint of a round was created."""
