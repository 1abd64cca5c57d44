"""The `shoal doctor` command; doctor.py has the checks."""

import asyncio
import json
from pathlib import Path
from typing import Annotated

import typer

from shoal.node.commands.doctor.findings import Finding, Report, problem
from shoal.node.commands.options import AsJson
from shoal.node.common.progress import progress_bar
from shoal.node.settings.node_settings import CONFIG_NAME


def doctor(
    directory: Annotated[
        Path | None,
        typer.Argument(help="a node's directory; default: this one if it has a node.toml"),
    ] = None,
    strict: Annotated[bool, typer.Option("--strict", help="exit code 5 for warnings")] = False,
    as_json: AsJson = False,
) -> None:
    """Check a node, its machine and its connection to the mesh.

    Changes nothing, needs no root, and takes less than 15 seconds. Without a directory it only
    checks the machine. While the node runs, other members are asked whether they can reach it.

    Exit codes: 0 no problem, 5 warnings with --strict, 6 problems; others: the command failed.

    Example: shoal doctor runs/mesh/node0
    """
    if directory is None and Path(CONFIG_NAME).is_file():
        directory = Path()
    with progress_bar("looking"):
        report = _examine(directory)
    if as_json:
        print(json.dumps(report.as_plain(strict=strict), indent=2, allow_nan=False))
    else:
        from shoal.node.commands.doctor.view import print_report
        from shoal.node.common.terminal import make_console

        print_report(make_console(), report)
    raise typer.Exit(report.exit_code(strict=strict))


def _examine(directory: Path | None) -> Report:
    try:
        from shoal.node.commands.doctor.doctor import examine
    except ImportError as error:
        # Without this import nothing else can be checked, so report the import itself.
        return Report(
            directory=str(directory or ""),
            node_id="",
            mesh_id="",
            running=None,
            seconds=0.0,
            findings=(_broken(error),),
        )
    return asyncio.run(examine(directory.absolute() if directory is not None else None))


def _broken(error: ImportError) -> Finding:
    from shoal.node.commands.doctor.machine_checks import INSTALL

    return problem("libraries", f"{error.name or 'a library'} does not load: {error}", INSTALL)


def register(app: typer.Typer) -> None:
    """Add this command to the command line."""
    app.command()(doctor)
