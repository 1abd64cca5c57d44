"""Generate sample answers to validation questions, so that users can watch the training."""

import logging
from collections.abc import Sequence
from contextlib import nullcontext
from itertools import accumulate
from typing import Any

import torch

from shoal.training.data.conversations import Message, Question
from shoal.training.lm.chat_template import PLAIN_CHAT_STOP, TemplateRefusal, plain_chat
from shoal.training.lm.tokenizer import Tokenizer
from shoal.training.models.flat_model import FlatModel

log = logging.getLogger("shoal")

ANSWER_TOKENS = 32
PROMPT_TOKENS = 512
# A placeholder that locates the message in a rendered template.
MESSAGE = "MESSAGE"


def answers(model: FlatModel, tokenizer: Tokenizer, questions: Sequence[Question]) -> list[str]:
    """Return the greedy answer to each question, with the model's current weights.

    An answer is "" if the template rejects the question or the model cannot generate text.
    """
    prompts = [prompt(tokenizer, messages) for messages, _ in questions]
    texts = map(tokenizer.decode, continued(model, tokenizer, prompts, ANSWER_TOKENS))
    return [text.partition(PLAIN_CHAT_STOP)[0].strip() for text in texts]


def affordable(tokenizer: Tokenizer, questions: Sequence[Question]) -> list[Question]:
    """Return the first questions whose prompts fit into PROMPT_TOKENS together, at least one.

    Training pauses while the model answers them.
    """
    lengths = accumulate(len(prompt(tokenizer, messages)) for messages, _ in questions)
    return [*questions[: max(1, sum(length <= PROMPT_TOKENS for length in lengths))]]


def continued(
    model: FlatModel,
    tokenizer: Tokenizer,
    prompts: Sequence[list[int]],
    most: int,
    *,
    sampled: bool = False,
) -> list[list[int]]:
    """Return up to `most` generated tokens for each prompt, including the stop token.

    The result is [] for an empty prompt, and for all prompts if the model cannot generate text. If
    `sampled` is set, tokens are sampled with torch's global random state instead of greedily.
    """
    length = max(map(len, prompts), default=0)
    nothing: list[list[int]] = [[] for _ in prompts]
    if not length:
        return nothing
    beginning = _shared_beginning([each for each in prompts if each])
    ends = sorted({*tokenizer.special, *tokenizer.document_end})
    padding = next(iter(tokenizer.document_end), 0)
    shown = torch.full((len(prompts), length), padding)
    seen = torch.zeros((len(prompts), length), dtype=torch.long)
    for row, each in enumerate(prompts):
        if each:
            # The padding goes after the common prefix.
            places = torch.arange(len(each))
            places[len(beginning) :] += length - len(each)
            shown[row, places] = torch.tensor(each)
            seen[row, places] = 1
    how: dict[str, Any] = (
        {"temperature": 1.0, "top_k": 0, "top_p": 1.0} if sampled else {"temperature": None}
    )
    module: Any = model.module
    module.eval()
    try:
        # On a GPU, generation keeps the types in which the model is stored.
        with torch.no_grad(), model.autocast() if model.device.type == "cpu" else nullcontext():
            if beginning:
                shared = torch.tensor([beginning], device=model.device)
                how |= _state_after(module, shared, len(prompts))
            written = module.generate(
                input_ids=shown.to(model.device),
                attention_mask=seen.to(model.device),
                max_new_tokens=most,
                do_sample=sampled,
                num_beams=1,
                eos_token_id=ends,
                pad_token_id=padding,
                **how,
            )
    except (AttributeError, RuntimeError, TypeError, ValueError) as error:
        # Some trainable models do not support generation.
        log.warning("%s cannot generate sample answers: %r", type(module).__name__, error)
        return nothing
    finally:
        module.train()
    found = []
    for each, tokens in zip(prompts, written[:, length:].tolist(), strict=True):
        last = next((place for place, token in enumerate(tokens) if token in ends), most)
        found.append(tokens[: last + 1] if each else [])
    return found


def _shared_beginning(prompts: Sequence[list[int]]) -> list[int]:
    """Return the prompts' common prefix, such as the system message, excluding any last token."""
    first, last = min(prompts), max(prompts)
    most = min(map(len, prompts)) - 1
    return first[: next((place for place in range(most) if first[place] != last[place]), most)]


def _state_after(module: Any, beginning: torch.Tensor, count: int) -> dict[str, Any]:
    """Return the arguments with which `generate` reuses the KV cache of a prefix [1, length] in
    `count` rows, or {} if the model has no such cache."""
    from transformers import DynamicCache

    state = getattr(module(input_ids=beginning), "past_key_values", None)
    if not isinstance(state, DynamicCache):
        return {}
    state.batch_repeat_interleave(count)
    return {"past_key_values": state}


def prompt(tokenizer: Tokenizer, messages: list[Message]) -> list[int]:
    """Return the generation prompt as tokens, or [] if the template rejects the messages."""
    try:
        text = (tokenizer.template or plain_chat)(messages, None, True)
    except TemplateRefusal:
        return []
    # A template adds the BOS token itself.
    before = [] if tokenizer.template else list(tokenizer.begin)
    return [*before, *map(int, tokenizer.encode(text))]


def before_question(tokenizer: Tokenizer) -> list[int]:
    """Return the template's tokens before the first user message, or [] if there are none."""
    if tokenizer.template is None:
        return []
    try:
        text = tokenizer.template([{"role": "user", "content": MESSAGE}], None, False)
    except TemplateRefusal:
        return []
    before, found, _ = text.partition(MESSAGE)
    return [*map(int, tokenizer.encode(before))] if found else []
