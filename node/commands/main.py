"""The `shoal` command.

Heavy modules are imported inside the commands that need them, so that `shoal status` responds at
once and never loads torch. main() turns errors into one line on stderr and an exit code from
common/errors.py; tracebacks go to a file.
"""

import asyncio
import json
import os
import sys
import tempfile
import traceback
from collections.abc import Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from pathlib import Path
from typing import Annotated, Any, cast

import typer

import shoal
from shoal.node.commands import (
    chat,
    compress,
    dashboard,
    data,
    evaluate,
    export,
    follow,
    identity,
    joining,
    membership,
    peers,
    proofs,
    runs,
    serve,
)
from shoal.node.commands.demo import command as demo
from shoal.node.commands.doctor import command as doctor
from shoal.node.commands.help import Commands
from shoal.node.commands.options import (
    AsJson,
    Device,
    Overrides,
    PresetFile,
    Target,
    UntilDone,
    answer,
    parse_overrides,
)
from shoal.node.commands.simulate import command as simulate
from shoal.node.common import errors
from shoal.node.common.addresses import DEFAULT_INSPECT
from shoal.node.common.disk_fault import disk_fault
from shoal.node.common.errors import UserError
from shoal.node.common.progress import progress_bar
from shoal.node.settings.node_settings import load_settings

# Newer versions of typer bundle their own click, so its usage errors have no stable import path.
_USAGE_ERROR = cast(type[Exception], typer.BadParameter.__mro__[1])

app = typer.Typer(
    name="shoal",
    cls=Commands,
    help="Train one language model together on many machines, with no server in the middle.",
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
)

Listen = Annotated[str | None, typer.Option(help="host:port to serve on")]


def _print_version(wanted: bool) -> None:
    if wanted:
        print(f"shoal {shoal.__version__}")
        raise typer.Exit(errors.OK)


@app.callback()
def options(
    version: Annotated[
        bool,
        typer.Option(
            "--version", is_eager=True, callback=_print_version, help="Print the version."
        ),
    ] = False,
) -> None:
    """Options before a command."""


@app.command()
def init(
    directory: Annotated[Path, typer.Argument(help="directory for the nodes' directories")],
    nodes: Annotated[int, typer.Option(min=1, max=31, help="founding members")] = 4,
    host: Annotated[
        str | None,
        typer.Option(
            help="host in their addresses, where {index} is the node's number; default: this "
            "machine's address for one node, 127.0.0.1 for several"
        ),
    ] = None,
    port: Annotated[int, typer.Option(min=1, max=65535, help="port of the first node")] = 7400,
    data: Annotated[
        str, typer.Option(help="builtin, or a path to text; {index} is the node's number")
    ] = "builtin",
    partition: Annotated[
        str | None,
        typer.Option(
            metavar="SCHEME",
            help="Split --data among the nodes: iid, dirichlet:ALPHA (label skew, such as "
            "dirichlet:0.1), label (disjoint labels) or column:NAME (by the values of a column).",
        ),
    ] = None,
    model: Annotated[
        Path | None,
        typer.Option(
            help="a transformers config.json, a pretrained model's directory, or hub:NAME"
        ),
    ] = None,
    task: Annotated[
        str | None,
        typer.Option(
            help="what --model learns where its data does not tell, such as text-classification; "
            "or an installed task, or module:Class, with --model as its config"
        ),
    ] = None,
    labels: Annotated[
        str, typer.Option(metavar="A,B,C", help="of a classifier; default: those in the data")
    ] = "",
    layers: Annotated[
        int | None,
        typer.Option(min=0, help="how many last layers of a classifier and its like learn; 0: all"),
    ] = None,
    language: Annotated[
        str, typer.Option(help="of recordings, such as de; default: what the model hears")
    ] = "",
    lora: Annotated[
        bool, typer.Option("--lora", help="train small adapters of the model, not all of it")
    ] = False,
    epochs: Annotated[
        float | None,
        typer.Option(
            min=0,
            help="how often all text is learned until the run ends; 0: it has no end; default: as "
            "suits the text for a pretrained model, 0 for a new one",
        ),
    ] = None,
    seed: Annotated[int, typer.Option(min=0, help="seed for the initial weights and batches")] = 0,
    budget: Annotated[
        str | None,
        typer.Option(help="what a member sends: bytes per parameter and round, or 20Mbit"),
    ] = None,
    preset: PresetFile = None,
    settings: Overrides = [],  # noqa: B006 - typer reads the default, nobody changes it
    as_json: AsJson = False,
) -> None:
    """Create a mesh: one directory per node.

    Each node gets its own key and node.toml, and the same genesis, which defines the mesh.

    Example: shoal init runs/mesh --nodes 4, then shoal run runs/mesh/node0 and so on; later nodes
    join with an invitation from shoal invite runs/mesh/node0.
    """
    flags = parse_overrides(settings)
    if epochs is not None:
        flags |= {"mesh.ends": epochs > 0, "mesh.epochs": epochs}
    with progress_bar("loading"), ExitStack() as undo_on_error:
        from shoal.node.membership.create_node import make_mesh
        from shoal.node.membership.partition_data import Share, partitioned
        from shoal.node.membership.plan_kind import Wishes

        shares: list[Share] = []
        if partition is not None:
            data, shares = undo_on_error.enter_context(
                partitioned(data, directory, nodes=nodes, scheme=partition, seed=seed)
            )
        made = make_mesh(
            directory,
            nodes=nodes,
            host=host,
            port=port,
            data=data,
            model=model,
            seed=seed,
            preset=preset,
            flags=flags,
            budget=budget,
            task=task,
            adapters=lora,
            wishes=Wishes((*filter(None, map(str.strip, labels.split(","))),), layers, language),
        )
    facts, lines = made.as_plain(), made.lines()
    if shares:
        facts["partition"] = [share.as_plain() for share in shares]
        at = next((n for n, line in enumerate(lines) if line.startswith("start:")), len(lines))
        lines[at:at] = [f"split:  {share.line()}" for share in shares]
    answer(facts, lines, as_json=as_json)


@app.command()
def run(
    directory: Annotated[Path | None, typer.Argument(help="a node's directory")] = None,
    program: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[-- PROGRAM]",
            help="trains in place of the node: reads the file {weights} and writes {result}",
        ),
    ] = None,
    config: Annotated[Path | None, typer.Option(help="its node.toml, if elsewhere")] = None,
    listen: Listen = None,
    device: Device = None,
    until_done: UntilDone = False,
    epochs: Annotated[
        float | None,
        typer.Option(
            min=0.001,
            max=1000,
            help="Vote to change the run's total number of epochs, for example to continue a "
            "finished run. Takes effect when a quorum of the validators passes the same value.",
        ),
    ] = None,
    settings: Overrides = [],  # noqa: B006 - typer reads the default, nobody changes it
) -> None:
    """Run a node until Ctrl-C or SIGTERM.

    Example: shoal run runs/mesh/node0 --device cpu
    """
    if (directory is None) == (config is None):
        raise UserError("name a node: `shoal run DIR` or `shoal run --config node.toml`")
    if program and not {"{weights}", "{result}"} <= {*program}:
        raise UserError(
            "after a node's directory comes `-- PROGRAM`, with {weights} and {result} for the "
            "files that it reads and writes; run one node at a time"
        )
    overrides = {
        "node.listen": listen,
        "train.device": device,
        "train.program": True if program else None,
        **parse_overrides(settings),
    }
    from shoal.node.common.refusal import kept_in

    home = directory or (config or Path()).parent
    with kept_in(home.parent if home.is_file() else home):
        loaded = load_settings(config or directory, overrides)
        from shoal.node.daemon.trainer_process import training_child

        with training_child(loaded.train) as child:
            # Loads torch, which takes seconds.
            from shoal.node.daemon.daemon import run as run_daemon

            with _beside(loaded.node.directory, program) if program else nullcontext():
                raise typer.Exit(run_daemon(loaded, child, until_done=until_done, epochs=epochs))


def _beside(directory: Path, program: Sequence[str]) -> AbstractContextManager[None]:
    from shoal.training.file_program import beside

    return beside(directory, program)


@app.command()
def status(
    address: Target = DEFAULT_INSPECT,
    watch: Annotated[bool, typer.Option("--watch", help="refresh until Ctrl-C")] = False,
    as_json: AsJson = False,
    member: Annotated[
        Path | None, typer.Option("--as", help="query ID@host:port with the key in this directory")
    ] = None,
) -> None:
    """Show the state of a node.

    Rounds, loss, checkpoints, peers, traffic, consensus view, and refused messages.

    Example: shoal status runs/mesh/node0 --watch
    """
    from shoal.node.commands.status_view import status_view
    from shoal.node.common.terminal import make_console
    from shoal.node.telemetry.mesh_state import status_facts
    from shoal.node.telemetry.status_client import fetch_status

    if watch:
        asyncio.run(_watch(address, member, as_json=as_json))
        return
    reply = asyncio.run(fetch_status(address, member=member))
    if as_json:
        print(json.dumps(status_facts(reply), indent=2, allow_nan=False))
    else:
        make_console().print(status_view(reply))


@app.command()
def checkpoints(address: Target = DEFAULT_INSPECT, as_json: AsJson = False) -> None:
    """List the checkpoints that the mesh has committed.

    Example: shoal checkpoints runs/mesh/node0 --json
    """
    from shoal.node.commands.status_view import checkpoints_table
    from shoal.node.common.terminal import make_console
    from shoal.node.telemetry.status_client import as_plain, fetch_status
    from shoal.node.telemetry.validation_text import unit_of

    reply = asyncio.run(fetch_status(address))
    if as_json:
        print(json.dumps([as_plain(each) for each in reply.checkpoints], indent=2))
    else:
        total, best, unit = len(reply.checkpoints), reply.best_height, unit_of(reply)
        make_console().print(
            checkpoints_table(reply.checkpoints, total=total, best=best, unit=unit)
        )


@app.command()
def health(
    address: Target = DEFAULT_INSPECT,
    service: Annotated[str, typer.Option(help="a gRPC service; empty: the whole node")] = "",
    as_json: AsJson = False,
) -> None:
    """Exit with 0 if a node reports SERVING.

    Uses the standard gRPC health service, so other probes work too.

    Example: shoal health 127.0.0.1:7600
    """
    from shoal.node.telemetry.mesh_state import mesh_state
    from shoal.node.telemetry.status_client import check_health, fetch_status

    said = asyncio.run(check_health(address, service=service))
    facts: dict[str, object] = {"service": service, "status": said}
    if as_json:
        # Other servers have a health service too, and nothing else that a node answers.
        with suppress(errors.UnreachableError):
            facts["mesh_state"] = mesh_state(asyncio.run(fetch_status(address)))._asdict()
    answer(facts, [said], as_json=as_json)
    raise typer.Exit(errors.OK if said == "SERVING" else errors.UNREACHABLE)


@app.command()
def generate(
    directory: Annotated[Path, typer.Argument(help="a node's directory, or a checkpoint")],
    prompt: Annotated[str, typer.Option(help="the question, or the text to continue")],
    base: Annotated[
        Path | None,
        typer.Option(help="base model directory, for a checkpoint with adapters"),
    ] = None,
    tokens: Annotated[
        int | None,
        typer.Option(min=1, max=4096, help="tokens to generate; default: up to 200"),
    ] = None,
    temperature: Annotated[
        float | None,
        typer.Option(
            min=0.0, max=10.0, help="0: greedy; default: the model's own, or 0.8, to answer 0.3"
        ),
    ] = None,
    seed: Annotated[int, typer.Option(min=0, help="seed for sampling")] = 0,
    plain: Annotated[
        bool, typer.Option("--plain", help="continue the prompt, also with a chat model")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Have the model answer a question once, or continue a text.

    A chat model answers, any other continues the prompt. `shoal chat` is a conversation.

    Example: shoal generate runs/mesh/node0 --prompt "The import statement"
    """
    from shoal.node.storage.checkpoint_dirs import reading

    with reading(directory) as checkpoint, progress_bar("writing"):
        from shoal.node.models.generate import continue_text
        from shoal.node.models.open_model import own_base

        named = own_base(directory, base)
        text = continue_text(
            checkpoint,
            prompt,
            base=named,
            tokens=tokens,
            temperature=temperature,
            seed=seed,
            chat=not plain,
        )
    answer({"checkpoint": str(checkpoint), "text": text}, [text], as_json=as_json)


app.command()(proofs.verify)
app.command()(proofs.audit)
app.command()(proofs.average)
app.command()(proofs.own)
app.command()(demo.demo)


@app.command(hidden=True)
def version(as_json: AsJson = False) -> None:
    """Print the version.

    Example: shoal version
    """
    answer({"version": shoal.__version__}, [f"shoal {shoal.__version__}"], as_json=as_json)


joining.register(app)
membership.register(app)
identity.register(app)
peers.register(app)
dashboard.register(app)
doctor.register(app)
simulate.register(app)
chat.register(app)
serve.register(app)
runs.register(app)
data.register(app)
evaluate.register(app)
export.register(app)
follow.register(app)
compress.register(app)


async def _watch(address: str, member: Path | None, *, as_json: bool) -> None:
    """Refresh the full view; with --json print one object per line."""
    from rich.live import Live

    from shoal.node.commands.status_view import status_view
    from shoal.node.common.terminal import fitted, make_console
    from shoal.node.telemetry.mesh_state import status_facts
    from shoal.node.telemetry.status_client import watch_status

    console = make_console()
    if as_json or not console.is_terminal:
        async for reply in watch_status(address, member=member):
            if as_json:
                print(json.dumps(status_facts(reply), allow_nan=False), flush=True)
            else:
                console.print(status_view(reply))
        return
    with Live(console=console, screen=True, auto_refresh=False) as live:
        async for reply in watch_status(address, member=member):
            live.update(fitted(status_view(reply), console), refresh=True)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line; returns the exit code and never prints a traceback."""
    # The training process is forked before gRPC is used, so that need not prepare for (and warn
    # about) forks. It reads this when it is imported.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    # gRPC would print a line for every failed handshake of a stranger.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    try:
        given = list(sys.argv[1:] if arguments is None else arguments)
        # `shoal join` repeats the words in what it advises.
        result = app(args=given or ["--help"], prog_name="shoal", standalone_mode=False, obj=given)
        return result if isinstance(result, int) else errors.OK
    except UserError as error:
        return _complain(str(error), error.exit_code)
    except _USAGE_ERROR as error:
        return _complain(_usage_message(error), errors.BAD_INPUT)
    except (KeyboardInterrupt, typer.Abort, asyncio.CancelledError):
        return errors.INTERRUPTED
    except ModuleNotFoundError as error:
        if error.name is None or error.name.startswith("shoal"):
            return _explain_unexpected(error)
        needs = f"this needs {error.name}, which is not installed here; "
        needs += "`pip install .` in a clone of Shoal has it"
        return _complain(needs, errors.BAD_INPUT)
    except BrokenPipeError:
        # The reader has gone (`shoal status | head`).
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return errors.OK
    except Exception as error:
        return _explain_unexpected(error)


def _explain_unexpected(error: Exception) -> int:
    fault = disk_fault(error)
    training = sys.modules.get("shoal.training.errors")
    if training is not None and isinstance(error, training.TrainingError):
        return _complain(str(error), errors.NO_SPACE if fault else errors.BAD_INPUT)
    if fault:
        return _complain(fault, errors.NO_SPACE)
    if isinstance(error, OSError) and error.filename is not None:
        return _complain(f"{error.filename}: {error.strerror}", errors.BAD_INPUT)
    text = "".join(traceback.format_exception(error))
    try:
        path = _write_traceback(text)
    except OSError:
        print(text, file=sys.stderr)
        path = "the lines above"
    name = f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
    return _complain(
        f"unexpected {name}; this is a bug in Shoal, the traceback is in {path}",
        errors.INTERNAL,
    )


def _write_traceback(text: str) -> str:
    with tempfile.NamedTemporaryFile(
        "w", prefix="shoal-error-", suffix=".log", encoding="utf-8", delete=False
    ) as file:
        file.write(f"shoal {shoal.__version__}\n{' '.join(sys.argv)}\n{text}")
    return file.name


def _usage_message(error: Any) -> str:
    context = error.ctx
    command = context.command_path if context is not None else "shoal"
    if type(error).__name__ == "NoArgsIsHelpError":
        verbs = ", ".join(context.command.list_commands(context))
        return f"`{command}` needs one of {verbs}; see `{command} --help`"
    return f"{error.format_message().rstrip('.')}; see `{command} --help`"


def _complain(message: str, exit_code: int) -> int:
    print(f"error: {' '.join(message.split())}", file=sys.stderr)
    return exit_code
