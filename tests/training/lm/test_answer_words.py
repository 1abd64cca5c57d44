"""The template's tokens before a short answer learn to predict that answer's words."""

import pytest
import torch

from shoal.training.lm.answer_words import POSITIONS, WEIGHT, answer_words
from shoal.training.lm.build import build_model
from shoal.training.lm.generation import after_question
from shoal.training.lm.model import LanguageModel
from shoal.training.lm.shuffled_epochs import ShuffledEpochs
from shoal.training.lm.tokenizer import load_tokenizer
from shoal.training.models.config import IGNORE_INDEX
from shoal.training.task import Cursor
from tests.node.chat_model import chat_files
from tests.training.lm.test_paraphrases import session_with
from tests.training.lm.test_replay import read
from tests.training.worker_process import TINY_MODEL

# One token per capital letter. Y is in every answer, and A and B are in two each.
ANSWERS = ("YA.", "Y,AC", "YB", "YBD")


def rows_of(answers):
    """Each answer has three questions, so holding one out loses no answer."""
    return [{"prompt": f"Is {n}?", "completion": each} for n, each in enumerate([*answers] * 3)]


@pytest.fixture
def tokenizer(tmp_path):
    chat_files(tmp_path)
    return load_tokenizer(tmp_path)


def batches(corpus, words):
    """Return the same batch without and with the words."""
    epochs = ShuffledEpochs(corpus, tokens=200, sequence=100)
    return [epochs.sampler(0, each).draw(Cursor(0, 0, 0)) for each in (None, words)]


def test_the_template_between_question_and_answer_is_found(tokenizer):
    assert tokenizer.spelled(after_question(tokenizer)) == "<|turn|>[assistant]"


def test_only_distinctive_words_count_and_shared_ones_link_the_questions(tmp_path, tokenizer):
    words = answer_words(read(tmp_path, tokenizer, rows_of(ANSWERS)), tokenizer)
    found = {}
    for tokens, shares in zip(*(each.tolist() for each in words.labels), strict=True):
        own = {tokenizer.spelled([t]): s for t, s in zip(tokens, shares, strict=True) if s}
        found["".join(own)] = own
    assert {*found} == {"A", "AC", "B", "BD"}
    # The stop token makes "YA." four tokens long.
    assert found["A"]["A"] == pytest.approx(WEIGHT * 4 / POSITIONS)
    # Half of log(4 / 1) equals log(4 / 2).
    assert found["AC"]["A"] == pytest.approx(found["AC"]["C"])


def test_a_batch_keeps_its_answers_and_gains_targets_only_in_the_template(tmp_path, tokenizer):
    corpus = read(tmp_path, tokenizer, rows_of(ANSWERS))
    plain, added = batches(corpus, answer_words(corpus, tokenizer))
    is_answer = plain.labels != IGNORE_INDEX
    is_new = (added.labels != IGNORE_INDEX) & ~is_answer
    starts = added.input_ids[is_new].view(-1, POSITIONS).tolist()
    assert starts == [after_question(tokenizer)[:POSITIONS]] * len(starts)
    assert len(starts) == int((plain.labels == tokenizer.encode("Y")[0]).sum()) > 1
    soft = added.soft_targets.soften(added.labels[is_answer], added.indices[is_answer])
    assert torch.equal(soft.tokens[:, 0], plain.labels[is_answer])
    assert (soft.probabilities[:, 0] == 1).all() and not soft.probabilities[:, 1:].any()


@pytest.mark.parametrize("chunks_loss", [False, True])
def test_the_loss_adds_the_words_to_that_of_the_answers(tmp_path, tokenizer, chunks_loss):
    corpus = read(tmp_path, tokenizer, rows_of(ANSWERS))
    words = answer_words(corpus, tokenizer)
    plain, added = batches(corpus, words)
    model = LanguageModel(build_model({**TINY_MODEL, "vocab_size": 280}, 0))
    model.chunks_loss = chunks_loss
    rows = words.rows[added.indices]
    logits = model.logits(added.input_ids, position_ids=added.positions)[rows >= 0]
    tokens, probabilities = words.labels.rows(rows[rows >= 0])
    expected = -(logits.log_softmax(-1).gather(1, tokens) * probabilities).sum()
    without, with_words = (model.loss(each).detach() * each.targets for each in (plain, added))
    assert expected > 1 and float(with_words - without) == pytest.approx(float(expected), rel=1e-3)


@pytest.mark.parametrize("answers", [["YES"] * 3, ["A" * 40, "B" * 40], ["!", "?"]])
def test_equal_long_or_wordless_answers_have_no_words(tmp_path, tokenizer, answers):
    assert answer_words(read(tmp_path, tokenizer, rows_of(answers)), tokenizer) is None


def test_a_template_of_one_token_has_no_place_for_words(tmp_path, tokenizer):
    template = "{% for each in messages %}{{ each.content }}<|turn|>{% endfor %}"
    (tmp_path / "chat_template.jinja").write_text(template)
    tokenizer = load_tokenizer(tmp_path)
    assert len(after_question(tokenizer)) == 1
    assert answer_words(read(tmp_path, tokenizer, rows_of(ANSWERS)), tokenizer) is None


@pytest.mark.parametrize(
    ("options", "has_words"), [({}, True), ({"augment": False}, False), ({"run_tokens": 1}, False)]
)
def test_only_a_run_with_augmented_questions_predicts_words(tmp_path, options, has_words):
    batch = session_with(tmp_path, **options).trainer.sampler.draw(Cursor(0, 0, 0))
    assert (batch.soft_targets is not None) == has_words
