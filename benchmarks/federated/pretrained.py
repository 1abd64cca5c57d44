"""The tasks that fine-tune a pretrained model, written with plain transformers and peft."""

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
import transformers
from torch.nn.functional import cross_entropy

from benchmarks.federated.datasets import Example
from benchmarks.federated.learner import IGNORED, Learner, Tensors, chunks, collate
from shoal.training.device import multiplies_bfloat16
from shoal.training.models.flat_model import BFLOAT16_WIDTH

LORA_RANK, LORA_ALPHA = 8, 16
# The share of an encoder's layers that is trained.
TRAINED_SHARE = 1 / 3


class Pretrained(Learner):
    """A task that Shoal has built in."""

    auto_model: ClassVar[str]

    @cached_property
    def processor(self) -> Any:
        """The tokenizer."""
        return transformers.AutoTokenizer.from_pretrained(self.model)

    @property
    def location(self) -> str:
        """The model as Shoal's command line names it."""
        return self.model if Path(self.model).is_dir() else f"hub:{self.model}"

    def init_options(self) -> list[str]:
        return ["--model", self.location]

    def load(self, source: str | Path, **options: Any) -> Any:
        """Return a model, by default in float32."""
        logging: Any = transformers.logging
        logging.set_verbosity_error()
        logging.disable_progress_bar()
        factory = getattr(transformers, self.auto_model)
        return factory.from_pretrained(source, **{"dtype": torch.float32, **options})


class Encoder(Pretrained):
    """An encoder with a new head. The head and the top layers are trained."""

    def build(self) -> Any:
        model = self.load(self.model, num_labels=len(self.labels), ignore_mismatched_sizes=True)
        train_top_layers(model, TRAINED_SHARE)
        if (pooler := getattr(model.base_model, "pooler", None)) is not None:
            pooler.requires_grad_()
        return model

    def labels_in(self, examples: Sequence[Example]) -> list[str]:
        return sorted({example.target for example in examples})

    def loss(self, model: Any, batch: Tensors) -> torch.Tensor:
        loss: torch.Tensor = model(**batch).loss
        return loss

    def judge(self, model: Any, batch: Tensors) -> torch.Tensor:
        logits, labels = model(**batch).logits, batch["labels"]
        losses = cross_entropy(logits, labels, reduction="none")
        return torch.stack([logits.argmax(-1) == labels, torch.ones(len(labels)), losses], dim=1)

    def score_checkpoint(self, checkpoint: Path, examples: Sequence[Example]) -> np.ndarray:
        model = self.load(checkpoint)
        labels = [label for _, label in sorted(model.config.id2label.items())]
        learner = replace(self, model=str(checkpoint), labels=labels)
        return learner.score(model, learner.encode(examples))


class TextClassifier(Encoder):
    """One label for a text."""

    auto_model = "AutoModelForSequenceClassification"

    def encode(self, examples: Sequence[Example]) -> list[Tensors]:
        ids = self.processor([example.input for example in examples], truncation=True).input_ids
        return [
            text_tensors(each, self.label_of(example.target))
            for each, example in zip(ids, examples, strict=True)
        ]

    def label_of(self, target: Any) -> Any:
        """Return a target as the model's loss takes it."""
        return self.labels.index(target)

    def write(self, examples: Sequence[Example], path: Path) -> None:
        write_lines(path, ({"text": each.input, "label": each.target} for each in examples))


class TokenClassifier(Encoder):
    """IOB tags, read from the first token of each word. An entity counts if it matches exactly."""

    auto_model = "AutoModelForTokenClassification"
    metric = "F1"

    def labels_in(self, examples: Sequence[Example]) -> list[str]:
        return sorted({tag for example in examples for tag in example.target})

    def encode(self, examples: Sequence[Example]) -> list[Tensors]:
        encoded = []
        for words, tags, _ in examples:
            tokens = self.processor(words, is_split_into_words=True, truncation=True)
            owners = tokens.word_ids()
            labels = [
                IGNORED if word in (None, previous) else self.labels.index(tags[word])
                for previous, word in zip([None, *owners], owners, strict=False)
            ]
            encoded.append(text_tensors(tokens.input_ids, labels))
        return encoded

    def judge(self, model: Any, batch: Tensors) -> torch.Tensor:
        rows = []
        for logits, labels in zip(model(**batch).logits, batch["labels"], strict=True):
            predicted, expected = (
                entities([self.labels[tag] for tag in tags[labels != IGNORED].tolist()])
                for tags in (logits.argmax(-1), labels)
            )
            loss = float(cross_entropy(logits, labels, reduction="sum"))
            rows.append((2 * len(predicted & expected), len(predicted) + len(expected), loss))
        return torch.tensor(rows)

    def write(self, examples: Sequence[Example], path: Path) -> None:
        write_lines(path, ({"tokens": each.input, "tags": each.target} for each in examples))


class Chat(Pretrained):
    """A chat model with LoRA on all linear layers. The metric is the loss per answer token."""

    auto_model = "AutoModelForCausalLM"
    metric, scoring_batch = "loss", 8

    def load_base(self) -> Any:
        """Return the base model, in bfloat16 where Shoal's nodes would use that too."""
        in_bfloat16 = self.uses_bfloat16(transformers.AutoConfig.from_pretrained(self.model))
        return self.load(self.model, dtype=torch.bfloat16 if in_bfloat16 else torch.float32)

    def uses_bfloat16(self, config: Any) -> bool:
        """Whether bfloat16 products are faster for this model on this CPU."""
        is_wide = config.hidden_size >= BFLOAT16_WIDTH
        return bool(is_wide and multiplies_bfloat16(torch.device("cpu")))

    def build(self) -> Any:
        import peft

        config = peft.LoraConfig(r=LORA_RANK, lora_alpha=LORA_ALPHA, target_modules="all-linear")
        return peft.get_peft_model(self.load_base(), config).get_base_model()

    def encode(self, examples: Sequence[Example]) -> list[Tensors]:
        encoded = []
        for messages, target, _ in examples:
            text = self.processor.apply_chat_template(
                messages, add_generation_prompt=True, tokenize=False
            )
            prompt, answer = self.processor([text, target], add_special_tokens=False).input_ids
            answer.append(self.processor.eos_token_id)
            encoded.append(text_tensors(prompt + answer, [IGNORED] * len(prompt) + answer))
        return encoded

    def loss(self, model: Any, batch: Tensors) -> torch.Tensor:
        logits, labels, _ = self.answers(model, batch)
        return cross_entropy(logits, labels)

    def judge(self, model: Any, batch: Tensors) -> torch.Tensor:
        logits, labels, counts = self.answers(model, batch)
        losses = torch.split(cross_entropy(logits, labels, reduction="none"), counts)
        return torch.tensor([(each.sum(), len(each), each.sum()) for each in losses])

    def answers(self, model: Any, batch: Tensors) -> tuple[torch.Tensor, torch.Tensor, list[int]]:
        """Return the logits and labels of all answer tokens, and their number in each example."""
        from peft.helpers import disable_input_dtype_casting

        labels = batch["labels"][:, 1:]
        is_answer = labels != IGNORED
        autocast = torch.autocast("cpu", torch.bfloat16, enabled=self.uses_bfloat16(model.config))
        with autocast, disable_input_dtype_casting(model):
            states = model.base_model(batch["input_ids"], use_cache=False).last_hidden_state
            logits = model.get_output_embeddings()(states[:, :-1][is_answer])
        return logits.float(), labels[is_answer], is_answer.sum(1).tolist()

    def write(self, examples: Sequence[Example], path: Path) -> None:
        chats = ([*each.input, {"role": "assistant", "content": each.target}] for each in examples)
        write_lines(path, ({"messages": messages} for messages in chats))

    def init_options(self) -> list[str]:
        # By default, so small a subsample would be repeated for about ten epochs.
        return [*super().init_options(), "--lora", "--epochs", str(self.epochs)]

    def score_checkpoint(self, checkpoint: Path, examples: Sequence[Example]) -> np.ndarray:
        import peft

        model = peft.PeftModel.from_pretrained(self.load_base(), checkpoint)
        return self.score(model.get_base_model(), self.encode(examples))


class Instruction(Chat):
    """A chat task with one correct answer, which counts if greedy decoding would produce it.

    That is so when each of its tokens is the most likely one, so one forward pass is enough.
    """

    metric = "accuracy"
    # The baselines hold the peak rate, whiten their steps and stratify their batches by answer.
    stable_share, whiten, client_betas = 0.55, True, (0.5, 0.95)

    def judge(self, model: Any, batch: Tensors) -> torch.Tensor:
        logits, labels, counts = self.answers(model, batch)
        hits = torch.split(logits.argmax(-1) == labels, counts)
        losses = torch.split(cross_entropy(logits, labels, reduction="none"), counts)
        return torch.tensor(
            [(float(hit.all()), 1, loss.sum()) for hit, loss in zip(hits, losses, strict=True)]
        )

    def training_batches(self, encoded: Sequence[Tensors], seed: int) -> Iterator[Tensors]:
        answers = [str(each["labels"][each["labels"] != IGNORED].tolist()) for each in encoded]
        strata, random = np.unique(answers, return_inverse=True)[1], np.random.default_rng(seed)
        while True:
            for indices in chunks(stratified_order(strata, random).tolist(), self.batch):
                yield collate([encoded[index] for index in indices])


def stratified_order(strata: np.ndarray, random: np.random.Generator) -> np.ndarray:
    """Return a random permutation in which the items of each stratum are evenly spaced."""
    order, sizes = random.permutation(len(strata)), np.bincount(strata)
    order = order[np.argsort(strata[order], kind="stable")]
    ranks = np.arange(len(order)) - np.repeat(np.cumsum(sizes) - sizes, sizes)
    positions = (ranks + np.repeat(random.random(len(sizes)), sizes)) / np.repeat(sizes, sizes)
    return np.asarray(order[np.argsort(positions)])


def layers_of(model: Any) -> Any:
    """The list of an encoder's transformer layers."""
    return next(each for each in model.modules() if isinstance(each, torch.nn.ModuleList))


def train_top_layers(model: Any, share: float) -> None:
    """Freeze an encoder except for this share of its layers. A head stays trainable."""
    model.base_model.requires_grad_(False)
    layers = layers_of(model)
    layers[-max(1, round(share * len(layers))) :].requires_grad_()


def entities(tags: Sequence[str]) -> set[tuple[str, int, int]]:
    """The type, start and end of each entity. As in CoNLL's scorer, a stray I- tag starts one."""
    found, current, start = set(), "", 0
    for index, tag in enumerate([*tags, "O"]):
        if tag != f"I-{current}":
            if current:
                found.add((current, start, index))
            current, start = tag[2:], index
    return found


def text_tensors(ids: list[int], labels: Any) -> Tensors:
    """The tensors of one tokenized example."""
    return {
        "input_ids": torch.tensor(ids),
        "attention_mask": torch.ones(len(ids), dtype=torch.long),
        "labels": torch.tensor(labels),
    }


def write_lines(path: Path, rows: Iterable[object]) -> None:
    """Write JSON Lines."""
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
