"""Found a mesh of a model that programs of its members train."""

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
from shoal.training.model_config import is_statistic
from shoal.training.privacy.privacy import SHARD_TOKENS

PORT = 7400
# A model of up to so many values is sent whole, in a megabyte: nothing waits in residuals then.
SMALL, WHOLE = 4_000_000, 8.0
# Longer rounds send more, up to so many times the usual: what waits in a residual when a program
# ends is in no checkpoint.
LONGEST = 4


def found_mesh(
    directory: str | Path,
    model: Model,
    *,
    processor: Saves | None = None,
    nodes: int = 1,
    host: str | None = None,
    port: int = PORT,
    examples: int | None = None,
    statistics: Literal["frozen", "local"] | None = None,
    masked_sums: bool = False,
    **parameters: Any,
) -> list[Path]:
    """Found a mesh that begins with the weights of a model; returns the directories of its nodes.

    `shoal run` starts each of them, and a program that calls `shoal.join_training` trains it.

    model: a torch module, arrays by name, a .safetensors file, a directory of `save_pretrained`, or
    hub:NAME. Of a model of peft the adapters are shared, and each member has the base.
    processor: the model's tokenizer or processor, whose files each checkpoint gets too, so that
    `pipeline` opens it. host, port, nodes: as for `shoal init`. examples: how many the founders
    learn together until all of them are done; who joins adds its part. statistics: whether those of
    BatchNorm stay as they are now, or each member has its own. masked_sums: members see only sums
    of each other's updates. parameters: of the mesh, as in the [mesh] of a preset. Raises
    ValueError for what a mesh cannot share.
    """
    if examples is not None:
        if masked_sums:
            raise ValueError("with masked sums each program ends by itself; leave examples out")
        parameters |= {"ends": True, "epochs": examples / (nodes * SHARD_TOKENS)}
    place = Path(directory)
    names = [f"node{index}" for index in range(nodes)]
    host, listen_everywhere = host_of_new(host, nodes)
    try:
        require_new(place, [place / name for name in names], host, port)
        own = own_weights(model, processor)
        check_tokenizer_names(own.files)
        tensors = _shared(own.tensors, statistics)
        flat = torch.cat([each.detach().float().cpu().flatten() for each in tensors.values()])
        preset = Preset(
            mesh={"budget": _budget(len(flat), parameters.get("local_steps"))} | parameters,
            privacy={"mode": "none", "aggregation": "masked"} if masked_sums else {},
            settings={},
        )
        if masked_sums:
            preset = with_masked_sums(preset, "found_mesh")
        base = {} if own.base is None else {"train.base": str(own.base)}
        write_initial_members(
            place,
            names=names,
            addresses=node_addresses(host, range(port, port + nodes)),
            tokens=[SHARD_TOKENS] * nodes,
            settings=[{"train.program": True, **base}] * nodes,
            listen_everywhere=listen_everywhere,
            anchor=anchor_of([(name, tuple(each.shape)) for name, each in tensors.items()], flat),
            model_config=own.config,
            lora=own.lora,
            privacy=chosen_privacy(preset, "found_mesh"),
            parameters=mesh_parameters(preset, "found_mesh"),
            tokenizer_files=own.files,
        )
    except (UserError, PeerError, TrainingError) as error:
        raise ValueError(str(error)) from None
    return [place / name for name in names]


def _budget(size: int, local_steps: object) -> float:
    """The bytes for each value that a member sends in a round, unless the founder names them."""
    if size <= SMALL:
        return WHOLE
    longer = local_steps / USUAL_STEPS if isinstance(local_steps, int) else 1
    return MeshParameters().budget * min(max(longer, 1), LONGEST)


def _shared(tensors: dict[str, torch.Tensor], statistics: str | None) -> dict[str, torch.Tensor]:
    """Those that members share; raises UserError."""
    running = [name for name in tensors if is_statistic(name)]
    if running and statistics not in ("frozen", "local"):
        raise UserError(
            f"a mesh cannot add up running statistics such as {running[0]}. Say "
            'statistics="frozen" to keep those of a pretrained model, or "local": then each member '
            "has its own, and whoever opens a checkpoint takes them from data, with "
            "torch.optim.swa_utils.update_bn"
        )
    shared = {n: each for n, each in tensors.items() if statistics != "local" or n not in running}
    if not shared:
        raise UserError("the model has no weights")
    return shared
