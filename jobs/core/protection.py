"""Whether a job has secure aggregation, and whether a site must consent to one without.

The proposal fixes this, from the number of sites that it asks. If too few of them accept or remain,
a secure job stops: the sites have not agreed to anything else.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from shoal.aggregation.strategies.built_in import BUILT_IN
from shoal.aggregation.strategies.strategy import Strategy, needs_only_sum
from shoal.aggregation.sums.groups import MEMBERS_MIN
from shoal.jobs.core.parties import initial_members
from shoal.jobs.core.site import Site
from shoal.node.common.errors import UserError
from shoal.node.membership.readable_updates import BY_FLAG, NeedsConsent
from shoal.node.settings.strategies import build_strategy
from shoal.recipe.recipe import DELTA_LOG, FEDAVG
from shoal.training.privacy.settings import NONE

if TYPE_CHECKING:
    from shoal.node.creation.request import MeshRequest

TO_PROPOSE = "--no-secure-aggregation (in Python, secure_aggregation=False)"
TO_ACCEPT = f"{BY_FLAG} (in Python, shoal.Jobs(DIR, allow_readable_updates=True))"
_KEY = "secure_aggregation"


def choice(sites: int, stated: bool | None, recipe: Mapping[str, Any]) -> tuple[bool, str]:
    """Return whether a job that asks this many sites is secure, and why the default is not."""
    if stated is not None:
        return stated, ""
    if sites < MEMBERS_MIN:
        return False, f"secure aggregation needs {MEMBERS_MIN} sites"
    name, options = recipe.get("strategy") or DELTA_LOG, recipe.get("strategy_options") or {}
    if name != DELTA_LOG and not needs_only_sum(_strategy(name, options)):
        return False, f"the strategy {name} needs each site's update"
    return True, ""


def _strategy(name: str, options: Mapping[str, Any]) -> Strategy:
    # Creating the mesh reports an unknown name or option better.
    if isinstance(name, str) and ":" in name:
        return build_strategy(name, options)
    return BUILT_IN.get(name, BUILT_IN[FEDAVG])()


def stated_choice(request: MeshRequest, option: bool | None) -> bool | None:
    """Return what the user has said about secure aggregation, in an option or in [privacy]."""
    stated: bool | None = request.privacy_table.get(_KEY, option)
    if option not in (None, stated):
        raise UserError(f"privacy.{_KEY} contradicts the option of that name; pass one of them")
    return stated


def with_protection(request: MeshRequest, *, is_secure: bool) -> MeshRequest:
    """Return a request with or without secure aggregation. Its differential privacy stays."""
    table = request.privacy_table
    if table.get(_KEY):
        return request
    table.pop(_KEY, None)
    if is_secure:
        table = (table or {"mode": NONE}) | {_KEY: True}
    elif table == {"mode": NONE}:
        table = {}
    flags = {name: it for name, it in request.flags.items() if not name.startswith("privacy.")}
    return replace(request, preset=replace(request.preset, privacy=table), flags=flags)


@contextmanager
def naming_the_default(applies: bool) -> Iterator[None]:
    """Explain a refusal that is due to secure aggregation, which the user has not asked for."""
    try:
        yield
    except UserError as error:
        if not applies or not any(it in str(error) for it in ("secure aggregation", "[privacy]")):
            raise
        raise UserError(
            f"{error}. A job that asks {MEMBERS_MIN} or more sites has secure aggregation unless "
            f"you pass {TO_PROPOSE}"
        ) from None


def has_one_operator(site: Site, sites: Collection[str]) -> bool:
    """Whether these sites are one, or nodes that were created together."""
    return len(sites) == 1 or {*sites} <= initial_members(site)


def readable_risk(site: Site, sites: Collection[str], *, is_hidden: bool) -> str:
    """Return what a site must consent to for a job with these sites, or "".

    `is_hidden` says whether masks hide its part, or noise whose total the site itself counts.
    """
    if is_hidden or has_one_operator(site, sites):
        return ""
    return (
        "this job has no secure aggregation, so its other sites can read this site's own updates "
        "or sums, which can reveal its data"
    )


def require_job_consent(site: Site, risk: str, option: str) -> None:
    """Raise NeedsConsent if there is a risk that the operator has not agreed to."""
    if risk and not site.settings.policy.allow_readable_updates:
        raise NeedsConsent(risk, option)
