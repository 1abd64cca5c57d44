"""Contact a mesh from outside: find its members and download its genesis and newest checkpoint.

Used by joining nodes and followers, which connect to the members' join ports.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import structlog

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.invitations import Invitation
from shoal.gossip.errors import GossipError
from shoal.node.common.addresses import is_sound_address
from shoal.node.common.atomic_files import write_durably
from shoal.node.common.counters import Meters
from shoal.node.common.errors import (
    BusyError,
    PeerError,
    UnreachableError,
    UserError,
)
from shoal.node.common.progress import report_progress
from shoal.node.common.proxy import Proxy
from shoal.node.identity.identity import short
from shoal.node.membership.fetch_genesis import fetch_files, fetch_genesis, read_chunks
from shoal.node.membership.invitations import REFUSALS, refusal_error
from shoal.node.membership.verify_history import is_history_known, require_same_history
from shoal.node.network import transfers
from shoal.node.network.channels import open_channel
from shoal.node.network.tls_probe import who_answers, who_answers_through
from shoal.node.network.transfer_messages import Contact, FilePieces
from shoal.node.replication.chunk_store import ChunkDirectory
from shoal.node.replication.fetch import fetch_checkpoint
from shoal.node.replication.next_checkpoint import CheckpointWriter
from shoal.node.storage.certified_checkpoint import CertificateCache
from shoal.node.storage.genesis import Genesis, parse_document, write_genesis

if TYPE_CHECKING:
    from shoal.node.network.transfers import Stub
    from shoal.node.replication.fetch import Holders

log = structlog.get_logger()

CONNECT_TIMEOUT_S = 5.0


class DownloadError(BusyError):
    """A download failed. `others` are the members that could be asked instead."""

    def __init__(self, message: str, others: Sequence[Contact]) -> None:
        super().__init__(message)
        self.others = others


class FetchedMesh(NamedTuple):
    """What a non-member has downloaded and verified.

    `anchor` lists the chunks of the genesis anchor, or is None for a follower. `members` are those
    that the contact is connected to, and `join_ports` their addresses by ID. `part` has the chunks
    of the newest checkpoint, or is None if there is none or it is already on disk.
    """

    genesis: Genesis
    anchor: FilePieces | None
    tokenizer: Mapping[str, bytes]
    certifier: CertificateCache
    members: list[Contact]
    join_ports: dict[bytes, str]
    part: ChunkDirectory | None


async def fetch_mesh(
    address: str,
    directory: Path,
    *,
    invitation: Invitation,
    contact: bytes | None,
    follows: bool = False,
    accept: Callable[[Genesis], None] = lambda genesis: None,
    check: Callable[[Genesis], None] = lambda genesis: None,
    proxy: Proxy | None = None,
) -> FetchedMesh:
    """Fetch the genesis and the newest checkpoint of a mesh from the join port at `address`.

    `invitation` identifies the mesh and an epoch of its history. `contact` is the ID required at
    `address`; None trusts any. With `follows`, the node never joins and so does not need the
    initial model. `accept` may reject the mesh before any model is fetched. So may `check`, which
    runs in a thread.

    Raises UnreachableError if no member responds, and UserError if the data is invalid or belongs
    to another mesh or history than the invitation or the directory.
    """
    async with connected(address, contact, proxy, invitation.to_bytes()) as (contact, stub):
        try:
            report_progress("fetching the genesis")
            genesis, parts = await fetch_genesis(stub, invitation.mesh_id)
            accept(genesis)
            require_same_mesh(directory, genesis)
            await asyncio.to_thread(check, genesis)
            await is_history_known([(contact, address)], genesis, invitation, proxy)
            certifier = CertificateCache(genesis)
            others = await acquaintances(stub, genesis.mesh_id)
            # The address at which the contact was reached overrides the one that it reports.
            known = {each.node_id: each.join_address for each in others} | {contact: address}
            async with open_holders(known, invitation.to_bytes(), proxy) as holders:
                checkpoints = directory / "checkpoints"
                tokenizer = await fetch_files(
                    genesis, parts, holders, checkpoints, with_anchor=not follows
                )
                report_progress("looking for the newest checkpoint")
                part = await fetch_newest(holders, genesis, certifier, checkpoints)
            if part is not None and (described := part.description()) is not None:
                require_same_history(certifier.epochs(described), invitation)
        except transfers.FetchFailed as error:
            if isinstance(error, transfers.NotInvited) and error.reason in REFUSALS:
                raise refusal_error(error.reason) from None
            why = f"cannot download the mesh's files from {address}: {error}"
            raise DownloadError(why, await acquaintances(stub, invitation.mesh_id)) from None
        except (PeerError, GossipError, ConsensusError) as error:
            raise UserError(f"{address} sent invalid data: {error}") from None
    anchor = None if follows else parts.anchor
    return FetchedMesh(genesis, anchor, tokenizer, certifier, others, known, part)


def write_mesh(directory: Path, fetched: FetchedMesh) -> None:
    """Write what was fetched, and remove what an interrupted attempt left behind."""
    genesis, checkpoints = fetched.genesis, directory / "checkpoints"
    if fetched.anchor is not None:
        (directory / "genesis").mkdir(parents=True, exist_ok=True)
        anchor = read_chunks(checkpoints, fetched.anchor)
        write_durably(directory / "genesis" / "anchor.bin", anchor)
    write_genesis(directory / "genesis", genesis, None, fetched.tokenizer)
    if fetched.part is not None:
        writer = CheckpointWriter(checkpoints, genesis, fetched.tokenizer, fetched.certifier)
        writer.write_fetched(fetched.part)
    for leftover in (*checkpoints.glob(".*.part"), *checkpoints.glob(".*.new")):
        shutil.rmtree(leftover, ignore_errors=True)


@asynccontextmanager
async def connected(
    address: str, contact: bytes | None, proxy: Proxy | None, invitation: bytes = b""
) -> AsyncIterator[tuple[bytes, Stub]]:
    """Yield the contact's id and a client of its join port; raises UserError, UnreachableError."""
    if contact is None:
        contact = await _probe(address, proxy)
        log.warning("join.trusting-first-use", address=address, id=contact.hex())
    elif proxy is not None:
        # A channel would repeat a wrong password many times, which can lock the user's account.
        await _probe(address, proxy)
    async with open_channel(address, contact, None, proxy=proxy) as channel:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await channel.channel_ready()
        except TimeoutError:
            raise await _diagnose(address, contact, proxy) from None
        yield contact, transfers.invited_stub(channel, invitation)


async def _probe(address: str, proxy: Proxy | None) -> bytes:
    if proxy is None:
        return await asyncio.to_thread(who_answers, address, CONNECT_TIMEOUT_S)
    return await who_answers_through(proxy, address, CONNECT_TIMEOUT_S)


async def _diagnose(address: str, contact: bytes, proxy: Proxy | None) -> UserError:
    """Diagnose a failed connection: no response, or a different node."""
    try:
        found = await _probe(address, proxy)
    except UnreachableError as error:
        return error
    if found == contact:
        return BusyError(
            f"the node at {address} is running, but no connection was established within "
            f"{CONNECT_TIMEOUT_S:g} s; it may be busy, or its clock may differ from this machine's"
        )
    return UserError(
        f"the node at {address} has the ID {short(found)}, not {short(contact)}; check the "
        "address, or pass that member's ID with --trust-id"
    )


async def acquaintances(stub: Stub, mesh_id: bytes) -> list[Contact]:
    """Return the contact and the members it is connected to, including later joiners.

    The contact may list anyone, because everything that they send is verified.
    """
    try:
        contacts = await transfers.fetch_contacts(stub, mesh_id)
    except (transfers.FetchFailed, PeerError) as error:
        log.info("join.members-unknown", why=str(error))
        return []
    return [each for each in contacts if is_sound(each)]


def is_sound(contact: Contact) -> bool:
    """Return whether an untrusted contact's addresses are safe to write to node.toml."""
    return is_sound_address(contact.address) and is_sound_address(contact.join_address)


@asynccontextmanager
async def open_holders(
    known: Mapping[bytes, str], invitation: bytes, proxy: Proxy | None = None
) -> AsyncIterator[Holders]:
    """Yield clients for all members whose join port is known."""
    channels = {
        short(peer): open_channel(each, peer, None, proxy=proxy) for peer, each in known.items()
    }
    try:
        yield {name: transfers.invited_stub(each, invitation) for name, each in channels.items()}
    finally:
        for channel in channels.values():
            await channel.close()


async def fetch_newest(
    holders: Holders, genesis: Genesis, certifier: CertificateCache, directory: Path
) -> ChunkDirectory | None:
    """Fetch the newest checkpoint in chunks; None if the local one is already as recent."""
    return await fetch_checkpoint(
        mesh_id=genesis.mesh_id,
        holders=holders,
        certify=certifier.check,
        directory=directory,
        anchor_bytes=4 * genesis.schema.layout.total,
        above=await asyncio.to_thread(_newest_complete, directory),
        meters=Meters(),
    )


def _newest_complete(directory: Path) -> int:
    """The height of the checkpoint that an earlier attempt completed, or 0."""
    names = [path.name for path in directory.glob("*") if path.is_dir()]
    return max((int(name) for name in names if name.isdecimal()), default=0)


def require_same_mesh(directory: Path, genesis: Genesis) -> None:
    """Raise UserError if the directory has checkpoints from an interrupted join of another mesh."""
    try:
        existing = parse_document((directory / "genesis" / "genesis.json").read_bytes())
    except OSError, PeerError:
        # Not written, or incomplete.
        return
    if existing.mesh_id != genesis.mesh_id:
        raise UserError(
            f"{directory} contains an unfinished join of mesh {existing.mesh_id.hex()}, but you "
            f"are joining mesh {genesis.mesh_id.hex()}; use a new directory"
        )
