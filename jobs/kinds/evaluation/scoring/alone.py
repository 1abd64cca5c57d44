"""Train a job's recipe on this site's data alone, from the job's initial weights."""

import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from shoal.jobs.models.draft import require_alone
from shoal.node.common.errors import UserError
from shoal.node.daemon.daemon import worker_configuration
from shoal.node.settings.node_settings import CONFIG_NAME, load_settings
from shoal.node.storage.genesis import Genesis, load_document
from shoal.recipe.next_round import MeshView, next_round
from shoal.recipe.run_plan import CHECKPOINTS
from shoal.training.client.genesis_files import GenesisFiles
from shoal.training.items import keys_of
from shoal.training.models.weights_file import write_weights
from shoal.training.optim.schedule import Schedule
from shoal.training.rounds import RoundOrder
from shoal.training.session import TrainingSession, read_data
from shoal.training.settings import SessionConfig

WEIGHTS_FILE = "alone.safetensors"


def train_alone(
    job: Path, source: str, place: Path, scorer: str
) -> tuple[TrainingSession, set[int]]:
    """Return a session with the best weights, which `place` keeps, and the hashes of its rows.

    Raises UserError or TrainingError.
    """
    if not (job / CONFIG_NAME).exists():
        raise UserError(f"the files of job {job.name} have been removed")
    genesis, _ = load_document(job / "genesis")
    require_alone(genesis)
    # Nothing is shared, so the size of the data needs no protection.
    own = {"data": source, "processes": 1, "shard_base": False, "public_size": 0, "scorer": scorer}
    config = SessionConfig.from_json({**worker_configuration(load_settings(job), genesis), **own})
    workload, data = read_data(config)
    size = workload.size(data)
    end = genesis.run_plan.span(genesis.parameters, [size]).end
    workload.settings = workload.settings.model_copy(update={"run_tokens": end})
    workload.awaits_weights = True
    session = TrainingSession(config, (workload, data))
    initial = [each.ravel() for _, each in GenesisFiles(job).initial_weights()]
    session.rebase(torch.from_numpy(np.concatenate(initial, dtype=np.float32)))
    session.rebase(best := _best_weights(session, genesis, size))
    session.model.flat.copy_(best)
    write_weights(place / WEIGHTS_FILE, session.model, best)
    return session, keys_of(workload.trained_items(source, data))


def _best_weights(session: TrainingSession, genesis: Genesis, size: int) -> torch.Tensor:
    """Follow the recipe as the only member. Like a mesh, keep the best checkpoint on a sample."""
    mesh, recipe = genesis.parameters, genesis.recipe
    view = MeshView(
        me=b"",
        mesh=mesh,
        members=1,
        shards={b"": size},
        initial_size=genesis.run_plan.initial_size,
        span=genesis.run_plan.span(mesh, [size]),
        step_tokens=session.step_tokens,
        batch_bounds=session.status.get("batch_bounds", ()),
    )
    delta, best, lowest, scored = torch.empty(session.parameters), None, math.inf, 0
    while not (plan := next_round(recipe, view)).is_over:
        order = RoundOrder(
            round=view.rounds + 1,
            steps=plan.steps,
            tokens_done=plan.tokens_done,
            tokens_per_step=plan.step_tokens,
            schedule=Schedule(**plan.schedule),  # type: ignore[arg-type]
            batch=plan.batch,
        )
        tokens = view.tokens + session.run_round(order, delta, lambda: None).tokens
        view = replace(view, tokens=tokens, committed_tokens=tokens, rounds=view.rounds + 1)
        share = view.rounds / mesh.rounds if recipe.is_exact and mesh.rounds else 0
        if (due := int(CHECKPOINTS * (share or tokens / view.span.end))) > scored:
            weights, scored = session.model.flat.detach().to("cpu", copy=True), due
            if (loss := session.evaluate(weights)["loss"]) < lowest:
                best, lowest = weights, loss
    assert best is not None, "the last round is always scored"
    return best
