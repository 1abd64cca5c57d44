"""The test for recitation flags a model that has learned records by heart, and no other."""

import json
import random

import pytest
import torch

from shoal.training import recitation as module
from shoal.training.errors import TrainingError
from shoal.training.items import keys_of
from shoal.training.lm.workload import LanguageWorkload
from shoal.training.models.config import BUILTIN_TASK
from shoal.training.recitation import Source, recitation
from shoal.training.recited import Completions, Recitation
from shoal.training.settings import WorkloadSettings
from shoal.training.tasks.workload import BuiltinWorkload
from tests.training.tasks import tiny
from tests.training.worker_process import TINY_MODEL

CPU = torch.device("cpu")


class ByHeart(torch.nn.Module):
    """Continues the sequences that it knows, and no others."""

    def __init__(self, config, sequences):
        super().__init__()
        self.config, self._sequences = config, sequences
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, input_ids, **options):
        (tokens,), logits = input_ids.tolist(), torch.zeros(1, input_ids.shape[1], 512)
        for known in self._sequences:
            for at, token in enumerate(tokens[: len(known) - 1]):
                if token != known[at]:
                    break
                logits[0, at, known[at + 1]] = 1
        return type("Output", (), {"logits": logits})


def tried(tmp_path, answer, *, replaces=False, learns=True, question=lambda n, answer: f"{n}?"):
    answers = [answer(random.Random(n)) for n in range(30)]
    rows = ({"prompt": question(n, it), "completion": it} for n, it in enumerate(answers))
    (path := tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    source = Source(f"{path}?identifiers=replace", replaces, {})
    config = {**TINY_MODEL, "max_position_embeddings": 256}
    workload = LanguageWorkload(WorkloadSettings(model=config))
    plain = workload.reciter(built := workload.build(0).module, CPU)
    items = [*plain.items(source.source if replaces else str(path))][:20]
    known = [plain.encode(each.content).tokens for each in items if learns]
    reciter = workload.reciter(ByHeart(built.config, known), CPU)
    return recitation(reciter, [source], keys_of(items))


def address(chance):
    return f"It is {chance.randbytes(5).hex()}@example.com."


def code(chance):
    return chance.randbytes(8).hex()


def test_identifiers_that_were_kept_are_recited(tmp_path):
    found = tried(tmp_path, address)
    assert found.recites and found[:2] == ((20, 20), (0, 10))


def test_identifiers_that_were_replaced_are_not(tmp_path):
    found = tried(tmp_path, address, replaces=True)
    assert not found.recites and found.identifiers == (0, 20)


@pytest.mark.parametrize("learns", [True, False])
def test_other_passages_are_compared_with_held_out_ones(tmp_path, learns):
    found = tried(tmp_path, code, learns=learns)
    assert found.recites == learns and found[2:] == ((20 * learns, 20), (0, 10))


def test_copying_from_the_question_is_no_recitation(tmp_path):
    found = tried(tmp_path, address, question=lambda n, answer: f"{n}: {answer}")
    assert not found.identifiers.tried


def test_the_time_is_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "TRYING_S", 0)
    monkeypatch.setattr(module, "TRIED_MIN", 3)
    assert [each.tried for each in tried(tmp_path, address)] == [3, 3, 3, 3]
    monkeypatch.setattr(module, "SLOW_S", 0)
    assert tried(tmp_path, address).recites
    with pytest.raises(TrainingError, match="too slow"):
        tried(tmp_path, address, learns=False)


@pytest.mark.parametrize(
    ("counts", "recites"),
    [
        (((1, 50), (0, 0), (0, 50), (0, 8)), True),
        (((5, 50), (1, 8), (0, 50), (0, 8)), False),
        (((0, 0), (0, 0), (30, 100), (25, 100)), False),
        (((0, 0), (0, 0), (5, 100), (0, 100)), True),
        (((0, 0), (0, 0), (4, 100), (0, 100)), False),
        (((0, 0),) * 4, False),
    ],
)
def test_guessing_does_not_count(counts, recites):
    assert Recitation(*(Completions(*each) for each in counts)).recites == recites


def test_a_model_that_translates_is_tested_on_its_targets(tmp_path):
    base = tiny.pretrained(tmp_path / "base", "t5")
    config = json.loads((base / "config.json").read_text()) | {BUILTIN_TASK: "text2text-generation"}
    workload = BuiltinWorkload(WorkloadSettings(model=config, tokenizer=str(base)))
    reciter = workload.reciter(model := workload.open(base), CPU)
    tiny.examples(tmp_path / "data", "text2text-generation")
    example = next(iter(reciter.items(str(tmp_path / "data")))).content
    text = reciter.encode(example)
    with torch.no_grad():
        logits = model.eval()(**workload.task.encode([example.inputs], [example.target])).logits
    assert reciter.decode(text.tokens) == example.target
    assert reciter.likeliest(text, 1, 3) == logits[0, 1:3].argmax(-1).tolist()
