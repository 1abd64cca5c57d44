"""How a node goes on whose key is lost or must not vote again: the end of an error."""

from pathlib import Path

from shoal.node.common.errors import UserError
from shoal.node.identity.identity import Identity, short
from shoal.node.identity.key_backup import KEY_NAME
from shoal.node.storage.checkpoint_dirs import checkpoint_directories


def new_key(directory: Path) -> str:
    """The way back of a node whose key can no longer vote safely."""
    try:
        who = short(Identity.load(directory / KEY_NAME).node_id)
    except UserError:
        who = "ID"
    return (
        f"this key can no longer vote safely: replace it with `shoal replace DIR {who}` on a "
        "member, and `shoal join --token LINE --dir NEW` here, with the line that it prints. If "
        f"this was the only voter, found a new mesh: {new_mesh(directory)}"
    )


def new_mesh(directory: Path) -> str:
    """The command that founds another mesh with what this one has learned."""
    found = checkpoint_directories(directory)
    model = f" --model {found[max(found)]}" if found else ""
    return f"shoal init NEW --nodes 1{model}"
