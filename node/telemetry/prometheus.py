"""Metrics for Prometheus: /metrics over HTTP.

The numbers are those of `shoal status`; nothing is measured for this alone. The library serves from
its own thread, so each scrape asks the event loop for one consistent reply. Unknown values have no
sample, since a loss of 0 would distort averages.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from socketserver import ThreadingMixIn
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from prometheus_client import CollectorRegistry, ProcessCollector, make_wsgi_app
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from shoal.node.common.addresses import split_address
from shoal.node.common.errors import UserError
from shoal.node.common.terminal import printable
from shoal.node.telemetry.mesh_state import mesh_state
from shoal.node.telemetry.status_client import StatusReply, newest_height

ANSWER_S = 5.0
Kind = type[CounterMetricFamily] | type[GaugeMetricFamily]
COUNTER: Kind = CounterMetricFamily
GAUGE: Kind = GaugeMetricFamily


def _held_out_loss(reply: StatusReply) -> float | None:
    known = [each.held_out_loss for each in reply.checkpoints if each.held_out_loss]
    return known[-1] if known else None


def _links(reply: StatusReply) -> Mapping[str, float]:
    return {"connected": 0, **Counter(peer.state for peer in reply.peers)}


# Kind, name, help, and its value in the reply; None if unknown.
NUMBERS: tuple[tuple[Kind, str, str, Callable[[StatusReply], float | None]], ...] = (
    (GAUGE, "shoal_uptime_seconds", "Seconds since the node started.", lambda r: r.uptime_seconds),
    (
        GAUGE,
        "shoal_training_loss",
        "Mean training loss of the last round (nats per token for a language model).",
        lambda r: r.training.loss or None,
    ),
    (
        GAUGE,
        "shoal_held_out_loss",
        "Loss of the newest evaluated checkpoint on this node's validation sample.",
        _held_out_loss,
    ),
    (
        GAUGE,
        "shoal_privacy_epsilon",
        "Upper bound on the epsilon that this node has spent per record.",
        lambda r: r.privacy.epsilon if r.HasField("privacy") else None,
    ),
    (
        GAUGE,
        "shoal_privacy_epsilon_limit",
        "The epsilon at which this node stops training.",
        lambda r: r.privacy.epsilon_limit if r.HasField("privacy") else None,
    ),
    (
        GAUGE,
        "shoal_privacy_rounds_left",
        "Rounds that the privacy budget still allows.",
        lambda r: r.privacy.rounds_left if r.HasField("privacy") else None,
    ),
    (COUNTER, "shoal_rounds_total", "Rounds published.", lambda r: r.training.round),
    (COUNTER, "shoal_steps_total", "Optimizer steps.", lambda r: r.training.steps),
    (
        COUNTER,
        "shoal_tokens_total",
        "Tokens trained on, or examples if the model is not a language model.",
        lambda r: r.training.tokens,
    ),
    (
        GAUGE,
        "shoal_computing_ratio",
        "Share of the time since the first round spent on training steps.",
        lambda r: r.training.computing_share,
    ),
    (GAUGE, "shoal_checkpoint_height", "Newest certified height.", newest_height),
    (
        GAUGE,
        "shoal_checkpoint_age_seconds",
        "Seconds since the last committed checkpoint.",
        lambda r: None if r.consensus.commit_seconds < 0 else r.consensus.commit_seconds,
    ),
    (GAUGE, "shoal_consensus_epoch", "Current validator epoch.", lambda r: r.consensus.epoch),
    (GAUGE, "shoal_consensus_view", "PBFT view.", lambda r: r.consensus.view),
    (
        GAUGE,
        "shoal_consensus_view_active",
        "1, or 0 during a view change.",
        lambda r: float(r.consensus.view_active),
    ),
    (GAUGE, "shoal_validators", "Validators of the epoch.", lambda r: r.consensus.validators),
    (GAUGE, "shoal_quorum", "Size of a quorum of validators.", lambda r: r.consensus.quorum),
    (
        GAUGE,
        "shoal_carried_connections",
        "Connections that this node relays for other members.",
        lambda r: r.carried_connections,
    ),
    (
        GAUGE,
        "shoal_event_loop_lag_p99_seconds",
        "Delay of the event loop, 99th percentile over two minutes.",
        lambda r: r.event_loop.lag_p99_ms / 1000,
    ),
)
# Likewise, for metrics with one label.
LABELLED: tuple[tuple[Kind, str, str, str, Callable[[StatusReply], Mapping[str, float]]], ...] = (
    (
        COUNTER,
        "shoal_deltas_total",
        "Deltas published by this node in total, and deltas applied or expired since its start.",
        "event",
        lambda r: {
            "published": r.training.round,
            "applied": r.gossip.applied_deltas,
            "late": r.gossip.late_deltas,
        },
    ),
    (
        GAUGE,
        "shoal_members",
        "Other members, by state in this node's failure detection.",
        "verdict",
        lambda r: {
            "alive": 0,
            "suspect": 0,
            "dead": 0,
            **Counter(peer.liveness for peer in r.peers if peer.liveness),
        },
    ),
    (GAUGE, "shoal_links", "Peers, by state of the link.", "state", _links),
    (
        GAUGE,
        "shoal_queue_length",
        "Length of the queues of messages, operations, pending and missing deltas, and fetches.",
        "queue",
        lambda r: {
            "inbox": r.consensus.inbox,
            "operations": r.consensus.pending_operations,
            "pending_deltas": r.gossip.pending_deltas,
            "missing_deltas": r.gossip.missing_deltas,
            "fetches": r.gossip.fetches,
        },
    ),
    (COUNTER, "shoal_refused_total", "Refused messages.", "reason", lambda r: r.rejected),
)


def families(reply: StatusReply) -> Iterator[Metric]:
    """All metrics, from one status of the node."""
    yield InfoMetricFamily(
        "shoal_node",
        "Identity of this node.",
        {
            "node": reply.node,
            "node_id": reply.node_id,
            "mesh_id": reply.mesh_id,
            "role": reply.role,
            "version": reply.version,
        },
    )
    # The sentence goes into the help text. As a label it would start a new series at every change.
    committing, sentence, _ = mesh_state(reply)
    meaning = f"1 while checkpoints are committed on time. Current state: {printable(sentence)}"
    yield GaugeMetricFamily("shoal_committing", meaning, value=float(committing))
    for kind, name, text, number in NUMBERS:
        family = kind(name, text, labels=())
        if (value := number(reply)) is not None:
            family.add_metric((), value)
        yield family
    for kind, name, text, label, numbers in LABELLED:
        family = kind(name, text, labels=(label,))
        for key, value in sorted(numbers(reply).items()):
            family.add_metric((key,), value)
        yield family
    traffic = COUNTER("shoal_payload_bytes_total", "Payload by kind.", labels=("direction", "kind"))
    for direction, counts in (("sent", reply.sent_bytes), ("received", reply.received_bytes)):
        for kind_of_frame, count in sorted(counts.items()):
            traffic.add_metric((direction, kind_of_frame), count)
    yield traffic


class _Scrape(Collector):
    def __init__(
        self,
        status: Callable[[], StatusReply],
        added: Callable[[], Iterable[Metric]],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._status, self._added = status, added
        self._loop = loop

    def collect(self) -> Iterator[Metric]:
        reply = asyncio.run_coroutine_threadsafe(self._ask(), self._loop).result(ANSWER_S)
        yield from families(reply)
        yield from self._added()

    async def _ask(self) -> StatusReply:
        return self._status()


class _Handler(WSGIRequestHandler):
    def log_message(self, *message: object) -> None:
        """Do not log each scrape."""


class MetricsServer(ThreadingMixIn, WSGIServer):
    """A listener for Prometheus. The event loop accepts, since `serve_forever` would poll."""

    daemon_threads, timeout = True, 0

    def __init__(self, host: str, port: int, registry: CollectorRegistry) -> None:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        self.address_family = found[0][0]
        super().__init__((str(found[0][4][0]), port), _Handler)
        self.set_app(make_wsgi_app(registry))
        asyncio.get_running_loop().add_reader(self.fileno(), self.handle_request)

    async def stop(self) -> None:
        """Stop listening."""
        asyncio.get_running_loop().remove_reader(self.fileno())
        self.server_close()


def serve_metrics(
    address: str, status: Callable[[], StatusReply], added: Callable[[], Iterable[Metric]] = tuple
) -> MetricsServer:
    """Serve the reply of `status` and further metrics; raises UserError.

    `status` runs on this event loop, and `added` in the thread of a scrape.
    """
    registry = CollectorRegistry()
    registry.register(_Scrape(status, added, asyncio.get_running_loop()))
    ProcessCollector(registry=registry)
    host, port = split_address(address)
    try:
        return MetricsServer(host, port, registry)
    except OSError, OverflowError:
        raise UserError(
            f"cannot listen on {address}: the port is in use or the address is not this "
            "machine's; stop the other process or change `metrics` under [node]"
        ) from None
