"""Jobs as `shoal job list --json` prints them, and the status of a mesh without a model."""

from typing import Any

from shoal.node.telemetry.learning_state import NO_MODEL
from shoal.node.telemetry.status_client import StatusReply
from tests.node.fake_node import example_reply


def example_site(name: str, **changes: Any) -> dict[str, Any]:
    facts = {"name": name, "decision": "accepted", "takes_part": True, "outcome": "", "reason": ""}
    return facts | {"node_id": name.encode().hex().ljust(64, "0")} | changes


def example_job(
    name: str, metrics: dict[str, float | None] | None = None, **changes: Any
) -> dict[str, Any]:
    """A job of two sites, which has finished if it has metrics."""
    validation = {
        "metrics": [{"name": key, "value": value} for key, value in (metrics or {}).items()],
        "is_private": False,
        "members": 2,
        "count": 33,
        "by_member": [example_site(each) for each in ("south", "north")],
    }
    return {
        "id": f"id-{name}",
        "name": name,
        "kind": "training",
        "dataset": "tickets",
        "proposer": "north",
        "proposed_at": "1970-01-01 00:00:00 UTC",
        "state": "finished" if metrics else "running",
        "detail": "",
        "waiting_for": [],
        "decision": "accepted",
        "directory": f"/nonexistent/jobs/{name}",
        "sites": [example_site("north"), example_site("south")],
        "outcome": {"validation": validation} if metrics else {},
    } | changes


def without_model() -> StatusReply:
    reply = example_reply()
    reply.training.Clear()
    reply.training.state = NO_MODEL
    return reply
