"""Ask at a terminal before another operator can read this node's updates or get exact results."""

import sys
from collections.abc import Callable, Mapping
from typing import Annotated

import typer

from shoal.cli.options import parse_overrides
from shoal.node.common.errors import UserError

READABLE_UPDATES, EXACT_RESULTS = "allow_readable_updates", "allow_exact_results"
Consent = Annotated[
    list[str],
    typer.Option(
        "--set",
        metavar="KEY=VALUE",
        help="policy.allow_readable_updates=true agrees that the new node can read the updates of "
        "a mesh without protection.",
    ),
]


def without_consent(
    flags: Mapping[str, object], name: str = READABLE_UPDATES
) -> tuple[dict[str, object], bool]:
    """Return the other flags of a command, and whether one gives this consent."""
    from shoal.node.settings.node_settings import load_settings

    others, setting = dict(flags), f"policy.{name}"
    policy = load_settings(None, {setting: others.pop(setting, False)}).policy
    return others, getattr(policy, name)


def consent_in(settings: list[str]) -> bool:
    """Parse `Consent`; raises UserError for any other setting."""
    others, agrees = without_consent(parse_overrides(settings))
    if others:
        raise UserError(f"--set {min(others)} has no effect on this command; remove it")
    return agrees


def with_consent[T](run: Callable[[bool], T], agrees: bool = False) -> T:
    """Call `run(agrees)`. If it needs consent, ask for that and call `run(True)`."""
    from shoal.node.membership.readable_updates import NeedsConsent

    try:
        return run(agrees)
    except NeedsConsent as needed:
        if not sys.stdin.isatty():
            raise
        # Not `typer.confirm`, which also writes to stdout, where a token or JSON may follow.
        question = f"{needed.risk[0].upper()}{needed.risk[1:]}. Do you agree? [y/N] "
        print(question, end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise UserError("you have not agreed, so nothing was sent")
    return run(True)
