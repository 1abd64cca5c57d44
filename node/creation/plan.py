"""Plan a mesh: a pure function from a request and measurements. Functions raise UserError."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any, NamedTuple

from shoal.aggregation.rules.mesh_parameters import OF_DELTA_LOG, MeshParameters
from shoal.aggregation.rules.sliced import PARAMETERS_MIN
from shoal.gossip.schema import ModelSchema
from shoal.node.common.addresses import bracketed, everywhere
from shoal.node.common.errors import UserError
from shoal.node.creation.link_budget import with_budget
from shoal.node.creation.request import MeshRequest
from shoal.node.settings.access import Access
from shoal.node.settings.disclosures import Disclosed
from shoal.node.settings.policy import require_policy
from shoal.node.settings.presets import check_names, with_preset
from shoal.node.verify.origin import Origin
from shoal.recipe.choose import BY_USER, Choices, with_screening, with_settings
from shoal.recipe.recipe import Recipe, RecipeError
from shoal.recipe.strategy import require_effect, with_checked_sums, with_strategy
from shoal.training.lora import Lora
from shoal.training.privacy.fingerprints import Fingerprint
from shoal.training.privacy.plan import FULL_BATCH_MESH, plan_spending, with_full_batch
from shoal.training.privacy.settings import NEEDS_PROBE, SHARD_TOKENS, Privacy, public_mean
from shoal.training.settings import Defaults

BY_PRIVACY_PLAN = "planned with the privacy budget"


@dataclass(frozen=True, kw_only=True)
class Measurements:
    """The facts about the model, the data and this machine on which a plan depends."""

    # The model's configuration, tensors, tokenizer files and adapters.
    config: Mapping[str, Any]
    schema: ModelSchema
    files: Mapping[str, bytes]
    lora: Lora | None
    # The workload's default mesh parameters and [train] settings, and whether it fine-tunes.
    mesh: Mapping[str, Any]
    train: Defaults
    recipe: Recipe = field(default_factory=Recipe)
    is_pretrained: bool = False
    # Each member's data source and its size; empty if programs have the data.
    sources: Sequence[str] = ()
    sizes: Sequence[int] = ()
    # Sentences on the data and on the trained layers.
    data: tuple[str, ...] = ()
    layers: str = ""
    # For a link speed: the duration of a step, by `muon_scale`.
    step_seconds: Mapping[float, float] = field(default_factory=dict)
    # For DP-SGD: each member's records, the time of one gradient, and the trained parameters.
    records: Sequence[int] = ()
    record_seconds: float = 0.0
    trained: int = 0
    # The norm of a linear probe's features on public inputs; 0 if the model is not such a probe.
    feature_norm: float = 0.0
    # The address at which others can reach this machine, if it is known.
    own_address: str = ""
    # The keys of `config` that Shoal has added or changed, and that may depend on the data.
    own_keys: Sequence[str] = ()
    # For DP-SGD: what recognises each member's data; None if it is public.
    fingerprints: Sequence[Fingerprint | None] = ()
    # The earlier runs that have trained the initial weights.
    origin: Origin = ()


class NodePlan(NamedTuple):
    """An initial member: the data size that it announces, and its node.toml by dotted name."""

    directory: Path
    address: str
    size: int
    settings: Mapping[str, Any]


class MeshPlan(NamedTuple):
    """Everything that defines a new mesh except its keys and its weights."""

    directory: Path
    nodes: list[NodePlan]
    parameters: MeshParameters
    privacy: Privacy | None
    measured: Measurements
    # How the privacy budget is spent, and the expected benefit; () without a budget.
    spending: tuple[str, ...]
    access: Access
    disclosed: Disclosed
    recipe: Recipe
    warning: str = ""


def plan_mesh(request: MeshRequest, measured: Measurements) -> MeshPlan:
    """Decide the mesh parameters and each node's settings. May also raise TrainingError."""
    proposed = Choices(measured.recipe, measured.mesh)
    trainable = measured.schema.trainable.layout.total
    choices, parameters = with_request(request, proposed, measured.is_pretrained, trainable)
    is_exact = choices.recipe.is_exact
    if request.budget is not None:
        parameters = with_budget(
            parameters, request.budget, request.nodes, trainable, measured.step_seconds
        )
    privacy, spending = request.privacy, tuple[str, ...]()
    if request.dp is not None and not request.dp.by_programs:
        before = asdict(parameters)
        privacy, parameters, spending = _with_dp(request, request.dp, parameters, measured)
        if is_exact:
            parameters = replace(parameters, **{name: before[name] for name in OF_DELTA_LOG})
        planned = (name for name, each in asdict(parameters).items() if each != before[name])
        choices = choices.with_reasons({f"mesh.{name}": BY_PRIVACY_PLAN for name in planned})
    if privacy is not None:
        if (parameters.ends or is_exact) and "weighted" not in request.privacy_table:
            privacy = replace(privacy, weighted=not privacy.has_budget)
        has_end = parameters.ends or (is_exact and parameters.rounds)
        if has_end and "sum_metrics" not in request.privacy_table:
            # The sample size says about as much about the members' sizes as their weights do.
            privacy = replace(privacy, sum_metrics=privacy.weighted)
        if privacy.sum_metrics and not has_end:
            raise UserError(
                "privacy.sum_metrics needs a run of fixed length; remove it, or pass --epochs"
            )
    policy, access = request.settings.policy, request.access
    require_policy(policy, privacy, access)
    disclosed = Disclosed(privacy, share_metrics=policy.share_metrics)
    disclosed.require("config", measured.own_keys)
    sizes = announced_sizes(measured.sizes or [SHARD_TOKENS] * request.nodes, disclosed, parameters)
    nodes = [_plan_node(request, measured, index, size) for index, size in enumerate(sizes)]
    if ":" in choices.recipe.strategy:
        consent = {"train.strategy": choices.recipe.strategy}
        nodes = [each._replace(settings={**each.settings, **consent}) for each in nodes]
    return MeshPlan(
        request.directory,
        nodes,
        parameters,
        privacy,
        measured,
        spending,
        access,
        disclosed,
        choices.recipe,
    )


def announced_sizes(sizes: Sequence[int], disclosed: Disclosed, mesh: MeshParameters) -> list[int]:
    """Return the sizes that the genesis states. A run of fixed length needs at least their mean."""
    if "genesis.exact_sizes" in disclosed:
        return [*sizes]
    has_mean = mesh.ends and "genesis.mean_size" in disclosed
    return [public_mean(sizes) if has_mean else SHARD_TOKENS] * len(sizes)


def with_request(
    request: MeshRequest, choices: Choices, is_pretrained: bool, trainable: int
) -> tuple[Choices, MeshParameters]:
    """Return the workload's choices with the user's settings, and their mesh parameters.

    `trainable` counts the parameters that are trained.
    """
    values, privacy = {**choices.mesh, **request.mesh}, request.privacy
    check_names(f"{request.origin}: [mesh] ", values, [it.name for it in fields(MeshParameters)])
    # A built-in task has a default for epochs, so its run ends. So does fine-tuning a language
    # model, unless the user set a round limit or a schedule. With DP-SGD the budget ends a run
    # instead, and with secure aggregation only training in shuffled epochs can end.
    is_open_ended = "schedule_tokens" in values or request.train.max_rounds
    has_epochs = "epochs" in choices.mesh or values.get("epochs")
    may_end = privacy is None or (not privacy.has_budget and choices.recipe.fine_tunes)
    ends = values.get("ends", bool(has_epochs or (is_pretrained and not is_open_ended)) and may_end)
    if values.get("rounds"):
        if request.mesh.get("ends") or request.mesh.get("epochs"):
            raise UserError(
                "a run ends after its rounds or after its epochs; give only one of them"
            )
        ends = False
    if ends and not may_end:
        raise UserError(f"--epochs (mesh.ends) cannot be used {_why_no_epochs(request)}")
    if problems := MeshParameters(**values).problems():
        raise UserError(f"{request.origin}: [mesh] {problems[0]}")
    has_link_budget, is_secure = (
        request.budget is not None,
        bool(privacy and privacy.secure_aggregation),
    )
    mode = {"has_budget": request.dp is not None, "is_secure": is_secure}
    given = {**request.mesh, **({"budget": request.budget} if has_link_budget else {})}
    is_chosen = "strategy" in request.strategy or "recipe.strategy" in choices.recipe.reasons
    try:
        if is_secure and trainable >= PARAMETERS_MIN and not is_chosen:
            choices = with_checked_sums(choices, request.strategy, given)
        else:
            choices = with_strategy(choices, request.strategy, **mode)
        require_effect(choices.recipe, given, is_secure=is_secure)
        choices = with_screening(choices)
        choices = with_settings(
            choices, request.mesh, ends=ends, has_link_budget=has_link_budget, **mode
        )
    except RecipeError as error:
        raise UserError(f"{request.origin}: {error}") from None
    if "batch" in request.train.model_fields_set:
        turns_off = (
            "; this turns off batches that follow the data" if choices.recipe.fine_tunes else ""
        )
        choices = choices.with_reasons({"train.batch": BY_USER + turns_off})
    return choices, MeshParameters(**choices.mesh)


def _why_no_epochs(request: MeshRequest) -> str:
    if request.dp is None:
        return (
            "with secure aggregation, except to fine-tune a causal language model or a built-in "
            "task; remove it"
        )
    why = "with differential privacy, whose budget ends the run; set privacy.steps instead"
    if request.dp.secure_aggregation and "mode" not in request.privacy_table:
        why += ". For secure aggregation without differential privacy, set privacy.mode=none"
    return why


def _with_dp(
    request: MeshRequest, privacy: Privacy, mesh: MeshParameters, measured: Measurements
) -> tuple[Privacy, MeshParameters, tuple[str, str]]:
    """Fill in what the user left unset, and say what was chosen and what utility to expect."""
    explicit, norm = request.privacy_table, measured.feature_norm
    if norm and "lot" not in explicit and explicit.get("full_batch", True):
        privacy = with_full_batch(privacy, explicit, norm)
    elif privacy.full_batch:
        raise UserError(f"{NEEDS_PROBE}, and cannot be combined with privacy.lot; remove it")
    plan = plan_spending(privacy, explicit, measured.records, measured.record_seconds)
    chosen: dict[str, Any] = {"warmup_tokens": 0, "local_steps": plan.round_steps}
    utility = (
        "low accuracy, because all weights receive noise; LoRA on a pretrained model (--lora) "
        "learns far more"
    )
    # Few parameters receive noise if only adapters or an output layer are trained.
    if measured.lora is not None or measured.schema.frozen:
        chosen["learning_rate"] = float(f"{mesh.learning_rate * plan.rate_times:.2g}")
        utility = plan.gain
    if privacy.full_batch:
        chosen |= FULL_BATCH_MESH | {"learning_rate": float(f"{plan.full_batch_rate(norm):.2g}")}
        chosen |= {"rounds_per_checkpoint": 1} if privacy.secure_aggregation else {}
        chosen |= {"budget": mesh.budget} if request.budget else {}
    mesh = replace(
        mesh, **{name: each for name, each in chosen.items() if name not in request.mesh}
    )
    choice = (
        f"{measured.trained:,} trainable parameters, learning rate {mesh.learning_rate:g}; "
        f"adjust {'' if privacy.full_batch else 'privacy.lot, '}privacy.steps or "
        "mesh.learning_rate with --set"
    )
    return plan.privacy, mesh, (choice, utility)


def _plan_node(request: MeshRequest, measured: Measurements, index: int, size: int) -> NodePlan:
    # By default, a single node gets this machine's address so that others can join it.
    is_public = request.host is None and request.nodes == 1 and bool(measured.own_address)
    host = measured.own_address if is_public else request.host or "127.0.0.1"
    ports = request.ports or range(request.port, request.port + request.nodes)
    if "{index}" in host:
        address = f"{host.format(index=index)}:{ports[0]}"
    elif ports[-1] <= 65535:
        address = f"{bracketed(host)}:{ports[index]}"
    else:
        raise UserError(
            f"--port {request.port}: {request.nodes} nodes need ports up to {ports[-1]}, but the "
            "highest port is 65535; choose a lower one"
        )
    directory, train = (
        request.directories[index],
        {**measured.train.settings, **measured.train.savings},
    )
    if measured.sources:
        train |= {"data": measured.sources[index], "seed": request.seed + index}
    values = {
        "node.name": directory.name,
        "node.listen": everywhere(address) if is_public else address,
        "node.advertise": address,
        **{f"train.{name}": value for name, value in train.items()},
    }
    return NodePlan(
        directory, address, size, with_preset(request.preset, values, request.node_flags)
    )
