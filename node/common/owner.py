"""What keeps the machine's other accounts out of a node: its directory's mode, and tokens."""

import os
import secrets
import stat
from contextlib import suppress
from pathlib import Path

from shoal.node.common.atomic_files import write_durably

TOKEN_NAME = "inspect.token"
_OTHERS = stat.S_IRWXG | stat.S_IRWXO


def make_private(directory: Path) -> None:
    """Create a directory that only its owner can enter, or close one if possible."""
    directory.mkdir(0o700, parents=True, exist_ok=True)
    mode = stat.S_IMODE(directory.stat().st_mode)
    # A sticky directory, such as /tmp, belongs to everyone, even if root could close it.
    if mode & _OTHERS and not mode & stat.S_ISVTX:
        # A mounted volume may have another owner, or no modes at all.
        with suppress(OSError):
            directory.chmod(mode & ~_OTHERS)


def mode_warnings(directory: Path) -> list[str]:
    """Return a warning if other accounts can enter a node directory."""
    with suppress(OSError):
        if directory.stat().st_mode & _OTHERS:
            return [
                f"other accounts can read {directory}; run `chmod 700` on it as its owner, or move "
                "the node into a directory of its own"
            ]
    return []


def new_token() -> str:
    """Return a secret for a URL or a header."""
    return secrets.token_hex(24)


def is_token(given: str | bytes, token: str) -> bool:
    """Whether a caller knows a secret. The time that this takes reveals nothing about it."""
    return bool(token) and secrets.compare_digest(os.fsencode(given), token.encode())


def renew_token(directory: Path) -> str:
    """Store and return the token of a node's inspection port.

    It lasts for one process, since any account can take the port of a stopped node, and would then
    receive the token from the owner's next command.
    """
    write_durably(directory / TOKEN_NAME, (token := new_token()).encode(), private=True)
    return token


def read_token(directory: Path) -> str:
    """Return what `renew_token` has stored, or "" if this account cannot read it."""
    try:
        token = (directory / TOKEN_NAME).read_text("ascii").strip()
    except OSError, ValueError:
        return ""
    return token if token.isalnum() else ""
