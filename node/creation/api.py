"""Create a mesh for a model that its members train with their own training loops."""

import logging
import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import torch
from safetensors import deserialize
from safetensors.torch import save

from shoal.aggregation.rules.mesh_parameters import OF_DELTA_LOG, USUAL_STEPS, MeshParameters
from shoal.client.local import Local
from shoal.client.model_keys import is_statistic
from shoal.gossip.anchor import Anchor
from shoal.gossip.errors import GossipError
from shoal.gossip.schema import FRACTION_BITS_BELOW, TensorSchema
from shoal.node.common.errors import UserError
from shoal.node.common.own_address import own_address
from shoal.node.creation.create import require_new, with_strategy_class, write_mesh
from shoal.node.creation.measure import anchor_of, own_keys
from shoal.node.creation.plan import Measurements, plan_mesh
from shoal.node.creation.request import PORT, MeshRequest
from shoal.node.creation.user_tensors import UserWeights, for_programs
from shoal.node.creation.user_weights import Model, Saves, user_weights
from shoal.node.settings.presets import Preset
from shoal.recipe.choose import Choices
from shoal.recipe.recipe import DELTA_LOG, FEDAVG, Recipe
from shoal.training.errors import TrainingError
from shoal.training.models.config import POSITIVE
from shoal.training.privacy.settings import NONE, PROGRAMS, RANGES, SHARD_TOKENS
from shoal.training.settings import Defaults

# With delta-log, a model with up to SMALL parameters is sent in full (about a megabyte), so that
# nothing is held back in residuals.
SMALL, WHOLE = 4_000_000, 8.0
# Longer rounds send more, up to this multiple of the default, because what is left in a residual
# when a program exits reaches no checkpoint.
LONGEST = 4
# An exact round has the usual steps for each SMALL parameters, which bounds the traffic per step.
STEPS_MAX = 100
# The largest model whose dense update fits into a delta.
EXACT_PARAMETERS_MAX = 500_000_000
# Fixed-point numbers would keep fewer than four digits of a smaller tensor.
FIXED_POINT_MIN = 1e-3
WITHOUT_OUTER_STEP = (DELTA_LOG, FEDAVG, "fedprox", "trimmed-mean", "median")
STATISTICS = ("averaged", "frozen", "local")
_SECURE_HAS_NO_END = (
    "`examples` cannot be combined with secure aggregation; omit it and pass `rounds=N`, or let "
    "each program decide when to stop"
)


def create_mesh(
    directory: str | Path,
    model: Model,
    *,
    processor: Saves | None = None,
    nodes: int = 1,
    host: str | None = None,
    port: int = PORT,
    examples: int | None = None,
    strategy: str | None = None,
    strategy_options: Mapping[str, Any] | None = None,
    update_bits: int | None = None,
    local: Local | None = None,
    statistics: Literal["averaged", "frozen", "local"] | None = None,
    secure_aggregation: bool = False,
    epsilon: float | None = None,
    delta: float | None = None,
    every_site: bool = False,
    public_model: bool = False,
    require_approval: bool = False,
    **parameters: Any,
) -> list[Path]:
    """Create a mesh that starts from a model's weights, and return its node directories.

    Start each node with `shoal run`, and train it from a program that calls `shoal.join_training`.
    Raises ValueError if the model or an argument is not supported.

    - `directory`: where to create the nodes, as `node0`, `node1` and so on.
    - `model`: a PyTorch module, a dictionary of arrays, a .safetensors file, a `save_pretrained`
      directory, a checkpoint, the directory of a node or a job, or `hub:NAME`. For a PEFT model
      only the adapters and new or resized layers are shared, and each member needs its own copy of
      the base model.
    - `processor`: the model's tokenizer or processor. It is saved with every checkpoint, so that
      `pipeline` can load the checkpoint.
    - `nodes`, `host`, `port`: as in `shoal init`.
    - `examples`: the total number of examples that the initial members train on before the run
      ends. Each member that joins later extends the run by its share.
    - `strategy`: how updates are combined, as in `shoal init --strategy`. The default is "fedavg"
      with `min_updates=1`, or "delta-log" if one of that strategy's parameters is given.
      `strategy_options` has the strategy's own options, and `update_bits` is 32, 16, 8 or 6.
    - `local`: patterns for the names of tensors that stay at each site, such as `["*.bn*"]`.
    - `statistics`: BatchNorm's running statistics are "averaged" like weights (the default in exact
      rounds), "frozen" at their current values, or "local" to each member.
    - `secure_aggregation`: if true, members see only sums of the updates.
    - `epsilon`, `delta`: each member's privacy budget, for programs that train with Opacus and call
      `mesh.account`. It needs `rounds`, and `delta` is 1e-5 by default.
    - `every_site`: if true, each round waits for all members with data, however long that takes,
      so that no update is ever left out.
    - `public_model`, `require_approval`: the `[access]` table of a preset; a new mesh is closed.
    - `parameters`: the `[mesh]` table of a preset. For example, `rounds=N` ends the run.
    """
    parameters |= _length(examples, nodes, is_secure=secure_aggregation)
    privacy = _privacy(epsilon, delta, parameters.get("rounds"), is_secure=secure_aggregation)
    access = {"public_model": public_model, "require_approval": require_approval}
    given = {"strategy": strategy, "strategy_options": strategy_options, "update_bits": update_bits}
    recipe = {name: value for name, value in given.items() if value is not None}
    recipe |= {"every_site": True} if every_site else {}
    preset = Preset(mesh=parameters, recipe=recipe, privacy=privacy, access=access)
    request = MeshRequest(Path(directory), nodes, host, port, preset=preset, origin="create_mesh")
    return _create(request, model, processor, local, statistics)


def _length(examples: int | None, nodes: int, *, is_secure: bool) -> dict[str, Any]:
    """Return the mesh parameters that end a run after this many examples; raises ValueError."""
    if examples is None:
        return {}
    if is_secure:
        raise ValueError(_SECURE_HAS_NO_END)
    return {"ends": True, "epochs": examples / (nodes * SHARD_TOKENS)}


def _privacy(
    epsilon: float | None, delta: float | None, rounds: object, *, is_secure: bool
) -> dict[str, Any]:
    """Return the [privacy] table, in which programs spend any budget; raises ValueError."""
    table: dict[str, Any] = {"mode": NONE, "secure_aggregation": True} if is_secure else {}
    if epsilon is None and delta is None:
        return table
    if epsilon is None or not rounds:
        raise ValueError("differential privacy for programs needs both epsilon=E and rounds=N")
    # Only the ledger limits the steps of a program.
    table |= {"mode": PROGRAMS, "epsilon": epsilon, "steps": RANGES["steps"][1]}
    return table if delta is None else table | {"delta": delta}


def _create(
    request: MeshRequest,
    model: Model,
    processor: Saves | None,
    local: Local | None,
    statistics: str | None,
) -> list[Path]:
    try:
        require_new(request)
        measured, anchor = _measure(user_weights(model, processor, local), statistics, request)
        plan, anchor = with_strategy_class(plan_mesh(request, measured), anchor)
        write_mesh(plan, anchor)
    except (UserError, TrainingError) as error:
        raise ValueError(str(error)) from None
    if plan.warning:
        logging.getLogger("shoal").warning(plan.warning)
    return request.directories


def _measure(
    weights: UserWeights, statistics: str | None, request: MeshRequest
) -> tuple[Measurements, Anchor]:
    choices = _choices(sum(each.numel() for each in weights.tensors.values()), request)
    is_exact = choices.recipe.is_exact
    statistics = statistics or ("averaged" if is_exact else None)
    tensors, constants = _shared(weights, statistics, is_exact=is_exact)
    flat = torch.cat([each.detach().float().cpu().flatten() for each in tensors.values()])
    shapes = [(name, tuple(each.shape)) for name, each in tensors.items()]
    anchor = anchor_of(shapes, flat, is_exact=is_exact).with_constants(encoded(constants))
    positive = _positive(tensors) if choices.recipe.strategy not in WITHOUT_OUTER_STEP else []
    config = for_programs(weights.config) if request.dp else {**weights.config}
    config |= {POSITIVE: positive} if positive else {}
    measured = Measurements(
        config=config,
        schema=anchor.schema,
        files=weights.files,
        lora=weights.lora,
        mesh=choices.mesh,
        recipe=replace(choices.recipe, averages_statistics=statistics == "averaged"),
        train=Defaults({"program": True, **({"base": str(weights.base)} if weights.base else {})}),
        own_address=own_address(),
        own_keys=own_keys(config, {}),
        origin=weights.origin,
    )
    return measured, anchor


def _positive(tensors: Mapping[str, torch.Tensor]) -> list[str]:
    """Return the tensors that may be variances or the like, whatever their framework calls them.

    Those are positive throughout, and no gradient trains them. Only a module reveals the latter.
    """
    return [name for name, each in tensors.items() if not each.requires_grad and each.min() > 0]


def _choices(size: int, request: MeshRequest) -> Choices:
    """Choose the strategy and the size of the rounds for a model with this many parameters."""
    named, why = request.strategy.get("strategy"), "exact rounds, which suit any program"
    strategy = FEDAVG if named is None else named
    if named is None and size > EXACT_PARAMETERS_MAX:
        strategy, why = DELTA_LOG, "the model is too large for dense updates"
    elif named is None and (own := sorted(request.mesh.keys() & {*OF_DELTA_LOG})):
        strategy, why = DELTA_LOG, f"mesh.{own[0]} belongs to this strategy"
    choices = Choices(Recipe(strategy=strategy)).with_reasons({"recipe.strategy": why})
    if strategy == DELTA_LOG:
        return choices.with_mesh("", budget=_budget(size, request.mesh.get("local_steps")))
    steps = min(STEPS_MAX, USUAL_STEPS * math.ceil(max(1, size) / SMALL))
    choices = choices.with_mesh("more for a larger model, to limit the traffic", local_steps=steps)
    if named is None and not (request.mesh.get("rounds") or request.strategy.get("every_site")):
        return choices.with_mesh("a program may train while others are offline", min_updates=1)
    return choices


def _budget(size: int, local_steps: object) -> float:
    """Return the default bandwidth budget per round for a model of this size."""
    if size <= SMALL:
        return WHOLE
    longer = local_steps / USUAL_STEPS if isinstance(local_steps, int) else 1
    return MeshParameters().budget * min(max(longer, 1), LONGEST)


def _shared(
    weights: UserWeights, statistics: str | None, *, is_exact: bool
) -> tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]:
    """Return the weights and the constants that members share; raises UserError."""
    running = [name for name in weights.tensors if is_statistic(name)]
    if statistics not in (None, *STATISTICS):
        raise UserError(f"statistics must be one of {', '.join(STATISTICS)}")
    if running and statistics not in STATISTICS[not is_exact :]:
        raise UserError(
            f"running statistics such as {running[0]} cannot be aggregated with the strategy "
            f'{DELTA_LOG}. Pass statistics="frozen" to keep those of a pretrained model, or '
            'statistics="local" to give each member its own; with "local", recompute them with '
            "torch.optim.swa_utils.update_bn after loading a checkpoint"
        )
    shared, constants = {}, dict(weights.constants)
    for name, each in weights.tensors.items():
        if statistics == "local" and name in running:
            continue
        if not is_exact and name in weights.untrained and not _fits_fixed_point(each):
            constants[name] = each
        else:
            shared[name] = each
    if not shared:
        raise UserError("the model has no weights")
    return shared, constants


def _fits_fixed_point(tensor: torch.Tensor) -> bool:
    largest = float(tensor.detach().abs().max())
    return not largest or FIXED_POINT_MIN <= largest < max(FRACTION_BITS_BELOW)


def encoded(constants: Mapping[str, torch.Tensor]) -> dict[TensorSchema, bytes]:
    """Return each constant's type and bytes, as safetensors stores them; raises UserError."""
    copies = {name: each.detach().cpu().contiguous().clone() for name, each in constants.items()}
    found = dict(deserialize(save(copies)))  # type: ignore[no-untyped-call]
    try:
        return {
            TensorSchema(name, tuple(found[name]["shape"]), dtype=found[name]["dtype"]): bytes(
                found[name]["data"]
            )
            for name in copies
        }
    except GossipError as error:
        raise UserError(f"{error}; pass its name in local=[...]") from None
