"""A chat model's generated answers are scored alike in a run, a job and `shoal evaluate`."""

import json
from dataclasses import replace
from itertools import compress

import numpy as np
import pytest
import sacrebleu
import torch

from shoal.analysis.scoring.estimates import of_most_records, scores_of, totals_of
from shoal.jobs.models.fractions import fractions_of, stacked
from shoal.training.data.conversations import Conversation
from shoal.training.errors import FallbackWarning
from shoal.training.items import keys_of
from shoal.training.lm import examiner, turns
from shoal.training.lm.answer_metrics import ScorerError, load_scorer, score_answers
from shoal.training.lm.build import build_model
from shoal.training.lm.encoding import FIRST, TARGET, Encoded
from shoal.training.lm.model import LanguageModel
from shoal.training.lm.tokenizer import ByteTokenizer
from shoal.training.scores import combine
from shoal.training.settings import WorkloadSettings
from shoal.training.workloads import workload_of
from tests.training.worker_process import TINY_MODEL

CPU = torch.device("cpu")
MODEL = {**TINY_MODEL, "max_position_embeddings": 256, "initializer_range": 0.5}


@pytest.mark.parametrize(
    ("answer", "reference", "f1", "valid", "exact"),
    [
        ('{"b":1.0,\n"a":"x"}', '{"a": "x", "b": 1}', 1, 1, 1),
        ('{"a": "x", "b": true, "c": 2}', '{"a": "x", "b": 1}', 2 / 5, 1, 0),
        ('{"a": ["y", "x", "x"]}', '{"a": ["x", "y"]}', 4 / 5, 1, 0),
        ('{"a": {"b": 1}}', '{"b": 1}', 0, 1, 0),
        ('{"a": []}', '{"a": []}', 1, 1, 1),
        ('```json\n{"a": 1}\n```', '```json\n{"a": 1}\n```', 1, 1, 1),
        ('```json\n{"a": 1}\n```', '{"a": 1}', 0, 0, 0),
        ('{"kind": "items": "items": ', '{"kind": "items"}', 0, 0, 0),
        ('{"a": NaN}', '{"a": 1}', 0, 0, 0),
        ("1", "[1]", 0, 0, 0),
        pytest.param("[" * 100_000 + "]" * 100_000, "[]", 0, 0, 0, id="deep"),
    ],
)
def test_fields_are_compared_by_path_and_value(answer, reference, f1, valid, exact):
    score = score_answers([(answer, reference)])
    assert (score["field_f1"], score["valid_json"], score["exact_match"]) == (f1, valid, exact)


def test_text_has_exact_match_and_chrf():
    score = score_answers([("dogs are  welcome", "dogs are welcome"), ("42", "42.5")])
    chrf = (100 + sacrebleu.sentence_chrf("42", ["42.5"]).score) / 2
    assert dict(score) == {"mean_chrf": pytest.approx(chrf), "exact_match": 0.5}


def test_members_combine_to_the_score_of_all_their_answers():
    one, other = [("[1, 2, 3]", "[1]"), ("no", "no")], [("[", "[1, 2]"), ("[4]", "[4]"), ("", "[]")]
    whole = score_answers(one + other)
    assert (whole["field_f1"], whole["valid_json"]) == (4 / 9, 2 / 4)
    members = [replace(score_answers(each), count=10) for each in (one, other)]
    assert dict(combine(members)) == pytest.approx(dict(whole))


def same_length(answer, reference):
    return len(answer) == len(reference)


def out_of_range(answer, reference):
    return 2


@pytest.mark.parametrize("name", ["no_such_module:f", "json:nothing", "json:__name__"])
def test_a_scorer_must_be_a_function(name):
    with pytest.raises(ScorerError, match=name):
        load_scorer(name)


@pytest.mark.parametrize("scorer", [out_of_range, divmod, lambda *_: float("nan")])
def test_a_scorer_must_return_a_share(scorer):
    with pytest.raises(ScorerError):
        score_answers([("a", "b")], scorer)


@pytest.mark.parametrize(
    ("changes", "passes"),
    [
        ({}, 1),
        ({"model_type": "mistral", "sliding_window": 4, "num_key_value_heads": 2}, 1),
        ({"model_type": "rwkv", "attention_hidden_size": MODEL["hidden_size"]}, 3),
        ({"model_type": "mamba"}, 1),
    ],
)
@torch.no_grad()
def test_a_batch_gets_the_answers_of_greedy_decoding(changes, passes, monkeypatch):
    model = LanguageModel(build_model({**MODEL, "num_hidden_layers": 2, **changes}, 0))
    prompts = [(1, 2, 3, 4), (1, 2, 3, 5), (1, 2, 3, 6, 7, 8, 9, 10)]
    asked = []
    for prompt in prompts:
        tokens = [*prompt]
        while len(tokens) < len(prompt) + 4 and tokens[-1]:
            tokens.append(int(model.logits(torch.tensor([tokens]))[0, -1].argmax()))
        asked.append(turns.Turn(prompt, (*tokens[len(prompt) :],), 4))
    calls, continued = [], examiner.continued

    def counted(*arguments, **options):
        calls.append(continued(*arguments, **options))
        return calls[-1]

    monkeypatch.setattr(examiner, "continued", counted)
    assert examiner.Examiner(model, ByteTokenizer(), None).score(asked)["exact_match"] == 1
    assert [tuple(it) for each in calls for it in each] == [each.reference for each in asked]
    assert len(calls) == passes


def test_turns_need_a_prompt_and_must_fit(monkeypatch):
    def document(*lengths):
        marks = np.repeat(np.resize([0, TARGET], len(lengths)), lengths).astype(np.uint8)
        marks[0] |= FIRST
        return Encoded(np.arange(len(marks)), marks)

    documents = [document(0, 9), document(1, 9), document(3, 2, 4, 30, 60, 2)]
    found = [*turns.turns_in(documents, begin=1, context=100)]
    assert [(len(it.prompt), len(it.reference), it.limit) for it in found] == [
        (3, 2, 32),
        (9, 30, 64),
    ]
    monkeypatch.setattr(turns, "RUN_TOKENS_MAX", 55)
    many = Encoded(*map(np.concatenate, zip(*[document(6, 4)] * 20, strict=True)))
    assert len(turns.sampled_turns(many, 0, None)) == 5


@pytest.fixture
def calls(monkeypatch):
    """The model repeats its prompt's question, with a digit 9 as 8. Returns each batch's size."""
    sizes = []

    def echo(model, tokenizer, prompts, limit, **options):
        sizes.append(len(prompts))
        texts = (tokenizer.decode(each).split("\n")[0].removeprefix("user: ") for each in prompts)
        return [[*each.replace("9", "8").encode(), 0] for each in texts]

    monkeypatch.setattr(examiner, "continued", echo)
    return sizes


def write_chats(path, texts):
    path.write_text("\n".join(json.dumps({"prompt": each, "completion": each}) for each in texts))
    return str(path)


def chat(text):
    messages = [{"role": role, "content": text} for role in ("user", "assistant")]
    return Conversation(messages, (False, True))


def workload_with(scorer=""):
    return workload_of(WorkloadSettings(model=MODEL, scorer=scorer))


def test_a_run_a_job_and_the_command_agree_and_only_a_full_evaluation_generates(tmp_path, calls):
    workload = workload_with(f"{__name__}:same_length")
    texts = [json.dumps({"a": n, "b": [n % 2] * (n % 3)}) for n in range(800, 1000)]
    data = workload.read(source := write_chats(tmp_path / "chats.jsonl", texts))
    trained = keys_of(workload.trained_items(source, data))
    kept = [not keys_of([each]) & trained for each in workload.test_items(source)[0]]
    held_out, model = [*compress(texts, kept)], workload.build(0)
    model.module.eval()
    assert "field_f1" not in workload.evaluate(model, data) and not calls
    assert not workload.is_sample_complete(data)

    expected = score_answers([(each.replace("9", "8"), each) for each in held_out], same_length)
    assert 0 < expected["field_f1"] < 1
    run = workload.evaluate(model, data, full=True)
    test = write_chats(tmp_path / "test.jsonl", held_out)
    command = workload.evaluate_source(model.module, test, CPU).score
    calls.clear()
    each = workload.score_each(model, [[chat(text)] for text in held_out], apart=False)
    fractions = stacked([[fractions_of(it, has_labels=False)] for it in each])
    assert sum(calls) == len(held_out) > 2 * len(calls)
    job = scores_of(totals_of(fractions, len(held_out))).metrics
    assert [each.name for each in job[:2]] == ["own_score", "field_f1"]
    for found in (run, command, {each.name: each.values[0].value for each in job}):
        assert {name: found[name] for name in expected} == pytest.approx(dict(expected))
    assert run.generated == command.generated == len(held_out)


@pytest.mark.parametrize(
    ("documents", "main"),
    [
        ([chat("[1]"), chat("[2]"), chat("three")], "field_f1"),
        ([chat("[1]"), chat("two"), "plain text"], "mean_chrf"),
        ([chat("[1]"), "plain text", "more text"], "loss"),
    ],
)
def test_the_main_metric_applies_to_most_records(documents, main, calls):
    workload = workload_with()
    scores = workload.score_each(workload.build(0), [[each] for each in documents], apart=True)
    fractions = stacked([[fractions_of(each, has_labels=False)] for each in scores])
    assert scores_of(totals_of(of_most_records(fractions), 3)).metrics[0].name == main
    assert {*calls} == {1}


def test_a_failing_scorer_does_not_end_a_run(tmp_path, calls):
    workload = workload_with(f"{__name__}:out_of_range")
    data = workload.read(write_chats(tmp_path / "chats.jsonl", [f"[{n}]" for n in range(40)]))
    with pytest.warns(FallbackWarning, match="from 0 to 1"):
        score = workload.evaluate(workload.build(0), data, full=True)
    assert "field_f1" in score and "own_score" not in score and len(calls) == 1


def test_reasoning_and_markup_are_no_part_of_an_answer(monkeypatch):
    def template(messages, tools, answer):
        forms = {"user": "U:{}\n", "assistant": "A:<think>\n</think>\n{}<stop>\n"}
        return "".join(forms[it["role"]].format(it["content"]) for it in messages) + "A:" * answer

    written = [*b'<think>\nLet me see.</think>\n{"a":1}<stop>\nU:more']
    monkeypatch.setattr(examiner, "continued", lambda *_, **__: [written])
    workload = workload_with()
    workload.tokenizer.template = template
    score = workload.score_items(workload.build(0), [chat('{"a": 1}')])
    assert score["field_f1"] == score["exact_match"] == 1
