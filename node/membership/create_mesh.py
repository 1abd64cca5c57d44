"""Create a mesh: the initial weights, the genesis, and a directory for each initial member."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple, Self

import torch

from shoal.gossip.anchor import Anchor
from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.gossip.schema import ModelSchema, TensorSchema, choose_fraction_bits
from shoal.node.common.addresses import bracketed, everywhere
from shoal.node.common.errors import PeerError, UserError
from shoal.node.common.memory import require_memory
from shoal.node.common.progress import report_progress
from shoal.node.identity.identity import Identity
from shoal.node.membership.plan_kind import TaskPlan, kind_settings
from shoal.node.membership.plan_privacy import plan_privacy
from shoal.node.membership.sequence_length import USUAL, fitting_sequence, sequence_setting
from shoal.node.membership.training_memory import Fit, fit_sequence
from shoal.node.membership.training_threads import threads_setting
from shoal.node.settings.hub import local_data
from shoal.node.settings.node_settings import CONFIG_NAME, document_settings
from shoal.node.settings.presets import Preset
from shoal.node.storage.checkpoints import ADAPTER_WEIGHTS
from shoal.node.storage.genesis import (
    Genesis,
    InitialMember,
    check_tokenizer_names,
    make_document,
    parse_document,
    write_genesis,
)
from shoal.serving.generation_settings import read_generation_settings
from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import Corpus, Source, load
from shoal.training.lm.document_tokens import KEY as DOCUMENT_TOKENS
from shoal.training.lm.document_tokens import DocumentTokens
from shoal.training.lm.shared_corpus import PRIVATE
from shoal.training.lm.summary import Summary
from shoal.training.lm.tokenizer import (
    TOKENIZER_FILE,
    ByteTokenizer,
    FileTokenizer,
    Tokenizer,
    open_tokenizer,
)
from shoal.training.lm.trial import require_learning
from shoal.training.models.adapters import adapted_model
from shoal.training.models.build import (
    PARAMETERS_MAX,
    build_model,
    count_parameters,
    load_model,
    with_kept_tensors,
    with_mask_token,
)
from shoal.training.models.config import BY_EPOCHS, KIND, default_config, is_by_epochs, is_masked_lm
from shoal.training.models.files import as_trained, model_files
from shoal.training.models.flat_model import FlatModel
from shoal.training.models.lora import Lora
from shoal.training.models.weights_file import read_weights
from shoal.training.privacy.settings import SHARD_TOKENS, Privacy, require_private
from shoal.training.task import Task
from shoal.training.tasks.dataset import described
from shoal.training.tasks.model import KindModel, KindTask
from shoal.training.user.installed_tasks import installed_task, task_config
from shoal.training.user.task_workload import Examples, TaskModel


def node_addresses(host: str, ports: Sequence[int]) -> list[str]:
    """Return an address per node: ports on one host, or one host each ("node{index}")."""
    if "{index}" in host:
        return [f"{host.format(index=index)}:{ports[0]}" for index in range(len(ports))]
    return [f"{bracketed(host)}:{port}" for port in ports]


def node_sources(data: str, nodes: int) -> list[str]:
    """Return the data source of each initial member.

    "builtin" gives every node a different subject. In other sources, {index} is replaced by the
    node's number, counted from 0.
    """
    pattern = f"builtin:{{index}}/{nodes}" if data == "builtin" else data
    return [pattern.replace("{index}", str(index)) for index in range(nodes)]


@dataclass(frozen=True, slots=True)
class Start:
    """The initial state of a mesh: a model and its tokenizer, or a task."""

    config: dict[str, Any]
    tokenizer: Tokenizer | None
    tokenizer_files: dict[str, bytes]
    base: Path | None = None
    lora: Lora | None = None
    task: Task | None = None
    token_cache: Path | None = None
    # Whether the data is grouped by record, for differential privacy.
    by_record: bool = False
    # A checkpoint whose adapters replace the newly initialised ones.
    learned: Path | None = None

    @classmethod
    def of(
        cls,
        config: Mapping[str, Any] | None,
        base: Path | None,
        lora: Lora | None,
        task: str | None = None,
        token_cache: Path | None = None,
        tokenizer: Path | None = None,
    ) -> Self:
        """Prepare a language model or a user-defined task. Raises TrainingError.

        config: the configuration for transformers or the task; None for the default model. base:
        the directory of a pretrained model, which provides the tokenizer and the weights. lora:
        adapters to train on that model. task: the name of a task to train instead of a language
        model. token_cache: see training/lm/token_files.py. tokenizer: the tokenizer directory of a
        new model; None for one token per byte.
        """
        if task is not None:
            document = task_config(task, config or {})
            return cls(document, None, {}, task=installed_task(document, task))
        chosen = as_trained(config if config is not None else default_config())
        folder = base or tokenizer
        text_tokenizer: Tokenizer = ByteTokenizer()
        if folder is None:
            files = ByteTokenizer().files()
            if not is_masked_lm(chosen):
                # Whatever the configuration says, documents are separated by this token.
                chosen.update(bos_token_id=0, eos_token_id=0)
        else:
            files = model_files(folder)
            text_tokenizer = open_tokenizer(files[TOKENIZER_FILE], str(folder / TOKENIZER_FILE))
            if isinstance(text_tokenizer, FileTokenizer):
                delimiters = DocumentTokens.of(text_tokenizer, files, chosen)
                text_tokenizer.agree(delimiters)
                chosen[DOCUMENT_TOKENS] = delimiters.to_json()
        chosen = with_mask_token(chosen, text_tokenizer)
        if lora is None:
            chosen = with_kept_tensors(chosen)
        return cls(chosen, text_tokenizer, files, base, lora, token_cache=token_cache)

    @classmethod
    def planned(cls, plan: TaskPlan) -> Self:
        """Prepare a built-in task, such as classification."""
        task = plan.task
        return cls(task.config, None, plan.files, task.kind.files, task.lora, task)

    def with_sampling_rule(self) -> Self:
        """Mark the configuration of a pretrained causal model for training in shuffled epochs.

        DP-SGD needs its own sampling. A checkpoint of another mesh may bring the mark along.
        """
        if self.task is not None:
            return self
        config = {name: value for name, value in self.config.items() if name != BY_EPOCHS}
        if self.base is not None and not self.by_record and not is_masked_lm(config):
            config[BY_EPOCHS] = True
        return replace(self, config=config)

    def model(self, seed: int) -> FlatModel:
        """Return the model with its initial weights; raises TrainingError."""
        if isinstance(self.task, KindTask):
            return KindModel(self.task, seed)
        if self.task is not None:
            return TaskModel(self.task, seed)
        if self.base is None:
            return FlatModel(build_model(self.config, seed))
        if self.lora is None:
            return FlatModel(load_model(self.config, self.base))
        model = FlatModel(adapted_model(self.config, self.lora, self.base, seed, to_train=True))
        if self.learned is not None:
            model.flat.copy_(read_weights(self.learned / ADAPTER_WEIGHTS, model))
        return model

    def read(self, source: str) -> Source:
        """Load one member's data. Raises TrainingError, or UserError if a download fails."""
        if self.task is not None:
            return Examples.read(self.task, local_data(source) if KIND in self.config else source)
        assert self.tokenizer is not None

        def on_progress(done: int, of: int) -> None:
            report_progress(f"reading {source}, MB", done // 10**6, of // 10**6)

        found = local_data(source)
        masked = is_masked_lm(self.config)
        return load(
            found,
            self.tokenizer,
            cache=self.token_cache,
            tell=on_progress,
            one_stream=masked,
            by_record=self.by_record,
        )


class CreatedMesh(NamedTuple):
    """The result of `create_mesh`. `data` summarises the training data; it is () for a task."""

    mesh_id: bytes
    data: tuple[str, ...]
    # The memory estimate of a step and the settings that it assumes.
    fit: Fit
    # A sentence on which layers of a built-in task are trained; "" for other models.
    layers: str
    # How the privacy budget is spent, and the expected benefit; () without a budget.
    spending: tuple[str, ...]


def create_mesh(
    directory: Path,
    *,
    nodes: int,
    host: str,
    ports: Sequence[int],
    data: str,
    model_config: Mapping[str, Any] | None,
    parameters: MeshParameters,
    seed: int,
    names: Sequence[str],
    base: Path | None = None,
    lora: Lora | None = None,
    privacy: Privacy | None = None,
    task: str | None = None,
    token_cache: Path | None = None,
    tokenizer: Path | None = None,
    settings: Mapping[str, Any] | None = None,
    listen_everywhere: bool = False,
    learned: Path | None = None,
    plan: TaskPlan | None = None,
    said: Preset | None = None,
) -> CreatedMesh:
    """Create `directory/NAME` for each initial member, with a key, a node.toml and the genesis.

    data: see `node_sources`. model_config, base, lora, task, token_cache, tokenizer: see
    `Start.of`. settings: the user's node settings, by dotted name. listen_everywhere: listen on all
    interfaces instead of only the advertised address. learned: see `Start`. plan: a built-in task
    that replaces the model. said: the values of `parameters` and `privacy` that the user set
    explicitly; None if all were.

    Raises UserError for an invalid model or invalid data, before anything is written.
    """
    addresses = node_addresses(host, ports)
    sources = node_sources(data, nodes)
    try:
        start = (
            Start.planned(plan)
            if plan is not None
            else Start.of(model_config, base, lora, task, token_cache, tokenizer)
        )
        start = replace(start, learned=learned)
        if privacy is not None and privacy.has_budget:
            require_private(start.config, settings or {})
            start = replace(start, by_record=True)
        start = start.with_sampling_rule()
        check_tokenizer_names(start.tokenizer_files)
        size = 0 if start.task is not None else count_parameters(start.config)
        if start.task is None and lora is None:
            require_memory(size)
        report_progress("creating the initial weights")
        model = start.model(seed)
        sequence = _tried_sequence(start, model, settings or {})
        layers = ""
        if plan is not None:
            layers = plan.layers
            require_memory(model.size)
            # If a training step cannot work, fail before any file is written.
            model.loss(
                start.read(sources[0]).batch(seed=seed, round=0, step=0, batch=1, sequence=1)
            )
        anchor = first_anchor(model)
        tokens, summary = _read_sources(sources, start, model, sequence, privacy, parameters.ends)
        spending: tuple[str, ...] = ()
        if privacy is not None and privacy.has_budget:
            privacy, parameters, spending = plan_privacy(
                privacy,
                parameters,
                said or Preset(asdict(parameters), {}, privacy=privacy.to_json()),
                model,
                [*map(start.read, sources)],
                sequence=sequence,
                has_adapters=lora is not None,
            )
        elif start.task is None:
            sequence = fitting_sequence(
                settings or {}, model.context_length, summary, whole=is_by_epochs(start.config)
            )
    except TrainingError as error:
        raise UserError(str(error)) from None
    except PeerError as error:
        raise UserError(
            f"the model's tokenizer files cannot be stored in the genesis: {error}"
        ) from None
    fit = Fit({}, 0)
    if start.task is None and not start.by_record:
        sequence, fit = fit_sequence(
            settings or {},
            start.config,
            lora,
            sequence=sequence,
            nodes=nodes,
            corpus_tokens=summary.tokens if parameters.ends else 0,
        )
    shared = {
        **sequence_setting(sequence),
        **threads_setting(settings or {}, size, nodes),
        **fit.settings,
        **({} if plan is None else kind_settings(start.config, settings or {}, nodes)),
        **_own_parts(lora, base, task),
    }
    genesis = write_initial_members(
        directory,
        names=names,
        addresses=addresses,
        tokens=[tokens[source] for source in sources],
        settings=[
            {"train.data": source, "train.seed": seed + index, **shared}
            for index, source in enumerate(sources)
        ],
        listen_everywhere=listen_everywhere,
        anchor=anchor,
        model_config=start.config,
        parameters=parameters,
        tokenizer_files=start.tokenizer_files,
        lora=lora,
        privacy=privacy,
        builtin_text=all(source.startswith("builtin") for source in sources),
    )
    about: tuple[str, ...] = summary.lines(sequence) if summary.documents else ()
    if plan is not None:
        about = described([*plan.task.sources.values()])
    return CreatedMesh(genesis.mesh_id, about, fit, layers, spending)


def write_initial_members(
    directory: Path,
    *,
    names: Sequence[str],
    addresses: Sequence[str],
    tokens: Sequence[int],
    settings: Sequence[Mapping[str, object]],
    listen_everywhere: bool,
    anchor: Anchor,
    tokenizer_files: Mapping[str, bytes],
    **document: Any,
) -> Genesis:
    """Write `directory/NAME` for each initial member and return the genesis.

    `addresses`, `tokens` and `settings` (by dotted name) have one entry per member. `document`
    holds the remaining arguments of `make_document`.
    """
    identities = []
    for name in names:
        (directory / name).mkdir(parents=True, exist_ok=True)
        identities.append(Identity.create(directory / name / "identity.key"))
    genesis = parse_document(
        make_document(
            name=directory.name,
            schema=anchor.schema,
            initial_members=tuple(
                InitialMember(identity.node_id, address, count, 1000)
                for identity, address, count in zip(identities, addresses, tokens, strict=True)
            ),
            anchor_root=anchor.root(),
            tokenizer_files=tokenizer_files,
            **document,
        )
    )
    for name, address, own in zip(names, addresses, settings, strict=True):
        write_genesis(directory / name / "genesis", genesis, anchor, tokenizer_files)
        values: dict[str, object] = {
            "node.name": name,
            "node.listen": everywhere(address) if listen_everywhere else address,
            "node.advertise": address,
            **own,
        }
        (directory / name / CONFIG_NAME).write_text(document_settings(values), encoding="utf-8")
    return genesis


def _own_parts(lora: Lora | None, base: Path | None, task: str | None) -> dict[str, object]:
    """Return the settings that are not in the genesis: the base model's path and the task."""
    parts: dict[str, object] = {} if lora is None else {"train.base": str(base)}
    return {**parts, "train.task": task} if task is not None and ":" in task else parts


def _tried_sequence(start: Start, model: FlatModel, settings: Mapping[str, Any]) -> int:
    """Run a trial training step and return the sequence length.

    Raises TrainingError if the step fails, and UserError if the model's context is too short.
    """
    if start.task is not None:
        return USUAL
    if start.base is not None:
        # A checkpoint with invalid generation settings could not be served.
        try:
            read_generation_settings(
                start.base, start.config, vocabulary_size=model.vocabulary_size
            )
        except ValueError as error:
            raise TrainingError(str(error)) from None
    sequence = fitting_sequence(settings, model.context_length)
    if not start.by_record:
        model.use_bfloat16_if_faster()
    require_learning(model, sequence)
    return sequence


def _read_sources(
    sources: Sequence[str],
    start: Start,
    model: FlatModel,
    sequence: int,
    privacy: Privacy | None,
    ends: bool,
) -> tuple[dict[str, int], Summary]:
    """Return each source's size as announced to other members, and a summary of all sources.

    Raises TrainingError if a source is too small.
    """
    counts: dict[str, int] = {}
    summary = Summary()
    for source in sorted(set(sources)):
        report_progress("reading the training data, sources", len(counts), len(set(sources)))
        found = start.read(source)
        if isinstance(found, Corpus):
            found.require(sequence=sequence, vocabulary_size=model.vocabulary_size)
            summary.include(found.summary)
        counts[source] = len(found.train)
        if isinstance(found, Corpus) and found.is_shared:
            if privacy is not None:
                raise TrainingError(PRIVATE)
            counts[source] //= sources.count(source)
    if privacy is not None:
        counts = dict.fromkeys(counts, _common_size(counts.values()) if ends else SHARD_TOKENS)
    return counts, summary


def _common_size(sizes: Collection[int]) -> int:
    """Return the size that all members of a private mesh announce if its run has an end.

    The length of the run needs the mean size. Two significant digits do not reveal exact counts.
    """
    return max(1, round(float(f"{sum(sizes) / len(sizes):.2g}")))


def first_anchor(model: FlatModel) -> Anchor:
    """Convert a model's weights to an anchor. Raises TrainingError if they are out of range."""
    return anchor_of(model.names_and_shapes(), model.flat.detach(), model.frozen_tensors)


def anchor_of(
    named: Sequence[tuple[str, tuple[int, ...]]], flat: torch.Tensor, frozen: int = 0
) -> Anchor:
    """Like `first_anchor`, for a flat vector that holds tensors of these names and shapes.

    `frozen` is as in ModelSchema.
    """
    if len(flat) > PARAMETERS_MAX:
        raise TrainingError(
            f"the model has {len(flat):,} trainable parameters, but a mesh supports at most "
            f"{PARAMETERS_MAX:,}; use --lora or a smaller model"
        )
    pieces = torch.split(flat, [math.prod(shape) for _, shape in named])
    tensors = []
    for (name, shape), piece in zip(named, pieces, strict=True):
        try:
            bits = choose_fraction_bits(float(piece.abs().max()))
        except ValueError as error:
            raise TrainingError(f"tensor {name}: {error}") from None
        tensors.append(TensorSchema(name, tuple(shape), bits))
    return Anchor.from_weights(ModelSchema(tuple(tensors), frozen), flat)
