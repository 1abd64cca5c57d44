"""`shoal --help`: the commands by what they are for, and advice for words that are none."""

from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from typing import Any

from typer.core import TyperGroup

from shoal.node.common.errors import UserError

PURPOSES: Mapping[str, Sequence[str]] = {
    "Start": ("demo", "data", "init", "run", "join", "follow", "simulate"),
    "Watch": ("status", "dashboard", "doctor", "runs", "peers", "checkpoints", "explain", "health"),
    "Use the model": (
        "evaluate",
        "chat",
        "generate",
        "serve",
        "export",
        "compress",
        "average",
        "own",
    ),
    "Members": (
        "invite",
        "promote",
        "demote",
        "expel",
        "replace",
        "leave",
        "parameters",
        "identity",
    ),
    "Prove": ("verify", "audit"),
}
# Of the package shoal-follower, which has no torch.
OF_FOLLOWERS = ("follow", "chat", "verify")
_TRAIN = "a node trains while it runs: `shoal run DIR`, after `shoal init` or `shoal join`"
ADVICE = {
    "help": "`shoal --help` lists the commands, `shoal COMMAND --help` explains one",
    "logs": "a node logs where it runs, a service to `journalctl --unit shoal@NAME`; `shoal runs "
    "show DIR` says how its run went",
    "start": _TRAIN,
    "stop": "Ctrl-C or SIGTERM ends `shoal run`, and `systemctl stop shoal@NAME` a service; `shoal "
    "leave DIR` leaves the mesh for good",
    "train": _TRAIN,
}


def has_torch() -> bool:
    """Whether this is all of Shoal, and not the package for followers."""
    return find_spec("torch") is not None


class Commands(TyperGroup):
    """The commands of `shoal`."""

    def list_commands(self, ctx: Any) -> list[str]:
        """The commands that work here, also for whoever completes a word."""
        return super().list_commands(ctx) if has_torch() else [*OF_FOLLOWERS]

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the commands under what they are for."""
        known = self.list_commands(ctx)
        offered = [name for names in PURPOSES.values() for name in names if name in known]
        width = max(map(len, offered))
        for purpose, names in PURPOSES.items():
            rows = [
                (
                    name.ljust(width),
                    self.commands[name].get_short_help_str(formatter.width - width - 6),
                )
                for name in names
                if name in offered
            ]
            if rows:
                with formatter.section(purpose):
                    formatter.write_dl(rows)

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        """Say where to start."""
        first = "`shoal demo`, four nodes on this machine in a few minutes"
        if not has_torch():
            first = "`shoal follow --token LINE --dir DIR`, with the line of `shoal invite`"
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_text(f"Start here: {first}.")

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find the command; raises UserError with advice for a word that people try."""
        if args[0] in ADVICE:
            raise UserError(f"there is no `shoal {args[0]}`: {ADVICE[args[0]]}")
        return super().resolve_command(ctx, args)
