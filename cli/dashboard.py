"""`shoal dashboard`: a web page that shows the state of the mesh."""

import asyncio
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from shoal.cli.options import Target
from shoal.cli.site_jobs import node_of_job, site_jobs
from shoal.node.common.addresses import DEFAULT_DASHBOARD, DEFAULT_INSPECT
from shoal.node.common.errors import UserError


def dashboard(
    target: Target = DEFAULT_INSPECT,
    listen: Annotated[
        str, typer.Option(help="The loopback host:port on which to serve the page.")
    ] = DEFAULT_DASHBOARD,
    beside: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="DIR",
            help="A node directory of another run, whose loss curve is shown for comparison.",
        ),
    ] = None,
) -> None:
    """Monitor training and jobs, and chat with the model in a browser.

    Given a node directory, the dashboard uses that node's key to query all members, and compares
    the results of the node's jobs. Given an address, it queries only that node. Open the
    printed address, whose token keeps other accounts out. It runs until Ctrl-C.

    Example: shoal dashboard runs/mesh/node0
    """
    from shoal.node.telemetry.dashboard import serve
    from shoal.node.telemetry.job_poller import JobWatch
    from shoal.node.telemetry.loss_curves import other_run
    from shoal.node.telemetry.mesh_poller import MeshWatch, find_target
    from shoal.serving.dashboard_routes import model_routes

    found = find_target(target)
    directory, jobs = found.records, None
    if directory and node_of_job(directory):
        # A job's process gets other ports whenever it starts, so they are looked up each time.
        found = replace(found, address=str(directory), job=directory.resolve().name)
    elif directory:
        jobs = JobWatch(partial(site_jobs, directory))
    watch = MeshWatch(found, time.time, [p for each in beside or () for p in other_run(each)])

    def ready(address: str) -> None:
        print(f"open {address} in a browser on this machine", flush=True)

    async def show() -> None:
        async with model_routes(
            directory if directory and _has_model(directory) else None
        ) as routes:
            await serve(watch, listen, ready, routes, jobs)

    asyncio.run(show())


def _has_model(directory: Path) -> bool:
    from shoal.node.storage.genesis import load_document

    # The recorded losses are worth showing even if the genesis cannot be read.
    with suppress(UserError):
        return not load_document(directory / "genesis")[0].has_no_model
    return True
