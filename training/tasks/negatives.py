"""Negatives for text embeddings: hard ones are batched together, false ones are masked.

A random passage is usually so unlike a query that it gives almost no gradient. Each example is
therefore paired with one that shares rare tokens. That needs no pass through the model. Negatives
that the data lists are added to the batch.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import chain

import numpy as np
import torch
from numpy.typing import NDArray

from shoal.training.data.examples import Example
from shoal.training.scores import batched
from shoal.training.tasks.base import text_of
from shoal.training.tasks.shuffled_examples import shuffled_groups

# The token ids of a query and of its passage.
TokenPair = tuple[tuple[int, ...], tuple[int, ...]]
# Examples are paired among at most this many, because the search takes quadratic time.
CANDIDATES_MAX = 1024
# A passage whose cosine to a query exceeds the positive's by this much probably answers it too.
# Source: Qwen3 Embedding (Zhang et al., 2025, arXiv:2506.05176).
FALSE_NEGATIVE_MARGIN = 0.1


class ListedNegatives:
    """Collects the negatives that a dataset lists for each query, in any of its rows."""

    def __init__(self) -> None:
        # By published split and query. The inner dictionaries are ordered sets.
        self._texts = defaultdict[tuple[str, str], dict[str, None]](dict)

    def add(self, example: Example) -> None:
        """Record the negatives of an example that has not been validated."""
        if example.negatives:
            with suppress(ValueError):
                texts = self._texts[example.split, text_of(example.inputs)]
                texts.update(dict.fromkeys(map(text_of, example.negatives)))

    def attached(self, examples: list[Example]) -> list[Example]:
        """Give validated examples their query's negatives, except those that also answer it."""
        if not self._texts:
            return examples
        for each in examples:
            self._texts[each.split, each.inputs].pop(each.target, None)
        shared = {query: tuple(texts) for query, texts in self._texts.items()}
        return [each._replace(negatives=shared[each.split, each.inputs]) for each in examples]


def hard_batches(
    examples: int, size: int, tokens: Callable[[int], TokenPair], random: np.random.Generator
) -> Iterator[list[int]]:
    """Like `shuffled_batches`, but each batch consists of pairs of similar examples."""
    for group in shuffled_groups(examples, size, random):
        order: list[int] = []
        for candidates in batched(group, CANDIDATES_MAX):
            *pairs, rest = _paired(_similarities([*map(tokens, candidates)]))
            # The first pairs had the widest choice, and would otherwise form the hardest batches.
            random.shuffle(pairs)
            order += [candidates[at] for at in chain(*pairs, rest)]
        for batch in batched(order, size):
            # Each of n processes takes every n-th example, so partners are half a batch apart.
            yield batch[::2] + batch[1::2]


def other_positives(queries: torch.Tensor, passages: torch.Tensor) -> torch.Tensor:
    """Return whether row j's passage is a known answer to row i's query, for i != j.

    The arguments are padded token ids, [n, length]. Both queries and passages may be repeated.
    Passages beyond the number of queries are listed negatives.
    """
    same_query, same_passage = ((ids[:, None] == ids).all(-1) for ids in (queries, passages))
    return (same_query.float() @ same_passage[: len(queries)].float() > 0).fill_diagonal_(False)


def without_false_negatives(cosines: torch.Tensor, owners: Sequence[int] = ()) -> torch.Tensor:
    """Mask the probable false negatives of cosines [queries, passages]. Only training may do so.

    The last passages are the listed negatives of the queries in `owners`, for which they count.
    """
    is_false = cosines > cosines.diagonal()[:, None] + FALSE_NEGATIVE_MARGIN
    for column, row in enumerate(owners, len(cosines)):
        is_false[row, column].zero_()
    return cosines.masked_fill(is_false, -torch.inf)


def _similarities(examples: Sequence[TokenPair]) -> NDArray[np.float32]:
    """Return the cosines of IDF-weighted token sets, or -1 for the same query or passage."""
    sets = [{*query, *passage} for query, passage in examples]
    counts = Counter(chain(*sets))
    columns = {token: column for column, token in enumerate(counts)}
    frequencies = np.array([*counts.values()], np.float32)
    vectors = np.zeros((len(sets), len(columns)), np.float32)
    for vector, tokens in zip(vectors, sets, strict=True):
        own = [columns[token] for token in tokens]
        weights = np.log(len(sets) / frequencies[own])
        vector[own] = weights / (np.linalg.norm(weights) or 1)
    shared = vectors[:, frequencies > 1]
    cosines: NDArray[np.float32] = shared @ shared.T
    for texts in zip(*examples, strict=True):
        hashes = np.array([*map(hash, texts)])
        cosines[hashes[:, None] == hashes] = -1
    return cosines


def _paired(similarities: NDArray[np.float32]) -> list[list[int]]:
    """Pair each row in turn with the most similar unpaired one. The last list is the rest."""
    unpaired, pairs = [*range(len(similarities))], []
    while len(unpaired) > 1:
        row = unpaired.pop()
        pairs.append([row, unpaired.pop(int(similarities[row, unpaired].argmax()))])
    return [*pairs, unpaired]
