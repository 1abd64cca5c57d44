"""Verify checkpoints before they are loaded. Every reader of a checkpoint calls `prove`."""

from collections.abc import Sequence
from pathlib import Path

from shoal.node.common.progress import ProgressCallback, report_progress
from shoal.node.storage.checkpoint_dirs import CERTIFICATE, is_checkpoint, node_of_checkpoint
from shoal.node.storage.enclosing_node import GENESIS
from shoal.node.verify.formats import Refused
from shoal.node.verify.verify import Proof, trusted_mesh, verify_checkpoint


def prove(
    parts: Sequence[Path], trust: bytes | None, tell: ProgressCallback = lambda what, done, of: None
) -> list[Proof]:
    """Verify checkpoints of one mesh; raises Refused.

    The mesh is `trust`, or else that of the node that has the first checkpoint, or else the first
    checkpoint's own.
    """
    if trust is None and (node := node_of_checkpoint(parts[0])):
        trust = trusted_mesh(str(node / GENESIS))
    proofs: list[Proof] = []
    for part in parts:
        try:
            if is_checkpoint(part) and not (part / CERTIFICATE).exists():
                raise Refused("missing-file", f"{CERTIFICATE!r} is missing")
            proofs.append(verify_checkpoint(part, trust, deltas=False, tell=tell))
        except Refused as refusal:
            raise refusal.of(part, "use another checkpoint, or another member's copy") from None
        trust = proofs[0].mesh_id
    return proofs


def require_intact(model: Path) -> None:
    """Verify a model's directory if it is a checkpoint. Other models have no certificate."""
    if is_checkpoint(model):
        prove([model], None, report_progress)
