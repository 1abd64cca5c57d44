"""The limit on a node's open files, which include its connections."""

import resource
from contextlib import suppress

# Enough for the connections that the servers accept, and for the node's own. macOS allows no more.
OPEN_FILES = 10_240


def attainable_limit() -> int:
    """Return the limit that `raise_limit` sets."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    soft, hard = (OPEN_FILES if each == resource.RLIM_INFINITY else each for each in limits)
    return max(soft, min(hard, OPEN_FILES))


def raise_limit() -> None:
    """Raise the soft limit, whose usual default of 1,024 is too low for a large mesh."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY:
        # Some sandboxes forbid the call, and small meshes do not need it.
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (attainable_limit(), hard))
