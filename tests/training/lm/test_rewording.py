"""Random words in the questions of a small chat dataset (`train.augment`)."""

import json

import numpy as np

from shoal.training.lm.corpus import load
from shoal.training.lm.encoding import FIRST, TARGET
from shoal.training.lm.rewording import varied_epochs, with_varied_questions
from shoal.training.lm.tokenizer import load_tokenizer
from tests.node.chat_model import chat_files

ROWS = [{"prompt": f"What is {n}?", "completion": f"{n * 7 % 61} less 1"} for n in range(60)]


def read(directory, tokenizer, rows):
    (directory / "chats.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return load(str(directory / "chats.jsonl"), tokenizer)


def documents(corpus, tokenizer):
    tokens, marks = corpus.train, corpus.marks[0]
    for places in np.split(np.arange(len(tokens)), np.flatnonzero(marks & FIRST)[1:]):
        is_answer = marks[places] == TARGET
        yield [tokenizer.spelled(tokens[places][part].tolist()) for part in (~is_answer, is_answer)]


def test_repeated_questions_get_random_words_and_keep_their_own_and_their_answers(
    tmp_path,
):
    chat_files(tmp_path)
    tokenizer = load_tokenizer(tmp_path)
    long = [{"prompt": f"{n} " + "word " * 20, "completion": "long " * 20} for n in range(9)]
    corpus = read(tmp_path, tokenizer, ROWS + long)
    found = with_varied_questions(corpus, tokenizer, 0, epochs=5)
    assert found.held_out is corpus.held_out and found.train.dtype == corpus.train.dtype
    before, after = [*documents(corpus, tokenizer)], [*documents(found, tokenizer)]
    assert after[: len(before)] == before
    for (question, answer), (noisy, same) in zip(before * 5, after, strict=True):
        words = iter(noisy.replace("]", "] ").split())
        assert all(word in words for word in question.replace("]", "] ").split())
        assert same == answer and (noisy == question or "long" not in answer)
    assert len({question for question, _ in after}) > 3 * len(before)
    assert varied_epochs(1000, run_tokens=5000) == 5 and not varied_epochs(1000, run_tokens=3000)
    assert with_varied_questions(corpus, tokenizer, 0, epochs=0) is corpus
