"""Sequences of whole documents that do not see each other."""

import numpy as np
import pytest
import torch
from torch.nn import functional

from shoal.training.lm.corpus import Corpus
from shoal.training.lm.encoding import FIRST, LEARNED
from shoal.training.lm.evaluation import held_out_batches, held_out_loss
from shoal.training.lm.masking import IGNORE_INDEX
from shoal.training.lm.packing import Packed, draw, packed, spread
from shoal.training.models.build import build_model
from shoal.training.models.config import default_config
from shoal.training.models.flat_model import FlatModel

# Three documents of 4, 3 and 8 tokens: questions of 2 tokens, and answers.
MARKS = np.array([FIRST, 0, 1, 1, FIRST, 0, 1, FIRST, 0, 1, 1, 1, 1, 1, 1], np.uint8)
TOKENS = np.arange(10, 25, dtype=np.uint16)


def test_a_sequence_begins_with_a_document_and_asks_for_answers_alone() -> None:
    found = packed(TOKENS, MARKS, np.array([2]), sequence=9)
    assert found.shown.tolist() == [[10, 11, 12, 13, 14, 15, 16, 17, 18]]
    none = IGNORE_INDEX
    assert found.asked.tolist() == [[none, 12, 13, none, none, 16, none, none, 19]]
    assert found.positions.tolist() == [[0, 1, 2, 3, 0, 1, 2, 0, 1]]


def test_of_a_long_document_the_part_up_to_the_wanted_token_is_taken() -> None:
    found = packed(TOKENS, MARKS, np.array([14]), sequence=3)
    assert found.shown.tolist() == [[21, 22, 23]]
    assert found.asked.tolist() == [[22, 23, 24]]


def test_the_last_sequence_is_filled_with_what_is_not_learned() -> None:
    found = packed(TOKENS, MARKS, np.array([9]), sequence=12)
    assert found.shown.tolist() == [[17, 18, 19, 20, 21, 22, 23, 24, 0, 0, 0, 0]]
    assert found.learned == 6


def test_every_learned_token_can_come_up_and_no_other() -> None:
    places = draw(MARKS, np.random.default_rng(0), 500)
    assert set(places.tolist()) == set(np.flatnonzero(MARKS == LEARNED).tolist())
    assert set(spread(MARKS, 4).tolist()) <= set(np.flatnonzero(MARKS == LEARNED).tolist())


def test_documents_in_one_sequence_do_not_see_each_other() -> None:
    model = FlatModel(build_model(default_config(), seed=0))
    assert model.separates
    alone = model.loss(packed(TOKENS[7:], MARKS[7:], np.array([2]), sequence=7))
    beside = packed(TOKENS, MARKS, np.array([9]), sequence=7)
    other = packed(np.where(TOKENS < 17, 99, TOKENS), MARKS, np.array([2]), sequence=14)
    both = packed(TOKENS, MARKS, np.array([2]), sequence=14)
    assert model.loss(beside).item() == pytest.approx(alone.item(), abs=1e-5)
    only_last = both.asked.clone()
    only_last[:, :7] = IGNORE_INDEX
    one, two = (model.loss(each._replace(asked=only_last)) for each in (both, other))
    assert (
        one.item() == pytest.approx(two.item(), abs=1e-5) == pytest.approx(alone.item(), abs=1e-5)
    )


def test_a_batch_without_an_answer_changes_nothing() -> None:
    model = FlatModel(build_model(default_config(), seed=0))
    found = packed(TOKENS, MARKS, np.array([2]), sequence=9)
    loss = model.loss(found._replace(asked=torch.full_like(found.asked, IGNORE_INDEX)))
    assert loss.item() == 0.0


def test_the_share_of_several_processes_is_the_loss_of_the_batch() -> None:
    model = FlatModel(build_model(default_config(), seed=0))
    found = packed(TOKENS, MARKS, np.array([2, 6, 9, 14]), sequence=6)
    whole = model.loss(found).item()
    shares = [model.share_of_loss(found, None, rank, 2).item() for rank in range(2)]
    assert sum(shares) / 2 == pytest.approx(whole, rel=1e-5)


def test_the_held_out_loss_is_the_mean_over_learned_tokens() -> None:
    model = FlatModel(build_model(default_config(), seed=0))
    (whole,) = held_out_batches(TOKENS, batches=1, batch=8, sequence=14, marks=MARKS)
    assert isinstance(whole, Packed)
    loss = held_out_loss(model, model.flat, TOKENS, batches=1, batch=8, sequence=14, marks=MARKS)
    model.module.eval()
    assert loss == pytest.approx(model.loss(whole).item(), rel=1e-5)


def test_batches_follow_from_seed_round_and_step() -> None:
    corpus = Corpus("chats", TOKENS, TOKENS, marks=(MARKS, MARKS))

    def batch(step: int) -> list[list[int]]:
        found = corpus.batch(seed=1, round=2, step=step, batch=4, sequence=6)
        assert isinstance(found, Packed)
        return found.shown.tolist()

    assert batch(3) == batch(3) != batch(4)
    # Few short conversations are enough, whatever the sequence.
    corpus.require(sequence=1000, vocabulary_size=256)


def test_logits_are_computed_for_answers_alone_and_the_loss_is_the_same() -> None:
    model = FlatModel(build_model(default_config(), seed=0))
    found = packed(TOKENS, MARKS, np.array([2, 9]), sequence=9)
    sizes: list[int] = []
    head = model.module.get_output_embeddings()  # type: ignore[operator]
    head.register_forward_hook(lambda _, given, logits: sizes.append(logits.shape[:-1].numel()))
    model.in_parts = True
    loss = model.loss(found).item()
    # The first calls find out whether documents are kept apart.
    assert sizes[-1] == found.learned < found.asked.numel()
    # Where the output layer cannot be called by itself, at the same places of all sequences.
    model.in_parts = False
    assert model.loss(found).item() == pytest.approx(loss, abs=1e-6)
    assert found.learned <= sizes[-1] < found.asked.numel()
    model.picks_logits = False
    assert model.loss(found).item() == pytest.approx(loss, abs=1e-6)


def test_nothing_is_computed_after_the_last_answer() -> None:
    model = FlatModel(build_model(default_config(), seed=0))
    found = packed(TOKENS, MARKS, np.array([9]), sequence=12)
    model.loss(found)
    lengths: list[int] = []
    embeddings = model.module.get_input_embeddings()  # type: ignore[operator]
    embeddings.register_forward_hook(lambda _, given, rows: lengths.append(rows.shape[1]))
    loss = model.loss(found)
    assert lengths == [7]
    whole = functional.cross_entropy(
        model.module(input_ids=found.shown, position_ids=found.positions).logits.flatten(0, 1),
        found.asked.flatten(),
        ignore_index=IGNORE_INDEX,
    )
    assert loss.item() == pytest.approx(whole.item(), rel=1e-5)
