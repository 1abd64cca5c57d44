"""Adding a node to a mesh: `shoal invite` on a member, `shoal join` on the new node."""

import json
import os
import re
import shlex
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal.node.commands.options import (
    AsJson,
    Device,
    JoinPort,
    Overrides,
    PresetFile,
    TrustId,
    UntilDone,
    parse_overrides,
)
from shoal.node.common.addresses import is_loopback, split_peer
from shoal.node.common.errors import UserError
from shoal.node.common.progress import progress_bar

if TYPE_CHECKING:
    from shoal.node.membership.join import MissingOptionsError


class Role(StrEnum):
    """The role that an invitation allows."""

    MEMBER = "member"
    VALIDATOR = "validator"
    FOLLOWER = "follower"


def invite(
    directory: Annotated[Path, typer.Argument(help="the directory of a running member")] = Path(),
    role: Annotated[Role, typer.Option(help="train; also vote; or only follow the model")] = (
        Role.MEMBER
    ),
    ttl: Annotated[
        str,
        typer.Option(
            help="how long it is valid, like 30m or 7d; default: 24h, for a follower 365d"
        ),
    ] = "",
    uses: Annotated[int, typer.Option(min=1, max=255, help="how many nodes can join with it")] = 1,
    as_json: AsJson = False,
) -> None:
    """Print an invitation: one line with which a new node can join, or a machine can follow.

    Send it over a private channel: whoever has it can use it.

    Example: shoal invite runs/mesh/node0 --role validator --ttl 1h
    """
    from shoal.consensus.ledger.invitations import InvitedRole
    from shoal.node.membership import issue_invitation
    from shoal.node.membership.invitations import as_line

    ttl_ms = issue_invitation.parse_ttl(ttl or ("365d" if role is Role.FOLLOWER else "24h"))
    made = issue_invitation.invite(directory, role=InvitedRole[role.name], ttl_ms=ttl_ms, uses=uses)
    if as_json:
        print(json.dumps(issue_invitation.as_plain(made)))
        return
    print(as_line(made), flush=True)
    print("\n".join(issue_invitation.explanation(made)), file=sys.stderr)


def join(
    context: typer.Context,
    directory: Annotated[Path, typer.Option("--dir", help="a new directory for this node")],
    address: JoinPort = None,
    token: Annotated[
        str | None,
        typer.Option(metavar="LINE", help="output of `shoal invite`; default: the one in --dir"),
    ] = None,
    trust_id: TrustId = None,
    first_use: Annotated[
        bool, typer.Option("--insecure-first-use", help="trust whichever node answers, this once")
    ] = False,
    mesh: Annotated[str | None, typer.Option(help="expected mesh id, in hex")] = None,
    data: Annotated[
        str | None,
        typer.Option(help="text to learn from: a path, hub:NAME or builtin:I/N"),
    ] = None,
    base: Annotated[
        Path | None,
        typer.Option(help="base model if the mesh trains adapters: a directory or hub:NAME"),
    ] = None,
    task: Annotated[
        str | None, typer.Option(metavar="MODULE:CLASS", help="the task that the mesh trains")
    ] = None,
    listen: Annotated[str | None, typer.Option(help="host:port; default: a free port")] = None,
    advertise: Annotated[str, typer.Option(help="host:port that other members dial")] = "",
    device: Device = None,
    preset: PresetFile = None,
    start: Annotated[bool, typer.Option(help="run the node after joining")] = True,
    until_done: UntilDone = False,
    settings: Overrides = [],  # noqa: B006 - typer reads the default, nobody changes it
) -> None:
    """Join a running mesh with an invitation and train with it.

    Fetches and verifies the newest checkpoint and the deltas after it, then trains.

    Example: shoal join --token shoal1.AAAA... --dir runs/fifth --data my-texts/
    """
    from shoal.node.membership.whom_to_ask import invited_to

    # First, since loading torch takes seconds.
    asked = invited_to(
        address, directory, token=token, trust_id=trust_id, first_use=first_use, mesh_id=mesh
    )
    from shoal.node.daemon.trainer_process import training_child
    from shoal.node.settings.hub import base_setting
    from shoal.node.settings.presets import planned_settings

    chosen = {"train.device": device, "train.base": base_setting(base), "train.task": task}
    flags = {**chosen, **parse_overrides(settings)}
    train = planned_settings(preset, flags).train
    # It loads torch, which reads the number of threads and how they wait only then, and goes on
    # loading while the genesis is fetched.
    with training_child(train) if start else nullcontext() as child:
        with progress_bar("loading"):
            from shoal.node.membership.create_node import join_and_configure
            from shoal.node.membership.join import MissingOptionsError

        loaded = None
        while loaded is None:
            try:
                with progress_bar("looking for a member"):
                    loaded = join_and_configure(
                        asked,
                        directory,
                        data=data,
                        listen=listen,
                        advertise=advertise,
                        preset=preset,
                        flags=flags,
                    )
            except MissingOptionsError as unsaid:
                flags |= _answers(unsaid, context.obj)
        where, contacts = loaded.node.advertised, loaded.node.contacts
        print(f"ready: other members reach it at {where}", flush=True)
        if is_loopback(where) and not all(is_loopback(split_peer(each)[1]) for each in contacts):
            print("warning: only those on this machine; set --advertise", file=sys.stderr)
        print(f"start it again later with: shoal run {directory}", flush=True)
        if start:
            from shoal.node.daemon.daemon import run as run_daemon

            raise typer.Exit(run_daemon(loaded, child, until_done=until_done))


def _answers(unsaid: "MissingOptionsError", words: Sequence[str]) -> dict[str, object]:
    """Ask for the settings that a mesh needs; without a terminal, raise UserError with the command
    that has them. words: those of this command."""
    asked = {
        "--base": ("that model: a directory or hub:NAME", "train.base", _own_model),
        "--data": ("your text: a file, a directory or hub:NAME", "train.data", _own_text),
    }
    if not sys.stdin.isatty() or unsaid.options.keys() - asked.keys():
        # The directory keeps the invitation.
        kept = re.sub(r" --token(=| )\S+", "", f" {shlex.join(words)}")
        more = " ".join(f"{option} {value or 'PATH'}" for option, value in unsaid.options.items())
        raise UserError(f"{unsaid}; for this node: shoal{kept} {more}")
    print(unsaid, file=sys.stderr)
    answers: dict[str, object] = {}
    for option, value in unsaid.options.items():
        question, setting, read = asked[option]
        answers[setting] = typer.prompt(question, default=value or None, value_proc=read, err=True)
    return answers


def _own_model(answer: str) -> str | None:
    from shoal.node.settings.hub import base_setting

    try:
        return base_setting(Path(answer).expanduser())
    except UserError as error:
        raise typer.BadParameter(str(error)) from None


def _own_text(answer: str) -> str:
    from shoal.node.settings.data_sources import absolute_source
    from shoal.node.settings.hub import local_data
    from shoal.training.data import documents_of
    from shoal.training.documents import FileDocuments
    from shoal.training.errors import TrainingError

    source = absolute_source(os.path.expanduser(answer))
    try:
        documents = documents_of(local_data(source))
        if isinstance(documents, FileDocuments):
            documents.stamps()
    except (TrainingError, UserError) as error:
        raise typer.BadParameter(str(error)) from None
    return source


def register(app: typer.Typer) -> None:
    """Add these commands to the command line."""
    for command in (invite, join):
        app.command()(command)
