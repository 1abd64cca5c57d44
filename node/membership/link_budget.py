"""Parse a bandwidth budget: bytes per parameter per round, or the speed of a link.

A speed is converted using the time that a round's steps take on this machine:

    budget = LINK_SHARE * speed / 8 * (steps * seconds per step) / parameters

Here `steps` is the length of a round, or USUAL_STEPS if that will be derived from the budget.
"""

import re
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace

import torch

from shoal.gossip.masking.messages import GROUP_MAX
from shoal.gossip.masking.ring import packed_bytes, width_for
from shoal.gossip.rule.mesh_parameters import USUAL_STEPS, MeshParameters
from shoal.gossip.schema import ModelSchema
from shoal.gossip.weighting.density import LEVELS, budget_for
from shoal.node.common.errors import UserError
from shoal.node.common.progress import report_progress
from shoal.node.membership.create_mesh import Start
from shoal.node.settings.node_settings import TrainSettings
from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import Corpus
from shoal.training.lm.corpus_activations import remembering
from shoal.training.lm.lower_layers import LowerLayers
from shoal.training.optim.local_steps import LocalTrainer, Schedule

# Use half of a link: votes, checkpoints and other traffic need the rest, and a node could never
# catch up after a burst that takes longer than a round.
LINK_SHARE = 0.5
WARM_STEPS = 2
TIMED_STEPS = 5
_SPEED = re.compile(r"(\d{1,9}(?:\.\d{1,9})?) ?([kMG])bit(?:/s)?")
_BITS = {"k": 1e3, "M": 1e6, "G": 1e9}


# One Muon step makes as much progress as 1.3 to 1.4 AdamW steps, measured in three systems
# (docs/adr/0031).
MUON_WORTH = 1.4


@dataclass(frozen=True, slots=True)
class Work:
    """Measurements of a round on this machine."""

    parameters: int
    step_seconds: float


def with_budget(
    mesh: MeshParameters,
    text: str,
    members: int,
    measure: Callable[[float], Work],
    *,
    choose_optimiser: bool = False,
) -> MeshParameters:
    """Return `mesh` with the budget in `text`: "0.06", or each member's uplink, as in "20Mbit".

    `measure` times training with a given muon_scale, and is called only for a link speed. With
    `choose_optimiser`, also decide whether Muon is worth its extra time. Raises UserError.
    """
    if speed := _SPEED.fullmatch(text.strip()):
        work = measure(mesh.muon_scale)
        if choose_optimiser and mesh.muon_scale:
            adamw = measure(0.0)
            if work.step_seconds > MUON_WORTH * adamw.step_seconds:
                mesh, work = replace(mesh, muon_scale=0.0), adamw
        bytes_per_second = LINK_SHARE * float(speed[1]) * _BITS[speed[2]] / 8
        seconds = (mesh.local_steps or USUAL_STEPS) * work.step_seconds
        budget = bytes_per_second * seconds / work.parameters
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


def meaning(mesh: MeshParameters, members: int, parameters: int) -> str:
    """Describe what members send under a budget."""
    rounds = mesh.worked_out(members)
    kept = rounds.kept_per_chunk(members)
    sent = parameters * budget_for(kept, members)
    return (
        f"{kept} of every 4096 values are sent every {rounds.local_steps} steps; each of {members} "
        f"members sends about {sent / 1e6:.2g} MB per round"
        + ("" if mesh.muon_scale else "; all parameters use AdamW")
    )


def meaning_masked(mesh: MeshParameters, members: int, schema: ModelSchema) -> str:
    """Describe what members send with secure aggregation."""
    values = packed_bytes(schema.layout.total, width_for(min(members, GROUP_MAX)))
    return (
        f"dense updates are sent every {mesh.local_steps} steps; each of {members} members "
        f"sends about {values / 1e6:.2g} MB per round"
    )


def measure_work(
    start: Callable[[], Start], source: str, settings: TrainSettings, muon_scale: float
) -> Work:
    """Time a few steps of this model on this machine, with the settings of a node.

    Raises UserError if the model or the data is unusable.
    """
    threads = torch.get_num_threads()
    torch.set_num_threads(settings.threads)
    try:
        report_progress("timing training steps for the budget")
        initial = start()
        model, data = initial.model(seed=0), initial.read(source)
        sequence = min(settings.sequence, model.context_length or settings.sequence)
        if isinstance(data, Corpus):
            data.require(sequence=sequence, vocabulary_size=model.vocabulary_size)
            if data.marks is not None and (lower := LowerLayers.of(model)) is not None:
                model.in_parts = True
                with suppress(OSError):
                    data = remembering(
                        data,
                        lower,
                        sequence=sequence,
                        at_once=settings.batch,
                        directory=initial.token_cache,
                    )
        trainer = LocalTrainer(
            model,
            data,
            Schedule(learning_rate=1e-4, warmup_tokens=1, schedule_tokens=2),
            batch=settings.batch,
            sequence=sequence,
            weight_decay=0.0,
            muon_scale=muon_scale,
            seed=0,
        )
        # Repeat the same batch, because real training mostly hits the activation cache too.
        for _ in range(WARM_STEPS):
            trainer.step(round=0, step=0, tokens=0)
        began = time.perf_counter()
        for _ in range(TIMED_STEPS):
            trainer.step(round=0, step=0, tokens=0)
        return Work(model.delta_size, (time.perf_counter() - began) / TIMED_STEPS)
    except TrainingError as error:
        raise UserError(str(error)) from None
    finally:
        torch.set_num_threads(threads)
