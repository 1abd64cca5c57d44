"""What a program reads from the genesis in its node's directory. Needs only NumPy."""

import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.gossip.schema import ModelSchema, TensorSchema
from shoal.training.models.config import LOCAL


class GenesisFiles:
    """A node's genesis, which the node has verified. It is empty if the directory has none."""

    def __init__(self, node: str | Path) -> None:
        self.directory = Path(node) / "genesis"
        path = self.directory / "genesis.json"
        self.document: dict[str, Any] = json.loads(path.read_bytes()) if path.is_file() else {}

    @property
    def local(self) -> list[str]:
        """The patterns of the tensors that stay at each member."""
        return [*self.document.get("model", {}).get(LOCAL, ())]

    @property
    def hyperparameters(self) -> dict[str, Any]:
        """The values in the proposal of a job, which is the first of its records."""
        records = self.document.get("job")
        return json.loads(records[0]["text"])["body"].get("hyperparameters", {}) if records else {}

    def constants(self) -> dict[str, NDArray[Any]]:
        """Return the constants by name."""
        if not self.document:
            return {}
        places = schema_of(self.document).constant_places()
        return {tensor.name: self._read(tensor, place.start) for tensor, place in places}

    def initial_weights(self) -> Iterator[tuple[str, NDArray[Any]]]:
        """Yield the weights that the mesh started from, by name."""
        if self.document:
            weights = schema_of(self.document).weights
            for tensor, offset in zip(weights.tensors, weights.layout.offsets, strict=False):
                yield tensor.name, self._read(tensor, 4 * int(offset))

    def _read(self, tensor: TensorSchema, start: int) -> NDArray[Any]:
        data = np.fromfile(self.directory / "anchor.bin", np.uint8, tensor.nbytes, offset=start)
        values = as_array(data.data, tensor.dtype or "I32")
        assert values is not None, "NumPy can read every type of a schema"
        if tensor.scale is not None:
            values = np.ldexp(values.astype(np.float32), -tensor.scale)
        return values.reshape(tensor.shape)


def schema_of(document: Mapping[str, Any]) -> ModelSchema:
    """Return the schema in a parsed genesis.json. Older ones have only weights."""
    return ModelSchema.from_json(
        document["schema"],
        constants=document.get("constant_tensors", 0),
        state=document.get("state_tensors", 0),
    )


def as_array(data: bytes | memoryview, dtype: str) -> NDArray[Any] | None:
    """Return values of a safetensors type, bfloat16 as float32; None if only torch has the type."""
    if dtype == "BF16":
        return (np.frombuffer(data, "<u2").astype(np.uint32) << 16).view(np.float32)
    if dtype == "BOOL":
        return np.frombuffer(data, np.bool_)
    match = re.fullmatch(r"([FIU])(8|16|32|64)", dtype)
    return np.frombuffer(data, f"<{match[1].lower()}{int(match[2]) // 8}") if match else None
