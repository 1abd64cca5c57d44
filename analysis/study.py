"""What all sites know while they run an analysis."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from shoal.analysis.request import Limits, Request


@dataclass(frozen=True)
class Study:
    """The request, the sites and their common limits, and the warnings so far."""

    request: Request
    sites: Sequence[str]
    limits: Limits
    warnings: list[str] = field(default_factory=list)

    def names(self, flags: Iterable[object]) -> str:
        """Return the names of the sites whose flags are set, for a message."""
        return ", ".join(name for name, flag in zip(self.sites, flags, strict=True) if flag)
