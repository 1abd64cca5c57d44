"""What a site's operator and its data protection officer read about a job. All calls block."""

import json
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from shoal.analysis.disclosure import disclosures, protection
from shoal.analysis.request import Limits
from shoal.analysis.study import Study
from shoal.consensus.quorum import faults
from shoal.dashboard.job_page import CANNOT_ACCEPT
from shoal.jobs.core.budgets import jobs_on, policy_for, spent_on, total_of
from shoal.jobs.core.consent import request_of, review
from shoal.jobs.core.datasets import Dataset, read_datasets
from shoal.jobs.core.job import ACCEPTED, DECLINED, UNDECIDED, Job
from shoal.jobs.core.parties import inviters_of, parties_of, statement
from shoal.jobs.core.places import full_name
from shoal.jobs.core.protection import readable_risk
from shoal.jobs.core.records import Accept, Allow, Body, Decline, End, Propose, Record, Start
from shoal.jobs.core.site import Site
from shoal.jobs.core.standing import Standing
from shoal.jobs.core.state import needed_sites
from shoal.jobs.kinds.analysis import exact_results
from shoal.jobs.kinds.evaluation.description import evaluation_lines, only_consents, training_lines
from shoal.jobs.kinds.model import exposure
from shoal.jobs.models.draft import read_draft
from shoal.node.common.clock import time_text
from shoal.node.common.errors import UserError
from shoal.node.common.memory import gib, needed_bytes
from shoal.node.common.terminal import printable
from shoal.node.membership.readable_updates import BY_FLAG
from shoal.node.settings.disclosures import JOB_DISCLOSURES, Disclosed
from shoal.node.settings.policy import limits_of
from shoal.node.settings.toml_file import assignments
from shoal.node.storage.genesis import Genesis, privacy_text
from shoal.node.verify.origin import origin_lines
from shoal.tables.toml_text import toml_line
from shoal.training.task_name import CONFIG_KEY

LISTED_MAX, LABELS_SHOWN = 1000, 12
TO_SITES = "its sites see"
Line = tuple[str, str]


def listing(standing: Standing, name: str = "") -> list[dict[str, Any]]:
    """Return the newest jobs, or the one with this name and its description; raises UserError."""
    if name:
        return [described(standing, standing.site.job(name))]
    with standing.site.store() as store:
        noted = [(each, store.progress(each)) for each in store.jobs(LISTED_MAX)]
    return [standing.facts(*each) for each in noted]


def described(standing: Standing, job: Job) -> dict[str, Any]:
    """Return a job as `shoal job show --json` prints it. This reads none of the site's data."""
    site = standing.site
    with site.store() as store:
        noted, others = store.progress(job), jobs_on(store, site, job.proposal.dataset, job.id)
        namesakes = store.namesakes(job)
    facts = standing.facts(job, noted)
    count, inviters = len(job.participants) or len(job.proposal.sites), inviters_of(site, job)
    lines = [
        ("job", f"{job.name} (id {job.id})"),
        *(("job", _namesake(job, each)) for each in namesakes),
        ("state", ": ".join(filter(None, (facts["state"], facts["detail"])))),
        ("asked by", f"{facts['proposer']}, at {facts['proposed_at']}"),
        *_work(site, job),
        *_data(site, job, others),
        *_sites(job, facts, inviters),
        *(("result", each) for each in facts["outcome"].get("summary", ())),
        *(("record", _event(job, each)) for each in job.history),
        *_next_step(site, job, facts["state"]),
    ]
    return facts | {
        "inviters": inviters,
        "minimum": job.proposal.minimum,
        "epsilon": job.proposal.epsilon,
        "secure_aggregation": job.proposal.is_secure,
        "faults_tolerated": 0 if job.proposal.is_summed else faults(count),
        "records": [json.loads(each.text) | {"id": each.id} for each in job.history],
        "description": aligned(lines),
        "statements": [{"label": label, "text": printable(text)} for label, text in lines],
    }


def aligned(lines: list[Line]) -> list[str]:
    """Return labelled lines as text. A label that repeats is written once."""
    before = ["", *(label for label, _ in lines)]
    return [
        f"{label * (label != last):18}{' '.join(printable(text).splitlines())}"
        for (label, text), last in zip(lines, before, strict=False)
    ]


def _namesake(job: Job, other: Job) -> str:
    own, theirs = (full_name(each.proposal.name, each.id) for each in (job, other))
    return (
        f"{other.site_name(other.proposer)} has proposed another job of this name; at every "
        f"site, that one is {theirs} and this one is {own}"
    )


def _work(site: Site, job: Job) -> Iterator[Line]:
    try:
        if job.proposal.kind == "analysis":
            yield from _analysis(site, job)
            return
        dataset = read_datasets(site.directory).get(job.proposal.dataset, Dataset(""))
        policy = policy_for(site.settings.policy, dataset)
        if job.proposal.kind == "evaluation":
            yield from evaluation_lines(site, job, policy)
            yield from (("all members see", each) for each in JOB_DISCLOSURES)
        else:
            yield from _model(site, job, read_draft(job, site.place(job)))
            yield from training_lines(site, job, policy)
    except UserError as error:
        yield "work", str(error)


def _analysis(site: Site, job: Job) -> Iterator[Line]:
    request = request_of(job)
    yield "analysis", request.describe()
    yield from (("derives", each) for each in request.derive)
    yield from (("dictionary", toml_line(*each)) for each in request.dictionary.items())
    own = limits_of(site.settings.policy)
    accepted = (Limits.from_json(each.body.limits or {}) for each in job.participants.values())
    # Before the start, this site's own statement is enough to join parties, and others' may too.
    parties = [*parties_of(job, statement(site, job.proposal.sites, job.proposer)).values()]
    limits = Limits.strictest([*accepted] or [own])
    study = Study(request, parties, limits, [*map(parties.index, parties)], job.proposal.is_secure)
    yield "privacy", protection(study)
    if not request.epsilon:
        if not job.start:
            yield "privacy", "fewer sites, or another site's limits, can only make that stricter"
        stated = assignments(own.to_json())
        yield "privacy", f"no differential privacy; this site's limits are {stated}"
    yield from ((TO_SITES, each) for each in disclosures(study))
    checked = site.data_check(job)
    yield from (("overlaps", each) for each in (checked.overlaps if checked else ()))
    yield from (("all members see", each) for each in JOB_DISCLOSURES)
    yield "memory", "the columns that it uses, until the job ends"


def _model(site: Site, job: Job, genesis: Genesis) -> Iterator[Line]:
    workload, config, mesh = genesis.workload, genesis.model_config, genesis.parameters
    purpose = workload.task or workload.pipeline or "a user program"
    architecture = config.get("model_type") or config.get("architectures") or "arrays"
    name = architecture[0] if isinstance(architecture, list) else architecture
    what = f"adapters of {genesis.lora.base}" if genesis.lora else f"{name!s:.60}"
    trained = genesis.schema.trainable.layout.total
    yield "model", f"{what} for {purpose}, with {trained:,} trained parameters"
    if job.proposal.origin and not genesis.lora:
        yield (
            "model",
            f"the proposer sends its initial weights, and says they are {job.proposal.origin}",
        )
    if labels := workload.labels:
        more = f" and {len(labels) - LABELS_SHOWN} more" * (len(labels) > LABELS_SHOWN)
        yield "model", f"its labels are {', '.join(labels[:LABELS_SHOWN])}{more}"
    if workload.runs_user_code:
        yield "model", f"the task's configuration is {json.dumps(config[CONFIG_KEY]):.1000}"
    yield from (("origin", each) for each in origin_lines(genesis.origin))
    end = "until it is stopped"
    if genesis.budget:
        end = "until its privacy budget is spent"
    elif mesh.rounds:
        end = f"for {_counted(mesh.rounds, 'round')}"
    elif mesh.ends:
        epochs = _counted(mesh.epochs, "epoch") if mesh.epochs else "the default number of epochs"
        end = f"for {'a fixed number of examples' if workload.needs_program else epochs}"
    settings = f"; {assignments(job.proposal.train)}" * bool(job.proposal.train)
    rate = f"learning rate {mesh.learning_rate:g}"
    yield "training", f"strategy {genesis.recipe.strategy}, {rate}, {end}{settings}"
    if options := genesis.recipe.strategy_options:
        yield "training", f"the strategy's options are {assignments(options)}"
    if mesh.round_deadline_s:
        yield "training", f"a round waits {mesh.round_deadline_s:g} s for missing sites"
    unprotected = "none: the other sites of the job see this site's updates"
    text = privacy_text(genesis.privacy, genesis.origin) if genesis.privacy else unprotected
    yield "privacy", f"{text} (secure aggregation)" if genesis.is_secure else text
    disclosed = Disclosed(genesis.privacy, share_metrics=site.settings.policy.share_metrics)
    yield from ((TO_SITES, f"{it.name}: {it.details.replace('`', '')}") for it in disclosed.entries)
    yield from (("all members see", each) for each in JOB_DISCLOSURES)
    checked, least = site.data_check(job), needed_bytes(genesis.schema.weights.layout.total)
    if checked and checked.memory_bytes:
        yield "memory", f"about {gib(checked.memory_bytes)}"
    else:
        yield "memory", f"at least {gib(least)}{', and the base model' * bool(genesis.lora)}"


def _data(site: Site, job: Job, others: Sequence[Job]) -> Iterator[Line]:
    name, checked = job.proposal.dataset, site.data_check(job)
    reads_none = not checked.dataset.source if checked else only_consents(site, job.proposal)
    if reads_none:
        yield "data", "none at this site"
        return
    has_run = site.id in job.ends
    dataset = checked.dataset if checked and has_run else read_datasets(site.directory).get(name)
    if dataset is None:
        yield "data", f"dataset {name}, which this site has not registered"
        return
    yield "data", f"dataset {name}, which is {dataset.source}; a record is {dataset.unit}"
    yield from (("data", each) for each in (checked.summary if checked else ()))
    if job.proposal.kind == "program":
        by = " ".join(dataset.command) or "a program that you start"
        yield "data", f"only this site's user program reads it: {by}"
    if job.repeats:
        yield "budget", "it takes the stored answer to the same question, which costs nothing"
    elif job.proposal.epsilon and not exact_results.sends_nothing(site, job.proposal):
        yield (
            "budget",
            _cost(site, job, others, policy_for(site.settings.policy, dataset).max_epsilon),
        )


def _cost(site: Site, job: Job, others: Sequence[Job], limit: float) -> str:
    cost = f"it costs epsilon {job.proposal.epsilon:g}"
    if job.proposal.is_summed and not limit:
        return f"{cost}, and brings the dataset's total to {total_of(site, others, job.proposal):g}"
    spent = spent_on(site, others)
    total = f"the dataset's budget is {limit:g}" if limit else "the dataset has no budget"
    return f"{cost}; other jobs use {spent:g}; {total}"


def _sites(job: Job, facts: Mapping[str, Any], inviters: Mapping[str, str]) -> Iterator[Line]:
    for each in facts["sites"]:
        was_late = bool(job.start) and each["decision"] == ACCEPTED and not each["takes_part"]
        words = each["decision"], "not included" * was_late, each["outcome"], each["reason"]
        inviter = inviters[each["node_id"]]
        origin = f"invited by {inviter}" if inviter else "an initial member"
        yield "sites", f"{each['name']}: {'; '.join(filter(None, (*words, origin)))}"
    proposal, count, faulty = job.proposal, len(job.participants), partial(_faulty, job)
    if not job.start:
        when = (
            "all have answered" if proposal.wait_s is None else f"{proposal.wait_s:g} s have passed"
        )
        yield (
            "start",
            f"once it is accepted by {_counted(proposal.minimum, 'site')} or more, and {when}",
        )
    if proposal.is_summed:
        yield "faults", "the job waits for a site that is offline, and ends if one withdraws"
    elif count:
        yield "faults", f"its sites are its validators; with {count}, it tolerates {faulty(count)}"
    else:
        most = len(proposal.sites) - sum(job.decision(each) == DECLINED for each in proposal.sites)
        least = f", and {proposal.minimum} tolerate {faulty(proposal.minimum)}" * (
            most > proposal.minimum
        )
        yield "faults", f"its sites will be its validators; {most} tolerate {faulty(most)}{least}"


def _counted(number: float, noun: str) -> str:
    return f"{number:g} {noun}{'s' * (number != 1)}"


def _faulty(job: Job, validators: int) -> str:
    validators = max(1, validators)
    offline = max(0, validators - needed_sites(job, validators))
    return f"{offline} offline and {faults(validators)} Byzantine"


def _event(job: Job, record: Record[Body]) -> str:
    match body := record.body:
        case Propose():
            what = "proposed it"
        case Accept() | Decline():
            what = "accepted" if isinstance(body, Accept) else "declined"
        case Allow():
            what = f"allowed jobs that reveal the updates of {job.site_name(body.site)}"
        case Start():
            what = f"started it with {_counted(len(body.accepted), 'site')}"
        case End(root=str(root)):
            result = f"checkpoint {body.height}, root" if body.height else "result"
            what = f"{body.outcome} with {result} {root[:16]}"
        case End():
            what = body.outcome
        case _:
            what = "stopped it"
    return f"{time_text(record.time_s)}  {job.site_name(record.author)} {what}"


def _next_step(site: Site, job: Job, state: str) -> Iterator[Line]:
    if state != "proposed" or job.decision(site.id) != UNDECIDED:
        return
    where = f"{site.directory} {job.name}"
    try:
        review(site, job)
    except UserError as error:
        yield "next", f"{CANNOT_ACCEPT}: {error}"
    else:
        if site.data_check(job) is None:
            yield (
                "next",
                f"`shoal job check {where}` tests whether the data fits, and sends nothing",
            )
        if exact_results.needs_consent(site, job.proposal):
            flag = f"--set {exact_results.SETTING}=true"
            yield "next", f"{exact_results.RISK}; a script must accept it with {flag}"
        risk = readable_risk(site, job.proposal.sites, is_hidden=job.proposal.is_hidden)
        risk = "; ".join(filter(None, (risk, exposure.own_risk(site, job.proposal, job))))
        if risk and job.proposal.kind != "evaluation":
            yield "next", f"{risk}; a script must accept it with {BY_FLAG}"
        yield "next", f"`shoal job accept {where}` agrees to all of the above"
    yield "next", f"`shoal job decline {where}` refuses"
