"""Each document of a shared text falls to one member."""

from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.training.data.documents import FileDocuments
from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import Corpus, load
from shoal.training.lm.encoding import FIRST
from shoal.training.lm.packing import Packed
from shoal.training.lm.shared_corpus import assigned_to_first, part_of
from shoal.training.lm.tokenizer import ByteTokenizer
from shoal.training.rounds import RoundOrder
from shoal.training.session import TrainingSession
from shoal.training.settings import SessionConfig
from shoal.training.task import Cursor
from tests.training.worker_process import TINY_BERT, started_worker, tiny_settings, tiny_weights

MEMBERS = ["ann", "ben", "kim", "lee"]
numbers = st.lists(st.integers(0, 2**64 - 1), max_size=40).map(lambda n: np.array(n, np.uint64))
members = st.lists(st.text(max_size=4), min_size=1, max_size=9, unique=True)


def dealt(documents: np.ndarray, present: list[str]) -> dict[str, list[bool]]:
    """What falls to each member, as each of them works it out."""
    return {
        member: assigned_to_first(
            documents, [member, *(each for each in present if each != member)]
        ).tolist()
        for member in present
    }


@settings(deadline=None)
@given(numbers, members)
def test_each_document_falls_to_one_member(documents: np.ndarray, present: list[str]) -> None:
    parts = dealt(documents, present)
    assert [sum(each) for each in zip(*parts.values(), strict=True)] == [1] * len(documents)


@settings(deadline=None)
@given(numbers, members, st.text(min_size=5))
def test_only_documents_of_who_comes_or_goes_change_hands(
    documents: np.ndarray, present: list[str], other: str
) -> None:
    without, together = dealt(documents, present), dealt(documents, [other, *present])
    for member in present:
        moved = [a != b for a, b in zip(without[member], together[member], strict=True)]
        assert all(not moves or to for moves, to in zip(moved, together[other], strict=True))


def test_members_have_about_equal_parts() -> None:
    documents = np.arange(10_000, dtype=np.uint64)
    assert all(2300 < sum(part) < 2700 for part in dealt(documents, MEMBERS).values())


@pytest.fixture
def source(tmp_path: Path) -> str:
    for number in range(60):
        (tmp_path / f"{number}.txt").write_text(f"Story {number}. " + "The end. " * (number % 7))
    return f"{tmp_path}?split=members"


def documents_in(part: Corpus) -> Counter[bytes]:
    assert part.marks is not None
    begins = np.flatnonzero(part.marks[0] & FIRST)[1:]
    return Counter(bytes(each) for each in np.split(part.train, begins))


@pytest.mark.parametrize("in_memory", [True, False])
def test_the_parts_are_the_text(
    source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_memory: bool
) -> None:
    if not in_memory:
        monkeypatch.setattr("shoal.training.lm.shared_corpus.MEMORY_BYTES", 10)
    # In pieces, and as it is found again in its files.
    monkeypatch.setattr("shoal.training.lm.packing.BLOCK_TOKENS", 100)
    cache = tmp_path / "cache"
    for bound in (1 << 20, 0, 0):
        text = load(source, ByteTokenizer(), cache=cache, bound=bound)
        parts = [
            part_of(text, [*MEMBERS[at:], *MEMBERS[:at]], one_stream=False, least=1, directory=None)
            for at in range(4)
        ]
        found = [documents_in(part) for part in parts]
        assert all(found) and sum(found, Counter()) == documents_in(text)
        assert all(np.array_equal(part.held_out, text.held_out) for part in parts)
    assert [*cache.iterdir()]


@pytest.mark.parametrize("model", [{}, {"model": TINY_BERT}])
def test_a_node_learns_its_part_alone(source: str, model: dict[str, Any]) -> None:
    def learned(*members: str) -> set[str]:
        session = TrainingSession(
            SessionConfig.from_json(tiny_settings(data=source, batch=400, sequence=16, **model))
        )
        session.share_data(members)
        batch = session.trainer.sampler.draw(Cursor(1, 1, 1))
        rows = batch.input_ids if isinstance(batch, Packed) else batch
        text = "\n".join(bytes(row.tolist()).decode() for row in rows)
        return {f"Story {n}." for n in range(60) if f"Story {n}." in text}

    ann, ben, all_of_it = learned("ann", "ben"), learned("ben", "ann"), learned("ann")
    assert ann and ben and not ann & ben
    assert ann & all_of_it and ben & all_of_it


def test_who_gets_too_little_learns_all(source: str) -> None:
    text = load(source, ByteTokenizer())
    part = part_of(text, MEMBERS, one_stream=True, least=len(text.train), directory=None)
    assert len(part.train) == len(text.train) and part.marks is None


def test_other_text_is_not_dealt(source: str) -> None:
    text = load(source.partition("?")[0], ByteTokenizer())
    assert part_of(text, MEMBERS, one_stream=False, least=1, directory=None) is text
    with pytest.raises(TrainingError, match='split must be "members" or "none", not "train"'):
        FileDocuments.of("x?split=train")


@pytest.mark.parametrize("processes", [1, 2])
@pytest.mark.slow
def test_all_processes_of_a_node_learn_its_part(source: str, processes: int) -> None:
    settings, present = {"data": source, "sequence": 16}, ["ben", "ann"]
    session = TrainingSession(SessionConfig.from_json(tiny_settings(**settings)))
    session.share_data(present)
    session.rebase(torch.from_numpy(tiny_weights()))
    expected = torch.empty(session.parameters)
    order = RoundOrder(round=1, steps=2, tokens_done=0, tokens_per_step=128)
    session.run_round(order, expected, before_step=lambda: None)
    with started_worker(**settings, processes=processes) as worker:
        worker.send("share", members=present)
        worker.rebase(tiny_weights())
        worker.order(1)
        assert worker.event()["event"] == "round"
        assert worker.delta(1) == pytest.approx(expected.numpy(), abs=1e-4)
