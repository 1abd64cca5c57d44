"""Generate text from weights, sampling one token at a time."""

from typing import Any

import torch

from shoal.training.errors import TrainingError
from shoal.training.lm.tokenizer import Tokenizer
from shoal.training.models.flat_model import FlatModel

NEW_TOKENS = 200


def sample(
    model: FlatModel,
    tokenizer: Tokenizer,
    prompt: str,
    *,
    new_tokens: int | None,
    temperature: float,
    seed: int,
) -> str:
    """Continue a prompt by at most `new_tokens` tokens, stopping at the end of the document.

    new_tokens: None for up to 200. temperature: 0 for greedy decoding, 1 to sample from the model's
    distribution. The result is deterministic. Raises TrainingError for a masked language model, an
    empty prompt, or a total length beyond the model's context.
    """
    if model.mask_token is not None:
        raise TrainingError("this is a masked language model, which cannot generate text")
    context = [*tokenizer.begin, *(int(token) for token in tokenizer.encode(prompt))]
    if not context:
        raise TrainingError("the prompt is empty; add text to continue")
    limit = model.context_length
    if new_tokens is None:
        room = NEW_TOKENS if limit is None else limit - len(context)
        new_tokens = max(1, min(NEW_TOKENS, room))
    if limit is not None and len(context) + new_tokens > limit:
        raise TrainingError(
            f"the prompt's {len(context)} tokens and {new_tokens} new tokens exceed the model's "
            f"context length of {limit}; shorten the prompt or generate fewer tokens"
        )
    generator = torch.Generator().manual_seed(seed)
    tokens: list[int] = []
    pending, cache = torch.tensor([context], device=model.device), None
    model.module.eval()
    try:
        with torch.no_grad():
            for _ in range(new_tokens):
                logits, cache = _next_logits(model, pending, cache)
                token = _draw(logits, temperature, generator)
                if token == model.end_token:
                    break
                tokens.append(token)
                pending = torch.tensor([[token]], device=model.device)
    finally:
        model.module.train()
    return tokenizer.decode(tokens)


def _next_logits(model: FlatModel, pending: torch.Tensor, cache: Any) -> tuple[torch.Tensor, Any]:
    """Return the logits [vocabulary] after `pending` [1, n], and the cache that now holds it."""
    output = model.module(input_ids=pending, past_key_values=cache, use_cache=True)
    return output.logits[0, -1].float().cpu(), output.past_key_values


def _draw(logits: torch.Tensor, temperature: float, generator: torch.Generator) -> int:
    if temperature <= 0:
        return int(logits.argmax())
    probabilities = torch.softmax(logits / temperature, dim=-1)
    return int(torch.multinomial(probabilities, 1, generator=generator))
