"""Short, synchronous rounds with small batches until a run's first checkpoint.

At the start of fine-tuning, gradients are large and change quickly. Long rounds and late deltas
then overshoot, and the number of steps limits progress more than their noise does. A warm-up round
therefore splits one usual batch into several steps. The warm-up also has a learning rate cycle of
its own (node/settings/run_length.py), so that the first checkpoint is already a useful model.

The warm-up ends with a checkpoint, so that no cut has the last deltas of some members at another
batch size than the others', which would distort their weights (weighting/batch_sizes.py).
"""

from dataclasses import replace

from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.gossip.rule.short_rounds import shortened

WARMUP_ROUNDS = 20
# Without late deltas, the outer learning rate can be high from the start.
WARMUP_ALPHA = 2.0
# The warm-up's deltas set the next clipping radii, which would be too small after single steps.
STEPS_MIN, STEPS_MAX = 2, 4


def warmup_steps(batch: int, least: int) -> int:
    """Return the default of `warmup_local_steps`, given the usual and the smallest batch size."""
    return min(max(batch // least, STEPS_MIN), STEPS_MAX)


def is_warming_up(mesh: MeshParameters, *, tokens: int, members: int) -> bool:
    """Whether the rounds after a checkpoint with these tokens and members belong to the warm-up."""
    return bool(mesh.warmup_local_steps) and not tokens and members > 1


def warmup_parameters(mesh: MeshParameters) -> MeshParameters:
    """Return the parameters that apply during the warm-up."""
    return replace(shortened(mesh, mesh.warmup_local_steps), rounds_per_checkpoint=WARMUP_ROUNDS)


def warmup_batch(mesh: MeshParameters, batch: int, least: int) -> int:
    """Return the batch size during the warm-up, given the usual and the smallest one."""
    return max(batch // mesh.warmup_local_steps, min(batch, least))
