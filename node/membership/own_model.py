"""Create a mesh for a model that its members train with their own training loops."""

from pathlib import Path
from typing import Any, Literal

import torch

from shoal.gossip.rule.mesh_parameters import USUAL_STEPS, MeshParameters
from shoal.node.common.errors import PeerError, UserError
from shoal.node.membership.create_mesh import anchor_of, node_addresses, write_initial_members
from shoal.node.membership.create_node import (
    chosen_privacy,
    host_of_new,
    mesh_parameters,
    require_new,
    with_masked_sums,
)
from shoal.node.membership.own_weights import Model, Saves, own_weights
from shoal.node.settings.presets import Preset
from shoal.node.storage.genesis import check_tokenizer_names
from shoal.training.errors import TrainingError
from shoal.training.models.config import is_statistic
from shoal.training.privacy.settings import SHARD_TOKENS

PORT = 7400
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
    **parameters: Any,
) -> list[Path]:
    """Create a mesh that starts from a model's weights, and return its node directories.

    Start each node with `shoal run`, and train it from a program that calls `shoal.join_training`.
    Raises ValueError if the model or an argument is not supported.

    - `directory`: where to create the nodes, as `node0`, `node1` and so on.
    - `model`: a PyTorch module, a dictionary of arrays, a .safetensors file, a `save_pretrained`
      directory, or `hub:NAME`. For a PEFT model only the adapters are shared, and each member needs
      its own copy of the base model.
    - `processor`: the model's tokenizer or processor. It is saved with every checkpoint, so that
      `pipeline` can load the checkpoint.
    - `nodes`, `host`, `port`: as in `shoal init`.
    - `examples`: the total number of examples that the initial members train on before the run
      ends. Each member that joins later extends the run by its share.
    - `statistics`: how to treat BatchNorm running statistics. "frozen" keeps their current values,
      and "local" gives each member its own.
    - `secure_aggregation`: if true, members see only sums of each other's updates. `masked_sums` is
      an alias.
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
    root = Path(directory)
    names = [f"node{index}" for index in range(nodes)]
    host, listen_everywhere = host_of_new(host, nodes)
    try:
        require_new(root, [root / name for name in names], host, port)
        weights = own_weights(model, processor)
        check_tokenizer_names(weights.files)
        tensors = _shared(weights.tensors, statistics)
        flat = torch.cat([each.detach().float().cpu().flatten() for each in tensors.values()])
        preset = Preset(
            mesh={"budget": _budget(len(flat), parameters.get("local_steps"))} | parameters,
            privacy={"mode": "none", "aggregation": "masked"} if secure_aggregation else {},
            settings={},
        )
        if secure_aggregation:
            preset = with_masked_sums(preset, "create_mesh")
        base = {} if weights.base is None else {"train.base": str(weights.base)}
        write_initial_members(
            root,
            names=names,
            addresses=node_addresses(host, range(port, port + nodes)),
            tokens=[SHARD_TOKENS] * nodes,
            settings=[{"train.program": True, **base}] * nodes,
            listen_everywhere=listen_everywhere,
            anchor=anchor_of([(name, tuple(each.shape)) for name, each in tensors.items()], flat),
            model_config=weights.config,
            lora=weights.lora,
            privacy=chosen_privacy(preset, "create_mesh"),
            parameters=mesh_parameters(preset, "create_mesh"),
            tokenizer_files=weights.files,
        )
    except (UserError, PeerError, TrainingError) as error:
        raise ValueError(str(error)) from None
    return [root / name for name in names]


# The function's name in the first release.
found_mesh = create_mesh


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
