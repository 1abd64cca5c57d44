"""Create node directories for `shoal run`, either for a new mesh or to join an existing one."""

import asyncio
import dataclasses
import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from shoal.consensus.ledger.invitations import Invitation
from shoal.gossip.rule.mesh_parameters import USUAL_STEPS, MeshParameters
from shoal.node.common.addresses import (
    everywhere,
    is_loopback,
    is_wildcard,
    split_address,
)
from shoal.node.common.errors import PeerError, UserError
from shoal.node.common.free_ports import free_address
from shoal.node.common.memory import gib, needed_bytes
from shoal.node.common.own_address import own_address
from shoal.node.identity.identity import Identity
from shoal.node.membership import plan_privacy
from shoal.node.membership.create_mesh import Start, create_mesh, node_sources
from shoal.node.membership.invitations import keep_invitation
from shoal.node.membership.link_budget import meaning, meaning_masked, measure_work, with_budget
from shoal.node.membership.plan_kind import Wishes, plan_kind, wanted_kind
from shoal.node.membership.whom_to_ask import JoinTarget
from shoal.node.models.open_model import own_base
from shoal.node.settings.data_sources import absolute_source, token_cache
from shoal.node.settings.hub import local_data, local_model, model_name
from shoal.node.settings.node_settings import CONFIG_NAME, Settings, load_settings, setting_names
from shoal.node.settings.presets import (
    SECURE_AGGREGATION,
    Preset,
    apply_preset,
    check_names,
    load_preset,
    planned_settings,
    stored_privacy,
    with_preset,
)
from shoal.node.settings.run_length import usual_epochs
from shoal.node.storage.checkpoints import ADAPTER_WEIGHTS
from shoal.node.storage.genesis import Genesis, load_genesis, parse_document
from shoal.training.errors import TrainingError
from shoal.training.models.build import count_parameters, hidden_layers, layer_count
from shoal.training.models.config import is_by_epochs, is_masked_lm
from shoal.training.models.files import as_trained, has_tokenizer
from shoal.training.models.lora import USUAL_ADAPTERS, Lora, base_files, last_layers, require_base
from shoal.training.privacy.plan import is_planned
from shoal.training.privacy.settings import Privacy
from shoal.training.tasks.registry import KINDS

_NAMED_BASE = "as train.base in the node.toml of the node that has the checkpoint"
T = TypeVar("T")

_MODEL_FILE_BYTES_MAX = 1 << 20
# Defaults for a pretrained model. A model pretrained with AdamW is best fine-tuned with AdamW (Liu
# et al. 2025, 3.5), at a lower learning rate than a new model.
TUNING = {"muon_scale": 0.0, "learning_rate": 1e-4, "warmup_tokens": 10_000}
# Adapters start untrained, and they are small enough to be sent without sparsification.
TUNING_ADAPTERS = {**TUNING, "learning_rate": 1e-3, "budget": 8.0}
# Factors of that learning rate for adapters on some layers, and on all layers of a causal model.
LAST_LAYERS_TIMES = 3
CAUSAL_TIMES = 2
# These learning rates suit models up to this size. For larger models they fall with the square root
# of the parameter count, which gives 1.4e-4 for adapters of a 7B model. Dettmers et al. (2023) used
# 2e-4 at that size, and 1e-4 from 33B on.
TUNED_PARAMETERS = 135_000_000
# With secure aggregation, each checkpoint reveals one sum, and the features that inspect individual
# deltas are off. Rounds are longer because each one needs consensus.
MASKED_SUMS = {"trust": False, "normalise_steps": False}
MASKED_STEPS, MASKED_STALENESS = 10, 2


@dataclasses.dataclass(frozen=True, slots=True)
class MadeMesh:
    """A new mesh: its id, and its nodes' directories and ids."""

    mesh_id: str
    directories: list[Path]
    ids: list[str]
    # A description of what the bandwidth budget means for this mesh.
    says: str
    # A summary of the training data and of what was skipped.
    data: tuple[str, ...]
    # The memory per node. For full fine-tuning it excludes the activations of a batch.
    memory_bytes: int
    # The memory-saving settings that this estimate assumes.
    savings: tuple[str, ...]
    # The advertised address of each node.
    addresses: list[str]
    # CPU threads that train on each node.
    threads: int
    # The privacy guarantee; "" if there is none.
    privacy: str
    # How the privacy budget is spent, and the expected benefit; () without a budget.
    spending: tuple[str, ...]
    # When the run ends; "" if it has no end.
    end: str
    # A sentence on which layers of a built-in task are trained; "" for other models.
    layers: str

    def lines(self) -> list[str]:
        """Return the lines that `shoal init` prints: a summary and the next commands."""
        first = self.directories[0]
        return [
            f"mesh {self.mesh_id}",
            *(f"{node.name} {i}" for node, i in zip(self.directories, self.ids, strict=True)),
            f"where:  {self._where()}",
            f"budget: {self.says}",
            *([f"privacy: {self.privacy}"] if self.privacy else []),
            *map("{}:   {}".format, ("plan", "gain"), self.spending),
            *([f"end:    {self.end}"] if self.end else []),
            *([f"layers: {self.layers}"] if self.layers else []),
            f"memory: a node needs about {gib(self.memory_bytes)}{self._savings()}",
            *self._threads(),
            *(f"data:   {line}" for line in self.data),
            *(f"start:  shoal run {node}" for node in self.directories),
            f"invite: shoal invite {first} (while it runs) prints an invitation for another node",
            f"backup: shoal identity export {first} FILE saves its key; do this for each node",
        ]

    def _where(self) -> str:
        if all(map(is_loopback, self.addresses)):
            return "on this machine only; to let other machines join, pass its address as --host"
        first = self.addresses[0]
        return f"others reach {self.directories[0].name} at {first}; --host changes this address"

    def _savings(self) -> str:
        return f", with {', '.join(self.savings)} under [train]" if self.savings else ""

    def _threads(self) -> list[str]:
        if self.threads == 1:
            return []
        return [
            f"cores:  each node trains with {self.threads} CPU threads; train.threads changes that"
        ]

    def as_plain(self) -> dict[str, object]:
        """Return the summary as a JSON object."""
        nodes = [
            {"name": node.name, "node_id": node_id, "directory": str(node), "address": address}
            for node, node_id, address in zip(
                self.directories, self.ids, self.addresses, strict=True
            )
        ]
        facts = {"budget": self.says, "data": self.data, "memory_bytes": self.memory_bytes}
        facts |= {"threads": self.threads, "privacy": self.privacy, "end": self.end}
        facts |= {"layers": self.layers, "spending": self.spending}
        return {"mesh_id": self.mesh_id, "nodes": nodes, **facts}


def make_mesh(
    directory: Path,
    *,
    nodes: int,
    host: str | None,
    port: int,
    data: str,
    model: Path | None,
    seed: int,
    preset: Path | None,
    flags: Mapping[str, object],
    budget: str | None = None,
    task: str | None = None,
    adapters: bool = False,
    wishes: Wishes | None = None,
) -> MadeMesh:
    """Create a mesh with the node directories directory/node0, directory/node1 and so on.

    host: if it contains "{index}", that is replaced by the node's number and all nodes use the same
    port. None selects this machine's address for a single node, and loopback for several. flags:
    further settings for each node.toml, by dotted name. budget: bytes per parameter and round, or a
    link speed (link_budget.py); None for the preset's. model: a file, a directory or hub:NAME
    (settings/hub.py), or a task's configuration file. adapters: train LoRA adapters, as configured
    in the preset or with the defaults. wishes: the options of a built-in task.

    Raises UserError if the directory already holds a mesh or an input cannot be read.
    """
    directories = [directory / f"node{index}" for index in range(nodes)]
    host, listen_everywhere = host_of_new(host, nodes)
    require_new(directory, directories, host, port)
    chosen = load_preset(preset)
    chosen, flags = _shared_by_all(chosen, flags)
    where = str(preset or "--set")
    check_names("--set ", flags, setting_names())
    model = local_model(model)
    checkpoint = model if model is not None and (model / ADAPTER_WEIGHTS).is_file() else None
    if checkpoint is not None:
        chosen, model = _as_before(chosen, checkpoint)
    config_file, base, tokenizer = model_parts(model)
    source = absolute_source(data)
    if task not in KINDS:
        _require_own_module(task, model, chosen)
    config = read_model_config(config_file)
    explicit, privacy = chosen, chosen_privacy(chosen, where)
    is_private = privacy is not None and privacy.has_budget
    plan = None
    if kind := wanted_kind(config, base, node_sources(source, nodes)[0], task):
        if checkpoint is not None:
            raise UserError(
                f"{checkpoint} holds LoRA adapters, but this task needs a full model; merge the "
                "adapters "
                "into a full model with `shoal export --transformers` and pass that as --model"
            )
        requested = chosen.lora if adapters or chosen.lora else None
        try:
            sources = node_sources(source, nodes)
            plan = plan_kind(kind, sources, wishes or Wishes(), requested, is_private=is_private)
        except TrainingError as error:
            raise UserError(str(error)) from None
        chosen, lora = dataclasses.replace(chosen, mesh=plan.mesh | {**chosen.mesh}), plan.task.lora
    elif wishes not in (None, Wishes()):
        raise UserError(
            "--labels, --layers and --language do not apply to language models; remove them, or "
            f"pass a pretrained --model and choose a --task: {', '.join(KINDS)}"
        )
    else:
        # DP noise overwhelms a full model, so use adapters unless the user planned the run.
        adapters |= is_private and base is not None and not is_planned(chosen.privacy)
        if adapters and not chosen.lora:
            defaults = _usual_adapters(config, base, is_private=is_private)
            chosen = dataclasses.replace(chosen, lora=defaults)
        elif chosen.lora and base is not None:
            defaults = _usual_adapters(config, base, is_private=is_private)
            # A [lora] table without `layers` adapts all layers.
            defaults.pop("layers", None)
            chosen = dataclasses.replace(chosen, lora={**defaults, **chosen.lora})
        if base is not None:
            chosen = _for_tuning(chosen, config or {})
        lora = chosen_adapters(chosen, str(preset), base)
    planned = planned_settings(preset, flags)
    # With secure aggregation alone, fine-tuning in epochs can end.
    in_epochs = plan is not None or (base is not None and not is_masked_lm(config or {}))
    may_end = privacy is None or (in_epochs and not is_private)
    ends = may_end and _ends(chosen, planned, tunes=base is not None)
    chosen = dataclasses.replace(chosen, mesh={"ends": ends, **chosen.mesh})
    masked_sums = privacy is not None and privacy.masked_sums
    if masked_sums:
        chosen = with_masked_sums(chosen, where)
    parameters = mesh_parameters(chosen, where)
    optimiser_is_open = "muon_scale" not in chosen.mesh
    if task is not None and optimiser_is_open:
        # Muon needs to know the hidden matrices, which a user's module does not declare.
        parameters = dataclasses.replace(parameters, muon_scale=0.0)
    cache = token_cache(planned.train, directory)
    if budget is not None:
        start = partial(Start.of, config, base, lora, task, cache, tokenizer)
        if plan is not None:
            start = partial(Start.planned, plan)
        first = node_sources(source, nodes)[0]
        measure = partial(measure_work, start, first, planned.train)
        parameters = with_budget(
            parameters, budget, nodes, measure, choose_optimiser=optimiser_is_open
        )
    created = create_mesh(
        directory,
        nodes=nodes,
        host=host,
        ports=list(range(port, port + nodes)),
        data=source,
        model_config=config,
        parameters=parameters,
        seed=seed,
        names=[node.name for node in directories],
        base=base,
        lora=lora,
        privacy=privacy,
        task=task,
        token_cache=cache,
        tokenizer=tokenizer,
        settings=with_preset(chosen, {}, flags),
        listen_everywhere=listen_everywhere,
        learned=checkpoint,
        plan=plan,
        said=explicit,
    )
    for node in directories:
        apply_preset(chosen, node, flags)
    ids = [Identity.load(node / "identity.key").node_id.hex() for node in directories]
    genesis = parse_document((directories[0] / "genesis" / "genesis.json").read_bytes())
    parameters, privacy = genesis.parameters, genesis.privacy
    memory = needed_bytes(genesis.schema.layout.total) + created.fit.step_bytes
    says = (
        meaning_masked(parameters, nodes, genesis.schema.trainable)
        if masked_sums
        else meaning(parameters, nodes, genesis.schema.trainable.layout.total)
    )
    guarantee = "" if privacy is None else privacy.promise
    settings = [load_settings(node) for node in directories]
    return MadeMesh(
        mesh_id=created.mesh_id.hex(),
        directories=directories,
        ids=ids,
        says=says,
        data=created.data,
        memory_bytes=memory,
        savings=tuple(
            f"{name.removeprefix('train.')} = {str(value).lower()}"
            for name, value in created.fit.settings.items()
        ),
        addresses=[each.node.advertised for each in settings],
        threads=settings[0].train.threads,
        privacy=guarantee,
        spending=created.spending,
        end=end_of(genesis),
        layers=created.layers,
    )


def model_parts(model: Path | None) -> tuple[Path | None, Path | None, Path | None]:
    """Split `--model` into a configuration file, a weights directory and a tokenizer directory.

    Each is None if it is missing. Only a new model has a separate tokenizer directory, which is
    that of its configuration. Raises UserError.
    """
    if model is None:
        return None, None, None
    model = model.resolve()
    if model.is_dir() and any(model.glob("*.safetensors")):
        return model / "config.json", model, None
    if model.is_dir() and any(model.glob("*.bin")):
        raise UserError(
            f"{model}: its weights are not in safetensors, the only supported format; save the "
            "model again with transformers' save_pretrained"
        )
    config, folder = (model / "config.json", model) if model.is_dir() else (model, model.parent)
    return config, None, folder if has_tokenizer(folder) else None


def host_of_new(host: str | None, nodes: int) -> tuple[str, bool]:
    """Return the host of new nodes, and whether they listen on all interfaces.

    If `host` is None, a single node gets this machine's address so that others can join it, and
    several nodes get loopback.
    """
    found = own_address() if host is None and nodes == 1 else ""
    return host or found or "127.0.0.1", bool(found)


def require_new(directory: Path, directories: Sequence[Path], host: str, port: int) -> None:
    """Raise UserError if the directories are in use or the ports would exceed 65535."""
    # Empty directories are accepted, since containers have mount points.
    if any(node.exists() and any(node.iterdir()) for node in directories):
        raise UserError(
            f"{directory} already contains a mesh, and overwriting it would destroy its keys; "
            "use a new directory"
        )
    last_port = port + len(directories) - 1
    if "{index}" not in host and last_port > 65535:
        raise UserError(
            f"--port {port}: {len(directories)} nodes need ports up to {last_port}, but the "
            "highest port is 65535; choose a lower one"
        )


def join_and_configure(
    target: JoinTarget,
    directory: Path,
    *,
    data: str | None,
    listen: str | None,
    advertise: str,
    preset: Path | None,
    flags: Mapping[str, object],
) -> Settings:
    """Download a mesh's genesis into a directory, then write its node.toml.

    Calling this again resumes an interrupted join. An existing node receives the new invitation and
    the given settings. `data` is None for the built-in text. `flags` are further settings by dotted
    name, which are also written to node.toml.

    Raises UserError for invalid input, before any request, NotAdmittedError for an invitation from
    another history, UnreachableError if no member answers, and the errors of `join_mesh`.
    """
    from shoal.node.membership.join import join_mesh

    if data is not None:
        local_data(data)
        data = absolute_source(data)
    chosen = load_preset(preset)
    if (directory / CONFIG_NAME).exists():
        overrides = {"train.data": data, "node.listen": listen, "node.advertise": advertise or None}
        return _invited_again(directory, target.invitation, chosen, {**overrides, **flags})
    listen, advertise = addresses_to_join(listen, advertise, split_address(target.address)[0])
    addresses = {"node.listen": listen, "node.advertise": advertise}
    load_settings(None, {**chosen.settings, **addresses, **flags})
    asyncio.run(
        join_mesh(
            target.address,
            directory,
            listen=listen,
            advertise=advertise,
            data=data,
            invitation=target.invitation,
            contact=target.contact,
            preset=chosen,
            flags=flags,
        )
    )
    return load_settings(directory)


def addresses_to_join(listen: str | None, advertise: str, contact: str) -> tuple[str, str]:
    """Return a new node's listen address and its advertised address ("" if they are equal).

    `contact` is the host of the member through which it joins. If that is another machine, the new
    node must be reachable from outside too.
    """
    if advertise or (listen is not None and not is_wildcard(listen)):
        return listen or free_address(), advertise
    host = own_address(contact)
    if not host:
        return listen or free_address(), ""
    listen = listen or everywhere(f"{host}:{split_address(free_address())[1]}")
    return listen, f"{host}:{split_address(listen)[1]}"


def _invited_again(
    directory: Path, invitation: Invitation, preset: Preset, flags: Mapping[str, object]
) -> Settings:
    """Give an existing node a new invitation and other settings; raises UserError."""
    from shoal.node.membership.join import require_options

    genesis, _, _ = load_genesis(directory / "genesis")
    if genesis.mesh_id != invitation.mesh_id:
        raise UserError(
            f"{directory} is a node of mesh {genesis.mesh_id.hex()}, but the invitation is for "
            f"{invitation.mesh_id.hex()}; use a new directory"
        )
    keep_invitation(directory, invitation)
    apply_preset(preset, directory, flags)
    settings = load_settings(directory)
    require_options(genesis, {f"train.{key}": value for key, value in settings.train})
    return settings


def mesh_parameters(preset: Preset, where: str) -> MeshParameters:
    """Return the defaults, overridden by the preset's [mesh]. Raises UserError if invalid."""
    known = [field.name for field in dataclasses.fields(MeshParameters)]
    check_names(f"{where}: [mesh] ", preset.mesh, known)
    parameters = MeshParameters(**preset.mesh)
    if problems := parameters.problems():
        raise UserError(f"{where}: [mesh] {problems[0]}")
    return parameters


def chosen_adapters(preset: Preset, where: str, base: Path | None) -> Lora | None:
    """Return the preset's [lora] for this base model, or None. Raises UserError."""
    if not preset.lora:
        return None
    if base is None:
        raise UserError(f"{where}: [lora] needs a pretrained model; pass one with --model")
    known = ["rank", "alpha", "target_modules", "base", "layers"]
    check_names(f"{where}: [lora] ", preset.lora, known)
    try:
        files = base_files(base)
        return Lora.from_json({"base": model_name(base), **preset.lora, "base_files": files})
    except TrainingError as error:
        raise UserError(f"{where}: [lora] {error}") from None


def _as_before(preset: Preset, checkpoint: Path) -> tuple[Preset, Path]:
    """Return the preset with a checkpoint's LoRA settings, and its base model. Raises UserError."""
    try:
        lora = parse_document((checkpoint / "genesis.json").read_bytes()).lora
        if lora is None:
            raise UserError(
                f"{checkpoint} holds adapters, but its genesis.json is not that of a LoRA mesh"
            )
        base = own_base(checkpoint, None)
        found = require_base(lora, None if base is None else str(base), named=_NAMED_BASE)
    except (OSError, PeerError) as error:
        raise UserError(f"{checkpoint} is not a valid Shoal checkpoint: {error}") from None
    except TrainingError as error:
        raise UserError(str(error)) from None
    adapters = {name: value for name, value in lora.to_json().items() if name != "base_files"}
    return dataclasses.replace(preset, lora=adapters), found


def chosen_privacy(preset: Preset, where: str) -> Privacy | None:
    """Return the preset's [privacy], or None. Raises UserError."""
    if not preset.privacy:
        return None
    known = [SECURE_AGGREGATION, *(f.name for f in dataclasses.fields(Privacy))]
    check_names(f"{where}: [privacy] ", preset.privacy, known)
    if preset.mesh.get("evict_harmful"):
        raise UserError(
            f"{where}: [mesh] evict_harmful cannot be combined with [privacy], because the votes "
            "would depend on private data; remove one of the two"
        )
    try:
        return Privacy.from_json(preset.privacy)
    except TrainingError as error:
        raise UserError(f"{where}: [privacy] {error}") from None


def with_masked_sums(preset: Preset, where: str) -> Preset:
    """Add the [mesh] values that secure aggregation needs. Raises UserError on a conflict."""
    for name, value in MASKED_SUMS.items():
        if preset.mesh.get(name, value) != value:
            raise UserError(
                f"{where}: [mesh] {name} must be {json.dumps(value)} with secure aggregation, "
                "which hides individual deltas"
            )
    if preset.mesh.get("staleness", MASKED_STALENESS) < MASKED_STALENESS:
        raise UserError(
            f"{where}: [mesh] staleness must be {MASKED_STALENESS} or more with secure "
            "aggregation, so that updates do not expire before their sum is revealed"
        )
    # A finite run waits for each sum, so longer rounds would only cost accuracy.
    defaults = {"local_steps": USUAL_STEPS if preset.mesh.get("ends") else MASKED_STEPS}
    always = {"rounds_per_checkpoint": 1, **MASKED_SUMS}
    return dataclasses.replace(preset, mesh={**defaults, **preset.mesh, **always})


def end_of(genesis: Genesis) -> str:
    """Describe when the run ends; return "" if it has no end."""
    if not genesis.parameters.ends:
        return ""
    tokens = sum(member.shard_tokens for member in genesis.initial_members)
    shuffled = is_by_epochs(genesis.model_config)
    epochs = genesis.parameters.epochs or usual_epochs(tokens, shuffled=shuffled)
    amount = "1 epoch" if epochs == 1 else f"{epochs:.3g} epochs"
    return f"after {amount} over all members' data; --epochs changes that, and 0 means no end"


def _shared_by_all(preset: Preset, flags: Mapping[str, object]) -> tuple[Preset, dict[str, object]]:
    """Move the flags for [mesh] and [privacy] into the preset; return it and the other flags."""
    rest = dict(flags)
    tables: dict[str, dict[str, Any]] = {"mesh": {}, "privacy": {}}
    for name in flags:
        table, _, key = name.partition(".")
        if table in tables:
            tables[table][key] = rest.pop(name)
    mesh = {**preset.mesh, **tables["mesh"]}
    privacy = {**preset.privacy, **stored_privacy(tables["privacy"], "--set")}
    return dataclasses.replace(preset, mesh=mesh, privacy=privacy), rest


def _usual_adapters(
    config: Mapping[str, Any] | None, base: Path | None, *, is_private: bool
) -> dict[str, Any]:
    """Return the default [lora] table. Raises UserError.

    All layers get adapters, except under differential privacy, where noise grows with their size.
    """
    if base is None or config is None:
        raise UserError(
            "--lora needs a pretrained model; pass its directory or hub:NAME as --model"
        )
    modules = _fact_of_base(hidden_layers, config)
    defaults = {**USUAL_ADAPTERS, "target_modules": modules}
    if is_masked_lm(config) or not is_private:
        return defaults
    layers = last_layers(_fact_of_base(layer_count, config), plan_privacy.LAST_SHARE)
    return {**defaults, **plan_privacy.ADAPTERS, "layers": layers}


def _for_tuning(preset: Preset, config: Mapping[str, Any]) -> Preset:
    """Return the preset with the [mesh] defaults for a pretrained language model."""
    defaults = usual_tuning(config, adapters=bool(preset.lora))
    if "layers" in preset.lora:
        defaults["learning_rate"] *= LAST_LAYERS_TIMES
    elif preset.lora and not is_masked_lm(config):
        defaults["learning_rate"] *= CAUSAL_TIMES
    return dataclasses.replace(preset, mesh={**defaults, **preset.mesh})


def usual_tuning(config: Mapping[str, Any], *, adapters: bool) -> dict[str, float]:
    """Return TUNING or TUNING_ADAPTERS, scaled for the model's size. Raises UserError."""
    defaults = TUNING_ADAPTERS if adapters else TUNING
    size = _fact_of_base(count_parameters, config)
    share = min(1.0, (TUNED_PARAMETERS / size) ** 0.5)
    return {**defaults, "learning_rate": float(f"{defaults['learning_rate'] * share:.2g}")}


def _ends(preset: Preset, planned: Settings, *, tunes: bool) -> bool:
    """Whether a run ends by default.

    Fine-tuning a pretrained model does, unless the user set a round limit or a schedule.
    """
    if preset.mesh.get("epochs"):
        return True
    return tunes and "schedule_tokens" not in preset.mesh and not planned.train.max_rounds


def _fact_of_base(fact: Callable[[Mapping[str, Any]], T], config: Mapping[str, Any]) -> T:
    """Compute a property of a pretrained model from its configuration. Raises UserError."""
    try:
        # The mask token does not affect the layers, and only the tokenizer may know it.
        return fact({"mask_token_id": 0, **as_trained(config)})
    except TrainingError as error:
        raise UserError(str(error)) from None


def _require_own_module(task: str | None, model: Path | None, preset: Preset) -> None:
    if task is not None and (preset.lora or (model is not None and model.is_dir())):
        raise UserError(
            f"--task {task}: a custom task builds its own model, so it takes neither [lora] "
            "nor a model directory; --model may only be the task's JSON configuration file"
        )


def read_model_config(path: Path | None) -> dict[str, Any] | None:
    """Read a transformers config.json; return None if there is no path. Raises UserError."""
    if path is None:
        return None
    try:
        if path.stat().st_size > _MODEL_FILE_BYTES_MAX:
            raise UserError(f"{path}: larger than 1 MiB, so it is not a model's config.json")
        config = json.loads(path.read_text(encoding="utf-8"))
    except OSError as error:
        raise UserError(
            f"{path}: {error.strerror}; --model must be a model directory, hub:NAME or a "
            "transformers config.json"
        ) from None
    except (ValueError, RecursionError) as error:
        raise UserError(f"{path}: not valid JSON: {error}") from None
    if not isinstance(config, dict):
        raise UserError(f"{path}: not a JSON object; --model needs a transformers config.json")
    return config
