"""The interface for training other models than language models: a user's own module, data and loss.

A task is a class that users install; a mesh names it and never transfers it. Everything else
(rounds, deltas, checkpoints, proofs) works as for text, with examples instead of tokens: `batch`,
`warmup_tokens` and `schedule_tokens` count examples.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from torch.utils.data import Dataset, default_collate


@dataclass(frozen=True, slots=True)
class Cursor:
    """A node's position in its data, which determines the next batch.

    A restarted node continues with the next round's number, so there is no other state: the choice
    of examples must follow from these three values alone.
    """

    seed: int
    round: int
    step: int


class Task(ABC):
    """A module, a loss, and how to read data for them.

    All members of a mesh run the same class on their own data. Raise ValueError with one line for
    errors that a user can fix; nodes show it.
    """

    version: ClassVar[str] = ""
    """Members must have the same version. "": the hash of the source file."""

    def __init__(self, config: Mapping[str, Any]) -> None:
        """config: a JSON object, set when the mesh was created (`shoal init --model`).

        It comes from the mesh's founder, so check values before allocating memory for them.
        """
        self.config = dict(config)

    @abstractmethod
    def build(self) -> torch.nn.Module:
        """Return the module with new weights from torch's global random state.

        Its `state_dict` must contain parameters and nothing else, since members share only those.
        So use GroupNorm or LayerNorm instead of BatchNorm, and `register_buffer(persistent=False)`
        for constants. Frozen parameters, such as the base of adapters, stay the founder's.
        """

    @abstractmethod
    def read(self, source: str) -> tuple[Dataset[Any], Dataset[Any]]:
        """Return the examples to train on, and the held-out ones.

        source: `data` in this node's settings: a path, or builtin:I/N for shard I of N if the task
        has its own data. Both datasets need a length and access by index.
        """

    @abstractmethod
    def loss(self, module: torch.nn.Module, batch: Any) -> torch.Tensor:
        """Return the mean loss of the examples in `batch`, a scalar with a gradient.

        batch: the result of `collate`, on the module's device.
        """

    def evaluate(self, module: torch.nn.Module, batches: Iterable[Any]) -> Mapping[str, float]:
        """Measure a module on held-out examples: returns "loss" and any other metrics.

        module: in evaluation mode, without gradients; batches: of equal size. Default: the mean
        loss.
        """
        losses = [float(self.loss(module, batch)) for batch in batches]
        return {"loss": math.fsum(losses) / len(losses)}

    def choose(self, count: int, cursor: Cursor, size: int) -> Sequence[int]:
        """Return the indices of `size` of `count` examples for the batch at `cursor`; default:
        random.

        Must depend on the arguments alone.
        """
        random = np.random.default_rng((cursor.seed, cursor.round, cursor.step))
        return [int(number) for number in random.integers(0, count, size)]

    def collate(self, examples: Sequence[Any]) -> Any:
        """Combine examples into a batch: tensors, or tuples, lists and dictionaries of them."""
        return default_collate(list(examples))
