"""Which checkpoints a node keeps: pure decisions from the settings and the members.

Every node keeps the newest ones, since joining nodes fetch them. Of the older ones, multiples of
keep_every are archived, each by the r members that rank first for it (gossip/chunks/placement.py).
"""

from collections.abc import Collection
from dataclasses import dataclass

from shoal.gossip.chunks.placement import ranking

_DOMAIN = b"SHOAL-ARCHIVE\x01"
# With `recipe.thins_checkpoints`, this many checkpoints hold as much training as a usual one.
THINNING = 16


@dataclass(frozen=True, slots=True)
class Retention:
    """The retention policy; all members should use the same, except for `pinned`.

    keep_whole: newest checkpoints that everybody keeps; keep_every: older heights that are
    multiples of it are archived; archived_max: the maximum number of those; pinned: heights that
    this node archives in any case; restore_bytes: the disk space for the checkpoints of a run with
    an end, which members may also choose differently.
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
        """The lowest height that everybody keeps once `newest` is committed."""
        return max(1, newest - self.keep_whole + 1)

    def archived(self, newest: int) -> list[int]:
        """The heights that are archived once `newest` is committed, ascending."""
        below = self.whole_from(newest)
        pinned = (height for height in self.pinned if 0 < height < below)
        return sorted({*self.shared(newest), *pinned})

    def keeps(self, height: int, newest: int) -> bool:
        """Whether a height is kept or archived once `newest` is committed."""
        return height >= self.whole_from(newest) or height in self.archived(newest)

    def shared(self, newest: int) -> list[int]:
        """The heights that all members keep together, ascending: excludes those pinned here."""
        last = (self.whole_from(newest) - 1) // self.keep_every * self.keep_every
        return sorted(range(last, 0, -self.keep_every)[: self.archived_max])


def keepers(height: int, members: Collection[bytes]) -> list[bytes]:
    """All members, in the order in which they are responsible for a checkpoint."""
    return ranking(_DOMAIN + height.to_bytes(8, "big"), members)


def outranking(me: bytes, height: int, members: Collection[bytes]) -> list[bytes]:
    """The members that come before this one for a checkpoint; all of them if it is no member.

    A node deletes its copy only when r of these confirm theirs. So the r best-ranked holders never
    do, however many members check each other at the same time and however the members change.
    """
    ranked = keepers(height, members)
    return ranked[: ranked.index(me)] if me in ranked else ranked
