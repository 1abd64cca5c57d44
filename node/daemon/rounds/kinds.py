"""Chooses the round loop of a mesh."""

from shoal.node.daemon.rounds.exact_loop import ExactLoop
from shoal.node.daemon.rounds.loop import RoundLoop
from shoal.node.daemon.rounds.open_loops import LockstepLoop, OpenLoop, SummedLoop
from shoal.node.storage.genesis import Genesis


def loop_of(genesis: Genesis) -> type[RoundLoop]:
    """Return the class for this mesh's kind of round."""
    if genesis.recipe.is_exact:
        return ExactLoop
    if genesis.is_full_batch:
        return LockstepLoop
    return SummedLoop if genesis.is_secure else OpenLoop
