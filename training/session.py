"""One node's training, as used by the worker and by the solo baseline.

progress.py has what a round does to the weights; the optimiser's moments are kept throughout.
"""

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import MISSING, asdict, dataclass, fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import torch

from shoal.training.adapters import adapted_model
from shoal.training.answers import affordable, answers
from shoal.training.conversations import Question
from shoal.training.data import Corpus, Source, load
from shoal.training.device import device_of_rank, pick_device
from shoal.training.documents import Tell
from shoal.training.errors import TrainingError
from shoal.training.evaluate import batch_losses, held_out_batches, held_out_loss
from shoal.training.flat_model import FlatModel
from shoal.training.frozen import BITS
from shoal.training.installed_tasks import installed_task
from shoal.training.kinds.examples import described
from shoal.training.kinds.kind_task import KindModel, KindTask
from shoal.training.kinds.kinds import kind_of
from shoal.training.local_steps import LocalTrainer, Schedule
from shoal.training.lora import Lora, require_base
from shoal.training.lower_layers import LowerLayers
from shoal.training.model import attend_by, build_model
from shoal.training.model_config import KIND, is_by_epochs, is_masked_lm
from shoal.training.privacy.budget import Spent, Steps
from shoal.training.privacy.privacy import Privacy, require_private
from shoal.training.privacy.private_steps import PrivateTrainer
from shoal.training.process import transformers_lock
from shoal.training.progress import Progress
from shoal.training.rehearsal import Rehearsal
from shoal.training.remembered_text import remembering
from shoal.training.rewording import with_rewordings
from shoal.training.run_ahead import compile_layers
from shoal.training.shared_text import part_of
from shoal.training.shuffled_epochs import CORPUS_TOKENS_MAX, ShuffledEpochs, default_step_tokens
from shoal.training.task_name import TaskName
from shoal.training.task_training import Examples, TaskModel
from shoal.training.token_files import MEMORY_BYTES
from shoal.training.tokenizer import Tokenizer, load_tokenizer
from shoal.training.weights_file import read_checkpoint

if TYPE_CHECKING:
    from shoal.training.group import Leader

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
    # Adapters to train instead of the model (adapters.py), and the directory of their base model.
    lora: dict[str, Any] | None = None
    base: str | None = None
    # Bits of the base's linear layers (frozen.py).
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
    # Take fewer sequences where the text is short (fitting_batch).
    fit_batch: bool = False
    # Sequences computed at a time, whose gradients are added up; 0: the whole batch.
    micro_batch: int = 0
    # Share of sequences in which a chat model repeats what it said before the training
    # (rehearsal.py).
    rehearsal: float = 0.0
    # Compute activations again in the backward pass instead of keeping them.
    activation_checkpointing: bool = False
    # As transformers names it; "auto" for its own choice.
    attention: str = "auto"
    # Compile the layers with torch.compile.
    compile: bool = False
    # Batches of held-out text per evaluation.
    eval_batches: int = 8
    # Number of processes that share each batch (group.py).
    processes: int = 1
    # Hold a part of the base in each of them (sharded_base.py).
    shard_base: bool = False
    # Where the node's residual is: "node", "trainer" for this process, or "auto" for this one if it
    # has a GPU with room for that (residual_loop.py).
    residual: str = "node"
    # What the mesh promises for each record (privacy/privacy.py), and the steps that this node has
    # made under it, as in privacy/budget.py.
    privacy: dict[str, Any] | None = None
    spent: list[Any] | None = None

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> Self:
        """Parse untrusted JSON; raises TrainingError with the first invalid key."""
        known = {field.name: field for field in fields(cls)}
        if unknown := sorted(values.keys() - known.keys()):
            raise TrainingError(f"there is no training setting {unknown[0]}")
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
                "shard_base is for a mesh that trains adapters, with processes = 2 or more, and "
                "base_bits = 16"
            )
        if self.residual not in ("node", "trainer", "auto"):
            raise TrainingError(f"residual must be node, trainer or auto, not {self.residual!r}")
        if not isinstance(self.model, dict):
            raise TrainingError("model must be a model configuration (a JSON object)")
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
    """Make `steps` steps; `tokens_done` and `tokens_per_step` are those of the whole mesh.

    schedule: of the learning rate from this round on; None keeps the current one.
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
    # With privacy: what all rounds have cost so far.
    spent: Spent | None = None
    # What a program measured besides its loss, by name.
    metrics: Mapping[str, float] | None = None


class Material(NamedTuple):
    """The data of a session. tokenizer: None for a task."""

    tokenizer: Tokenizer | None
    source: Source

    @property
    def shard_tokens(self) -> int:
        """Number of training tokens, or of a task's examples."""
        return len(self.source.train)

    def about(self, sequence: int) -> tuple[str, ...]:
        """Return what the text contains and what was left out, in two lines; () for a task."""
        if isinstance(self.source, Examples) and isinstance(self.source.task, KindTask):
            return described([*self.source.task.sources.values()])
        return self.source.summary.lines(sequence) if isinstance(self.source, Corpus) else ()


def read_material(config: SessionConfig, tell: Tell | None = None) -> Material:
    """Read the tokenizer and the data, without the model; raises TrainingError.

    tell: progress callback for reading files (documents.py).
    Also checks the base model and the task against the mesh, before the node contacts anyone.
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
    kind = kind_of(config.model, Path(config.tokenizer or ""))
    if config.lora is None:
        return KindTask(kind)
    return KindTask(kind, Path(config.base or ""), Lora.from_json(config.lora))


def fitting_batch(most: int, sequence: int, tokens: int) -> int:
    """Return how many sequences a step takes, so that one pass through a text has some steps.

    A short text would otherwise be read many times before the model has made enough of them."""
    return max(1, min(most, tokens // (STEPS_A_PASS * sequence)))


def fresh_model(config: SessionConfig, seed: int, device: torch.device | None = None) -> FlatModel:
    """Return the model to train, initialised from `seed`: a task's module, a language model, or its
    base with adapters.

    Raises TrainingError. `read_material` has checked the base.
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
    from shoal.training.sharded_base import shard_base

    shard_base(module, device or torch.device("cpu"))
    model = FlatModel(module, device)
    # It takes all processes to find out, and now they are all here.
    bool(model.separates)
    return model


class TrainingSession:
    """Model, data and optimiser of one node, and the vectors x and base."""

    def __init__(
        self,
        config: SessionConfig,
        material: Material | None = None,
        clock: Callable[[], float] = time.perf_counter,
        *,
        rank: int = 0,
    ) -> None:
        """material: the result of `read_material`; None to read it here. rank: of this process
        among those that share each batch."""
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
        if config.privacy is None and isinstance(self._source, Corpus):
            self.model.use_bfloat16_if_faster()
        if config.attention != "auto":
            attend_by(self.model.module, config.attention)
            self.model.in_one_row = config.attention.startswith("flash")
        if config.activation_checkpointing:
            self.model.checkpoint_activations()
        if config.compile:
            # Found out by calls of the model, which would be compiled too.
            bool(self.separates)
            bool(isinstance(self._source, Corpus) and self.model.ends_with_output)
            compile_layers(self.model.module)
        # Parts of a sharded base are gathered for a layer of the model, not for a call of its own.
        self.model.in_parts = not config.shard_base
        self._require_fit()
        # All of a text that members share.
        self._text = self._source
        # What the model says now, to learn it too.
        self.rehearsal = self._rehearse()
        # What the layers below the first adapters do; "" if there are none.
        self.lower_layers = self._learn_part([])
        # Dropout uses torch's global random state.
        torch.manual_seed(config.seed + rank)
        schedule = Schedule(
            learning_rate=config.learning_rate,
            warmup_tokens=config.warmup_tokens,
            schedule_tokens=config.schedule_tokens,
        )
        self._progress = Progress(self.model.flat)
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
            batch=config.batch if epochs is None else epochs.sequences,
            sequence=sequence,
            # A task's batches cannot be divided.
            micro_batch=config.micro_batch if isinstance(self._source, Corpus) else 0,
            weight_decay=config.weight_decay,
            muon_scale=config.muon_scale,
            seed=config.seed,
        )

    def _shuffled_epochs(self) -> ShuffledEpochs | None:
        """Return the training data in shuffled epochs, or None to sample it with replacement."""
        source = self._source
        if not is_by_epochs(self._config.model) or not isinstance(self._text, Corpus):
            return None
        assert isinstance(source, Corpus), "it is a part of the text"
        # Replay is mixed in by chance, at a fixed rate.
        if source.marks is None or self.rehearsal or len(self._text.train) > CORPUS_TOKENS_MAX:
            return None
        return ShuffledEpochs(
            source, tokens=self._epoch_step_tokens, sequence=self._config.sequence
        )

    def lead(self, leader: "Leader") -> None:
        """Train together with the ranks of `leader` from now on; raises TrainingError."""
        from shoal.training.group import shared_loss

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
                f"sequence is {self._config.sequence}, but the model can look at {context} tokens"
            )
        self._source.require(
            sequence=self._config.sequence, vocabulary_size=self.model.vocabulary_size
        )

    def share_text(self, members: Sequence[str]) -> None:
        """Learn from now on what falls to this node, the first of the members that share its
        text."""
        if self._leader is not None:
            self._leader.share_text(members)
        self.lower_layers = self._learn_part(members)
        self._trainer.corpus = self._shuffled_epochs() or self._source

    def _learn_part(self, members: Sequence[str]) -> str:
        """Take up what falls to the first of these members; returns as `_remember`."""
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
                assert self.tokenizer is not None, "it wrote the rehearsal"
                more = with_rewordings(self._source, self.rehearsal, self.tokenizer, config.seed)
                self._source = self.rehearsal.after(more, config.rehearsal)
        return self._remember()

    def _rehearse(self) -> Rehearsal | None:
        config, source = self._config, self._source
        # Adapters change nothing yet, while a whole model has no weights yet. Each of several
        # processes would say something else, and steps under a promise are too few for it.
        is_alone = config.processes == 1 and config.privacy is None
        if config.lora is None or not config.rehearsal or not is_alone:
            return None
        # Text that does not fit in memory is read too few times to be learned by heart.
        if not isinstance(source, Corpus) or source.train.nbytes > MEMORY_BYTES:
            return None
        if not source.summary.conversations or self.tokenizer is None:
            return None
        return Rehearsal.of(self.model, self.tokenizer, source, seed=config.seed)

    def _remember(self) -> str:
        """Remember what the layers below the first adapters give, where that is possible; returns
        what they do, as a sentence."""
        config, source = self._config, self._source
        layers = None if config.lora is None else Lora.from_json(config.lora).layers
        if layers is None or layers[0] == 0:
            return ""
        if config.compile or config.shard_base:
            why = "compile and shard_base need them"
        elif not isinstance(source, Corpus) or source.marks is None:
            why = "the text is one stream"
        elif (lower := LowerLayers.of(self.model)) is None:
            why = f"{type(self.model.module).__name__} needs them"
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
                why = f"what they give cannot be kept: {error.strerror}"
        return f"layers below the first adapters run in each step: {why}"

    @property
    def parameters(self) -> int:
        """P, the number of values in a vector of weights."""
        return self.model.size

    @property
    def separates(self) -> bool:
        """Whether documents in one sequence do not see each other, as far as they should not."""
        is_packed = isinstance(self._source, Corpus) and self._source.marks is not None
        return not is_packed or self.model.separates

    @property
    def step_tokens(self) -> int:
        """Number of tokens, or of a task's examples, per step."""
        data = self._trainer.corpus
        return data.step_tokens if isinstance(data, ShuffledEpochs) else self._trainer.step_tokens

    def allows(self, steps: int) -> bool:
        """Whether the privacy budget, if there is one, has room for these steps."""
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
        """Move to a new starting point, as in `Progress.rebase`."""
        self._moved = True
        self._progress.rebase(weights, newer)

    def run_round(
        self, order: RoundOrder, delta: torch.Tensor, before_step: Callable[[], None]
    ) -> RoundReport:
        """Run one round and write base - x to `delta` (float32 [P], on any device).

        before_step: called before each step; may call rebase. Raises TrainingError if the values
        are no longer finite.
        """
        assert order.steps > 0, "a round needs steps"
        if order.schedule is not None:
            self._trainer.schedule = order.schedule
        started = self._clock()
        spending = None
        if isinstance(self._trainer, PrivateTrainer):
            spending = self._trainer.spend(order.steps)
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
        """Make one step as an additional rank; returns its share of the loss, a scalar."""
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

    def evaluate(self, weights: torch.Tensor, source: Source | None = None) -> dict[str, float]:
        """Return the "loss" of `weights` [P] on a source's held-out part, by default this node's
        own, and a task's other metrics."""
        with self._together("evaluate", weights):
            return self._evaluate(weights, self._source if source is None else source)

    def evaluate_file(self, path: Path | None) -> dict[str, float]:
        """Return the same for the weights of a checkpoint on this node's own text; None: for those
        that the model has now. Raises FileNotFoundError."""
        with self._weights_of(path) as weights:
            return self.evaluate(weights)

    @property
    def questions(self) -> list[Question]:
        """Some of this node's text that nobody trains on, if the model could answer them."""
        is_alone = not self._config.shard_base and self.model.mask_token is None
        if not isinstance(self._source, Corpus) or self.tokenizer is None or not is_alone:
            return []
        return affordable(self.tokenizer, self._source.summary.questions)

    def answers(self, path: Path | None) -> list[str]:
        """Return what a checkpoint answers to these questions; as `evaluate_file`."""
        assert self.tokenizer is not None, "a task has no questions"
        with self._weights_of(path) as weights, self.model.holding(weights):
            return answers(self.model, self.tokenizer, self.questions)

    @contextmanager
    def _weights_of(self, path: Path | None) -> Iterator[torch.Tensor]:
        """Yield the weights of a checkpoint, in the gradient, which is free between two steps: a
        large model should not need room for another copy."""
        gradient = self.model.gradient
        free = gradient.device.type == "cpu" and len(gradient) == self.model.size
        weights = gradient if free else torch.empty(self.model.size)
        try:
            if path is None:
                weights.copy_(self.model.flat)
            else:
                read_checkpoint(path, weights)
            yield weights
        finally:
            if free:
                gradient.zero_()

    def _evaluate(self, weights: torch.Tensor, source: Source) -> dict[str, float]:
        size = {"batches": self._config.eval_batches, "batch": self._config.batch}
        if isinstance(source, Corpus):
            loss = held_out_loss(
                self.model,
                weights,
                source.held_out,
                **size,
                sequence=self._config.sequence,
                marks=source.held_out_marks,
                text=source.remembered and source.remembered[1],
            )
            return {"loss": loss}
        assert isinstance(source, Examples) and isinstance(self.model, TaskModel)
        with self.model.holding(weights), torch.no_grad():
            return self.model.measure(source, **size)

    def batch_losses(self, weights: torch.Tensor) -> list[float]:
        """Return the loss of `weights` [P] on each held-out batch, to compare weights in pairs; not
        finite if the weights are invalid."""
        with self._together("batch-losses", weights):
            return self._batch_losses(weights)

    def _together(self, what: str, weights: torch.Tensor) -> AbstractContextManager[None]:
        """Measure with all ranks if each holds only a part of the base."""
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
