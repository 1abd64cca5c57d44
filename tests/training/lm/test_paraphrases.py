"""The base model's paraphrases as training questions."""

import json
from unittest.mock import Mock

import pytest

from shoal.training.errors import FallbackWarning
from shoal.training.lm import paraphrases as paraphrasing
from shoal.training.lm import workload
from shoal.training.lm.build import build_model
from shoal.training.lm.model import LanguageModel
from shoal.training.lm.paraphrases import FEWEST, MOST, TEMPLATE, TOTAL, paraphrases, usable_part
from shoal.training.lm.rewording import REPLAYS, Generated, with_varied_questions
from shoal.training.lm.tokenizer import ByteTokenizer, load_tokenizer
from shoal.training.models.config import BY_EPOCHS
from shoal.training.session import TrainingSession
from shoal.training.settings import SessionConfig
from tests.node.chat_model import chat_files
from tests.training.base_models import adapters_of, write_base
from tests.training.lm.test_replay import ROWS, documents, read
from tests.training.worker_process import TINY_MODEL, tiny_settings

TOKENIZER = ByteTokenizer()


def model_with(context=128):
    return LanguageModel(build_model({**TINY_MODEL, "max_position_embeddings": context}, 0))


@pytest.fixture
def echo(monkeypatch):
    """A model that repeats each question in capitals."""

    def continued(model, tokenizer, prompts, limit, *, samples, **_):
        questions = [tokenizer.decode(each).split('"')[1] for each in prompts]
        texts = [f'{each.upper()}" She' for each in questions for _ in range(samples)]
        return [tokenizer.encode(each).tolist() for each in texts]

    monkeypatch.setattr(paraphrasing, "continued", continued)


@pytest.mark.parametrize(
    ("continuation", "question", "expected"),
    [
        ('May my cat come?" She asked.', "Can I bring a pet?", "May my cat come?"),
        (" May my cat come?\nNo.", "Can I bring a pet?", "May my cat come?"),
        ("May my cat", "Can I bring a pet?", "May my cat"),
        ('Add 2 and 3."', "What is 2 + 3?", "Add 2 and 3."),
        ('Add 2 and 4."', "What is 2 + 3?", ""),
        ('Where is the room?"', "Where is room 12?", ""),
    ],
)
def test_a_paraphrase_ends_at_its_quote_and_keeps_the_numbers(continuation, question, expected):
    assert usable_part(continuation, question) == expected


def test_each_english_question_gets_its_own_paraphrases(echo):
    questions = [f"Is {'a' * length} there?" for length in range(20, 0, -1)]
    found = paraphrases(model_with(), TOKENIZER, 0, [*questions, "Où est-il?"], 100)
    assert found == {each: [each.upper()] * MOST for each in questions}


def test_short_runs_large_datasets_and_short_contexts_get_none(echo):
    questions = [f"Question {number}?" for number in range(TOTAL // FEWEST + 1)]
    assert (
        sum(map(len, paraphrases(model_with(), TOKENIZER, 0, questions[1:], 8).values())) == TOTAL
    )
    assert not paraphrases(model_with(), TOKENIZER, 0, questions, 8)
    assert not paraphrases(model_with(), TOKENIZER, 0, questions[:1], FEWEST - 1)
    assert not paraphrases(model_with(len(TEMPLATE)), TOKENIZER, 0, questions[:1], 8)


def test_the_seed_determines_the_paraphrases():
    model = model_with()
    first, again, other = (paraphrases(model, TOKENIZER, seed, ["Why?"], 8) for seed in (0, 0, 1))
    assert first == again != other and len({*first["Why?"]}) > 1


def test_paraphrases_replace_half_of_the_copies_and_keep_the_answers(tmp_path):
    chat_files(tmp_path)
    corpus = read(tmp_path, tokenizer := load_tokenizer(tmp_path), ROWS)

    def generate(questions, wanted):
        return Generated({each: [f"{each} again"] * wanted for each in questions[1:]})

    found = with_varied_questions(corpus, tokenizer, 0, 8 * len(corpus.train), generate)
    before, after = [*documents(corpus, tokenizer)], [*documents(found, tokenizer)]
    assert [answer for _, answer in after] == [answer for _, answer in before] * 8
    replaced = [
        (question, new)
        for (question, _), (new, _) in zip(before * 8, after, strict=True)
        if "? again" in new
    ]
    assert len(replaced) == 4 * (len(before) - 1)
    assert all(new.replace(" again", "") == question for question, new in replaced)


def test_replayed_examples_are_added_and_only_their_answers_are_targets(tmp_path):
    chat_files(tmp_path)
    corpus = read(tmp_path, tokenizer := load_tokenizer(tmp_path), ROWS)
    question, answer = (tokenizer.encode(each).tolist() for each in ("Why?", "Because"))
    generated = Generated(replay=[(question, answer)])
    found = with_varied_questions(corpus, tokenizer, 0, 8 * len(corpus.train), lambda *_: generated)
    after = [*documents(found, tokenizer)]
    assert after.count(["Why?", "Because"]) == REPLAYS
    assert len(after) == 8 * len([*documents(corpus, tokenizer)]) + REPLAYS
    assert found.train.dtype == corpus.train.dtype


def session_with(directory, *, has_adapters=True, **options):
    config = {**TINY_MODEL, "vocab_size": 280}
    write_base(directory, config)
    chat_files(directory)
    (directory / "chats.jsonl").write_text("\n".join(map(json.dumps, ROWS)))
    adapters = {"lora": adapters_of(directory).to_json(), "base": str(directory)}
    settings = tiny_settings(
        model=config | {BY_EPOCHS: True},
        tokenizer=str(directory),
        data=str(directory / "chats.jsonl"),
        **{"run_tokens": 100_000} | (adapters if has_adapters else {}) | options,
    )
    return TrainingSession(SessionConfig.from_json(settings))


@pytest.mark.parametrize(("options", "calls"), [({"paraphrase": True}, 1), ({}, 0)])
def test_only_the_original_model_paraphrases_and_only_on_request(
    tmp_path, monkeypatch, options, calls
):
    generate = Mock(return_value={"What is 1?": ["Tell me 1."]})
    monkeypatch.setattr(workload, "paraphrases", generate)
    session = session_with(tmp_path, **options)
    session.workload.prepare(session.model, session.data)
    assert generate.call_count == calls


@pytest.mark.parametrize(
    "options", [{"has_adapters": False}, {"augment": False}, {"run_tokens": 1}]
)
def test_a_request_that_cannot_be_met_is_reported(tmp_path, options):
    with pytest.warns(FallbackWarning, match="train.paraphrase has no effect"):
        session_with(tmp_path, paraphrase=True, **options)
