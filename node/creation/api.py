"""Create a mesh for a model that its members train with their own training loops."""

from pathlib import Path
from typing import Any, Literal

import torch

from shoal.gossip.anchor import Anchor
from shoal.gossip.rule.mesh_parameters import USUAL_STEPS, MeshParameters
from shoal.node.common.errors import UserError
from shoal.node.common.own_address import own_address
from shoal.node.creation.create import require_new, write_mesh
from shoal.node.creation.measure import anchor_of, own_keys
from shoal.node.creation.plan import Measurements, plan_mesh
from shoal.node.creation.request import PORT, MeshRequest
from shoal.node.creation.user_weights import Model, Saves, UserWeights, user_weights
from shoal.node.settings.presets import Preset
from shoal.training.errors import TrainingError
from shoal.training.models.config import is_statistic
from shoal.training.privacy.settings import SHARD_TOKENS
from shoal.training.settings import Defaults

# A model with up to SMALL parameters is sent in full (about a megabyte), so that nothing is held
# back in residuals.
SMALL, WHOLE = 4_000_000, 8.0
# Longer rounds send more, up to this multiple of the default, because what is left in a residual
# when a program exits reaches no checkpoint.
LONGEST = 4


def create_mesh(
    directory: str | Path,
    model: Model,
    *,
    processor: Saves | None = None,
    nodes: int = 1,
    host: str | None = None,
    port: int = PORT,
    examples: int | None = None,
    statistics: Literal["frozen", "local"] | None = None,
    secure_aggregation: bool = False,
    masked_sums: bool = False,
    public_model: bool = False,
    require_approval: bool = False,
    **parameters: Any,
) -> list[Path]:
    """Create a mesh that starts from a model's weights, and return its node directories.

    Start each node with `shoal run`, and train it from a program that calls `shoal.join_training`.
    Raises ValueError if the model or an argument is not supported.

    - `directory`: where to create the nodes, as `node0`, `node1` and so on.
    - `model`: a PyTorch module, a dictionary of arrays, a .safetensors file, a `save_pretrained`
      directory, or `hub:NAME`. For a PEFT model only the adapters and new or resized layers are
      shared, and each member needs its own copy of the base model.
    - `processor`: the model's tokenizer or processor. It is saved with every checkpoint, so that
      `pipeline` can load the checkpoint.
    - `nodes`, `host`, `port`: as in `shoal init`.
    - `examples`: the total number of examples that the initial members train on before the run
      ends. Each member that joins later extends the run by its share.
    - `statistics`: how to treat BatchNorm running statistics. "frozen" keeps their current values,
      and "local" gives each member its own.
    - `secure_aggregation`: if true, members see only sums of each other's updates. `masked_sums` is
      an alias.
    - `public_model`, `require_approval`: as in the `[access]` table of a preset. By default, only
      members and holders of an invitation can download the model.
    - `parameters`: mesh parameters, as in the `[mesh]` table of a preset.
    """
    secure_aggregation = secure_aggregation or masked_sums
    if examples is not None:
        if secure_aggregation:
            raise ValueError(
                "`examples` cannot be combined with secure aggregation; omit it and let each "
                "program decide when to stop"
            )
        parameters |= {"ends": True, "epochs": examples / (nodes * SHARD_TOKENS)}
    privacy = {"mode": "none", "aggregation": "masked"} if secure_aggregation else {}
    access = {"public_model": public_model, "require_approval": require_approval}
    preset = Preset(mesh=parameters, privacy=privacy, access=access)
    request = MeshRequest(Path(directory), nodes, host, port, preset=preset, origin="create_mesh")
    try:
        require_new(request)
        measured, anchor = _measure(user_weights(model, processor), statistics, request)
        write_mesh(plan_mesh(request, measured), anchor)
    except (UserError, TrainingError) as error:
        raise ValueError(str(error)) from None
    return request.directories


# The function's name in the first release.
found_mesh = create_mesh


def _measure(
    weights: UserWeights, statistics: str | None, request: MeshRequest
) -> tuple[Measurements, Anchor]:
    tensors = _shared(weights.tensors, statistics)
    flat = torch.cat([each.detach().float().cpu().flatten() for each in tensors.values()])
    anchor = anchor_of([(name, tuple(each.shape)) for name, each in tensors.items()], flat)
    measured = Measurements(
        config=weights.config,
        schema=anchor.schema,
        files=weights.files,
        lora=weights.lora,
        mesh={"budget": _budget(len(flat), request.mesh.get("local_steps"))},
        train=Defaults({"program": True, **({"base": str(weights.base)} if weights.base else {})}),
        own_address=own_address(),
        own_keys=own_keys(weights.config, {}),
    )
    return measured, anchor


def _budget(size: int, local_steps: object) -> float:
    """Return the default bandwidth budget per round for a model of this size."""
    if size <= SMALL:
        return WHOLE
    longer = local_steps / USUAL_STEPS if isinstance(local_steps, int) else 1
    return MeshParameters().budget * min(max(longer, 1), LONGEST)


def _shared(tensors: dict[str, torch.Tensor], statistics: str | None) -> dict[str, torch.Tensor]:
    """Return the tensors that members share; raises UserError."""
    running = [name for name in tensors if is_statistic(name)]
    if running and statistics not in ("frozen", "local"):
        raise UserError(
            f"running statistics such as {running[0]} cannot be aggregated. Pass "
            'statistics="frozen" to keep those of a pretrained model, or statistics="local" to '
            'give each member its own; with "local", recompute them with '
            "torch.optim.swa_utils.update_bn after loading a checkpoint"
        )
    shared = {n: each for n, each in tensors.items() if statistics != "local" or n not in running}
    if not shared:
        raise UserError("the model has no weights")
    return shared
