"""Let the base model paraphrase short questions, as further training data for a few facts.

A small model does not follow an instruction to paraphrase, but it continues a text that announces a
paraphrase. Many results share only the question's topic, but they add vocabulary that the training
questions lack. They also teach the model to give its trained answers to unrelated questions, so a
few of those are replayed beside them (replay.py).
"""

import re
from collections.abc import Sequence

import torch

from shoal.training.lm.generation import continued
from shoal.training.lm.model import LanguageModel
from shoal.training.lm.tokenizer import Tokenizer

TEMPLATE = '\n"{}" Or, to put it another way: "'
NEW_TOKENS, TEMPERATURE, TOP_K = 16, 0.9, 50
# Generation delays the first round, so a member makes at most this many paraphrases in total.
TOTAL = 512
# The number of paraphrases per question. Larger datasets have enough variety of their own.
FEWEST, MOST = 4, 8
# The number of questions that are continued together, which bounds the KV cache.
BATCH = 8
REQUIREMENTS = (
    f"it needs at least {2 * FEWEST} epochs over at most {TOTAL // FEWEST} short English "
    "questions, train.augment, LoRA on all layers and one training process, and does not work "
    "with rehearsal or differential privacy"
)


def paraphrases(
    model: LanguageModel, tokenizer: Tokenizer, seed: int, questions: Sequence[str], wanted: int
) -> dict[str, list[str]]:
    """Return up to `wanted` paraphrases of each question that the template suits."""
    prompts = {
        each: [*tokenizer.begin, *map(int, tokenizer.encode(TEMPLATE.format(each)))]
        for each in questions
        if _may_be_english(each)
    }
    samples = min(wanted, MOST, TOTAL // max(1, len(questions)))
    length = NEW_TOKENS + max(map(len, prompts.values()), default=0)
    if samples < FEWEST or length > (model.context_length or length):
        return {}
    torch.manual_seed(seed)
    order, found = sorted(prompts, key=lambda each: len(prompts[each])), {}
    for first in range(0, len(order), BATCH):
        batch = order[first : first + BATCH]
        generated = continued(
            model, tokenizer, [prompts[each] for each in batch], NEW_TOKENS,
            temperature=TEMPERATURE, top_k=TOP_K, samples=samples,
            purpose="paraphrases", is_exact=False,
        )  # fmt: skip
        for index, question in enumerate(batch):
            texts = map(tokenizer.decode, generated[index * samples : (index + 1) * samples])
            found[question] = [text for each in texts if (text := usable_part(each, question))]
    return found


def usable_part(continuation: str, question: str) -> str:
    """Return the quoted text, or "" if its numbers differ, since they may determine the answer."""
    text = re.split(r'["”\n]', continuation)[0].strip()
    return text if _numbers(text) == _numbers(question) else ""


def _numbers(text: str) -> list[str]:
    return re.findall(r"\d+", text)


def _may_be_english(text: str) -> bool:
    """The template is in English, and so are its continuations."""
    return all(each.isascii() for each in text if each.isalpha())
