"""A site's decision about a job: its policy, its privacy budget, and whether its data fits.

Only `check_data` reads the data. All calls block, and raise UserError.
"""

import os
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from shoal.analysis.accounting import DELTA
from shoal.analysis.errors import AnalysisError
from shoal.analysis.request import Limits, Request
from shoal.jobs.core.budgets import beyond_total, overdraft, policy_for
from shoal.jobs.core.datasets import Dataset, read_datasets
from shoal.jobs.core.job import ACCEPTED, NOT_ASKED, Job
from shoal.jobs.core.parties import parties_of, statement
from shoal.jobs.core.protection import TO_ACCEPT, readable_risk, require_job_consent
from shoal.jobs.core.records import REASON_MAX, Accept, Decline, Propose
from shoal.jobs.core.site import DataCheck, Site, keep_data_check
from shoal.jobs.core.store import Store
from shoal.jobs.kinds.analysis import exact_results
from shoal.jobs.kinds.analysis.exact_results import check_order, sends_nothing
from shoal.jobs.kinds.analysis.stored_answers import answered, stored_answer
from shoal.jobs.kinds.evaluation.description import only_consents
from shoal.jobs.kinds.evaluation.owners import lineage, scoring_of
from shoal.jobs.kinds.model import exposure
from shoal.jobs.models.draft import TOKENIZER, has_equal_weights, read_draft, require_arrived
from shoal.node.common.errors import UserError
from shoal.node.common.memory import needed_bytes, require_memory
from shoal.node.membership.join import (
    MissingOptionsError,
    require_options,
    suggestion,
    train_settings,
)
from shoal.node.membership.readable_updates import NeedsConsent
from shoal.node.settings.disclosures import Disclosed
from shoal.node.settings.hub import PREFIX, base_setting
from shoal.node.settings.node_settings import PolicySettings
from shoal.node.settings.policy import limits_of, require_policy
from shoal.node.storage.genesis import Genesis
from shoal.tables.errors import TableError
from shoal.training.errors import TrainingError
from shoal.training.lora import require_base
from shoal.training.privacy.settings import EXAMPLES, NONE, SHARD_TOKENS, Privacy

# The settings that describe this machine, which a job takes from its node.
OF_MACHINE = ("device", "threads", "nice", "token_cache", "attention", "compile")
NO_DATASET = "the site has no dataset of this name"
WITHDRAWN = "the site has withdrawn its dataset"
AGAINST_POLICY = "the job is against the site's policy"
OVER_BUDGET = "the job would exceed the dataset's privacy budget"
DOES_NOT_FIT = "the site's data or machine does not fit the job"


class Unacceptable(UserError):
    """A site cannot accept a job. `shared` says so to other sites, without any detail."""

    def __init__(self, message: object, shared: str) -> None:
        super().__init__(str(message))
        self.shared = shared


def require_budget(store: Store, site: Site, proposal: Propose, job_id: str = "") -> None:
    """Refuse a job whose epsilon and that of earlier jobs exceed the dataset's budget."""
    if not sends_nothing(site, proposal) and (why := overdraft(store, site, proposal, job_id)):
        raise Unacceptable(why, OVER_BUDGET)


def _require_covered(dataset: str, budget: float, genesis: Genesis) -> None:
    """Refuse a model whose earlier training may have used the dataset beyond its budget."""
    if genesis.guarantee is None or genesis.guarantee[0] > budget + 1e-9:
        raise Unacceptable(
            f"dataset {dataset} has a privacy budget of {budget:g}, but {genesis.history_caveat}; "
            "start from a model that the budget covers, such as the original base model",
            AGAINST_POLICY,
        )


def request_of(job: Job) -> Request:
    """Return the request of an analysis."""
    try:
        return Request.from_json(job.proposal.analysis or {})
    except AnalysisError as error:
        raise UserError(f"job {job.name} is invalid: {error}") from None


def require_permitted(site: Site, proposal: Propose, genesis: Genesis | None) -> Dataset:
    """Return the dataset for a job that the site's policy allows. An analysis has no genesis."""
    if only_consents(site, proposal):
        return Dataset("")
    try:
        dataset = site.dataset(proposal.dataset)
    except UserError as error:
        raise Unacceptable(error, NO_DATASET) from None
    # Budgets count the epsilon of the proposal, but the sites add the noise of the request.
    if proposal.is_summed and proposal.epsilon != (
        proposal.analysis or proposal.evaluation or {}
    ).get("epsilon", 0):
        raise Unacceptable(
            f"job {proposal.name} is invalid: it states another epsilon than its request has",
            AGAINST_POLICY,
        )
    # The policy decides only what leaves the site (exact_results.py).
    if proposal.kind == "evaluation":
        return dataset
    if dataset.epsilon and not proposal.epsilon:
        raise Unacceptable(
            f"dataset {proposal.dataset} has a privacy budget, but this job has no differential "
            f"privacy; {'pass --set privacy.epsilon=E' if genesis else 'leave out --exact'}",
            AGAINST_POLICY,
        )
    if dataset.epsilon and genesis and genesis.origin:
        _require_covered(proposal.dataset, dataset.epsilon, genesis)
    try:
        require_policy(
            site.settings.policy, genesis.privacy if genesis else _protection(proposal), of="job"
        )
    except UserError as error:
        raise Unacceptable(error, AGAINST_POLICY) from None
    return dataset


def require_consent(
    site: Site,
    proposal: Propose,
    overlaps: Sequence[str] = (),
    option: str = TO_ACCEPT,
    *,
    job: Job | None = None,
) -> None:
    """Raise NeedsConsent if other operators would get exact results, or could read updates.

    `job` has these proposal, unless this site is about to propose them.
    """
    policy = site.settings.policy
    # An evaluation always has masks.
    is_hidden = proposal.is_hidden or proposal.kind == "evaluation" or policy.allow_readable_updates
    readable = readable_risk(site, proposal.sites, is_hidden=is_hidden)
    is_allowed = site.allows_exact or (policy.allow_exact_results and not overlaps)
    if not is_allowed and exact_results.needs_consent(site, proposal):
        raise NeedsConsent(
            "; ".join(filter(None, (exact_results.RISK, *overlaps, readable))),
            " and ".join([exact_results.TO_ACCEPT, *[option] * bool(readable)]),
            "" if overlaps or readable else exact_results.SETTING,
        )
    if not policy.allow_readable_updates:
        risks = readable, exposure.own_risk(site, proposal, job)
        require_job_consent(site, "; ".join(filter(None, risks)), option if readable else TO_ACCEPT)


def require_one_consent(site: Site, jobs: Sequence[Job], checks: Sequence[DataCheck]) -> None:
    """Raise a single NeedsConsent that names all that several jobs need consent for."""
    needed = {}
    for job, checked in zip(jobs, checks, strict=True):
        keep_data_check(site.place(job), checked)
        try:
            require_consent(site, job.proposal, checked.overlaps, job=job)
        except NeedsConsent as error:
            needed[job.name] = error
    if len(jobs) == 1 and needed:
        raise needed[jobs[0].name]
    if needed:
        names = defaultdict[str, list[str]](list)
        for name, each in needed.items():
            names[each.risk].append(name)
        risks = ". ".join(f"For {', '.join(own)}: {risk}" for risk, own in names.items())
        raise NeedsConsent(risks, max((each.option for each in needed.values()), key=len), "")


def _protection(proposal: Propose) -> Privacy:
    """Return what an analysis promises, in the terms of a model's privacy."""
    mode, delta = (EXAMPLES, DELTA) if proposal.epsilon else (NONE, 0.0)
    return Privacy(
        mode=mode, secure_aggregation=proposal.is_secure, epsilon=proposal.epsilon, delta=delta
    )


def _is_policy_stricter(site: Site, job: Job) -> bool:
    """Whether the site would no longer sign the acceptance with which a job has started."""
    policy = site.settings.policy
    if len(job.participants) < policy.min_members:
        return True
    if job.proposal.kind != "analysis":
        return False
    agreed, parties = Limits.from_json(job.participants[site.id].body.limits or {}), parties_of(job)
    now = statement(site, job.participants, job.proposer)
    pairs = {(now.get(it, it), party) for it, party in parties.items()}
    joins_parties = len(dict(pairs)) < len(pairs)
    return joins_parties or Limits.strictest([agreed, limits_of(policy)]) != agreed


def renewed(site: Site, job: Job) -> DataCheck:
    """Return how to run a job that starts or resumes, under the site's present limits."""
    if (checked := site.data_check(job)) is None:
        raise UserError(f"the files of job {job.name} are missing from {site.place(job)}")
    if not checked.dataset.source:
        return checked
    if job.proposal.dataset not in read_datasets(site.directory):
        raise Unacceptable(f"dataset {job.proposal.dataset} has been removed", WITHDRAWN)
    genesis = read_draft(job, site.place(job)) if job.proposal.draft else None
    dataset = require_permitted(site, job.proposal, genesis)
    if job.proposal.analysis and job.participants[site.id].body.is_free and not job.repeats:
        why = "this site has accepted only a stored answer, but the sites or a table have changed"
        raise Unacceptable(why, OVER_BUDGET)
    if policy_for(site.settings.policy, dataset).max_epsilon and not job.repeats:
        with site.store() as store:
            require_budget(store, site, job.proposal, job.id)
    if _is_policy_stricter(site, job):
        why = "the node's policy is stricter than it was when the job was accepted"
        raise Unacceptable(why, AGAINST_POLICY)
    # The proposer may not have checked this, or not have known of a job that started meanwhile.
    if not site.has_begun(job) and (why := exposure.refusal_to_run(site, job, job.participants)):
        raise Unacceptable(why, why)
    if dataset != checked.dataset:
        is_moved = genesis is not None and dataset.source != checked.dataset.source
        settings = {**checked.settings, **({"train.data": dataset.source} if is_moved else {})}
        keep_data_check(
            site.place(job), checked := checked._replace(dataset=dataset, settings=settings)
        )
    return checked


def is_current(site: Site, job: Job, checked: DataCheck) -> bool:
    """Whether a running job's dataset is still registered as `renewed` found it."""
    found = read_datasets(site.directory).get(job.proposal.dataset)
    return found == checked.dataset or not checked.dataset.source


def review(site: Site, job: Job) -> tuple[Dataset, Genesis | None]:
    """Check everything that needs no data. Returns the dataset, and the genesis of a model."""
    genesis = read_draft(job, site.place(job)) if job.proposal.draft else None
    is_open = not job.start and exposure.has_exact_updates(job.proposal)
    if genesis and is_open and job.proposal.has_equal_weights != has_equal_weights(genesis):
        raise UserError(f"job {job.name} is invalid: its proposal and its draft disagree")
    dataset = require_permitted(site, job.proposal, genesis)
    with site.store() as store:
        try:
            require_budget(store, site, job.proposal, job.id)
        except Unacceptable:
            # Only the table can tell whether a stored answer makes the job free.
            if not answered(store, site, job.proposal):
                raise
    return dataset, genesis


def require_open(site: Site, job: Job) -> None:
    """Refuse to decide on a job that this site can no longer take part in."""
    if job.decision(site.id) == NOT_ASKED:
        raise UserError(f"job {job.name} does not ask this site to take part")
    if job.start or job.stop:
        raise UserError(f"job {job.name} has already {'stopped' if job.stop else 'started'}")


def check_data(
    site: Site, job: Job, options: Mapping[str, object], beside: Sequence[Job] = ()
) -> DataCheck:
    """Read the site's data as the job would. `options` are the operator's [train] settings.

    `beside` are jobs that the operator is about to accept too.
    Raises MissingOptionsError if the job needs a model or code that the operator has not allowed.
    """
    if job.proposal.kind == "evaluation":
        return check_evaluation(site, job.proposal, options)
    dataset, genesis = review(site, job)
    if genesis is None:
        request_of(job)
        return check_table(site, job.proposal, dataset, job.id, beside)
    require_arrived(job, (site.place(job) / TOKENIZER / it for it in genesis.tokenizer_hashes))
    own = site.settings.train.model_dump(include={*OF_MACHINE}, exclude_unset=True)
    chosen: dict[str, Any] = {f"train.{key}": it for key, it in (own | job.proposal.train).items()}
    chosen |= {"train.data": dataset.source, "train.program": genesis.workload.needs_program}
    chosen |= {name: value for name, value in options.items() if value is not None}
    if genesis.lora and not chosen.get("train.base"):
        chosen["train.base"] = _base_for(site, genesis.lora.base, job.proposal.parent)
    require_options(genesis, chosen, of="job")
    try:
        return _check_model(site.place(job), genesis, dataset, chosen)
    except (UserError, TrainingError) as error:
        raise Unacceptable(error, DOES_NOT_FIT) from None


def check_evaluation(site: Site, proposal: Propose, options: Mapping[str, object]) -> DataCheck:
    """Like `check_data`. No data is read, because the models arrive only after the start."""
    dataset = require_permitted(site, proposal, None)
    settings = {name: value for name, value in options.items() if value is not None}
    models = scoring_of(proposal).models if dataset.source else ()
    for number, model in enumerate(models):
        if model.base:
            # A site that joined a continuation has allowed the base model for that job only.
            alike = (model, *(each for each in models if each.base == model.base))
            allowed = filter(None, (_base_for(site, each.base, each.job) for each in alike))
            base = settings.get("train.base") or next(allowed, "")
            # A site that only has to consent need not get a base model for that.
            if not base and site.id not in proposal.needed:
                hint = f"{PREFIX}{model.base}" if "/" in model.base else ""
                raise MissingOptionsError(
                    f"this job needs the model {model.base}", {"--base": hint}
                )
            settings[f"base.{number}"] = base
    return DataCheck(dataset, settings=settings)


def _base_for(site: Site, name: str, job_id: str | None) -> str:
    """Return the base model that the site has allowed for a job, its ancestors or all jobs."""
    for job in lineage(site.jobs_by_id(), job_id) if job_id else ():
        if (checked := site.data_check(job)) and (base := checked.settings.get("train.base")):
            return str(base)
    return _allowed_base(site.settings.policy.allowed_models, name)


def _allowed_base(allowed: Iterable[str], name: str) -> str:
    """Return the directory of a base model that the policy allows, or ""."""
    for each in allowed:
        if os.path.isabs(each) and Path(each).name == name.rpartition("/")[2]:
            return each
        # Any other name is that of a directory on the proposer's machine.
        if "/" in name and fnmatchcase(name, each.removeprefix(PREFIX)):
            return base_setting(Path(PREFIX + name)) or ""
    return ""


def _check_model(
    place: Path, genesis: Genesis, dataset: Dataset, chosen: dict[str, Any]
) -> DataCheck:
    parameters = genesis.schema.weights.layout.total
    require_memory(parameters)
    if genesis.lora and not chosen["train.program"]:
        require_base(genesis.lora, chosen["train.base"])
    found = suggestion(genesis, train_settings(chosen), place, with_data=True)
    memory = needed_bytes(parameters) + found.step_bytes
    return DataCheck(
        dataset, found.summary, found.size or SHARD_TOKENS, chosen | found.dotted, memory
    )


def check_table(
    site: Site, proposal: Propose, dataset: Dataset, job_id: str = "", beside: Sequence[Job] = ()
) -> DataCheck:
    """Read a site's table as an analysis would."""
    from shoal.jobs.kinds.analysis.table_check import Reading, check

    try:
        return DataCheck(
            dataset, **check(check_order(site, proposal, dataset, job_id, beside), Reading())
        )
    except TableError as error:
        raise Unacceptable(error.local, error.shared) from None


def acceptance(
    store: Store, site: Site, job: Job, checked: DataCheck, *, is_automatic: bool = False
) -> Accept:
    """Return this site's acceptance of a job; raises UserError unless the site can afford it."""
    earlier = stored_answer(store, site, job.proposal, checked.fingerprint)
    is_free = sends_nothing(site, job.proposal)
    try:
        require_budget(store, site, job.proposal, job.id)
        if is_automatic and not is_free and (why := beyond_total(store, site, job)):
            raise UserError(why)
    except UserError:
        if earlier is None:
            raise
        is_free = True
    proposal, policy = job.proposal, site.settings.policy
    is_analysis = proposal.kind == "analysis"
    return Accept(
        minimum=policy.min_members,
        size=0 if proposal.is_summed else _stated_size(site, job, checked.size),
        limits=limits_of(policy).to_json() if is_analysis else None,
        invited_by=statement(site, proposal.sites, job.proposer) if proposal.is_summed else {},
        repeats=earlier.id if earlier else None,
        repeated_sites=len(earlier.participants) if earlier else 0,
        is_free=is_free,
        is_readable=exposure.has_exact_updates(proposal) and policy.allow_readable_updates,
    )


def _stated_size(site: Site, job: Job, size: int) -> int:
    """Return the size that this site's data counts as in the length of the run.

    0 stands for the proposer's. If sizes are private, only their bit lengths are compared, as in
    the check of a sum. Otherwise a small proposer would end the run after a fraction of an epoch.
    """
    proposal = job.proposal
    if not proposal.size:
        return size
    if proposal.kind != "training" or size.bit_length() == proposal.size.bit_length():
        return 0
    is_allowed = "genesis.rough_sizes" in Disclosed(read_draft(job, site.place(job)).privacy)
    return (3 << size.bit_length()) // 4 if is_allowed else 0


def accept(site: Site, job: Job, checked: DataCheck, *, unless_decided: bool = False) -> None:
    """Agree to a job whose data has been checked. Repeating this changes nothing."""
    # One transaction, so that two jobs cannot both take the rest of a budget.
    with site.store(writes=True) as store:
        job = store.job(job.id) or job
        if job.decision(site.id) == ACCEPTED or (unless_decided and site.id in job.decisions):
            return
        require_open(site, job)
        keep_data_check(site.place(job), checked)
        require_consent(site, job.proposal, checked.overlaps, job=job)
        site.say(store, job, acceptance(store, site, job, checked, is_automatic=unless_decided))


def decline(site: Site, job: Job, refusal: Decline, *, unless_decided: bool = False) -> None:
    """Refuse a job, or withdraw from it."""
    with site.store(writes=True) as store:
        job = store.job(job.id) or job
        is_decided = site.id in job.decisions
        if not is_decided or (job.decision(site.id) == ACCEPTED and not unless_decided):
            site.say(store, job, refusal)


def accepts_automatically(policy: PolicySettings, job: Job) -> bool:
    """Whether the site's policy decides on a job without the operator."""
    is_trusted = not policy.accept_from or job.proposer in policy.accept_from
    return job.proposal.kind in policy.accept_jobs and is_trusted


def decide(site: Site, job: Job, outcome: DataCheck | Unacceptable | None = None) -> str:
    """Accept or decline a job for the operator. Returns why it was not accepted, or "".

    Args:
        outcome: That of `check_data`, if another process has already read the data.
    """
    try:
        # The proposer configures such a task, and a configuration may name files.
        if (genesis := review(site, job)[1]) and genesis.workload.runs_user_code:
            return f"it runs the task {genesis.workload.task}, so only the operator can accept it"
        # Before its consent, a site tells nothing about its table, not even that it does not fit.
        if not isinstance(outcome, DataCheck):
            require_consent(site, job.proposal, job=job)
        if isinstance(outcome, Unacceptable):
            raise outcome
        accept(site, job, outcome or check_data(site, job, {}), unless_decided=True)
    except NeedsConsent as error:
        unless = f", unless {error.setting} is set" if error.setting else ""
        return f"{error.risk}; only the operator can accept it{unless}"
    except MissingOptionsError as error:
        return missing_options_text(site, job, error)
    except Unacceptable as error:
        is_misfit = error.shared not in (NO_DATASET, AGAINST_POLICY, OVER_BUDGET)
        refusal = Decline(reason=error.shared[:REASON_MAX], is_misfit=is_misfit)
        decline(site, job, refusal, unless_decided=True)
        return str(error)
    except UserError as error:
        return str(error)
    return ""


def missing_options_text(site: Site, job: Job, error: MissingOptionsError) -> str:
    """Return the command by which the operator allows the model or the code that a job needs."""
    more = " ".join(f"{option} {value or 'PATH'}" for option, value in error.options.items())
    return f"{error}; to allow that, run: shoal job accept {site.directory} {job.name} {more}"
