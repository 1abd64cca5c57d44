"""Environment variables for gRPC, which reads them once, when it is imported."""

import os
from importlib.metadata import PackageNotFoundError, version

# With EventEngine sockets, gRPC's idle threads wake up many times after each message.
# A version that lacks these switches would print an error for each.
OLDER_POLLING = "-event_engine_client,-event_engine_listener,-event_engine_for_all_other_endpoints"
OLDER_POLLING_VERSIONS = ("1.85.",)


def configure_grpc() -> None:
    """Set the variables that the user has not set."""
    # The training process is forked before gRPC is used, so gRPC needs no fork support and should
    # not warn about it.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    # Otherwise gRPC prints a line for every failed TLS handshake.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    if _installed_version().startswith(OLDER_POLLING_VERSIONS):
        os.environ.setdefault("GRPC_EXPERIMENTS", OLDER_POLLING)


def _installed_version() -> str:
    try:
        return version("grpcio")
    except PackageNotFoundError:
        return ""
