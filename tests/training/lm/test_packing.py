"""Sequences of whole documents that do not see each other."""

import numpy as np
import pytest
import torch
from torch.nn import functional

from shoal.training.lm.build import build_model
from shoal.training.lm.corpus import Corpus
from shoal.training.lm.encoding import FIRST, TARGET
from shoal.training.lm.evaluation import validation_batches
from shoal.training.lm.model import LanguageModel
from shoal.training.lm.packing import Packed, ReplaySpan, SoftLabels, draw, packed, spread
from shoal.training.models.config import IGNORE_INDEX, default_config
from shoal.training.task import Cursor

# Three documents of 4, 3 and 8 tokens: questions of 2 tokens, and answers.
MARKS = np.array([FIRST, 0, 1, 1, FIRST, 0, 1, FIRST, 0, 1, 1, 1, 1, 1, 1], np.uint8)
TOKENS = np.arange(10, 25, dtype=np.uint16)


def test_a_sequence_begins_with_a_document_and_asks_for_answers_alone() -> None:
    found = packed(TOKENS, MARKS, np.array([2]), sequence=9)
    assert found.input_ids.tolist() == [[10, 11, 12, 13, 14, 15, 16, 17, 18]]
    none = IGNORE_INDEX
    assert found.labels.tolist() == [[none, 12, 13, none, none, 16, none, none, 19]]
    assert found.positions.tolist() == [[0, 1, 2, 3, 0, 1, 2, 0, 1]]


def test_of_a_long_document_the_part_up_to_the_wanted_token_is_taken() -> None:
    found = packed(TOKENS, MARKS, np.array([14]), sequence=3)
    assert found.input_ids.tolist() == [[21, 22, 23]]
    assert found.labels.tolist() == [[22, 23, 24]]


def test_the_last_sequence_is_filled_with_what_is_not_learned() -> None:
    found = packed(TOKENS, MARKS, np.array([9]), sequence=12)
    assert found.input_ids.tolist() == [[17, 18, 19, 20, 21, 22, 23, 24, 0, 0, 0, 0]]
    assert found.targets == 6


def test_every_learned_token_can_come_up_and_no_other() -> None:
    places = draw(MARKS, np.random.default_rng(0), 500)
    assert set(places.tolist()) == set(np.flatnonzero(MARKS == TARGET).tolist())
    assert set(spread(MARKS, 4).tolist()) <= set(np.flatnonzero(MARKS == TARGET).tolist())


def test_documents_in_one_sequence_do_not_see_each_other() -> None:
    model = LanguageModel(build_model(default_config(), seed=0))
    assert model.separates
    alone = model.loss(packed(TOKENS[7:], MARKS[7:], np.array([2]), sequence=7))
    beside = packed(TOKENS, MARKS, np.array([9]), sequence=7)
    other = packed(np.where(TOKENS < 17, 99, TOKENS), MARKS, np.array([2]), sequence=14)
    both = packed(TOKENS, MARKS, np.array([2]), sequence=14)
    assert model.loss(beside).item() == pytest.approx(alone.item(), abs=1e-5)
    only_last = both.labels.clone()
    only_last[:, :7] = IGNORE_INDEX
    one, two = (model.loss(each._replace(labels=only_last)) for each in (both, other))
    assert (
        one.item() == pytest.approx(two.item(), abs=1e-5) == pytest.approx(alone.item(), abs=1e-5)
    )


def test_a_batch_without_an_answer_changes_nothing() -> None:
    model = LanguageModel(build_model(default_config(), seed=0))
    found = packed(TOKENS, MARKS, np.array([2]), sequence=9)
    loss = model.loss(found._replace(labels=torch.full_like(found.labels, IGNORE_INDEX)))
    assert loss.item() == 0.0


def test_the_share_of_several_processes_is_the_loss_of_the_batch() -> None:
    model = LanguageModel(build_model(default_config(), seed=0))
    found = packed(TOKENS, MARKS, np.array([2, 6, 9, 14]), sequence=6)
    whole = model.loss(found).item()
    shares = [model.loss(found, None, rank, 2).item() for rank in range(2)]
    assert sum(shares) / 2 == pytest.approx(whole, rel=1e-5)


def test_the_held_out_loss_is_the_mean_over_learned_tokens() -> None:
    model = LanguageModel(build_model(default_config(), seed=0))
    corpus = Corpus("chats", TOKENS, TOKENS, marks=(MARKS, MARKS))
    (whole,) = validation_batches(corpus, batches=1, batch=8, sequence=14)
    assert isinstance(whole, Packed)
    model.module.eval()
    with torch.no_grad():
        score = model.score([whole])
    assert score.count == whole.targets
    loss = score["loss"]
    assert loss == pytest.approx(model.loss(whole).item(), rel=1e-5)


def test_batches_follow_from_seed_round_and_step() -> None:
    corpus = Corpus("chats", TOKENS, TOKENS, marks=(MARKS, MARKS))

    def batch(step: int) -> list[list[int]]:
        found = corpus.batch(Cursor(1, 2, step), batch=4, sequence=6)
        assert isinstance(found, Packed)
        return found.input_ids.tolist()

    assert batch(3) == batch(3) != batch(4)
    # Few short conversations are enough, whatever the sequence.
    corpus.require(sequence=1000, vocabulary_size=256)


def test_logits_are_computed_for_answers_alone_and_the_loss_is_the_same() -> None:
    model = LanguageModel(build_model(default_config(), seed=0))
    found = packed(TOKENS, MARKS, np.array([2, 9]), sequence=9)
    sizes: list[int] = []
    head = model.module.get_output_embeddings()  # type: ignore[operator]
    head.register_forward_hook(lambda _, given, logits: sizes.append(logits.shape[:-1].numel()))
    model.chunks_loss = True
    loss = model.loss(found).item()
    # The first calls find out whether documents are kept apart.
    assert sizes[-1] == found.targets < found.labels.numel()
    # Where the output layer cannot be called by itself, at the same places of all sequences.
    model.chunks_loss = False
    assert model.loss(found).item() == pytest.approx(loss, abs=1e-6)
    assert found.targets <= sizes[-1] < found.labels.numel()
    model.selects_logits = False
    assert model.loss(found).item() == pytest.approx(loss, abs=1e-6)


def test_nothing_is_computed_after_the_last_answer() -> None:
    model = LanguageModel(build_model(default_config(), seed=0))
    found = packed(TOKENS, MARKS, np.array([9]), sequence=12)
    model.loss(found)
    lengths: list[int] = []
    embeddings = model.module.get_input_embeddings()  # type: ignore[operator]
    embeddings.register_forward_hook(lambda _, given, rows: lengths.append(rows.shape[1]))
    loss = model.loss(found)
    assert lengths == [7]
    whole = functional.cross_entropy(
        model.module(input_ids=found.input_ids, position_ids=found.positions).logits.flatten(0, 1),
        found.labels.flatten(),
        ignore_index=IGNORE_INDEX,
    )
    assert loss.item() == pytest.approx(whole.item(), rel=1e-5)


def test_only_replayed_targets_get_soft_labels() -> None:
    tokens = torch.tensor([[1, 2], [3, 4], [5, 6]])
    probabilities = torch.tensor([[0.5, 0.5], [0.75, 0.25], [0.625, 0.375]])
    replay = ReplaySpan(10, 0.5, SoftLabels(tokens, probabilities))
    # Own data with and without a target, the same for replay data, and padding after the corpus.
    indices = torch.tensor([3, 8, 10, 11, 9, 40])
    labels = torch.tensor([77, IGNORE_INDEX, 3, 6, IGNORE_INDEX, IGNORE_INDEX])
    soft = replay.soften(labels, indices)
    assert soft.tokens[[0, 2, 3]].tolist() == [[77, 77], [3, 4], [5, 6]]
    expected = [[1, 0], [0, 0], [0.75, 0.25], [0.625, 0.375], [0, 0], [0, 0]]
    assert soft.probabilities.tolist() == expected
    assert (soft.tokens >= 0).all(), "every token must be a valid index of the logits"
