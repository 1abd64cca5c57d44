"""Parse a budget: bytes per parameter and round, or the speed of a link.

The speed is converted with the time that a round's steps take on this machine:

    budget = LINK_SHARE * speed / 8 * (steps * seconds per step) / parameters

with the steps of a round, or USUAL_STEPS if the number of steps will follow from the budget.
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
from shoal.training.data import Corpus
from shoal.training.errors import TrainingError
from shoal.training.local_steps import LocalTrainer, Schedule
from shoal.training.lower_layers import LowerLayers
from shoal.training.remembered_text import remembering

# Half of a link: votes, checkpoints and other traffic need room, and a node could never catch up
# after a burst that takes longer than a round.
LINK_SHARE = 0.5
WARM_STEPS = 2
TIMED_STEPS = 5
_SPEED = re.compile(r"(\d{1,9}(?:\.\d{1,9})?) ?([kMG])bit(?:/s)?")
_BITS = {"k": 1e3, "M": 1e6, "G": 1e9}


# Muon learns as much per step as AdamW in 1.3 to 1.4 steps, measured in three systems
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
    """Return `mesh` with the budget in `text`: "0.06", or "20Mbit" of every member's uplink.

    measure: measures the work with a given muon_scale, called only for a link's speed.
    choose_optimiser: also decide whether Muon is worth its extra time. Raises UserError.
    """
    if speed := _SPEED.fullmatch(text.strip()):
        work = measure(mesh.muon_scale)
        if choose_optimiser and mesh.muon_scale:
            plain = measure(0.0)
            if work.step_seconds > MUON_WORTH * plain.step_seconds:
                mesh, work = replace(mesh, muon_scale=0.0), plain
        bytes_per_second = LINK_SHARE * float(speed[1]) * _BITS[speed[2]] / 8
        seconds = (mesh.local_steps or USUAL_STEPS) * work.step_seconds
        budget = bytes_per_second * seconds / work.parameters
    else:
        budget = _number(text)
    after = replace(mesh, budget=budget)
    least, rounds = budget_for(LEVELS[0][0], members), after.worked_out(members)
    if rounds.budget < least:
        longer = "local_steps larger ([mesh] in a preset), or " if mesh.local_steps else ""
        raise UserError(
            f"--budget {text}: {rounds.budget:.2g} bytes per parameter and round of "
            f"{rounds.local_steps} steps, and with {members} members a delta takes at least "
            f"{least:.2g}; make {longer}the model smaller"
        )
    if problems := after.problems():
        raise UserError(f"--budget {text}: {problems[0]}")
    return after


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise UserError(
            f"--budget {text}: write bytes per parameter and round, like 0.06, or the upload speed "
            "of each member, like 20Mbit"
        ) from None


def meaning(mesh: MeshParameters, members: int, parameters: int) -> str:
    """The effect of a budget, in words."""
    rounds = mesh.worked_out(members)
    kept = rounds.kept_per_chunk(members)
    sent = parameters * budget_for(kept, members)
    return (
        f"{kept} of each 4096 values are sent every {rounds.local_steps} steps; each of {members} "
        f"members sends about {sent / 1e6:.2g} MB per round"
        + ("" if mesh.muon_scale else "; AdamW trains all of it")
    )


def meaning_masked(mesh: MeshParameters, members: int, schema: ModelSchema) -> str:
    """What masked sums send, in words."""
    values = packed_bytes(schema.layout.total, width_for(min(members, GROUP_MAX)))
    return (
        f"updates are sent whole every {mesh.local_steps} steps; each of {members} members sends "
        f"about {values / 1e6:.2g} MB per round"
    )


def measure_work(
    start: Callable[[], Start], source: str, settings: TrainSettings, muon_scale: float
) -> Work:
    """Time a few steps of this model on this machine, with the settings of a node.

    Raises UserError if the model or the text cannot be used.
    """
    threads = torch.get_num_threads()
    torch.set_num_threads(settings.threads)
    try:
        report_progress("timing training steps for the budget")
        begin = start()
        model, data = begin.model(seed=0), begin.read(source)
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
                        directory=begin.token_cache,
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
        # Always the same text: what can be remembered of a text is known most of the time.
        for _ in range(WARM_STEPS):
            trainer.step(round=0, step=0, tokens=0)
        began = time.perf_counter()
        for _ in range(TIMED_STEPS):
            trainer.step(round=0, step=0, tokens=0)
        return Work(model.size, (time.perf_counter() - began) / TIMED_STEPS)
    except TrainingError as error:
        raise UserError(str(error)) from None
    finally:
        torch.set_num_threads(threads)
