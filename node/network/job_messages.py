"""Messages of the service `Jobs` (proto/jobs.proto), checked before they are parsed."""

from typing import TYPE_CHECKING, Any

import grpc

from shoal.consensus.ledger.ledger import MEMBERS_MAX
from shoal.node.network.limited_channel import StrictChannel
from shoal.node.network.message_screen import Screen
from shoal.proto.jobs_pb2 import (
    FileRequest,
    JobBytes,
    PushReply,
    PushRequest,
    ReportsReply,
    ReportsRequest,
    SitesReply,
    SitesRequest,
)
from shoal.proto.jobs_pb2_grpc import JobsStub

if TYPE_CHECKING:
    from shoal.proto.jobs_pb2_grpc import JobsAsyncStub

__all__ = [
    "FileRequest",
    "JobBytes",
    "PushReply",
    "PushRequest",
    "ReportsReply",
    "ReportsRequest",
    "SitesReply",
    "SitesRequest",
]

PUSH, SITES, REPORTS, FILE, CONNECT = (
    f"/shoal.v1.Jobs/{name}" for name in ("Push", "Sites", "Reports", "File", "Connect")
)
DATA_BYTES_MAX = 256 * 1024
RECORDS_MAX = 64
REPORTS_MAX = 4096
_BYTES = Screen(JobBytes, JobBytes.FromString, bytes_max=DATA_BYTES_MAX + 128)
REQUESTS: dict[str, Screen[Any]] = {
    PUSH: Screen(
        PushRequest,
        PushRequest.FromString,
        bytes_max=3 << 20,
        counts={"PushRequest.records": RECORDS_MAX},
    ),
    SITES: Screen(SitesRequest, SitesRequest.FromString, bytes_max=16),
    REPORTS: Screen(ReportsRequest, ReportsRequest.FromString, bytes_max=16),
    FILE: Screen(FileRequest, FileRequest.FromString, bytes_max=1024),
    CONNECT: _BYTES,
}
_REPLIES: dict[str, Screen[Any]] = {
    PUSH: Screen(PushReply, PushReply.FromString, bytes_max=1024, unknown_max=8),
    SITES: Screen(
        SitesReply,
        SitesReply.FromString,
        bytes_max=1 << 20,
        counts={"SitesReply.sites": MEMBERS_MAX},
        unknown_max=8,
    ),
    REPORTS: Screen(
        ReportsReply,
        ReportsReply.FromString,
        bytes_max=1 << 20,
        counts={"ReportsReply.reports": REPORTS_MAX},
        unknown_max=8,
    ),
    FILE: _BYTES,
    CONNECT: _BYTES,
}


def jobs_stub(channel: grpc.aio.Channel) -> "JobsAsyncStub":
    """A client of Jobs that validates every reply."""
    strict: Any = StrictChannel(channel, _REPLIES)
    stub: JobsAsyncStub = JobsStub(strict)
    return stub
