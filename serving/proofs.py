"""Verify several checkpoints of one mesh."""

from collections.abc import Sequence
from pathlib import Path

from shoal.node.common.progress import ProgressCallback
from shoal.node.verify.verify import Proof, verify_checkpoint


def prove(
    parts: Sequence[Path], trust: bytes | None, tell: ProgressCallback = lambda what, done, of: None
) -> list[Proof]:
    """Verify checkpoints, all of the mesh `trust`, or else of the first one's mesh."""
    proofs: list[Proof] = []
    for part in parts:
        mesh_id = proofs[0].mesh_id if proofs else trust
        proofs.append(verify_checkpoint(part, mesh_id, deltas=False, tell=tell))
    return proofs
