"""An anchor as the weights files of a checkpoint, from which its integers can be read back exactly.

The weights are float32 in safetensors files. REMAINDER has what those cannot hold: a strategy's
state, and then the position and value of each integer that float32 rounds. It is absent if empty.

A model with frozen layers has two files and an index, so that all checkpoints share the second one.
"""

import json
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import accumulate, chain
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.gossip.anchor import Anchor
from shoal.gossip.errors import GossipError
from shoal.gossip.schema import FLOAT32, ModelSchema, TensorSchema
from shoal.training.models.config import ADAPTER_WEIGHTS, MODEL_WEIGHTS
from shoal.training.weight_names import INDEX

TRAINED, FROZEN = (f"model-0000{number}-of-00002.safetensors" for number in (1, 2))
REMAINDER = "remainder.bin"
_ROUNDED = np.dtype([("position", "<u8"), ("value", "<i4")])
# float32 holds all integers up to this magnitude.
_EXACT_MAX = 1 << 24
# Values to convert at a time. They stay in the CPU cache until they are written.
_PIECE_VALUES = 1 << 16

# Yields the bytes of a file, a piece at a time.
Content = Callable[[], Iterator[bytes | memoryview]]


def _tensors_by_file(schema: ModelSchema, name: str) -> dict[str, range]:
    trained, saved = len(schema.trainable.tensors), len(schema.saved.tensors)
    if name == INDEX:
        return {TRAINED: range(trained), FROZEN: range(trained, saved)}
    return {name: range(saved)}


def weights_name(directory: Path) -> str:
    """Return the name of a checkpoint's weights file, or of the index if it has two."""
    found = (name for name in (ADAPTER_WEIGHTS, INDEX) if (directory / name).exists())
    return next(found, MODEL_WEIGHTS)


def weight_files(anchor: Anchor, root: bytes, name: str) -> dict[str, Content]:
    """Return the files that store an anchor, given their `weights_name`."""
    schema, by_file = anchor.schema, _tensors_by_file(anchor.schema, name)
    files: dict[str, Content] = {REMAINDER: partial(_remainder, anchor)}
    for file, numbers in by_file.items():
        facts = {} if file == FROZEN else {"shoal_root": root.hex()}
        files[file] = partial(_safetensors, anchor, numbers, facts)
    if name == INDEX:
        index = {
            "metadata": {"total_size": sum(each.nbytes for each in schema.saved.tensors)},
            "weight_map": {schema.tensors[n].name: file for file in by_file for n in by_file[file]},
        }
        files[INDEX] = lambda: iter([(json.dumps(index, indent=2) + "\n").encode()])
    return files


def _pieces(anchor: Anchor, number: int) -> Iterator[tuple[int, NDArray[np.int32]]]:
    """Yield the integers of a tensor in pieces, each with its position."""
    first, end = map(int, anchor.schema.layout.offsets[number : number + 2])
    values = anchor.array
    for start in range(first, end, _PIECE_VALUES):
        yield start, values[start : min(start + _PIECE_VALUES, end)]


def _safetensors(
    anchor: Anchor, numbers: range, facts: Mapping[str, str]
) -> Iterator[bytes | memoryview]:
    """Yield the length of a JSON header, the header, and the values in order.

    The library would hold three copies of the model in memory, whereas this holds one piece.
    """
    schema, header = anchor.schema, dict[str, Any](__metadata__={"format": "pt", **facts})
    offset = before = 0
    for number in numbers:
        tensor = schema.tensors[number]
        place = [offset, offset := offset + tensor.nbytes]
        dtype, shape = tensor.dtype or FLOAT32, list(tensor.shape)
        header[tensor.name] = {"dtype": dtype, "shape": shape, "data_offsets": place}
        if number < len(schema.weights.tensors) < numbers.stop:
            before = offset
    text = json.dumps(header, separators=(",", ":")).encode()
    # The values begin at a multiple of eight bytes, or else the constants do, which may be wider.
    text += b" " * (-(len(text) + before) % 8)
    yield len(text).to_bytes(8, "little") + text
    for number in numbers:
        tensor, start = schema.tensors[number], 4 * int(schema.layout.offsets[number])
        if tensor.dtype:
            yield anchor.data[start : start + tensor.nbytes]
            continue
        for _, piece in _pieces(anchor, number):
            weights = piece.astype("<f4") * np.float32(2.0**-tensor.fraction_bits)
            yield weights.view(np.uint8).data


def _remainder(anchor: Anchor) -> Iterator[bytes | memoryview]:
    schema = anchor.schema
    if schema.state:
        yield anchor.data[4 * schema.saved.layout.total :]
    in_fixed_point = (number for number, each in enumerate(schema.tensors) if not each.dtype)
    for start, piece in chain.from_iterable(_pieces(anchor, each) for each in in_fixed_point):
        if piece.min() < -_EXACT_MAX or piece.max() > _EXACT_MAX:
            (places,) = np.nonzero(piece.astype(np.float32).astype(np.int64) != piece)
            rounded = np.empty(len(places), _ROUNDED)
            rounded["position"], rounded["value"] = start + places, piece[places]
            if len(rounded):
                yield rounded.tobytes()


class StoredAnchor:
    """Reads the integers of a checkpoint directory, checked only for the sizes of its files.

    Raises OSError or GossipError.
    """

    def __init__(self, directory: Path, schema: ModelSchema) -> None:
        self._offsets: list[int] = schema.layout.offsets.tolist()
        # Each tensor, with its file and its first byte there.
        self._places: list[tuple[TensorSchema, Path, int]] = []
        for name, numbers in _tensors_by_file(schema, weights_name(directory)).items():
            with (directory / name).open("rb") as file:
                first = 8 + int.from_bytes(file.read(8), "little")
            end = self._add(directory / name, first, schema.tensors[numbers.start : numbers.stop])
            if (directory / name).stat().st_size != end:
                raise GossipError("bad-weights", f"{name} has the wrong size for this model")
        if (directory / "chunks").is_dir():
            # Such a checkpoint has no remainder, and its integers are read from the chunks.
            return
        path = directory / REMAINDER
        end = self._add(path, 0, schema.tensors[len(schema.saved.tensors) :])
        count, extra = divmod(
            (path.stat().st_size if path.exists() else 0) - end, _ROUNDED.itemsize
        )
        if extra or not 0 <= count <= schema.layout.total:
            raise GossipError("bad-weights", f"{REMAINDER} has the wrong size for this model")
        self._rounded = np.fromfile(path, _ROUNDED, offset=end) if count else np.empty(0, _ROUNDED)

    def _add(self, path: Path, first: int, tensors: tuple[TensorSchema, ...]) -> int:
        *starts, end = accumulate((each.nbytes for each in tensors), initial=first)
        self._places += [(each, path, at) for each, at in zip(tensors, starts, strict=True)]
        return end

    def read(self, start: int, end: int) -> memoryview:
        """Return the little-endian bytes of the integers from position `start` to before `end`."""
        values, at = np.zeros(end - start, "<i4"), start
        while at < end:
            number = bisect_right(self._offsets, at) - 1
            (tensor, path, first), done = self._places[number], 4 * (at - self._offsets[number])
            stop = min(end, self._offsets[number + 1], at + 16 * _PIECE_VALUES)
            piece, at = values[at - start : stop - start], stop
            with path.open("rb") as file:
                file.seek(first + done)
                file.readinto(piece.view(np.uint8)[: tensor.nbytes - done].data)
            if not tensor.dtype:
                # A damaged file may contain any number.
                with np.errstate(all="ignore"):
                    piece[...] = piece.view("<f4") * np.float32(2.0**tensor.fraction_bits)
        positions = self._rounded["position"]
        rounded = self._rounded[(start <= positions) & (positions < end)]
        places, exact = rounded["position"] - np.uint64(start), rounded["value"]
        # A damaged weight stays as it is, so that the model's root shows the damage.
        with np.errstate(all="ignore"):
            is_intact = values[places] == exact.astype("<f4").astype("<i4")
        values[places[is_intact]] = exact[is_intact]
        return values.view(np.uint8).data
