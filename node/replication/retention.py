"""Which pieces of old checkpoints a node keeps: a pure plan from the members and its disk.

Every node keeps the newest checkpoints complete, since joining nodes fetch them. Of the older ones,
multiples of keep_every are kept in pieces: each chunk, and the log of the cut's deltas, by the r
members that rank first for it (gossip/chunks/placement.py).
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from shoal.gossip.chunks.placement import ranking

# Stands for a height's delta log instead of a chunk's address.
DELTA_LOG = b""
DELTA_LOG_DOMAIN = b"SHOAL-DELTA-LOG\x01"


class Piece(NamedTuple):
    """The unit of placement: a chunk by its address, or a height's delta log (DELTA_LOG)."""

    height: int
    address: bytes

    @property
    def key(self) -> bytes:
        """The key for placement. Equal chunks of two heights are kept by the same members."""
        return self.address or DELTA_LOG_DOMAIN + self.height.to_bytes(8, "big")


@dataclass(frozen=True, slots=True)
class Retention:
    """The retention policy; all members should use the same, except for `pinned`.

    keep_whole: newest checkpoints kept complete; keep_every: older heights that are multiples of it
    are kept in pieces; archived_max: the maximum number of those; pinned: heights of which this
    node keeps every piece, in addition to `archived_max`; restore_bytes: the disk space for the
    complete checkpoints of a run with an end, which members may also choose differently.
    """

    keep_whole: int = 2
    keep_every: int = 10
    archived_max: int = 16
    pinned: frozenset[int] = frozenset()
    restore_bytes: int = 0

    @property
    def common(self) -> str:
        """What must be the same on all nodes, as node.toml has it."""
        names = ("keep_whole", "keep_every", "archived_max")
        return ", ".join(f"{name} = {getattr(self, name)}" for name in names)

    def whole_from(self, newest: int) -> int:
        """The lowest height that is kept complete once `newest` is committed."""
        return max(1, newest - self.keep_whole + 1)

    def archived(self, newest: int) -> list[int]:
        """The heights kept in pieces once `newest` is committed, ascending."""
        below = self.whole_from(newest)
        pinned = (height for height in self.pinned if 0 < height < below)
        return sorted({*self.shared(newest), *pinned})

    def keeps(self, height: int, newest: int) -> bool:
        """Whether a height is kept, complete or in pieces, once `newest` is committed."""
        return height >= self.whole_from(newest) or height in self.archived(newest)

    def shared(self, newest: int) -> list[int]:
        """The heights that all members keep together, ascending: excludes those pinned here."""
        last = (self.whole_from(newest) - 1) // self.keep_every * self.keep_every
        return sorted(range(last, 0, -self.keep_every)[: self.archived_max])


@dataclass(frozen=True, slots=True)
class RetentionPlan:
    """What to do with the pieces of old heights.

    keep: is here and stays; drop: is here and can be deleted, since its height is not retained;
    want: should be here but is missing; hand_over: is here but belongs elsewhere, with the members
    that rank above this one for it, best first: it can be deleted once `handed_over` is true.
    """

    keep: frozenset[Piece]
    drop: frozenset[Piece]
    want: frozenset[Piece]
    hand_over: Mapping[Piece, tuple[bytes, ...]]


def plan_holdings(
    me: bytes,
    members: Collection[bytes],
    r: int,
    heights: Collection[int],
    manifests: Mapping[int, Sequence[bytes]],
    held: Collection[Piece],
    pinned: Collection[int] = (),
) -> RetentionPlan:
    """Classify every piece that is here or belongs to a retained height.

    members: the ids in the ledger; r: copies of each piece; heights: those retained in pieces;
    manifests: the chunk addresses of the known ones; held: the pieces on this disk; pinned: heights
    of which this node keeps everything.
    """
    here = frozenset(held)
    retained = frozenset(heights)
    everything = {
        Piece(height, address)
        for height in retained & manifests.keys()
        for address in (*manifests[height], DELTA_LOG)
    }
    keep: set[Piece] = set()
    want: set[Piece] = set()
    hand_over: dict[Piece, tuple[bytes, ...]] = {}
    for piece in everything | {piece for piece in here if piece.height in retained}:
        ranked = ranking(piece.key, members)
        above = tuple(ranked[: ranked.index(me)] if me in ranked else ranked)
        mine = piece.height in pinned or (me in ranked and len(above) < r)
        if mine:
            (keep if piece in here else want).add(piece)
        elif piece in here:
            hand_over[piece] = above
    drop = frozenset(piece for piece in here if piece.height not in retained)
    return RetentionPlan(frozenset(keep), drop, frozenset(want), hand_over)


def handed_over(above: Sequence[bytes], confirmed: Collection[bytes], r: int) -> bool:
    """Whether a piece can be deleted: r members that rank above confirm that they hold it.

    Only higher-ranked members count, so the r best-ranked holders never delete a piece, however
    many members check each other at the same time and however the list of members changes.
    """
    return len(set(above) & set(confirmed)) >= r
