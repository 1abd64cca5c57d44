"""A model's weights as one flat vector.

The mesh exchanges one vector of float32 values. So the parameters of the module are views of one
buffer, in the order of `named_parameters()` with tied weights once, and the gradients are views of
another. Computing a delta, clipping gradients and an AdamW step are then single passes over
contiguous memory.

Some models also use tensors without gradients, such as the load-balancing bias of a mixture of
experts. They follow the parameters in the vector if the model's configuration names them.
"""

import inspect
import math
import re
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property
from typing import Any, cast

import numpy as np
import torch

from shoal.training.device import multiplies_bfloat16
from shoal.training.errors import TrainingError
from shoal.training.lm.masking import IGNORE_INDEX, mask
from shoal.training.lm.output_loss import (
    adding_gradient,
    cross_entropy,
    output_layer,
    summed_loss,
    tokens_at_once,
    without_output,
)
from shoal.training.lm.packing import Packed, SoftLabels
from shoal.training.lm.shared_prefixes import has_shared, seen, without_repeated_prefixes
from shoal.training.models.config import MASKED_SUFFIX, name_in_files
from shoal.training.models.frozen import is_compact
from shoal.training.run_ahead import declaring_packing, sent

KEPT_TENSORS = "kept_tensors"
PIECE_VALUES = 1 << 20
# In narrower models, the conversions to bfloat16 cost about as much as its products save.
BFLOAT16_WIDTH = 256
# The tolerance for logits, relative to the largest one. GPUs compute in bfloat16.
ROUNDING = {"cpu": 1e-4, "cuda": 3e-2}
# Names of position embeddings, with one row per position.
POSITIONS = re.compile(r"(^|\.)(position_embeddings|embed_positions|positions_embed|wpe|wp)$")


def tensors_to_keep(module: torch.nn.Module) -> list[str]:
    """Return the names of tensors that a module uses but does not train.

    Excludes integers, which a float32 vector cannot hold.
    """
    fixed = [name for name, each in module.named_parameters() if not each.requires_grad]
    saved = module.state_dict().keys()
    buffers = [
        name
        for name, each in module.named_buffers()
        if name in saved and each.is_floating_point() and each.numel()
    ]
    return fixed + buffers


class FlatModel:
    """A module whose trainable parameters are views of one float32 vector of P values."""

    def __init__(self, module: torch.nn.Module, device: torch.device | None = None) -> None:
        """Raises TrainingError if the module lacks a tensor that its configuration names."""
        self.device = device or torch.device("cpu")
        self.module = module.to(self.device, None if is_compact(module) else torch.float32)
        self.module.train()
        masked = type(module).__name__.endswith(MASKED_SUFFIX)
        config: Any = getattr(self.module, "config", None)
        # None for a causal model.
        self.mask_token: int | None = int(config.mask_token_id) if masked else None
        # Whether the loss may be computed in chunks of tokens. Hooks on the output layer or on the
        # whole model then see only a part of the logits.
        self.in_parts = False
        # Whether to pack all documents into one row, which flash attention needs to separate them.
        self.in_one_row = False
        self._adds_in_place = False
        # Whether the loss is computed with bfloat16 products.
        self.in_bfloat16 = self.device.type == "cuda"
        takes = inspect.signature(self.module.forward).parameters.values()
        # Whether the model can compute logits for selected positions only.
        self.picks_logits = any(each.name == "logits_to_keep" for each in takes)
        self.may_cache = any(
            each.name == "use_cache" or each.kind is each.VAR_KEYWORD for each in takes
        )
        kept = _kept(module, self.kept_of(module))
        # named_parameters() returns tied weights once.
        named = [
            (name, each)
            for name, each in module.named_parameters()
            if each.requires_grad and name not in kept
        ]
        self._trained = [parameter for _, parameter in named]
        self._named: list[tuple[str, torch.Tensor]] = [
            (name_in_files(name), each) for name, each in named
        ]
        trained_size = sum(parameter.numel() for parameter in self._trained)
        self._named += kept.items()
        self.size = sum(tensor.numel() for _, tensor in self._named)
        self.flat = torch.empty(self.size, device=self.device)
        # The part that the optimiser changes, and its gradient.
        self.trained_flat = self.flat[:trained_size]
        self.gradient = torch.zeros(trained_size, device=self.device)
        offset = 0
        for _, tensor in self._named:
            end = offset + tensor.numel()
            view = self.flat[offset:end].view(tensor.shape)
            view.copy_(tensor.data)
            tensor.data = view
            if offset < trained_size:
                # autograd adds to existing gradients, so these views stay valid.
                tensor.grad = self.gradient[offset:end].view(tensor.shape)
            offset = end

    def kept_of(self, module: torch.nn.Module) -> Sequence[str]:
        """The names of the tensors that are in the vector without being trained."""
        return getattr(getattr(module, "config", None), KEPT_TENSORS, [])

    @property
    def frozen_tensors(self) -> int:
        """The number of tensors at the end of the vector that are left out of deltas."""
        return 0

    @cached_property
    def delta_size(self) -> int:
        """The number of values at the start of the vector that deltas change."""
        shared = self._named[: len(self._named) - self.frozen_tensors]
        return sum(tensor.numel() for _, tensor in shared)

    def names_and_shapes(self) -> list[tuple[str, tuple[int, ...]]]:
        """Return name and shape of each tensor, in the order of `flat`."""
        return [(name, tuple(tensor.shape)) for name, tensor in self._named]

    def trained(self) -> list[torch.nn.Parameter]:
        """Return the trained parameters, which are views of `flat`."""
        return self._trained

    @property
    def vocabulary_size(self) -> int:
        """The size of the model's vocabulary."""
        return int(getattr(text_config(self.module), "vocab_size", 0))

    @property
    def context_length(self) -> int | None:
        """The maximum number of tokens in a sequence, if limited."""
        return context_length(self.module)

    @property
    def end_token(self) -> int | None:
        """The token that ends a document, if the configuration has one."""
        token = getattr(self.module.config, "eos_token_id", None)
        return token if isinstance(token, int) else None

    def loss(
        self,
        windows: torch.Tensor | Packed,
        masks: np.random.Generator | None = None,
        part: int = 0,
        parts: int = 1,
    ) -> torch.Tensor:
        """Return the mean cross-entropy in nats per predicted token, as a scalar with a gradient.

        `windows` is int64 [batch, sequence + 1] or a packed batch. A causal model predicts every
        next token, or the labels of the packed batch. A masked model requires `masks`, which
        selects the targets among all tokens but the last (masking.py). `part` and `parts` are
        `rank` and `processes` in `share_of_loss`.
        """
        return self.share_of_loss(windows, masks, part, parts)

    def share_of_loss(
        self,
        windows: torch.Tensor | Packed,
        masks: np.random.Generator | None,
        rank: int,
        processes: int,
    ) -> torch.Tensor:
        """Return the contribution of every `processes`-th sequence, starting at `rank`, to the
        loss.

        The mean over all ranks is the loss of the whole batch, even if ranks predict different
        numbers of tokens.
        """
        further: dict[str, Any] = {}
        lower: AbstractContextManager[None] = nullcontext()
        likely: SoftLabels | None = None
        several = False
        if self.mask_token is None and self.may_cache:
            further["use_cache"] = False
        if isinstance(windows, Packed):
            count = windows.learned
            windows = self._needed(windows.each(lambda every: every[rank::processes]))
            shown, asked, positions = windows[:3]
            if windows.likely is not None:
                likely = SoftLabels(*(sent(each, self.device) for each in windows.likely))
            if windows.remembered is not None:
                lower = windows.remembered(windows.places)
            if self.separates:
                several = bool((positions[:, 1:] == 0).any())
                further["position_ids"] = sent(positions, self.device)
                if has_shared(positions):
                    further["attention_mask"] = seen(positions)
        else:
            shown, asked = windows[:, :-1], windows[:, 1:]
            if self.mask_token is not None:
                assert masks is not None, "a masked model needs masks"
                shown, asked = mask(
                    shown,
                    masks,
                    mask_token=self.mask_token,
                    vocabulary_size=self.vocabulary_size,
                )
            count = int((asked != IGNORE_INDEX).sum())
            shown, asked = shown[rank::processes], asked[rank::processes]
        # With sparse answers, a batch may have no target at all.
        count = max(1, count)
        shown = sent(shown, self.device)
        autocast = self.autocast()
        head = output_layer(self.module)
        # A separate tensor for this gradient would be the largest allocation of a step.
        adding = adding_gradient(head if self._adds_in_place else None)
        if head is not None and self.in_parts and self.ends_with_output:
            places = learned_places(asked)
            asked = sent(asked.flatten()[places], self.device)
            with autocast, declaring_packing(several=several), lower, without_output(head):
                hidden = self.module(input_ids=shown, **further).logits.flatten(0, 1)
            if len(places) < len(hidden):
                hidden = hidden.index_select(0, sent(places, self.device))
            rows = tokens_at_once(head, self.vocabulary_size)
            if len(asked) > rows:
                with autocast:
                    return summed_loss(head, hidden, asked, rows, likely) * processes / count
            with autocast, adding:
                logits = head(hidden).float()
        else:
            if isinstance(windows, Packed) and self.picks_logits:
                places = asked_places(asked)
                asked, further["logits_to_keep"] = asked[:, places], sent(places, self.device)
            asked = sent(asked, self.device).flatten()
            with autocast, declaring_packing(several=several), lower, adding:
                logits = self.module(input_ids=shown, **further).logits.flatten(0, 1).float()
        return cross_entropy(logits, asked, likely) * processes / count

    def autocast(self) -> AbstractContextManager[Any]:
        """Return a reusable context in which products have the precision of training."""
        if not self.in_bfloat16:
            return nullcontext()
        return torch.autocast(self.device.type, torch.bfloat16)

    @property
    def is_faster_in_bfloat16(self) -> bool:
        """Whether the device is a CPU on which bfloat16 products speed up this model."""
        is_wide = getattr(text_config(self.module), "hidden_size", 0) >= BFLOAT16_WIDTH
        return self.device.type == "cpu" and is_wide and multiplies_bfloat16(self.device)

    def use_bfloat16_if_faster(self) -> None:
        """Train adapters with bfloat16 products on a CPU that has instructions for them.

        The adapters, their gradients and the optimiser's state stay in float32.
        """
        if not is_compact(self.module) or not self.is_faster_in_bfloat16:
            return
        self.in_bfloat16 = True
        for each in self.module.modules():
            if hasattr(each, "cast_input_dtype_enabled"):
                # peft would convert each input to float32, only for autocast to convert it back.
                cast(Any, each).cast_input_dtype_enabled = False

    @cached_property
    def ends_with_output(self) -> bool:
        """Whether the logits are the output layer's result unchanged. Some models cap or scale
        it."""
        head = output_layer(self.module)
        if head is None:
            return False
        made: list[tuple[torch.Tensor, int]] = []
        hook = head.register_forward_hook(
            lambda layer, given, output: made.append((output, output._version))
        )
        try:
            logits = self.logits(torch.zeros((1, 8), dtype=torch.long, device=self.device))
        finally:
            hook.remove()
        # Comparing values is not enough, because a cap hardly changes the small logits of a new
        # model. Require the same tensor, with no in-place change.
        return [logits is output and logits._version == version for output, version in made] == [
            True
        ]

    def logits(self, tokens: torch.Tensor, **further: Any) -> torch.Tensor:
        """Return the logits of some tokens without gradients, in evaluation mode."""
        if self.may_cache:
            further["use_cache"] = False
        was_training = self.module.training
        self.module.eval()
        # float32 is more precise, but neither flash attention nor a frozen base on a GPU supports
        # it.
        coarse = self.device.type == "cuda" and (self.in_one_row or is_compact(self.module))
        autocast = torch.autocast("cuda", torch.bfloat16, enabled=coarse)
        try:
            with torch.no_grad(), autocast:
                logits: torch.Tensor = self.module(input_ids=tokens, **further).logits
                return logits
        finally:
            self.module.train(was_training)

    def checkpoint_activations(self) -> None:
        """Enable activation checkpointing. Raises TrainingError if the model does not support
        it."""
        # Its name in transformers 5, and the one before.
        names = ("activation_checkpointing_enable", "gradient_checkpointing_enable")
        enable = next((getattr(self.module, n) for n in names if hasattr(self.module, n)), None)
        try:
            if enable is None:
                raise ValueError("the model has no method that enables checkpointing")
            # The only positional argument in both is passed to torch.
            enable({"use_reentrant": False})
        except ValueError as error:
            raise TrainingError(
                f"{type(self.module).__name__} does not support activation_checkpointing: {error}"
            ) from None

    def add_gradients_in_place(self) -> None:
        """Accumulate the gradients of the embeddings and the output layer without temporary
        tensors.

        Embeddings get sparse gradients. The sums do not change. This works with neither DDP nor
        per-record gradients.
        """
        self._adds_in_place = True
        for each in self.module.modules():
            if isinstance(each, torch.nn.Embedding) and not each.scale_grad_by_freq:
                each.sparse = each.weight.requires_grad

    @cached_property
    def separates(self) -> bool:
        """Whether position ids keep packed documents from attending to each other.

        transformers supports this for most causal models but does not list them, so it is tested.
        """
        if self.in_one_row:
            # Flash attention always separates them, and bfloat16 is too imprecise for the test.
            return True
        one, other = torch.zeros((2, 1, 8), dtype=torch.long, device=self.device)
        other[:, :4] = 1
        positions = (torch.arange(8, device=self.device) % 4)[None]
        try:
            alone, beside = (
                self.logits(each, position_ids=positions)[0, 4:].float() for each in (one, other)
            )
        except TypeError:
            return False
        return bool(torch.allclose(alone, beside, rtol=1e-3, atol=1e-4))

    def _needed(self, batch: Packed) -> Packed:
        """Rearrange a batch into the shape that this model and device compute fastest."""
        if self.in_one_row:
            return batch.each(lambda every: every.reshape(1, -1))
        # A GPU hardly gains from less, and compiled layers want one length.
        if self.device.type != "cpu":
            return batch
        if self.separates and batch.asked.shape[1] <= self._window and self.shares_beginnings:
            return without_repeated_prefixes(batch)
        # Tokens after the last target do not affect the loss.
        learned = (batch.asked != IGNORE_INDEX).any(0).nonzero()
        length = int(learned[-1]) + 1 if len(learned) else batch.asked.shape[1]
        return batch.each(lambda every: every[:, :length])

    @cached_property
    def shares_beginnings(self) -> bool:
        """Whether packed documents can share a common prefix with the first one."""
        # The second document begins with the first three tokens of the first one.
        whole = torch.tensor([[1, 2, 3, 0, 0, 0, 4, 5]]) % max(1, self.vocabulary_size)
        positions = torch.tensor([[0, 1, 2, 3, 4, 5, 3, 4]])
        alone = whole[:, [0, 1, 2, 6, 7]]
        try:
            usual = self.logits(alone)[0, 3:].float()
            found = self.logits(whole, position_ids=positions, attention_mask=seen(positions))
        except Exception:  # Any exception of the model's code.
            return False
        return is_close(found[0, 6:].float(), usual)

    @property
    def _window(self) -> float:
        """The smallest attention window of any layer. It counts sequence indices, not position
        ids."""
        config = text_config(self.module)
        limits = (
            getattr(config, name, None) for name in ("sliding_window", "attention_chunk_size")
        )
        return min((each for each in limits if each), default=math.inf)

    @contextmanager
    def holding(self, weights: torch.Tensor) -> Iterator[None]:
        """Temporarily exchange the parameters with `weights` [P], in evaluation mode."""
        own = self.flat[: len(weights)]
        exchange(own, weights)
        self.module.eval()
        try:
            yield
        finally:
            exchange(own, weights)
            self.module.train()


def is_close(found: torch.Tensor, usual: torch.Tensor) -> bool:
    """Whether logits differ by rounding alone."""
    rounding = ROUNDING[usual.device.type] * float(usual.abs().max())
    return float((found - usual).abs().max()) <= rounding


def learned_places(asked: torch.Tensor) -> torch.Tensor:
    """Return the indices of the targets in the flattened labels, at least one.

    The output layer is expensive, and its result is needed only at these indices.
    """
    places = (asked.flatten() != IGNORE_INDEX).nonzero().flatten()
    return places if len(places) else torch.zeros(1, dtype=torch.long)


def asked_places(asked: torch.Tensor) -> torch.Tensor:
    """Return the columns in which any sequence has a target, at least one.

    This is for models that compute logits at the same positions of all sequences. `asked` holds the
    labels, int64 [sequences, length].
    """
    return learned_places(torch.where((asked != IGNORE_INDEX).any(0), 0, IGNORE_INDEX))


def exchange(one: torch.Tensor, other: torch.Tensor) -> None:
    """Swap the values of two vectors without allocating a third."""
    pieces = (torch.split(each, PIECE_VALUES) for each in (one, other))
    for mine, theirs in zip(*pieces, strict=True):
        kept = mine.clone()
        mine.copy_(theirs)
        theirs.copy_(kept)


def _kept(module: torch.nn.Module, names: Sequence[str]) -> dict[str, torch.Tensor]:
    """Return the untrained tensors that the configuration names, with gradients turned off."""
    tensors = {**dict(module.named_parameters()), **dict(module.named_buffers())}
    if missing := [name for name in names if name not in tensors]:
        raise TrainingError(f"{type(module).__name__} has no tensor {missing[0]:.100}")
    # transformers enables gradients for them when it loads a file.
    return {name: tensors[name].requires_grad_(False) for name in names}


def text_config(module: torch.nn.Module) -> Any:
    """Return the configuration of a model's text part, which may be the whole model."""
    config: Any = module.config
    return config.get_text_config() if hasattr(config, "get_text_config") else config


def context_length(module: torch.nn.Module) -> int | None:
    """Return the maximum sequence length of a model; None if it is unlimited.

    A table of positions may start with unused rows: RoBERTa's up to that of the padding token,
    OPT's first two.
    """
    said = getattr(text_config(module), "max_position_embeddings", None)
    limits = [] if said is None else [int(said)]
    for name, table in module.named_modules():
        if isinstance(table, torch.nn.Embedding) and POSITIONS.search(name):
            unused = getattr(table, "offset", None)
            if unused is None and table.weight.requires_grad and table.padding_idx is not None:
                unused = table.padding_idx + 1
            limits.append(table.num_embeddings - (unused or 0))
    return min(limits, default=None)
