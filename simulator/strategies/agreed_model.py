"""An agreed model for strategies whose replicas never become equal: the median of snapshots.

Members that only mix with their neighbours have no common model to commit as a checkpoint. So
every E rounds each member rounds its own to fixed point, and k = ceil(2n/3) of these snapshots
count. With A_j their integers,

    A[p] = median over j of A_j[p]        for even k half the sum of the middle two, rounded down

which is the same for every node with the same snapshots, in any order. All members continue from
A.

The k snapshots are the first to be found in rendezvous order, whose seed is the last agreed root,
so that nobody can choose them. In a mesh of more than COMMITTEE_SIZE members only the first
COMMITTEE_SIZE in that order take part, so the cost does not grow with n.

Why the median: at most f = floor((n - 1) / 3) members are Byzantine, and k > 2 f, so at each
position more than half of the integers are honest and the median lies between two honest ones,
whatever the attackers send. A trimmed mean that drops f values at either end is the same rule,
since one or two are left. The medoid is a single member's model and loses the benefit of averaging,
and a mean of the models near it can be shifted by attackers that stay just close enough. Snapshots
are dense, so unlike in delta-log a coordinate-wise rule works.

Source: coordinate-wise median and trimmed mean, Yin et al., 2018, arXiv:1803.01498.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

import torch

from shoal.gossip.anchor import Anchor
from shoal.gossip.chunks.placement import ranking
from shoal.gossip.delta import BLOB_OVERHEAD_BYTES
from shoal.gossip.errors import GossipError
from shoal.gossip.schema import ModelSchema

DOMAIN = b"SHOAL-SNAPSHOT\x01"
# Equal to the largest number of validators.
COMMITTEE_SIZE = 31
# Positions whose median is computed at a time, so that memory does not grow with k times P.
PIECE = 1 << 16


@dataclass(frozen=True, slots=True, eq=False)
class Snapshot:
    """One member's model at the end of an epoch."""

    sender: bytes
    model: Anchor

    @property
    def size_bytes(self) -> int:
        """Four bytes a parameter, header and signature."""
        return BLOB_OVERHEAD_BYTES + 4 * self.model.values.numel()


def take_snapshot(me: bytes, schema: ModelSchema, weights: torch.Tensor) -> Snapshot | None:
    """Round this node's model, float32 [P]; None if it is not finite or does not fit."""
    try:
        return Snapshot(me, Anchor.from_weights(schema, weights))
    except ValueError:
        return None


def committee(members: Collection[bytes], seed: bytes) -> list[bytes]:
    """The members whose snapshots may count, in order of precedence."""
    return ranking(DOMAIN + seed, members)[:COMMITTEE_SIZE]


def needed(members: int) -> int:
    """k: the number of snapshots that count in a committee of this size."""
    return -(-2 * members // 3)


def choose(
    snapshots: Iterable[Snapshot], members: Collection[bytes], seed: bytes, schema: ModelSchema
) -> list[Snapshot]:
    """The snapshots that count, given at most one from each sender, in any order.

    Snapshots of another schema or beyond an anchor's range are ignored. Raises
    GossipError("too-few-snapshots").
    """
    order = committee(members, seed)
    valid = {
        snapshot.sender: snapshot
        for snapshot in snapshots
        if snapshot.model.schema.digest == schema.digest and not snapshot.model.out_of_range()
    }
    found = [valid[member] for member in order if member in valid]
    if len(found) < needed(len(order)):
        raise GossipError("too-few-snapshots", f"{len(found)} of {needed(len(order))}")
    return found[: needed(len(order))]


def median_model(chosen: Sequence[Snapshot]) -> Anchor:
    """Return the median A, with the same bits for any order of the snapshots."""
    models = [snapshot.model for snapshot in chosen]
    values = torch.empty_like(models[0].values)
    for start in range(0, values.numel(), PIECE):
        piece = torch.stack([model.values[start : start + PIECE] for model in models])
        ordered = piece.sort(dim=0).values.to(torch.int64)
        middle = ordered[(len(models) - 1) // 2] + ordered[len(models) // 2]
        values[start : start + PIECE] = middle >> 1
    return Anchor(models[0].schema, values)
