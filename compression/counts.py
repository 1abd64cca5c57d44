"""Count how many values of each tensor have each code.

The bits of the packed planes are counted for all tensors at once. A loop over tensors would cost
more than decoding, since the adapters of even a small model have hundreds of them.
"""

import numpy as np
from numpy.typing import NDArray

from shoal.compression.streams import codes_to_planes


def count_codes(codes: NDArray[np.uint8], per_tensor: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the counts, int64 [T, 4].

    codes: uint8 [K], in the order of the tensors; per_tensor: int64 [T], how many each has.
    """
    return count_planes(*codes_to_planes(codes), per_tensor)


def count_planes(
    magnitude_plane: bytes, sign_plane: bytes | memoryview, per_tensor: NDArray[np.int64]
) -> NDArray[np.int64]:
    """Like `count_codes`, for codes that are packed as by `codes_to_planes`."""
    # The last tensor may end at the first bit of another word.
    words = np.zeros((3, len(sign_plane) // 8 + 1), "<u8")
    for row, plane in zip(words.view(np.uint8), (magnitude_plane, sign_plane), strict=False):
        row[: len(plane)] = np.frombuffer(plane, np.uint8)
    np.bitwise_and(words[0], words[1], out=words[2])
    large, positive, both = _ones(words, per_tensor)
    return np.stack((large - both, per_tensor - large - positive + both, positive - both, both), 1)


def _ones(words: NDArray[np.uint64], sizes: NDArray[np.int64]) -> NDArray[np.int64]:
    """Count the set bits in consecutive ranges of these sizes, in each row of words."""
    word, bit = np.divmod(sizes.cumsum(), 64)
    first = np.concatenate(([0], word))
    whole = np.add.reduceat(np.bitwise_count(words), first, axis=1, dtype=np.int64)[:, :-1]
    # A range has the low bits of the word in which it ends. `reduceat` never sums zero words.
    low = np.bitwise_count(words[:, word] & (1 << bit.astype(np.uint64)) - 1).astype(np.int64)
    ones: NDArray[np.int64] = whole * (np.diff(first) > 0) + np.diff(low, prepend=0)
    return ones
