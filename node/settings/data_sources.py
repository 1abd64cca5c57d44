"""Where a node's training data, its token cache and its privacy record are on this machine."""

import os
from pathlib import Path

from shoal.node.settings.hub import PREFIX
from shoal.node.settings.node_settings import PolicySettings, TrainSettings


def absolute_source(data: str) -> str:
    """Make a path absolute; other sources are returned unchanged."""
    return data if data.startswith(("builtin", PREFIX)) else str(Path(data).resolve())


def token_cache(train: TrainSettings, directory: Path) -> Path:
    """Return the directory for tokens that do not fit into memory.

    By default one that all nodes of this user share; `directory` where that is not writable, as in
    a container or a service that may only write to its own directory.
    """
    if train.token_cache:
        return Path(train.token_cache)
    return _user_directory("XDG_CACHE_HOME", "~/.cache", "tokens") or directory / "tokens"


def budget_directory(policy: PolicySettings) -> Path | None:
    """Return where this user's nodes record their spent privacy budgets, if anywhere."""
    if policy.budget_directory:
        return Path(policy.budget_directory)
    return _user_directory("XDG_STATE_HOME", "~/.local/state", "privacy")


def _user_directory(variable: str, default: str, name: str) -> Path | None:
    """Return a directory that all nodes of this user share, or None if it is not writable."""
    parent = Path(os.environ.get(variable) or os.path.expanduser(default))
    place = parent / "shoal" / name
    existing = next(each for each in (place, *place.parents) if each.exists())
    is_writable = existing.is_dir() and os.access(existing, os.W_OK | os.X_OK)
    return place if parent.is_absolute() and is_writable else None
