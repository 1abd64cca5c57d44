"""Propose an evaluation. All calls block, and raise UserError."""

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial

from shoal.analysis.errors import AnalysisError
from shoal.analysis.request import TO_EXACT
from shoal.analysis.scoring.request import Scoring
from shoal.analysis.scoring.result import ModelId
from shoal.jobs.core.consent import check_evaluation
from shoal.jobs.core.job import Job
from shoal.jobs.core.propose import Asking, cost_of, publish, require_alone, staging
from shoal.jobs.core.records import SITES_MAX
from shoal.jobs.core.site import Site
from shoal.jobs.kinds.analysis.exact_results import chosen_epsilon
from shoal.jobs.kinds.evaluation.models import copy_model, model_named
from shoal.jobs.kinds.evaluation.outcome import later_jobs
from shoal.jobs.kinds.evaluation.owners import owners_needed
from shoal.jobs.models.draft import read_draft
from shoal.node.common.errors import UserError


def models_named(site: Site, names: Sequence[str], *, alone: bool) -> tuple[ModelId, ...]:
    """Return models whose metrics can be compared."""
    found = [model_named(site, each) for each in names]
    kinds = {_kind(site, job): job.name for job, _ in found}
    if len(kinds) > 1:
        raise UserError(
            f"jobs {' and '.join(kinds.values())} differ in their task, outcome or vocabulary, so "
            "their metrics cannot be compared; evaluate them separately"
        )
    for job, _ in found if alone else ():
        if job.proposal.draft is None:
            raise UserError(
                "--alone applies to a trained model; for a fit, use `shoal fit --sites`"
            )
        require_alone(read_draft(job, site.place(job)))
    return tuple(model for _, model in found)


def _kind(site: Site, job: Job) -> str:
    if job.proposal.draft is None:
        request = job.proposal.analysis or {}
        return json.dumps([request["family"], "".join(request["formula"].split("~")[0].split())])
    genesis = read_draft(job, site.place(job))
    workload = genesis.workload
    if workload.runs_user_code:
        raise UserError(f"job {job.name} has a custom task, which only `shoal evaluate` can score")
    vocabulary = genesis.model_config.get("vocab_size") if workload.unit == "tokens" else 0
    return json.dumps([workload.task, workload.pipeline, vocabulary])


def scoring_with(ask: Asking, scorers: Collection[str], **fields: object) -> Scoring:
    """Return a request to those among the asked sites."""
    try:
        return Scoring(scorers=tuple(it for it in ask.sites if it in scorers), **fields)  # type: ignore[arg-type]
    except AnalysisError as error:
        raise UserError(str(error)) from None


def propose_evaluation(
    site: Site,
    ask: Asking,
    request: Scoring,
    members: Mapping[str, str],
    choose_epsilon: Callable[[Collection[str]], float],
) -> Job:
    """Ask the sites, and also the members whose consent the models need.

    `choose_epsilon` is called with all of these, since all of them get the result.
    """
    jobs, ids = site.jobs_by_id(), [each.job for each in request.models]
    needed, sites = {site.id}, dict(ask.sites)
    # An owner of one model may be new to another.
    while more := (owners_needed(jobs, ids, sites) & members.keys()) - needed:
        needed |= more
        sites |= {each: members[each] for each in more}
    if len(sites) > SITES_MAX:
        raise UserError(f"with those that trained the models, the job has over {SITES_MAX} sites")
    try:
        request = replace(request, epsilon=0.0 if request.alone else choose_epsilon(sites))
    except AnalysisError as error:
        raise UserError(str(error)) from None
    is_of_programs = any(jobs[each].proposal.kind == "program" for each in ids)
    if request.epsilon and is_of_programs and not request.follows:
        raise UserError(f"the metrics of a program have no private form; {TO_EXACT}")
    proposal = replace(ask, sites=sites).proposal(
        kind="evaluation",
        is_secure=False,
        is_large=any(jobs[each].proposal.is_large for each in ids),
        evaluation=request.to_json(),
        needed=sorted(needed),
        **cost_of(request.epsilon),
    )
    checked = check_evaluation(site, proposal, {})
    with staging(site) as directory:
        for number, model in enumerate(request.models):
            if not copy_model(site, model, directory / "job", number):
                raise UserError(f"this site no longer has the files of job {model.name}")
        return publish(site, proposal, directory / "job", checked)


def propose_follow_ups(site: Site, job: Job, departed: Collection[str]) -> None:
    """As the proposer of a job that has finished, propose the evaluations that it includes."""
    for planned, existing in later_jobs(site, job):
        if existing:
            continue
        jobs = site.jobs_by_id()
        names = {it: name for each in jobs.values() for it, name in each.proposal.sites.items()}
        members = {each: names[each] for each in planned.sites - {*departed}}
        texts = [
            each + f":{job.proposal.parent_height}" * (each != job.id) for each in planned.models
        ]
        models = models_named(site, texts, alone=planned.is_alone)
        with site.store() as store:
            name = f"{job.proposal.name[:32]}-{planned.suffix}"
            name += f"-{job.id[:4]}" * (not store.is_free(name))
        sites = {it: members[it] for it in sorted(members.keys() - job.dropouts(departed))}
        ask = Asking(name, planned.dataset, sites, None, None)
        how = {"alone": planned.is_alone, "by_site": not planned.is_alone}
        request = scoring_with(ask, sites, models=models, follows=job.id, **how)
        propose_evaluation(site, ask, request, members, partial(chosen_epsilon, site))
