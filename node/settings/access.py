"""Who may download a mesh's model, and who may join it. The genesis fixes both."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any, Self

from shoal.consensus.ledger.admission import Approval
from shoal.recipe.checked import checked


@dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """The [access] table of a new mesh."""

    public_model: bool = False
    """serve the model, its labels and its tokenizer to anyone who can reach a join port"""
    require_approval: bool = False
    """admit a new member only after a quorum of the validators has run `shoal admit`"""

    @classmethod
    def from_json(cls, content: Mapping[str, Any]) -> Self:
        """Parse untrusted JSON, in which each setting is optional; raises ValueError."""
        return cls(**checked("access", content, cls(), ValueError))

    def to_json(self) -> dict[str, bool]:
        """Return the JSON that `from_json` reads."""
        return asdict(self)


def is_public(access: Access | None) -> bool:
    """Whether anyone may download the model. `access` is None before genesis format 8."""
    return access is None or access.public_model


def approval_rule(access: Access | None, *, has_sums: bool) -> Approval:
    """Return which newcomers need a quorum's approval. `has_sums`: members add up secure sums."""
    if access is None:
        return Approval.NEVER
    if access.require_approval:
        return Approval.ALWAYS
    return Approval.LIMITED if has_sums else Approval.NEVER
