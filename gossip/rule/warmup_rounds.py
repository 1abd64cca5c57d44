"""Short, synchronous rounds with half batches until a run's first checkpoint.

At the start of fine-tuning, gradients are large and change quickly. Local steps and late deltas
then overshoot, and the number of steps limits progress more than their noise does. Later rounds
can be long and asynchronous.

The warm-up ends with a checkpoint, so that no cut has the last deltas of some members at half the
batch size of the others', which would distort their weights (weighting/batch_sizes.py).

Source: post-local SGD (Lin et al., 2020, arXiv:1808.07217).
"""

from dataclasses import replace

from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.gossip.rule.short_rounds import shortened
from shoal.gossip.weighting.delta_terms import DeltaTerms

# The default of `warmup_local_steps` for the tasks that use it.
WARMUP_LOCAL_STEPS = 2
BATCH_DIVISOR = 2


def is_warming_up(mesh: MeshParameters, terms: DeltaTerms) -> bool:
    """Whether the rounds after the checkpoint with these terms belong to the warm-up."""
    return bool(mesh.warmup_local_steps) and not terms.tokens and len(terms.members) > 1


def warmup_parameters(mesh: MeshParameters) -> MeshParameters:
    """Return the parameters of the warm-up, with the usual number of examples per checkpoint."""
    short = shortened(mesh, min(mesh.warmup_local_steps, mesh.local_steps))
    return replace(short, rounds_per_checkpoint=BATCH_DIVISOR * short.rounds_per_checkpoint)


def warmup_batch(batch: int, least: int) -> int:
    """Return the batch size during the warm-up, given the usual and the task's smallest one."""
    return max(batch // BATCH_DIVISOR, min(batch, least))
