"""The three streams of a frame's body: gaps, magnitude plane, sign plane.

Sorted positions become gaps, and gaps become bytes, with 255 meaning "skip 255 and continue".
Positions chosen by magnitude are close to uniform, so gaps are close to geometric, and a geometric
variable written this way is a sequence of independent bytes, escapes included: zstd's Huffman
stage alone then comes within a few hundredths of a bit of the entropy at every density. Signs are
random bits and stay raw; only about one kept value in five is large, so the plane of magnitudes
shrinks to three quarters.
"""

import threading

import numpy as np
import zstandard
from numpy.typing import NDArray

from shoal.compression.frame import FrameError
from shoal.compression.layout import Positions, pieces, position_type

# Matches found in noise cost more than they save. The fastest strategy with the largest minimum
# match length finds the fewest, and compresses at least as well as level 3 at every density.
COMPRESSION = zstandard.ZstdCompressionParameters.from_level(
    1, strategy=zstandard.STRATEGY_FAST, min_match=7
)
WINDOW_BYTES_MAX = 8 << 20
ESCAPE = 255


class _Contexts(threading.local):
    """Creating a context costs as much as decompressing a small delta. Threads cannot share one."""

    def __init__(self) -> None:
        self.decompressor = zstandard.ZstdDecompressor()


_contexts = _Contexts()


def gaps_to_bytes(indices: Positions) -> bytes:
    """Strictly ascending flat positions [K] -> one byte per gap, escapes in front of wide ones."""
    stream, last = [], -1
    for span in pieces(0, indices.size):
        piece = indices[span]
        gaps = piece - 1
        gaps[0] -= last
        gaps[1:] -= piece[:-1]
        last = int(piece[-1])
        # Few gaps are wide, so only those are divided.
        wide = np.flatnonzero(gaps >= ESCAPE)
        escapes = gaps[wide] // ESCAPE
        gaps[wide] -= ESCAPE * escapes
        last_bytes = gaps.astype(np.uint8)
        if wide.size:
            last_bytes = np.insert(last_bytes, np.repeat(wide, escapes), ESCAPE)
        stream.append(last_bytes.tobytes())
    return b"".join(stream)


def bytes_to_gaps(stream: bytes, kept: int, total: int) -> Positions:
    """Inverse of `gaps_to_bytes`: positions [kept], strictly ascending, below `total`.

    Raises FrameError("bad-gaps") when the stream does not hold exactly `kept` values, and
    FrameError("index-out-of-range") when it runs past the end of the vector.
    """
    raw = np.frombuffer(stream, dtype=np.uint8)
    # A byte below 255 ends a gap, and the kept position itself adds one more step.
    finishes = raw != ESCAPE
    if int(np.count_nonzero(finishes)) != kept or not finishes[-1]:
        raise FrameError(
            "bad-gaps",
            f"the delta's list of positions is incomplete or does not have the expected {kept} "
            "entries",
        )
    positions, filled, last = np.empty(kept, dtype=position_type(total)), 0, -1
    for span in pieces(0, raw.size):
        ends = finishes[span]
        distances = (raw[span] + ends.view(np.uint8)).astype(np.int32)
        np.add.accumulate(distances, out=distances)
        # Where many values are kept, there is no escape.
        here, end = distances if raw.size == kept else distances[ends], last + int(distances[-1])
        if end >= total:
            raise FrameError(
                "index-out-of-range",
                f"the delta changes parameter number {end}, but the model has only {total} "
                "parameters",
            )
        part = positions[filled : filled + here.size]
        np.add(here, last, out=part, dtype=part.dtype)
        filled += here.size
        last = end
    return positions


def codes_to_planes(codes: NDArray[np.uint8]) -> tuple[bytes, bytes]:
    """Codes [K] (0 -hi, 1 -lo, 2 +lo, 3 +hi) -> (magnitude plane, sign plane), 8 values a byte.

    A bit of the magnitude plane is 1 for hi, a bit of the sign plane is 1 for plus.
    """
    large, signs = [], []
    for piece in pieces(0, codes.size):
        part = codes[piece]
        large.append(np.packbits((part == 0) | (part == 3), bitorder="little").tobytes())
        signs.append(np.packbits(part >= 2, bitorder="little").tobytes())
    return b"".join(large), b"".join(signs)


def planes_to_codes(
    magnitude_plane: bytes, sign_plane: bytes | memoryview, kept: int
) -> NDArray[np.uint8]:
    """Inverse of `codes_to_planes`: uint8 [kept]; raises FrameError("bad-padding")."""
    if kept % 8 and (magnitude_plane[-1] | sign_plane[-1]) >> kept % 8:
        raise FrameError(
            "bad-padding", "the padding bits after the delta's last value are not all zero"
        )
    large, signs = (np.frombuffer(plane, dtype=np.uint8) for plane in (magnitude_plane, sign_plane))
    # Each word holds eight codes. A code's high bit is its sign.
    words = np.empty(signs.size, dtype=np.uint64)
    for piece in pieces(0, signs.size):
        are_equal = np.invert(large[piece] ^ signs[piece], dtype=np.uint8)
        low, high = _unpack(are_equal), _unpack(signs[piece])
        high <<= np.uint64(1)
        np.bitwise_or(low, high, out=words[piece])
    return words.view(np.uint8)[:kept]


def compress(stream: bytes) -> bytes:
    """One zstd frame that declares its content size."""
    return zstandard.ZstdCompressor(compression_params=COMPRESSION).compress(stream)


def decompress(data: bytes | memoryview, *, at_least: int, at_most: int) -> bytes:
    """Expand one zstd frame to between `at_least` and `at_most` bytes, or raise FrameError.

    python-zstandard's `max_output_size` is ignored whenever the frame declares its content size,
    so the declaration is checked first. The declared size is then that of the single output
    buffer, which the decoder cannot overrun: a frame that expands to more fails there.
    """
    try:
        parameters = zstandard.get_frame_parameters(data)
    except zstandard.ZstdError as error:
        raise FrameError(
            "bad-stream", "a compressed section of the delta is not valid zstd data"
        ) from error
    # An undeclared size reads as 2^64 - 1, so it is refused here as well.
    if not at_least <= parameters.content_size <= at_most:
        raise FrameError(
            "bad-stream-size",
            f"a compressed section of the delta declares {parameters.content_size} bytes; "
            f"expected {at_least} to {at_most}",
        )
    if parameters.window_size > WINDOW_BYTES_MAX:
        raise FrameError(
            "bad-window",
            f"a compressed section of the delta needs a zstd window of {parameters.window_size} "
            f"bytes; the limit is {WINDOW_BYTES_MAX}",
        )
    try:
        stream = _contexts.decompressor.decompress(
            data, read_across_frames=False, allow_extra_data=False
        )
    except zstandard.ZstdError as error:
        raise FrameError(
            "bad-stream", "a compressed section of the delta cannot be decompressed"
        ) from error
    if len(stream) != parameters.content_size:
        raise FrameError(
            "bad-stream-size", "a section of the delta decompresses to less than its declared size"
        )
    return stream


def _unpack(packed: NDArray[np.uint8]) -> NDArray[np.uint64]:
    return np.unpackbits(packed, bitorder="little").view(np.uint64)
