"""`shoal dashboard`: a web page that shows the state of the mesh."""

import asyncio
import time
from pathlib import Path
from typing import Annotated

import typer

from shoal.cli.options import Target
from shoal.node.common.addresses import DEFAULT_DASHBOARD, DEFAULT_INSPECT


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
    """Monitor training and chat with the model in a browser.

    Given a node directory, the dashboard uses that node's key to query all members. Given an
    address, it queries only that node. It runs until Ctrl-C.

    Example: shoal dashboard runs/mesh/node0
    """
    from shoal.node.telemetry.dashboard import serve
    from shoal.node.telemetry.loss_curves import other_run
    from shoal.node.telemetry.mesh_poller import MeshWatch, find_target
    from shoal.serving.dashboard_routes import model_routes

    found = find_target(target)
    watch = MeshWatch(found, time.time, [p for each in beside or () for p in other_run(each)])

    def ready(address: str) -> None:
        print(f"open {address} in a browser on this machine", flush=True)

    async def show() -> None:
        async with model_routes(found.records) as routes:
            await serve(watch, listen, ready, routes)

    asyncio.run(show())


def register(app: typer.Typer) -> None:
    """Add the command to the command line."""
    app.command()(dashboard)
