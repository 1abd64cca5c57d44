"""Parse a bandwidth budget: bytes per parameter per round, or the speed of a link.

A speed is converted using the time that a round's steps take on this machine:

    budget = LINK_SHARE * speed / 8 * (steps * seconds per step) / parameters

Here `steps` is the length of a round, or USUAL_STEPS if that will be derived from the budget.
"""

import re
from collections.abc import Mapping
from dataclasses import replace

from shoal.aggregation.rules.mesh_parameters import USUAL_STEPS, MeshParameters
from shoal.aggregation.sliced.scale import word_bits
from shoal.aggregation.sums.messages import GROUP_MAX
from shoal.aggregation.sums.ring import packed_bytes, width_for
from shoal.aggregation.weighting.density import LEVELS, budget_for
from shoal.node.common.errors import UserError

# Use half of a link: votes, checkpoints and other traffic need the rest, and a node could never
# catch up after a burst that takes longer than a round.
LINK_SHARE = 0.5
_SPEED = re.compile(r"(\d{1,9}(?:\.\d{1,9})?) ?([kMG])bit(?:/s)?")
_BITS = {"k": 1e3, "M": 1e6, "G": 1e9}
# One Muon step makes as much progress as 1.3 to 1.4 AdamW steps, measured in three systems
# (docs/design/training.md).
MUON_WORTH = 1.4


def link_speed(text: str | None) -> float:
    """Return the bytes per second that a budget such as "20Mbit" names; 0 for any other."""
    speed = _SPEED.fullmatch((text or "").strip())
    return float(speed[1]) * _BITS[speed[2]] / 8 if speed else 0.0


def with_budget(
    mesh: MeshParameters, text: str, members: int, values: int, step_seconds: Mapping[float, float]
) -> MeshParameters:
    """Return `mesh` with the budget in `text`: "0.06", or each member's uplink, as in "20Mbit".

    A link speed needs the `values` of a delta and the duration of a step by `muon_scale`. If that
    includes 0, Muon is used only if it is worth its extra time. Raises UserError.
    """
    if speed := link_speed(text):
        if step_seconds[mesh.muon_scale] > MUON_WORTH * step_seconds.get(0.0, float("inf")):
            mesh = replace(mesh, muon_scale=0.0)
        seconds = (mesh.local_steps or USUAL_STEPS) * step_seconds[mesh.muon_scale]
        budget = LINK_SHARE * speed * seconds / values
    else:
        budget = _number(text)
    after = replace(mesh, budget=budget)
    minimum, rounds = budget_for(LEVELS[0][0], members), after.worked_out(members)
    if rounds.budget < minimum:
        longer = "raise mesh.local_steps or " if mesh.local_steps else ""
        raise UserError(
            f"--budget {text} is too small: it allows {rounds.budget:.2g} bytes per parameter in a "
            f"round of {rounds.local_steps} steps. A mesh of {members} members needs at least "
            f"{minimum:.2g} bytes per parameter; {longer}use a smaller model"
        )
    if problems := after.problems():
        raise UserError(f"--budget {text}: {problems[0]}")
    return after


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise UserError(
            f"--budget {text}: expected bytes per parameter per round, such as 0.06, or each "
            "member's upload speed, such as 20Mbit"
        ) from None


def describe_sparse(mesh: MeshParameters, members: int, parameters: int) -> str:
    """Describe what members send under a budget."""
    rounds = mesh.worked_out(members)
    kept = rounds.kept_per_chunk(members)
    sent = parameters * budget_for(kept, members)
    return (
        f"{kept} of every 4096 values are sent every {_steps(rounds)}; each of {members} "
        f"members sends about {sent / 1e6:.2g} MB per round"
        + (
            "; a short run with several members uses shorter rounds"
            if mesh.short_rate_share
            else ""
        )
        + ("" if mesh.muon_scale else "; all parameters use AdamW")
    )


def describe_dense(mesh: MeshParameters, members: int, parameters: int) -> str:
    """Describe what members send with secure aggregation."""
    values = packed_bytes(parameters, width_for(min(members, GROUP_MAX)))
    may_shorten = mesh.short_rounds and not mesh.local_steps
    often = ", or more often if there are no more labels than members" if may_shorten else ""
    return (
        f"dense updates are sent every {_steps(mesh.worked_out(members))}{often}; each of "
        f"{members} members sends about {values / 1e6:.2g} MB per round"
    )


def describe_exact(mesh: MeshParameters, members: int, parameters: int, *, bits: int) -> str:
    """Describe what members send in exact rounds."""
    return (
        f"a dense update of {parameters * bits / 8e6:.2g} MB is sent every "
        f"{_steps(mesh.worked_out(members))}, to each of the other members"
    )


def describe_sliced(mesh: MeshParameters, members: int, parameters: int, *, bits: int) -> str:
    """Describe what members send in sliced rounds: their update, and their slice of the sum."""
    return (
        f"a member sends up to {2 * parameters * word_bits(bits, members) / 8e6:.3g} MB every "
        f"{_steps(mesh.worked_out(members))}, however many members there are"
    )


def _steps(mesh: MeshParameters) -> str:
    return f"{mesh.local_steps} steps" if mesh.local_steps > 1 else "step"
