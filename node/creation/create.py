"""Create a mesh: measure, plan, and write a directory for each initial member."""

import json
from dataclasses import replace
from itertools import zip_longest
from typing import NamedTuple

from shoal.aggregation.strategies.built_in import BUILT_IN
from shoal.aggregation.strategies.strategy import needs_only_sum
from shoal.gossip.anchor import Anchor
from shoal.node.common.errors import PeerError, UserError
from shoal.node.common.owner import make_private
from shoal.node.creation.data_budget import require_disjoint, with_earlier_spending
from shoal.node.creation.plan import MeshPlan, plan_mesh
from shoal.node.creation.request import MeshRequest
from shoal.node.identity.identity import Identity
from shoal.node.settings import strategies
from shoal.node.settings.node_settings import write_settings
from shoal.node.storage.genesis import (
    Genesis,
    InitialMember,
    make_document,
    parse_document,
    write_genesis,
)
from shoal.recipe.recipe import RecipeError
from shoal.training.errors import TrainingError


class CreatedMesh(NamedTuple):
    """A plan, and the genesis that was written for it; None after a dry run."""

    plan: MeshPlan
    genesis: Genesis | None

    @property
    def nodes(self) -> list[dict[str, str | None]]:
        """The nodes as JSON. After a dry run, their ids are null."""
        members = self.genesis.initial_members if self.genesis else ()
        ids = (each.node_id.hex() for each in members)
        return [
            {"name": path.name, "node_id": node_id, "directory": str(path), "address": address}
            for (path, address, _, _), node_id in zip_longest(self.plan.nodes, ids)
        ]


def create_mesh(request: MeshRequest, *, dry_run: bool = False) -> CreatedMesh:
    """Raises UserError for an invalid request, model or data, before anything is written."""
    # Imported here, since a mesh without a model needs no PyTorch.
    from shoal.node.creation.measure import measure

    require_new(request)
    try:
        measured, anchor = measure(request)
        require_disjoint(measured)
        plan = with_earlier_spending(plan_mesh(request, measured), request.settings.policy)
        plan, anchor = with_strategy_class(plan, anchor)
    except (TrainingError, RecipeError) as error:
        raise UserError(str(error)) from None
    return CreatedMesh(plan, None if dry_run else write_mesh(plan, anchor))


def with_strategy_class(plan: MeshPlan, anchor: Anchor) -> tuple[MeshPlan, Anchor]:
    """Check the class of an exact strategy, and add its state to the anchor; raises UserError."""
    recipe, name = plan.recipe, plan.recipe.strategy
    if not recipe.is_exact:
        return plan, anchor
    strategy = strategies.build_strategy(name, recipe.strategy_options)
    if plan.privacy and plan.privacy.secure_aggregation and not needs_only_sum(strategy):
        raise UserError(strategies.NEEDS_UPDATES.format(name))
    if (least := strategy.min_updates) > max(1, plan.parameters.min_members):
        if 1 < len(plan.nodes) < least:
            raise UserError(
                f"the strategy {name} needs at least {least} members; create that many nodes, or "
                f"set mesh.min_members = {least} to wait for others to join"
            )
        plan = plan._replace(parameters=replace(plan.parameters, min_members=least))
        why = {"mesh.min_members": f"the strategy needs {least} updates in each round"}
        recipe = replace(recipe, reasons={**recipe.reasons, **why})
    if name not in BUILT_IN:
        recipe = replace(recipe, strategy_fingerprint=strategies.fingerprint(name, strategy))
        if strategies.depends_on_cpu(name, recipe.strategy_options):
            plan = plan._replace(warning=f'the strategy "{name}": {strategies.DEPENDS_ON_CPU}')
    return plan._replace(recipe=recipe), anchor.with_state(strategy.state)


def require_new(request: MeshRequest) -> None:
    """Raise UserError if a node directory is in use. Empty ones may be mount points."""
    if any(node.exists() and any(node.iterdir()) for node in request.directories):
        raise UserError(
            f"{request.directory} already contains a mesh, and overwriting it would destroy its "
            "keys; use a new directory"
        )


def write_mesh(plan: MeshPlan, anchor: Anchor) -> Genesis:
    """Write each node's key, genesis and node.toml; raises UserError if the genesis is invalid."""
    measured, identities = plan.measured, [Identity.generate() for _ in plan.nodes]
    is_builtin = all(source.startswith("builtin") for source in measured.sources)
    document = make_document(
        name=plan.directory.name,
        schema=anchor.schema,
        model_config=measured.config,
        parameters=plan.parameters,
        initial_members=tuple(
            InitialMember(identity.node_id, node.address, node.size, 1000)
            for identity, node in zip(identities, plan.nodes, strict=True)
        ),
        anchor_root=anchor.root(),
        tokenizer_files=measured.files,
        lora=measured.lora,
        privacy=plan.privacy,
        builtin_text=is_builtin if measured.sources else None,
        access=plan.access,
        recipe=plan.recipe,
        origin=measured.origin,
    )
    content = json.loads(document)
    plan.disclosed.require("genesis", content)
    plan.disclosed.require("genesis.founders", content["founders"][0])
    try:
        genesis = parse_document(document)
    except PeerError as error:
        raise UserError(f"this model cannot be stored in the genesis: {error}") from None
    for identity, (directory, _, _, settings) in zip(identities, plan.nodes, strict=True):
        make_private(directory)
        identity.write(directory / "identity.key")
        write_genesis(directory / "genesis", genesis, anchor, measured.files)
        write_settings(directory, settings)
    return genesis
