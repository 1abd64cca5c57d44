"""Commands that change the mesh: leave, promote, demote, expel, replace, parameters."""

import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal.node.commands.options import AsJson, answer

if TYPE_CHECKING:
    from shoal.consensus.ledger.invitations import Invitation

Directory = Annotated[Path, typer.Argument(help="this node's directory")]
MemberArgument = Annotated[str, typer.Argument(help="the other node's id, or its first digits")]
Force = Annotated[bool, typer.Option("--force", help="even if the mesh then tolerates no failure")]


def leave(
    directory: Directory,
    force: Force = False,
    handover: Annotated[
        bool, typer.Option(help="first let other members copy what only this node keeps")
    ] = True,
    limit: Annotated[
        float, typer.Option(min=1, max=86_400, help="seconds to wait for the handover")
    ] = 600.0,
    as_json: AsJson = False,
) -> None:
    """Leave the mesh for good.

    First, other members copy the chunks of old checkpoints that they take over. The running node
    stops once it is no longer needed.

    Example: shoal leave runs/fifth
    """
    from shoal.node.membership import governance
    from shoal.node.replication.handover import Outstanding

    told = 0

    def report(left: Outstanding) -> None:
        nonlocal told
        if left.pieces not in (0, told):
            print(f"handing over: {left.pieces} pieces to go", file=sys.stderr, flush=True)
        told = left.pieces

    limit_s = limit if handover else 0.0
    _print_result(governance.leave(directory, force=force, limit_s=limit_s, report=report), as_json)


def promote(
    directory: Directory,
    member: Annotated[
        str | None,
        typer.Argument(help="its id, or its first digits; default: as many as the mesh needs"),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Approve, as a validator, that members become validators.

    Without a MEMBER, as many as make a good number: three survive one crash, four also a liar.
    Takes effect once a quorum of the validators has approved it.

    Example: shoal promote runs/mesh/node0
    """
    from shoal.consensus.ledger.changes import ChangeKind
    from shoal.node.membership import governance
    from shoal.node.membership.change_voters import promote_enough

    if member is None:
        _print_result(promote_enough(directory, report=_report), as_json)
    else:
        _print_result(governance.approve(directory, ChangeKind.PROMOTE, member), as_json)


def demote(
    directory: Directory, member: MemberArgument, force: Force = False, as_json: AsJson = False
) -> None:
    """Approve, as a validator, that another one stops voting.

    Takes effect once a quorum of the validators has approved it.

    Example: shoal demote runs/mesh/node0 3f2a
    """
    from shoal.consensus.ledger.changes import ChangeKind
    from shoal.node.membership import governance

    _print_result(governance.approve(directory, ChangeKind.DEMOTE, member, force=force), as_json)


def expel(
    directory: Directory, member: MemberArgument, force: Force = False, as_json: AsJson = False
) -> None:
    """Approve, as a validator, that a member is expelled.

    Takes effect once a quorum of the validators has approved it, and cannot be undone.

    Example: shoal expel runs/mesh/node0 3f2a
    """
    from shoal.consensus.ledger.changes import ChangeKind
    from shoal.node.membership import governance

    _print_result(governance.approve(directory, ChangeKind.EXPEL, member, force=force), as_json)


def replace(directory: Directory, member: MemberArgument, as_json: AsJson = False) -> None:
    """Replace a member that is lost for good, like one whose disk has died.

    Expels it, and has another one vote in its place. If there is none, prints an invitation for a
    new machine and waits for it. A quorum of the validators has to say it: the same command there.

    Example: shoal replace runs/mesh/node0 7c1e
    """
    from shoal.node.membership import change_voters, issue_invitation
    from shoal.node.membership.invitations import as_line

    def invited(made: "Invitation") -> None:
        if as_json:
            print(json.dumps(issue_invitation.as_plain(made)), flush=True)
            return
        print(as_line(made), flush=True)
        _report("\n".join(issue_invitation.explanation(made)))

    _print_result(
        change_voters.replace(directory, member, invited=invited, report=_report), as_json
    )


def parameters(
    directory: Directory,
    settings: Annotated[
        list[str], typer.Option("--set", metavar="KEY=VALUE", help="a new value to approve")
    ] = [],  # noqa: B006 - typer reads the default, nobody changes it
    as_json: AsJson = False,
) -> None:
    """Show the mesh's parameters; with --set, approve new values.

    They take effect at the next epoch after a quorum of the validators has approved them.

    Example: shoal parameters runs/mesh/node0 --set clip_factor=3 --set rounds_per_checkpoint=16
    """
    from shoal.node.membership import governance
    from shoal.node.settings.parameter_change import answer_lines, as_plain, parse_settings

    if settings:
        _print_result(governance.approve_parameters(directory, parse_settings(settings)), as_json)
        return
    found = governance.mesh_parameters(directory)
    answer(as_plain(found), answer_lines(found), as_json=as_json)


def _report(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def _print_result(sentence: str, as_json: bool) -> None:
    answer({"answer": sentence}, [sentence], as_json=as_json)


def register(app: typer.Typer) -> None:
    """Add these commands to the command line."""
    for command in (leave, promote, demote, expel, replace, parameters):
        app.command()(command)
