"""What a member reads of the node around it. It changes neither but by its effects."""

from collections.abc import Callable
from typing import Protocol

from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.gossip.rule.rule import Tally
from shoal.gossip.schema import ModelSchema
from shoal.gossip.weighting.delta_terms import DeltaTerms


class Model(Protocol):
    """Of daemon/shared_model.py, whose arithmetic is too slow for a step."""

    mesh_id: bytes
    mesh: Callable[[], MeshParameters]
    index: DeltaIndex
    tally: Tally
    initial_tokens: int

    @property
    def schema(self) -> ModelSchema: ...

    @property
    def height(self) -> int: ...

    @property
    def terms(self) -> DeltaTerms: ...

    @property
    def tokens(self) -> int: ...

    @property
    def mesh_now(self) -> MeshParameters: ...


class Training(Protocol):
    """Of the member's own rounds."""

    @property
    def sequence(self) -> int:
        """The number of its last delta."""

    @property
    def round_s(self) -> float:
        """How long one takes; 0 if none is to come."""
