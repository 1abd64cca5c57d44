"""Recovery instructions for error messages about a key that is lost or must not vote again."""

from pathlib import Path

from shoal.node.common.errors import UserError
from shoal.node.identity.identity import Identity, short
from shoal.node.identity.key_backup import KEY_NAME
from shoal.node.storage.checkpoint_heights import checkpoint_directories


def new_key(directory: Path) -> str:
    """Instructions for a node whose key can no longer vote safely."""
    try:
        who = short(Identity.load(directory / KEY_NAME).node_id)
    except UserError:
        who = "ID"
    return (
        f"this key can no longer vote safely. To replace it, run `shoal replace DIR {who}` on "
        "another member, then run `shoal join --token TOKEN --dir NEW` here with the invitation "
        "that it prints. If this was the only validator, create a new mesh: "
        f"{new_mesh(directory)}"
    )


def new_mesh(directory: Path) -> str:
    """The command that creates a new mesh from this one's newest checkpoint."""
    found = checkpoint_directories(directory)
    model = f" --model {found[max(found)]}" if found else ""
    return f"shoal init NEW --nodes 1{model}"
