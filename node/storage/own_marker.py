"""Recognise a site's own version of a model wherever it has been copied, without slow imports."""

from pathlib import Path

from shoal.node.common.errors import UserError

MARKER, CARD = "own_version.json", "README.md"
NOTICE = (
    "This model was fitted to one site's own data without noise, and no mesh has certified it. It "
    "has no guarantee of differential privacy, even if the shared model has one, and it may reveal "
    "that site's records."
)


def is_own_version(model: Path) -> bool:
    """Whether a site has adapted this model to its data, or trained it alone."""
    return ((model.parent if model.is_file() else model) / MARKER).is_file()


def which_version(own: bool, alone: bool) -> str:
    """Return "own" or "alone", or "" for the shared model."""
    if own and alone:
        raise UserError("use either --own or --alone, not both")
    if own:
        return "own"
    return "alone" if alone else ""
