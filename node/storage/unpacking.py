"""Turn an archived checkpoint (replication/archive.py) into a complete directory again."""

from pathlib import Path

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.epochs import build_chain, split_links
from shoal.consensus.ledger.validators import STABILITY_INTERVAL
from shoal.gossip.chunks.chunks import ADDRESS_BYTES
from shoal.gossip.errors import GossipError
from shoal.node.common.errors import DamagedError, PeerError, UserError
from shoal.node.identity.identity import verify
from shoal.node.storage.certified_checkpoint import certified, check_state, write_checkpoint
from shoal.node.storage.checkpoints import CheckpointStore, read_blobs
from shoal.node.storage.genesis import load_document


def unpack(node: Path, height: int, target: Path) -> Path:
    """Write a checkpoint of a node's archive to `target`/HEIGHT, and return that directory.

    Raises UserError if this node lacks some of its chunks, and DamagedError if they are damaged.
    """
    source = node / "archive" / str(height)
    if not (source / "manifest.bin").is_file():
        raise UserError(f"{node} has no checkpoint {height}")
    genesis, tokenizer = load_document(node / "genesis")
    try:
        manifest = (source / "manifest.bin").read_bytes()
        starts = range(0, len(manifest), ADDRESS_BYTES)
        chunks = [source / "chunks" / manifest[at : at + ADDRESS_BYTES].hex() for at in starts]
        if missing := sum(not each.is_file() for each in chunks):
            raise UserError(
                f"other members hold {missing} of the {len(chunks)} chunks of checkpoint {height}; "
                f"to download them, run: shoal run {node} --set retention.pinned={height}"
            )
        operation, certificate, settled, links = (
            (source / f"{name}.bin").read_bytes()
            for name in ("operation", "certificate", "settled", "epochs")
        )
        epochs = build_chain(split_links(links), genesis.first_epoch(), STABILITY_INTERVAL, verify)
        found = certified(operation, certificate, epochs)
        if found.height != height:
            raise PeerError("checkpoint-height", f"it is checkpoint {found.height}")
        outcome = check_state(found, settled, b"".join(map(Path.read_bytes, chunks)), genesis)
        log = source / "deltas.bin"
        deltas = [*read_blobs(log, log.stat().st_size)] if log.is_file() else None
    except (OSError, ConsensusError, GossipError, PeerError) as error:
        raise DamagedError(f"the archived checkpoint {source} is damaged: {error}") from None
    store = CheckpointStore(target)
    write_checkpoint(store, found, outcome, genesis, tokenizer, epochs, deltas)
    return store.path(height)
