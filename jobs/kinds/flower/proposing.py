"""Propose a Flower app, after a trial at this site. All calls block, and raise UserError."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from shoal.aggregation.sums.groups import MEMBERS_MIN
from shoal.jobs.core.asking import Frame
from shoal.jobs.core.budgets import overdraft
from shoal.jobs.core.datasets import EPSILON_MAX
from shoal.jobs.core.job import Job
from shoal.jobs.core.propose import publish
from shoal.jobs.core.protection import TO_PROPOSE, protecting
from shoal.jobs.core.records import Propose
from shoal.jobs.core.scheduling import SMALL_PARAMETERS
from shoal.jobs.core.site import DataCheck, Site
from shoal.jobs.kinds.flower.description import extent_of_trial
from shoal.jobs.kinds.flower.installed import code_in, how_to_allow
from shoal.jobs.kinds.flower.request import AppRequest
from shoal.jobs.kinds.flower.safeguards import permitted_app
from shoal.jobs.kinds.flower.trying import answer_of_app
from shoal.jobs.kinds.model.exposure import refusal_to_propose
from shoal.node.common.errors import UserError
from shoal.node.common.progress import report_progress
from shoal.training.privacy.settings import Privacy

READS_REPLIES = "the app's strategy needs more than the weighted mean of the replies"


def propose_app(
    frame: Frame,
    *,
    flower: str | Path,
    run_config: str | Mapping[str, bool | int | float | str] = "",
    secure_aggregation: bool | None = None,
    epsilon: float = 0.0,
    delta: float = Privacy().delta,
    seed: int = 0,
) -> Job:
    """Propose the app in the directory `flower`. `run_config` is that of `flwr run`."""
    ask, code = frame.ask(), code_in(Path(flower))
    dataset = frame.site.dataset(ask.dataset)
    if not dataset.flower or code_in(Path(dataset.flower["app"])) != code:
        raise UserError(
            f"this site has not allowed that app on dataset {ask.dataset}; run "
            f"{how_to_allow(frame.site, ask.dataset, flower)}"
        )
    if not (0 <= seed < 1 << 63 and 0 <= epsilon <= EPSILON_MAX):
        raise UserError(f"the seed must not be negative, and epsilon at most {EPSILON_MAX:g}")
    wants_mean = secure_aggregation is not False and len(ask.sites) >= MEMBERS_MIN
    fields: dict[str, Any] = {"kind": "flower", "epsilon": float(epsilon)}
    # The trial takes a while, so whatever needs none of it is refused first.
    at_best = ask.proposal(**fields, is_secure=wants_mean or bool(secure_aggregation), request={})
    _require_permitted(frame.site, at_best, delta)

    report_progress("trying the app")
    found = answer_of_app(
        dataset,
        "try",
        _absolute(run_config) if isinstance(run_config, str) else dict(run_config),
        sites=len(ask.sites),
        place=sorted(ask.sites, key=ask.sites.__getitem__).index(frame.site.id),
        seed=seed,
        wants_mean=wants_mean,
        is_private=bool(epsilon),
    )
    if found.pop("steps") == []:
        raise UserError("the app's training takes no step with Opacus, so it has no epsilon")
    obstacle = "" if found["weighted_by"] is not None else READS_REPLIES
    if secure_aggregation and obstacle:
        raise UserError(f"{obstacle}, which secure aggregation hides; pass {TO_PROPOSE}")
    fields["is_large"] = found.pop("parameters") > SMALL_PARAMETERS
    has_ended = found.pop("has_ended")
    try:
        request = AppRequest(app=code.name, digest=code.digest, seed=seed, delta=delta, **found)
    except ValidationError as error:
        first = error.errors()[0]
        raise UserError(f"{first['loc'][0]} is invalid: {first['msg']}") from None
    if not has_ended:
        frame.notify(f"the trial has not reached the app's end: it {extent_of_trial(request)}")
    fields["has_equal_weights"] = request.weighted_by == [] or bool(epsilon)
    with protecting(frame, ask.sites, secure_aggregation, lambda: obstacle) as (site, is_secure):
        proposal = ask.proposal(**fields, is_secure=is_secure, request=request.model_dump())
        _require_permitted(site, proposal, delta)
        if why := refusal_to_propose(site, proposal):
            raise UserError(f"job {proposal.name} was not proposed: {why}")
        return publish(site, proposal, checked=DataCheck(dataset))


def _require_permitted(site: Site, proposal: Propose, delta: float) -> None:
    permitted_app(site, proposal, delta)
    with site.store() as store:
        if why := overdraft(store, site, proposal):
            raise UserError(why)


def _absolute(run_config: str) -> str:
    """A run config may be a file, and the app runs in another directory."""
    return str(Path(run_config).absolute()) if run_config.endswith(".toml") else run_config
