"""The training session of one node, used by the worker and by the solo baseline.

progress.py describes how a round changes the weights. The optimiser's state persists across rounds.
"""

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import MISSING, asdict, dataclass, fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import torch

from shoal.training.data.conversations import Question
from shoal.training.data.documents import ReadProgress
from shoal.training.device import device_of_rank, pick_device
from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import Corpus, Source, load
from shoal.training.lm.corpus_activations import remembering
from shoal.training.lm.evaluation import batch_losses, held_out_batches
from shoal.training.lm.generation import affordable, answers
from shoal.training.lm.lower_layers import LowerLayers
from shoal.training.lm.replay import Replay
from shoal.training.lm.rewording import with_rewordings
from shoal.training.lm.shared_corpus import part_of
from shoal.training.lm.shuffled_epochs import CORPUS_TOKENS_MAX, ShuffledEpochs, default_step_tokens
from shoal.training.lm.token_files import MEMORY_BYTES
from shoal.training.lm.tokenizer import Tokenizer, load_tokenizer
from shoal.training.models.adapters import adapted_model
from shoal.training.models.build import build_model, set_attention
from shoal.training.models.config import KIND, is_by_epochs, is_masked_lm
from shoal.training.models.flat_model import FlatModel
from shoal.training.models.frozen import BITS
from shoal.training.models.lora import Lora, require_base
from shoal.training.models.weights_file import read_checkpoint
from shoal.training.optim.local_steps import LocalTrainer, Schedule
from shoal.training.optim.progress import Progress
from shoal.training.privacy.budget import Spent, Steps
from shoal.training.privacy.private_steps import PrivateTrainer
from shoal.training.privacy.settings import Privacy, require_private
from shoal.training.process import transformers_lock
from shoal.training.run_ahead import compile_layers
from shoal.training.scores import Score
from shoal.training.scoring import score_validation
from shoal.training.tasks.dataset import described
from shoal.training.tasks.model import KindModel, KindTask
from shoal.training.tasks.registry import task_of
from shoal.training.tasks.shuffled_examples import ShuffledExamples
from shoal.training.user.installed_tasks import installed_task
from shoal.training.user.task_name import TaskName
from shoal.training.user.task_workload import Examples, TaskModel

if TYPE_CHECKING:
    from shoal.training.worker.group import Leader

PROCESSES_MAX = 64
STEPS_A_PASS = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionConfig:
    """The configuration of a training process, sent once at its start."""

    model: dict[str, Any]
    data: str
    # AdamW's peak learning rate; the schedule counts tokens of the whole mesh.
    learning_rate: float
    warmup_tokens: int
    schedule_tokens: int
    weight_decay: float = 0.1
    # Learning rate of Muon as a multiple of AdamW's (optimiser.py); 0: AdamW trains everything.
    muon_scale: float = 0.0
    # LoRA adapters to train instead of the full model (adapters.py), and their base model's
    # directory.
    lora: dict[str, Any] | None = None
    base: str | None = None
    # Bits per weight in the base model's linear layers (frozen.py).
    base_bits: int = 16
    # module:Class to import as the task (installed_tasks.py).
    task: str | None = None
    # Directory for the tokens of files (token_files.py); None keeps them in memory.
    token_cache: str | None = None
    # Directory of a tokenizer; None for the built-in one.
    tokenizer: str | None = None
    device: str = "auto"
    threads: int = 1
    nice: int = 10
    seed: int = 0
    # Sequences per step, and tokens per sequence.
    batch: int = 8
    sequence: int = 128
    # Use smaller steps for a small dataset; `batch` is then only the upper limit.
    fit_batch: bool = False
    # Sequences per forward pass, for gradient accumulation; 0 for the whole batch.
    micro_batch: int = 0
    # Share of sequences that replay the chat model's own answers from before training
    # (rehearsal.py).
    rehearsal: float = 0.0
    # Recompute activations in the backward pass instead of storing them.
    activation_checkpointing: bool = False
    # The name of an attention implementation in transformers; "auto" for the model's default.
    attention: str = "auto"
    # Compile the layers with torch.compile.
    compile: bool = False
    # Batches of validation data per evaluation.
    eval_batches: int = 8
    # Number of processes that share each batch (group.py).
    processes: int = 1
    # Shard the base model across these processes (sharded_base.py).
    shard_base: bool = False
    # Which process keeps the residual: "node", "trainer" (this one), or "auto" (this one if its GPU
    # has enough memory; residual_loop.py).
    residual: str = "node"
    # The mesh's differential privacy settings (privacy/privacy.py), and the private steps that this
    # node has already taken (privacy/budget.py).
    privacy: dict[str, Any] | None = None
    spent: list[Any] | None = None

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> Self:
        """Parse untrusted JSON; raises TrainingError with the first invalid key."""
        known = {field.name: field for field in fields(cls)}
        if unknown := sorted(values.keys() - known.keys()):
            raise TrainingError(f"unknown training setting {unknown[0]}")
        for name, field in known.items():
            if name not in values and field.default is MISSING:
                raise TrainingError(f"the training setting {name} is missing")
        config = cls(**values)
        config._check()
        return config

    @property
    def cache(self) -> Path | None:
        """`token_cache` as a path."""
        return None if self.token_cache is None else Path(self.token_cache)

    def _check(self) -> None:
        bounds: dict[str, tuple[type, float, float]] = {
            "learning_rate": (float, 0.0, 10.0),
            "weight_decay": (float, 0.0, 10.0),
            "muon_scale": (float, 0.0, 100.0),
            "rehearsal": (float, 0.0, 0.9),
            "warmup_tokens": (int, 0, 2**62),
            "schedule_tokens": (int, 1, 2**62),
            "threads": (int, 1, 1024),
            "nice": (int, 0, 19),
            "seed": (int, 0, 2**63 - 1),
            "batch": (int, 1, 65536),
            "sequence": (int, 1, 1 << 20),
            "micro_batch": (int, 0, 65536),
            "eval_batches": (int, 1, 1 << 20),
            "processes": (int, 1, PROCESSES_MAX),
        }
        for name, (kind, low, high) in bounds.items():
            value = getattr(self, name)
            accepted = (int, float) if kind is float else int
            if isinstance(value, bool) or not isinstance(value, accepted):
                raise TrainingError(f"{name} must be a number, not {value!r}")
            if not low <= value <= high:
                raise TrainingError(f"{name} must be from {low} to {high}, not {value}")
        if self.base_bits not in BITS:
            raise TrainingError(f"base_bits must be 16, 8 or 4, not {self.base_bits!r}")
        for name in ("activation_checkpointing", "compile", "shard_base", "fit_batch"):
            if not isinstance(getattr(self, name), bool):
                raise TrainingError(f"{name} must be true or false")
        if self.shard_base and (self.lora is None or self.processes < 2 or self.base_bits < 16):
            raise TrainingError(
                "shard_base requires a mesh that trains LoRA adapters, processes = 2 or more, and "
                "base_bits = 16; change these settings or turn shard_base off"
            )
        if self.residual not in ("node", "trainer", "auto"):
            raise TrainingError(
                "the setting `residual` (which process holds the error-feedback buffer) must be "
                f"node, trainer or auto, not {self.residual!r}"
            )
        if not isinstance(self.model, dict):
            raise TrainingError("the setting `model` must be a model configuration (a JSON object)")
        if self.privacy is not None:
            require_private(
                self.model, {f"train.{key}": value for key, value in asdict(self).items()}
            )
        elif self.batch % self.processes:
            raise TrainingError(
                f"a batch of {self.batch} cannot be shared equally by {self.processes} processes; "
                "make batch a multiple of processes"
            )
        for name in ("data", "device", "attention", "tokenizer", "base", "task", "token_cache"):
            value = getattr(self, name)
            optional = name not in ("data", "device", "attention")
            if not isinstance(value, str) and not (optional and value is None):
                raise TrainingError(f"{name} must be a string, not {value!r}")


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundOrder:
    """An order to train for `steps` steps.

    `tokens_done` and `tokens_per_step` count the tokens of the whole mesh. `schedule` replaces the
    learning rate schedule from this round on; None keeps the current one.
    """

    round: int
    steps: int
    tokens_done: int
    tokens_per_step: int
    schedule: Schedule | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundReport:
    """The result of a round, besides its delta."""

    round: int
    # Mean over the steps of the batch's loss before the step (nats per token).
    loss: float
    steps: int
    tokens: int
    seconds: float
    # With differential privacy, the budget spent by all rounds so far.
    spent: Spent | None = None
    # Further metrics that a user program reported, by name.
    metrics: Mapping[str, float] | None = None


class Material(NamedTuple):
    """The data of a session. `tokenizer` is None for a task."""

    tokenizer: Tokenizer | None
    source: Source

    @property
    def shard_tokens(self) -> int:
        """Number of training tokens, or of a task's examples."""
        return len(self.source.train)

    def about(self, sequence: int) -> tuple[str, ...]:
        """Describe the data and what was skipped in two lines; return () for a user-defined
        task."""
        if isinstance(self.source, Examples) and isinstance(self.source.task, KindTask):
            return described([*self.source.task.sources.values()])
        return self.source.summary.lines(sequence) if isinstance(self.source, Corpus) else ()


def read_material(config: SessionConfig, tell: ReadProgress | None = None) -> Material:
    """Load the tokenizer and the data, but not the model. Raises TrainingError.

    This also checks that the base model and the task match the mesh, before the node contacts any
    peer. `tell` is the progress callback for reading files (documents.py).
    """
    if TaskName.of(config.model) is not None:
        with transformers_lock:
            task = installed_task(config.model, config.task)
            return Material(None, Examples.read(task, config.data))
    if config.lora is not None:
        setting = "as base under [train] in node.toml"
        require_base(Lora.from_json(config.lora), config.base, named=setting)
    if KIND in config.model:
        with transformers_lock:
            return Material(None, Examples.read(_kind_task(config), config.data))
    place = None if config.tokenizer is None else Path(config.tokenizer)
    tokenizer = load_tokenizer(place, config.model)
    found = load(
        config.data,
        tokenizer,
        cache=config.cache,
        tell=tell,
        one_stream=is_masked_lm(config.model),
        by_record=config.privacy is not None,
    )
    return Material(tokenizer, found)


def _kind_task(config: SessionConfig) -> KindTask:
    kind = task_of(config.model, Path(config.tokenizer or ""))
    if config.lora is None:
        return KindTask(kind)
    return KindTask(kind, Path(config.base or ""), Lora.from_json(config.lora))


def fitting_batch(most: int, sequence: int, tokens: int) -> int:
    """Return a batch size of at most `most` that gives an epoch at least STEPS_A_PASS steps.

    With larger batches, a small dataset would be repeated many times for only a few optimiser
    steps.
    """
    return max(1, min(most, tokens // (STEPS_A_PASS * sequence)))


def fresh_model(config: SessionConfig, seed: int, device: torch.device | None = None) -> FlatModel:
    """Return the model to train, initialised from `seed`.

    It is a task's module, a language model, or a base model with adapters. `read_material` has
    already checked the base model. Raises TrainingError.
    """
    if TaskName.of(config.model) is not None:
        return TaskModel(installed_task(config.model, config.task), seed, device)
    if KIND in config.model:
        return KindModel(_kind_task(config), seed, device)
    if config.lora is None:
        return FlatModel(build_model(config.model, seed), device)
    assert config.base is not None
    lora = Lora.from_json(config.lora)
    module = adapted_model(
        config.model,
        lora,
        Path(config.base),
        seed,
        to_train=True,
        bits=config.base_bits,
        device=device,
    )
    if not config.shard_base:
        return FlatModel(module, device)
    from shoal.training.models.sharded_base import shard_base

    shard_base(module, device or torch.device("cpu"))
    model = FlatModel(module, device)
    # This probe needs all processes, and at this point they run in step.
    bool(model.separates)
    return model


class TrainingSession:
    """The model, data and optimiser of one node, and the vectors x and base (progress.py)."""

    def __init__(
        self,
        config: SessionConfig,
        material: Material | None = None,
        clock: Callable[[], float] = time.perf_counter,
        *,
        rank: int = 0,
    ) -> None:
        """`material` is the result of `read_material`, or None to read it here. `rank` is the index
        of this process among those that share each batch."""
        self.tokenizer, self._source = material or read_material(config)
        # Tokens per step, if the data is read in shuffled epochs.
        self._epoch_step_tokens = config.batch * config.sequence
        if config.fit_batch and config.processes == 1 and isinstance(self._source, Corpus):
            self._epoch_step_tokens = default_step_tokens(
                len(self._source.train), batch=config.batch, sequence=config.sequence
            )
            batch = fitting_batch(config.batch, config.sequence, len(self._source.train))
            config = replace(config, batch=batch)
        self._config = config
        self._clock = clock
        device = config.device
        if config.processes > 1:
            device = device_of_rank(device, rank)
            if isinstance(self._source, Examples):
                self._source = replace(self._source, rank=rank, processes=config.processes)
        self.model = fresh_model(config, config.seed, pick_device(device))
        if config.privacy is None:
            self.model.use_bfloat16_if_faster()
        if config.attention != "auto":
            set_attention(self.model.module, config.attention)
            self.model.in_one_row = config.attention.startswith("flash")
        if config.activation_checkpointing:
            self.model.checkpoint_activations()
        if config.compile:
            # These probes call the model, so run them before their calls would be compiled.
            bool(self.separates)
            bool(isinstance(self._source, Corpus) and self.model.ends_with_output)
            compile_layers(self.model.module)
        # FSDP gathers the output layer's shards only when the whole model is called.
        self.model.in_parts = not config.shard_base
        self._require_fit()
        # The whole dataset, of which this node may train on only a partition.
        self._text = self._source
        # The untrained model's own answers, for replay.
        self.rehearsal = self._rehearse()
        # A sentence on how the frozen lower layers are run; "" if there are none.
        self.lower_layers = self._learn_part([])
        # Dropout uses torch's global random state.
        torch.manual_seed(config.seed + rank)
        schedule = Schedule(
            learning_rate=config.learning_rate,
            warmup_tokens=config.warmup_tokens,
            schedule_tokens=config.schedule_tokens,
        )
        self._progress = Progress(self.model.flat[: self.model.delta_size])
        self._has_frozen_weights = False
        self._leader: Leader | None = None
        self._moved = False
        # Each example of a task counts as one token.
        sequence = config.sequence if isinstance(self._source, Corpus) else 1
        if config.privacy is not None:
            self._trainer: LocalTrainer = PrivateTrainer(
                self.model,
                self._source,
                schedule,
                privacy=Privacy.from_json(config.privacy),
                spent=[Steps(*each) for each in config.spent or ()],
                sequence=sequence,
                weight_decay=config.weight_decay,
                muon_scale=config.muon_scale,
                at_once=config.micro_batch,
            )
            return
        if config.processes == 1 and self.model.device.type == "cpu":
            self.model.add_gradients_in_place()
        epochs = self._shuffled_epochs()
        self._trainer = LocalTrainer(
            self.model,
            epochs or self._source,
            schedule,
            batch=epochs.sequences if isinstance(epochs, ShuffledEpochs) else config.batch,
            sequence=sequence,
            # A task's batches cannot be divided.
            micro_batch=config.micro_batch if isinstance(self._source, Corpus) else 0,
            weight_decay=config.weight_decay,
            muon_scale=config.muon_scale,
            seed=config.seed,
        )

    def _shuffled_epochs(self) -> ShuffledEpochs | ShuffledExamples | None:
        """Return the training data in shuffled epochs, or None to sample it with replacement."""
        source = self._source
        if not is_by_epochs(self._config.model):
            return None
        if isinstance(source, Examples):
            return ShuffledExamples(source)
        assert isinstance(source, Corpus), "a partition of a corpus is a corpus"
        # Replay is mixed in by chance, at a fixed rate.
        if source.marks is None or self.rehearsal or len(self._text.train) > CORPUS_TOKENS_MAX:
            return None
        return ShuffledEpochs(
            source, tokens=self._epoch_step_tokens, sequence=self._config.sequence
        )

    def lead(self, leader: "Leader") -> None:
        """Start data-parallel training with the ranks of `leader`. Raises TrainingError."""
        from shoal.training.worker.group import shared_loss

        self._leader = leader
        self.train_with(shared_loss(self.model, shard_base=self._config.shard_base))

    def train_with(self, loss: Callable[..., torch.Tensor]) -> None:
        """Use a loss whose gradients are shared with other processes."""
        self._trainer.loss = loss

    def _require_fit(self) -> None:
        if not isinstance(self._source, Corpus):
            return
        context = self.model.context_length
        if context is not None and self._config.sequence > context:
            raise TrainingError(
                f"train.sequence is {self._config.sequence}, but the model's context length is "
                f"{context} tokens; set it to {context} or less"
            )
        self._source.require(
            sequence=self._config.sequence, vocabulary_size=self.model.vocabulary_size
        )

    def share_text(self, members: Sequence[str]) -> None:
        """Switch to this node's partition of a shared dataset. This node is first in `members`."""
        if self._leader is not None:
            self._leader.share_text(members)
        self.lower_layers = self._learn_part(members)
        self._trainer.corpus = self._shuffled_epochs() or self._source

    def _learn_part(self, members: Sequence[str]) -> str:
        """Select the partition of the first of these members; return the result of `_remember`."""
        config = self._config
        if isinstance(self._text, Corpus):
            one_stream = is_masked_lm(config.model)
            self._source = part_of(
                self._text,
                members,
                one_stream=one_stream,
                least=config.sequence + 1 if one_stream else 1,
                directory=config.cache,
            )
            if self.rehearsal is not None:
                assert self.tokenizer is not None, "replay needs a tokenizer"
                more = with_rewordings(self._source, self.rehearsal, self.tokenizer, config.seed)
                self._source = self.rehearsal.after(more, config.rehearsal)
        return self._remember()

    def _rehearse(self) -> Replay | None:
        config, source = self._config, self._source
        # Only a model with new adapters gives its original answers here, since a full model has not
        # received its weights yet. Several processes would each generate different answers, and
        # DP-SGD has too few steps to spare.
        is_alone = config.processes == 1 and config.privacy is None
        if config.lora is None or not config.rehearsal or not is_alone:
            return None
        # A dataset that does not fit in memory is repeated too rarely to be overfitted.
        if not isinstance(source, Corpus) or source.train.nbytes > MEMORY_BYTES:
            return None
        if not source.summary.conversations or self.tokenizer is None:
            return None
        return Replay.of(self.model, self.tokenizer, source, seed=config.seed)

    def _remember(self) -> str:
        """Cache the activations of the layers below the first adapters, if possible.

        Returns a sentence for the log that says whether they are cached.
        """
        config, source = self._config, self._source
        layers = None if config.lora is None else Lora.from_json(config.lora).layers
        if layers is None or layers[0] == 0:
            return ""
        if config.compile or config.shard_base:
            why = "the activation cache does not work with compile or shard_base"
        elif not isinstance(source, Corpus) or source.marks is None:
            why = "the data has no document boundaries"
        elif (lower := LowerLayers.of(self.model)) is None:
            why = f"{type(self.model.module).__name__} does not support the activation cache"
        else:
            try:
                self._source = remembering(
                    source,
                    lower,
                    sequence=config.sequence,
                    at_once=config.micro_batch or config.batch,
                    directory=config.cache,
                )
                lower.left_alone()
                return "layers below the first adapters run once for each document"
            except OSError as error:
                why = f"the activation cache cannot be stored: {error.strerror}"
        return f"layers below the first adapters run in each step: {why}"

    @property
    def parameters(self) -> int:
        """P, the number of values in a vector of weights."""
        return self.model.size

    @property
    def separates(self) -> bool:
        """Whether packed documents are kept from attending to each other; True without packing."""
        is_packed = isinstance(self._source, Corpus) and self._source.marks is not None
        return not is_packed or self.model.separates

    @property
    def step_tokens(self) -> int:
        """Number of tokens, or of a task's examples, per step."""
        data = self._trainer.corpus
        return data.step_tokens if isinstance(data, ShuffledEpochs) else self._trainer.step_tokens

    def allows(self, steps: int) -> bool:
        """Whether the privacy budget, if there is one, covers these steps."""
        trainer = self._trainer
        return not isinstance(trainer, PrivateTrainer) or trainer.budget.steps_left >= steps

    def read(self, source: str) -> Source:
        """Read another source in the same way as this session's own; raises TrainingError."""
        if isinstance(self._source, Examples):
            return Examples.read(self._source.task, source)
        assert self.tokenizer is not None
        masked = is_masked_lm(self._config.model)
        return load(source, self.tokenizer, cache=self._config.cache, one_stream=masked)

    def rebase(self, weights: torch.Tensor, newer: Sequence[torch.Tensor] = ()) -> None:
        """Move to a new starting point, as in `Progress.rebase`.

        The frozen tensors are taken from the first starting point only.
        """
        size = self.model.delta_size
        if not self._has_frozen_weights:
            self.model.flat[size:] = weights[size:]
        self._moved = self._has_frozen_weights = True
        self._progress.rebase(weights[:size], [delta[:size] for delta in newer])

    def run_round(
        self, order: RoundOrder, delta: torch.Tensor, before_step: Callable[[], None]
    ) -> RoundReport:
        """Run one round and write base - x to `delta` (float32 [P], on any device).

        `before_step` is called before each step and may call `rebase`. Raises TrainingError if the
        loss or the weights are no longer finite.
        """
        assert order.steps > 0, "a round needs steps"
        if order.schedule is not None:
            self._trainer.schedule = order.schedule
        started = self._clock()
        spending = None
        if isinstance(self._trainer, PrivateTrainer):
            spending = self._trainer.spend(order.steps)
        delta = delta[: self.model.delta_size]
        self._progress.begin(delta)
        total = torch.zeros((), device=self.model.device)
        for step in range(order.steps):
            before_step()
            tokens = order.tokens_done + step * order.tokens_per_step
            total += self._step_of_all(round=order.round, step=step, tokens=tokens)
        if self._leader is not None:
            total = self._leader.mean(total)
        loss = float(total) / order.steps
        if not (self._progress.end(delta) and math.isfinite(loss)):
            raise TrainingError(
                f"the loss of round {order.round} is not a finite number: training has diverged; "
                f"lower learning_rate (now {self._config.learning_rate:g}) and restart from "
                "the last checkpoint"
            )
        return RoundReport(
            round=order.round,
            loss=loss,
            steps=order.steps,
            tokens=order.steps * self.step_tokens,
            seconds=self._clock() - started,
            spent=None if spending is None else spending.result(),
        )

    def step(
        self, *, round: int, step: int, tokens: int, schedule: Mapping[str, Any]
    ) -> torch.Tensor:
        """Take one step as a rank other than the leader; return this rank's share of the loss."""
        self._trainer.schedule = Schedule(**schedule)
        return self._trainer.step(round=round, step=step, tokens=tokens)

    def _step_of_all(self, **where: int) -> torch.Tensor:
        if self._leader is None:
            return self._trainer.step(**where)
        if self._moved:
            self._leader.share_weights(self.model.flat)
            self._moved = False
        with self._leader.step(**where, schedule=asdict(self._trainer.schedule)):
            return self._trainer.step(**where)

    def evaluate(
        self, weights: torch.Tensor, source: Source | None = None, *, full: bool = False
    ) -> Score:
        """Score `weights` [P] on a sample of a source's validation data, or with `full` on all of
        it. The default source is this node's own."""
        config = self._config
        with (
            self._together("evaluate-all" if full else "evaluate", weights),
            self.model.holding(weights),
            torch.no_grad(),
        ):
            return score_validation(
                self.model,
                self._source if source is None else source,
                batches=config.eval_batches,
                batch=config.batch,
                sequence=config.sequence,
                full=full,
            )

    def evaluate_file(self, path: Path | None, *, full: bool = False) -> Score:
        """Score a checkpoint, or the current weights if `path` is None; raises
        FileNotFoundError."""
        with self._weights_of(path) as weights:
            return self.evaluate(weights, full=full)

    @property
    def questions(self) -> list[Question]:
        """Sample questions from the validation data; empty if the model cannot generate text."""
        is_alone = not self._config.shard_base and self.model.mask_token is None
        if not isinstance(self._source, Corpus) or self.tokenizer is None or not is_alone:
            return []
        return affordable(self.tokenizer, self._source.summary.questions)

    def answers(self, path: Path | None) -> list[str]:
        """Return a checkpoint's answers to `questions`. `path` is as in `evaluate_file`."""
        assert self.tokenizer is not None, "a task has no questions"
        with self._weights_of(path) as weights, self.model.holding(weights):
            return answers(self.model, self.tokenizer, self.questions)

    @contextmanager
    def _weights_of(self, path: Path | None) -> Iterator[torch.Tensor]:
        """Yield the weights of a checkpoint.

        They are loaded into the gradient buffer, which is unused between steps, so that a large
        model needs no memory for another copy.
        """
        gradient = self.model.gradient
        size = self.model.delta_size if self._has_frozen_weights else self.model.size
        free = gradient.device.type == "cpu" and len(gradient) == size
        weights = gradient if free else torch.empty(size)
        try:
            if path is None:
                weights.copy_(self.model.flat[:size])
            else:
                read_checkpoint(path, weights)
            yield weights
        finally:
            if free:
                gradient.zero_()

    def batch_losses(self, weights: torch.Tensor) -> list[float]:
        """Return the loss of `weights` [P] on each validation batch, for paired comparisons.

        Invalid weights give losses that are not finite.
        """
        with self._together("batch-losses", weights):
            return self._batch_losses(weights)

    def _together(self, what: str, weights: torch.Tensor) -> AbstractContextManager[None]:
        """Evaluate with all ranks if the base model is sharded across them."""
        if self._leader is None or not self._config.shard_base:
            return nullcontext()
        return self._leader.measuring(what, weights, self.model.device)

    def _batch_losses(self, weights: torch.Tensor) -> list[float]:
        source = self._source
        size = {"batches": self._config.eval_batches, "batch": self._config.batch}
        if isinstance(source, Corpus):
            sequence, marks = self._config.sequence, source.held_out_marks
            text = source.remembered and source.remembered[1]
            parts = held_out_batches(
                source.held_out, **size, sequence=sequence, marks=marks, text=text
            )
            return batch_losses(self.model, weights, parts)
        assert isinstance(source, Examples)
        return batch_losses(self.model, weights, source.to_measure(**size, model=self.model))
