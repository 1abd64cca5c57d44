"""Made-up views of a mesh."""

from shoal.recipe.next_round import MeshView, next_round
from shoal.recipe.recipe import Recipe

FINE_TUNING = Recipe(fine_tunes=True)


def order_for(mesh, sizes, recipe=FINE_TUNING, *, me=0, **changes):
    """Return the order for one of the members with this much data, by default the initial ones."""
    shards = {bytes([index]): size for index, size in enumerate(sizes)}
    values = {"members": len(sizes), "initial_size": sum(sizes), "step_tokens": 8} | changes
    return next_round(recipe, MeshView(me=bytes([me]), mesh=mesh, shards=shards, **values))
