"""Where a program is in its run. Programs with arrays and with a module share this."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple


class Progress(NamedTuple):
    """What the node sends with each round's weights. `Participant` documents the fields."""

    round: int = 1
    rounds: int | None = None
    site: str = ""
    sites: Sequence[str] = ()
    restores: int = 0


class Participant(ABC):
    """What every program can ask of its mesh, whether it trains arrays or a module."""

    @abstractmethod
    def _progress(self) -> Progress:
        """Return what came with the newest weights, after waiting for the first ones."""

    @property
    def round(self) -> int:
        """The round that is being trained, counted from 1. After the end, it is the last one.

        With exact rounds it is the same at all sites. With delta-log, each site counts its own.
        """
        return self._progress().round

    @property
    def rounds(self) -> int | None:
        """The number of rounds after which the run ends, or None if it has no such limit."""
        return self._progress().rounds

    @property
    def site(self) -> str:
        """The name of this site, which is one of `sites`."""
        return self._progress().site

    @property
    def sites(self) -> list[str]:
        """The names of the sites that train, in the same order at all of them.

        Outside a job, the start of a member's ID stands in for a name that is not known yet.
        """
        return [*self._progress().sites]

    @property
    def restores(self) -> int:
        """How often the mesh has restored an earlier checkpoint."""
        return self._progress().restores
