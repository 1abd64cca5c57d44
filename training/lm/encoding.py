"""Tokenise documents and mark their first tokens and their targets (tokens with a loss).

The marks allow training on answers only, and keep packed documents separate.
"""

import re
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from shoal.training.data.conversations import Conversation, Document
from shoal.training.lm.chat_template import Span, TemplateRefusal, plain_chat, written
from shoal.training.lm.tokenizer import Located, Tokenizer, Tokens

# Bits of a mark.
LEARNED = 1
FIRST = 2

_HALVES = re.compile("[\ud800-\udfff]")

Marks = npt.NDArray[np.uint8]


class Encoded(NamedTuple):
    """A document's tokens and their marks; empty if the template refused it."""

    tokens: Tokens
    marks: Marks


class DocumentEncoder:
    """Encodes documents for one model."""

    def __init__(
        self, tokenizer: Tokenizer, *, one_stream: bool = False, by_record: bool = False
    ) -> None:
        """one_stream: for a masked model, which trains on all tokens and needs no marks. by_record:
        keep each record's documents separate, for differential privacy."""
        self.tokenizer = tokenizer
        self.one_stream = one_stream
        self.by_record = by_record
        # The number of conversations that the template rejected, by reason.
        self.refused: Counter[str] = Counter()

    @property
    def identity(self) -> str:
        """A fingerprint that is equal only for encoders with the same output."""
        return f"{self.tokenizer.identity} {self.one_stream}{' records' * self.by_record}"

    def encode(self, documents: Sequence[Document]) -> list[Encoded]:
        """Return the tokens of each document, including those before and after it."""
        texts = [_whole(each) for each in documents if isinstance(each, str)]
        of_texts = iter(self.tokenizer.encode_documents(texts))
        of_conversations = iter(
            self._encode([each for each in documents if isinstance(each, Conversation)])
        )
        return [
            next(of_conversations)
            if isinstance(each, Conversation)
            else _marked(next(of_texts), np.bool_(True))
            for each in documents
        ]

    def _encode(self, conversations: Sequence[Conversation]) -> list[Encoded]:
        found = [self._written(each) for each in conversations]
        located = self.tokenizer.encode_located([text for text, _ in found])
        return [
            self._with_marks(*each, tokens) for each, tokens in zip(found, located, strict=True)
        ]

    def _written(self, conversation: Conversation) -> tuple[str, list[Span]]:
        try:
            text, spans = written(conversation, self.tokenizer.template or plain_chat)
            text = _whole(text)
        except TemplateRefusal as error:
            self.refused[str(error)] += 1
            return "", []
        return text, [(0, len(text))] if conversation.learns_all else spans

    def _with_marks(self, text: str, spans: Sequence[Span], found: Located) -> Encoded:
        if not text:
            return _marked(found.tokens, np.bool_(True))
        tokens = found.tokens
        learned = np.zeros(len(tokens), bool)
        for begin, end in spans:
            learned |= (found.starts < end) & (found.ends > begin)
        length = len(text.rstrip())
        last = tokens[np.argmax(found.ends >= length)]
        if int(last) not in self.tokenizer.special:
            # The rendered text has no stop token, so add one.
            after = np.asarray(self.tokenizer.document_end, tokens.dtype)
            tokens = np.concatenate([tokens, after])
            learned = np.append(learned, np.full(len(after), spans[-1][1] >= length))
        if self.tokenizer.template is None:
            before = np.asarray(self.tokenizer.begin, tokens.dtype)
            tokens = np.concatenate([before, tokens])
            learned = np.insert(learned, 0, np.zeros(len(before), bool))
        return _marked(tokens, learned)


def _whole(text: str) -> str:
    """Replace lone surrogates, which programs leave when they cut an emoji, by U+FFFD."""
    return _HALVES.sub("\ufffd", text)


def _marked(tokens: Tokens, learned: npt.NDArray[np.bool_] | np.bool_) -> Encoded:
    marks = np.full(len(tokens), learned * LEARNED, np.uint8)
    marks[:1] |= FIRST
    return Encoded(tokens, marks)
