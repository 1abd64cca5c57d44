"""How a layer above the daemon takes part in a node. The daemon knows no more of that layer.

Whoever starts a node names a subclass of `Extension`, and the node creates one with its state. The
defaults of both classes here give a node that runs by itself.
"""

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar

from prometheus_client.metrics_core import Metric

from shoal.client.command import INTERRUPTED
from shoal.node.common.errors import UserError
from shoal.node.daemon.node_state import NodeState
from shoal.node.network.services import Services
from shoal.node.telemetry.learning_state import RUINED, ruin
from shoal.node.telemetry.status_client import StatusReply
from shoal.node.telemetry.validation_text import advice_to_continue


class ProgramEnded(UserError):
    """The training command has ended, and the node cannot go on without it."""

    def __init__(self) -> None:
        super().__init__(
            "the training command failed, so the node has stopped; the cause is printed above"
        )


class RunObserver:
    """Follows a node's training run from its start to its end. This one serves an operator."""

    def training_options(self) -> Mapping[str, Any]:
        """Return further fields for the `SessionConfig` of Shoal's own training process."""
        return {}

    @property
    def guards_sums(self) -> bool:
        """Whether a sum that lacks a member could reveal an update, so that rounds wait longer."""
        return False

    def member_names(self) -> dict[bytes, str]:
        """Return the members' names in their order, if they have agreed on both."""
        return {}

    def allows_sum(self, senders: Collection[bytes], group: Collection[bytes]) -> bool:
        """Whether this node may help to unmask the sum of some members of a group. May block."""
        return True

    def card_notes(self) -> Sequence[str]:
        """Return further paragraphs on the training data, for the model card."""
        return ()

    async def program_exited(self, code: int) -> None:
        """Return once the node should stop with ProgramEnded, after its training command exited."""
        if code in (0, INTERRUPTED):
            # The operator can start another program.
            await asyncio.Event().wait()

    def may_hurry(self) -> bool:
        """Whether nothing on this machine needs the node once the run has ended."""
        return False

    def advice(self, status: StatusReply, directory: Path) -> str:
        """Return how to continue a run that was too short, for its summary, or ""."""
        return advice_to_continue(status, directory)

    def finished(self, status: StatusReply, summary: Sequence[str]) -> None:
        """Report the end of a run with `until_done`. A UserError becomes the node's exit code."""
        print("\n".join(summary), flush=True)
        if ruin(status):
            raise UserError(f"training failed, since {RUINED}")


class Extension:
    """Adds services, tasks, metrics and an observer to a node."""

    # False if the key and the name are another node's, which may lend them to several meshes.
    owns_identity: ClassVar[bool] = True
    # False if the proxy in the node's settings reaches every member, also those behind NAT.
    uses_relays: ClassVar[bool] = True

    def __init__(self, state: NodeState) -> None:
        """Runs on the node's event loop, before the node listens. May raise UserError."""
        self.services = Services()
        self.observer = RunObserver()

    async def run(self) -> None:
        """Work beside the node until cancelled. An error stops the node."""

    def metrics(self) -> Iterable[Metric]:
        """Return further metrics for Prometheus. Runs in another thread, and may block."""
        return ()
