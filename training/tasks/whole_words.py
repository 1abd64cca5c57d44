"""Tag whole words, although the model predicts a tag for each subword token.

The tokens of one word often get different tags, which splits an entity or cuts it short. As in
BERT (Devlin et al., 2019), the first token therefore decides for its word. Words are found in the
text, because only WordPiece tokenizers mark the tokens that continue one.
"""

import unicodedata
import warnings
from collections.abc import Iterable
from functools import cache
from typing import Any

from shoal.training.data.examples import Example

# Up to this share of the entities may begin or end inside a word, as annotation errors do.
PARTIAL_SHARE = 0.02


def is_inside_word(text: str, offset: int) -> bool:
    """Whether the characters before and at `offset` belong to one word."""
    return 0 < offset < len(text) and all(map(_is_word_character, text[offset - 1 : offset + 1]))


def has_whole_words(examples: Iterable[Example]) -> bool:
    """Whether nearly all annotated entities begin and end at word boundaries."""
    are_partial = [
        is_inside_word(each.inputs, start) or is_inside_word(each.inputs, end)
        for each in examples
        for _, start, end in each.target
    ]
    return sum(are_partial) <= PARTIAL_SHARE * len(are_partial)


@cache
def pipeline_class() -> Any:
    """Return a token classification pipeline that finds words with `is_inside_word`."""
    from transformers.pipelines.token_classification import TokenClassificationPipeline

    class WordPipeline(TokenClassificationPipeline):
        def gather_pre_entities(self, sentence: str, *args: Any, **options: Any) -> Any:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "Tokenizer does not support real words")
                tokens = super().gather_pre_entities(sentence, *args, **options)
            return [t | {"is_subword": is_inside_word(sentence, t["start"])} for t in tokens]

    return WordPipeline


def _is_word_character(character: str) -> bool:
    # Chinese, Japanese and Korean characters are wide, and an entity may end after any of them.
    is_wide = unicodedata.east_asian_width(character) == "W"
    return unicodedata.category(character)[0] in "LMN" and not is_wide
