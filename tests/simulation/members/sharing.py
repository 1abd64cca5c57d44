"""Computes pure functions once for all members, so that a thousand of them fit into one process.

The real code still runs once on each distinct input. Every member keeps its own state, takes its
own decisions and adds each delta to its own anchor.
"""

from contextlib import ExitStack, contextmanager
from functools import cache, lru_cache
from unittest.mock import patch

from shoal.aggregation.rules import clear
from shoal.gossip.conditions import Conditions
from shoal.gossip.delta import Delta
from shoal.node.identity import identity
from tests.simulation.decoded import shared_decoding


def _weigh_once(weigh):
    known = {}

    def remembered(delta, base, schema, sparse=None):
        conditions, header = base.conditions(delta.header.height), delta.header
        found = known.get(header.id)
        if found is None or (found[0] is not conditions and found[0] != conditions):
            found = known[header.id] = conditions, weigh(delta, base, schema, sparse)
        return found[1]

    return remembered


@contextmanager
def shared_results():
    """While this is open, all members in this process share the results."""
    remembering = (
        (identity, "crypto_sign_open", lru_cache(1 << 16)),
        (clear, "weigh", _weigh_once),
        (clear, "max_frame_bytes", cache),
        (Delta, "from_bytes", cache),
        (Conditions, "from_bytes", cache),
    )
    with shared_decoding(), ExitStack() as stack:
        for owner, name, remember in remembering:
            stack.enter_context(patch.object(owner, name, remember(getattr(owner, name))))
        yield
