"""A chat model that answers in JSON, and its scorer, which shares no code with Shoal's."""

import json
from typing import Any

import numpy as np
import torch
from torch.nn.utils.rnn import pad_sequence

from benchmarks.federated.learner import IGNORED, Tensors
from benchmarks.federated.pretrained import Instruction

# About twice the longest reference.
ANSWER_TOKENS = 32


class Extraction(Instruction):
    """Each answer is a JSON object of texts, generated greedily and without a grammar.

    A field is right if its name and its value are. An answer that is no JSON object has no fields.
    """

    metric, scoring_batch = "field F1", 50

    def judge(self, model: Any, batch: Tensors) -> torch.Tensor:
        """The loss is 1 for an invalid answer, and otherwise 0."""
        rows = []
        for answer, labels in zip(self._generated(model, batch), batch["labels"], strict=True):
            reference = self.processor.decode(labels[labels != IGNORED], skip_special_tokens=True)
            rows.append(judged(answer, reference))
        return torch.tensor(rows)

    def details(self, rows: np.ndarray) -> dict[str, Any]:
        """The share of valid answers, and each example's fraction for paired comparisons."""
        numerators, denominators = rows[:, :2].T.astype(int).tolist()
        valid = round(1 - float(rows[:, 2].mean()), 4)
        return {"valid": valid, "numerators": numerators, "denominators": denominators}

    def _generated(self, model: Any, batch: Tensors) -> list[str]:
        starts = (batch["labels"] != IGNORED).int().argmax(1)
        prompts = [ids[:start] for ids, start in zip(batch["input_ids"], starts, strict=True)]
        input_ids, mask = (
            pad_sequence(each, batch_first=True, padding_side="left")
            for each in (prompts, [*map(torch.ones_like, prompts)])
        )
        end = self.processor.eos_token_id
        with torch.autocast("cpu", torch.bfloat16, enabled=self.uses_bfloat16(model.config)):
            output = model.generate(
                input_ids=input_ids,
                attention_mask=mask,
                max_new_tokens=ANSWER_TOKENS,
                do_sample=False,
                eos_token_id=end,
                pad_token_id=end,
            )
        new = output[:, input_ids.shape[1] :]
        return [self.processor.decode(each, skip_special_tokens=True) for each in new]


def judged(answer: str, reference: str) -> tuple[int, int, int]:
    """Return the numerator and the denominator of an answer's F1, and whether it is invalid."""
    expected = json.loads(reference)
    try:
        found = json.loads(answer)
    except ValueError:
        found = None
    if not isinstance(found, dict):
        return 0, len(expected), 1
    right = sum(found.get(name) == value for name, value in expected.items())
    return 2 * right, len(found) + len(expected), 0
