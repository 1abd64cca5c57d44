"""`shoal.Jobs`: the datasets and jobs of a node, as the commands and programs use them."""

import time
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, Literal

from shoal.analysis.accounting import DEFAULT_EPSILON
from shoal.jobs import dataset_log
from shoal.jobs.core import budgets, consent, protection
from shoal.jobs.core.activity import Condition
from shoal.jobs.core.datasets import add_dataset, new_dataset, read_datasets, remove_dataset
from shoal.jobs.core.description import described, listing
from shoal.jobs.core.job import Job
from shoal.jobs.core.places import clear_out
from shoal.jobs.core.propose import (
    Asking,
    asking,
    ids_named,
    members_of,
    propose_analysis,
    propose_model,
    staging,
    wake_daemon,
)
from shoal.jobs.core.records import REASON_MAX, Allow, Decline, Start, Stop
from shoal.jobs.core.site import DataCheck, Site, keep_data_check
from shoal.jobs.core.standing import FRESH_S, Standing
from shoal.jobs.core.state import FAULTS
from shoal.jobs.kinds.analysis import analyses
from shoal.jobs.kinds.analysis.exact_results import chosen_epsilon
from shoal.jobs.kinds.evaluation.proposing import models_named, propose_evaluation, scoring_with
from shoal.jobs.kinds.model import exposure
from shoal.jobs.kinds.model.continuing import (
    continued,
    is_following_up,
    parent_named,
    plain,
    program_options,
)
from shoal.jobs.models.draft import DRAFT
from shoal.jobs.sums.runner import keep_certificate
from shoal.jobs.view import has_ended
from shoal.node.common.errors import UserError
from shoal.node.common.grpc_environment import configure_grpc
from shoal.node.membership.join import MissingOptionsError
from shoal.node.settings.hub import base_setting
from shoal.training.tasks.registry import TASKS

if TYPE_CHECKING:
    from shoal.analysis.result import Result
    from shoal.node.creation.request import MeshRequest
    from shoal.node.creation.user_weights import Model
else:
    # An alias is evaluated on demand, so `inspect.signature` works and imports nothing.
    type Result = resolve_name("shoal.analysis.result:Result")
    type MeshRequest = resolve_name("shoal.node.creation.request:MeshRequest")
    type Model = resolve_name("shoal.node.creation.user_weights:Model")

POLL_S, ENDS_S = 0.1, 30.0
Facts = dict[str, Any]
Names = Sequence[str]
Listing = list[Facts]


def _warn(message: str) -> None:
    warnings.warn(message, stacklevel=4)


class Jobs:
    """The datasets and jobs of one node. Each method does what the command of that name does.

    A job is given by its name, and returned as the dictionary that `--json` prints. Methods raise
    `shoal.UserError` with a message that says what to do.

    Args:
        directory: The node directory.
        notify: Receives notes for the user. The default issues them as warnings.
        allow_readable_updates: Agree to jobs without secure aggregation, in which other operators
            can read this site's updates, and to jobs that reveal them together with earlier ones.
            The default is the node's [policy] setting of this name.
        allow_exact_results: Agree to analyses and evaluations without differential privacy, also
            if they overlap with earlier ones.
    """

    def __init__(
        self,
        directory: str | Path,
        notify: Callable[[str], None] = _warn,
        *,
        allow_readable_updates: bool = False,
        allow_exact_results: bool = False,
    ) -> None:
        configure_grpc()
        site = Site.load(Path(directory)).agreeing(allow_readable_updates)
        self.site = replace(site, allows_exact=allow_exact_results)
        self._notify = notify

    def add_dataset(
        self,
        name: str,
        source: str | Path,
        *,
        record: str | None = None,
        mapping: str | Path = "",
        epsilon: float | None = None,
        command: Names = (),
    ) -> None:
        """Register a dataset, with its unit of privacy, its total budget and its program.

        An earlier limit of this name or of these files stays unless you pass another one.
        `record=""` and `epsilon=0` remove it.
        """
        dataset = new_dataset(
            str(source),
            record=record or "",
            mapping=str(mapping),
            epsilon=epsilon or 0,
            command=command,
        )
        drops = {"drops_epsilon": epsilon == 0, "drops_record": record == ""}
        for note in add_dataset(self.site.directory, name, dataset, **drops):
            self._notify(note)

    def remove_dataset(self, name: str) -> None:
        """Stop all jobs from reading a dataset. Its limits and its spent budget remain."""
        remove_dataset(self.site.directory, name)

    def datasets(self) -> Listing:
        """Return the registered datasets, with the epsilon that jobs have spent or reserved.

        `spent` is the sum that a budget limits, and `total` the epsilon that holds for all jobs.
        """
        site = self.site
        datasets = read_datasets(site.directory)
        with site.store() as store:
            jobs = {name: budgets.jobs_on(store, site, name) for name in datasets}
        return [
            {
                "name": name,
                **dataset._asdict(),
                "spent": budgets.spent_on(site, jobs[name]),
                "unit": dataset.unit,
                "total": budgets.total_of(site, jobs[name]),
            }
            for name, dataset in datasets.items()
        ]

    def dataset_log(self, name: str = "") -> Listing:
        """Return what jobs have disclosed of all datasets, or of one under any of its names."""
        return dataset_log.entries(self.site, name)

    def forget_disclosure(self, job: str) -> Facts:
        """Stop comparing new analyses with a job's sums, and return its entry in the log.

        A member that has those sums can then subtract them from later ones, and so learn the values
        of single people. This cannot be undone.
        """
        return dataset_log.forget(self.site, job)

    def list(self) -> Listing:
        """Return the jobs, oldest first."""
        jobs = listing(Standing(self.site))
        self._note_stopped_daemon(*jobs)
        return jobs

    def _note_stopped_daemon(self, *jobs: Facts) -> None:
        awaited = {(it["node_id"], it["condition"]) for job in jobs for it in job["waiting_for"]}
        if (self.site.id, Condition.OFFLINE) in awaited:
            self._notify(
                f"the node is not running; start it with `shoal run {self.site.directory}`"
            )

    def show(self, job: str) -> Facts:
        """Return a job with its description and its signed records."""
        return described(Standing(self.site), self.site.job(job))

    def directory(self, job: str) -> Path:
        """Return a job's directory, which works wherever a node directory does."""
        return self.site.place(self.site.job(job))

    def asking(
        self, job: str, dataset: str, sites: Names, min_sites: int | None, wait: float | None
    ) -> Asking:
        """Choose the sites that a proposal asks."""
        return asking(self.site, job, dataset, sites, min_sites, wait)

    def propose(
        self,
        job: str,
        *,
        dataset: str,
        sites: Names = (),
        min_sites: int | None = None,
        wait: float | None = None,
        secure_aggregation: bool | None = None,
        from_job: str | None = None,
        labels_from: str | None = None,
        alone: bool = False,
        **options: Any,
    ) -> Facts:
        """Propose a model that Shoal trains, with secure aggregation if it asks three sites.

        `options` are those of `shoal init`, such as `model="hub:NAME"`, `lora=True` and
        `epochs=2`. Pass those of `--set` as a dictionary, `settings={"mesh.learning_rate": 1e-3}`.
        `from_job` is `--from`.
        """
        ask = self.asking(job, dataset, sites, min_sites, wait)
        from shoal.node.creation.request import request_with

        request = request_with(Path(), **options)
        earlier = {"from_job": from_job, "labels_from": labels_from}
        return self.propose_request(ask, request, secure_aggregation, alone=alone, **earlier)

    def propose_request(
        self,
        ask: Asking,
        request: MeshRequest,
        secure_aggregation: bool | None = None,
        *,
        from_job: str | None = None,
        labels_from: str | None = None,
        alone: bool = False,
    ) -> Facts:
        """Like `propose`, with the options in a request."""
        from shoal.node.creation.create import create_mesh
        from shoal.node.creation.summary import summary_facts

        stated = protection.stated_choice(request, secure_aggregation)
        parent = parent_named(self.site, from_job) if from_job else None
        further = {"alone": alone, **(parent.proposal if parent else {})}
        with (
            self._protecting(ask, stated, request.strategy) as (site, is_secure),
            staging(site) as directory,
        ):
            request = continued(site, request, ask.dataset, parent, labels_from)
            own = self.own_request(ask, replace(request, directory=directory), is_secure)
            created = create_mesh(own)
            facts = summary_facts(created)
            checked = DataCheck(
                self.site.dataset(ask.dataset), facts["data"], memory_bytes=facts["memory_bytes"]
            )
            given = {**request.preset.settings, **request.flags}
            return self._facts(
                propose_model(
                    site, ask, directory / "node0", checked, given, request.model, **further
                ),
                True,
            )

    @contextmanager
    def _protecting(
        self, ask: Asking, stated: bool | None, recipe: Mapping[str, Any], has_noise: bool = False
    ) -> Iterator[tuple[Site, bool]]:
        """Yield the proposing site, and whether its job is secure, before any data is read."""
        is_secure, why = protection.choice(len(ask.sites), stated, recipe)
        # Whoever turns it off agrees to that.
        site = self.site.agreeing(stated is False)
        risk = protection.readable_risk(site, ask.sites, is_hidden=is_secure or has_noise)
        risk = f"{risk} ({why})" if why and risk else risk
        protection.require_job_consent(site, risk, protection.TO_PROPOSE)
        if why and len(ask.sites) > 1 and not has_noise:
            self._notify(f"{why}, so the sites see each other's own updates or sums")
        with protection.naming_the_default(is_secure and stated is None):
            yield site, is_secure

    def own_request(
        self, ask: Asking, request: MeshRequest, secure_aggregation: bool | None = None
    ) -> MeshRequest:
        """Return the request for a mesh in which this site alone trains on the job's dataset."""
        site, dataset = self.site, self.site.dataset(ask.dataset)
        if own := sorted(it for it in request.node_flags if not it.startswith("train.")):
            raise UserError(f"--set {own[0]}: each site sets this in its own node.toml")
        if unused := sorted(it for it in request.preset.settings if not it.startswith("train.")):
            self._notify(f"each site uses its own {unused[0]} instead of the preset's")
        machine = site.settings.train.model_dump(include={*consent.OF_MACHINE}, exclude_unset=True)
        policy = budgets.policy_for(site.settings.policy, dataset).model_dump(exclude_defaults=True)
        flags = {f"train.{name}": each for name, each in machine.items()}
        flags |= {f"policy.{name}": each for name, each in policy.items()}
        request = replace(request, nodes=1, data=dataset.source, flags={**flags, **request.flags})
        stated = protection.stated_choice(request, secure_aggregation)
        is_secure, _ = protection.choice(len(ask.sites), stated, request.strategy)
        return protection.with_protection(request, is_secure=is_secure)

    def propose_program(
        self,
        job: str,
        model: Model | None = None,
        *,
        dataset: str,
        sites: Names = (),
        min_sites: int | None = None,
        wait: float | None = None,
        secure_aggregation: bool | None = None,
        from_job: str | None = None,
        alone: bool = False,
        hyperparameters: Mapping[str, bool | int | float | str] | None = None,
        **options: Any,
    ) -> Facts:
        """Propose a model that each site trains in its own training loop.

        `model` and `options` are those of `shoal.create_mesh`. `secure_aggregation` is the default
        if three or more sites are asked. `examples` is for all of them, and needs it turned off.
        `from_job` continues a job's model instead, by default with its settings. The programs read
        `hyperparameters` as `mesh.hyperparameters`.
        """
        ask = self.asking(job, dataset, sites, min_sites, wait)
        from shoal.node.creation.api import create_mesh

        if own := sorted(options.keys() & {"nodes", "host", "port"}):
            raise UserError(f"{own[0]} does not apply to a job, which runs on the mesh's nodes")
        further: dict[str, Any] = {"alone": alone, "hyperparameters": plain(hyperparameters or {})}
        if from_job and model is None:
            parent = parent_named(self.site, from_job)
            model, options = parent.checkpoint, program_options(parent, options)
            inherited = parent.job.proposal.hyperparameters | further["hyperparameters"]
            further |= {**parent.proposal, "hyperparameters": inherited}
        elif from_job or model is None:
            raise UserError("pass either a model or from_job")
        if options.get("examples"):
            options["examples"] = -(-options["examples"] // len(ask.sites))
        with (
            self._protecting(ask, secure_aggregation, options) as (site, is_secure),
            staging(site) as directory,
        ):
            try:
                (node,) = create_mesh(directory, model, secure_aggregation=is_secure, **options)
            except ValueError as error:
                raise UserError(str(error)) from None
            checked = DataCheck(self.site.dataset(dataset))
            return self._facts(propose_model(site, ask, node, checked, {}, model, **further), True)

    def propose_evaluation(
        self,
        job: str,
        models: Names,
        *,
        dataset: str,
        sites: Names = (),
        by_site: bool = False,
        alone: bool = False,
        min_sites: int | None = None,
        wait: float | None = None,
        epsilon: float | None = None,
        exact: bool = False,
    ) -> Facts:
        """Run `shoal job evaluate`. The job's `outcome` will have `own` and `evaluation`."""
        named = models_named(
            self.site, [models] if isinstance(models, str) else models, alone=alone
        )
        ask = asking(self.site, job, dataset, sites, min_sites, wait, reads_own=False)
        return self._ask_to_score(
            ask, sites, epsilon, exact, models=named, by_site=by_site, alone=alone
        )

    def propose_labels(
        self,
        job: str,
        *,
        dataset: str,
        sites: Names = (),
        task: str = "text-classification",
        min_sites: int | None = None,
        wait: float | None = None,
        epsilon: float | None = None,
        exact: bool = False,
    ) -> Facts:
        """Run `shoal job labels`. The labels will be in the job's `outcome["evaluation"]`."""
        if task not in TASKS:
            raise UserError(f"--task {task} is not a built-in task; use one of {', '.join(TASKS)}")
        ask = asking(self.site, job, dataset, sites, min_sites, wait, reads_own=False)
        return self._ask_to_score(ask, sites, epsilon, exact, models=(), task=task)

    def _ask_to_score(
        self, ask: Asking, sites: Names, epsilon: float | None, exact: bool, **fields: Any
    ) -> Facts:
        request = scoring_with(ask, ids_named(self.site, sites) if sites else ask.sites, **fields)
        choose = partial(chosen_epsilon, self.site, epsilon=epsilon, exact=exact)
        return self._facts(
            propose_evaluation(self.site, ask, request, members_of(self.site), choose), True
        )

    def propose_analysis(
        self,
        kind: str,
        *,
        dataset: str,
        job: str | None = None,
        sites: Names = (),
        min_sites: int | None = None,
        wait: float | None = None,
        secure_aggregation: bool | None = None,
        epsilon: float | None = None,
        exact: bool = False,
        **options: Any,
    ) -> Facts:
        """Propose an analysis without waiting for it. `options` are those of its command.

        Between operators it is differentially private, with an epsilon of 2 by default. With
        `exact`, it has no noise, and each site must consent.
        """
        request = analyses.request_with(kind, **options)
        ask = self.asking(
            job or analyses.new_name(self.site, kind), dataset, sites, min_sites, wait
        )
        if not (exact or epsilon) and budgets.budget_of(self.site, dataset):
            epsilon = DEFAULT_EPSILON
        if epsilon := chosen_epsilon(self.site, ask.sites, epsilon, exact=exact):
            request = analyses.request_with(kind, epsilon=epsilon, **options)
        with self._protecting(ask, secure_aggregation, {}, bool(epsilon)) as (site, is_secure):
            proposed = propose_analysis(site, ask, request, is_secure=is_secure)
        with self.site.store() as store:
            if epsilon and (why := budgets.beyond_total(store, self.site, proposed)):
                self._notify(f"{why}; the other sites probably wait for theirs")
        if checked := self.site.data_check(proposed):
            # A private analysis does not fail on unusable cells, so only this notice shows them.
            problems = checked.summary[1:] if epsilon else ()
            for note in (*checked.overlaps, *problems):
                self._notify(f"at this site, {note}")
        return self._facts(proposed)

    def result(self, job: str, *, report: str | Path | None = None) -> Result:
        """Wait for an analysis. The result's `frames()` are its tables as pandas data frames."""
        self.wait(job)
        done = analyses.finished(self.site, self.site.job(job))
        for note in done.notes:
            self._notify(note)
        if report:
            done.write_report(Path(report))
        return done.result

    def stats(self, *, report: str | Path | None = None, **options: Any) -> Result:
        """Run `shoal stats` with these options, such as `dataset="patients", by="sex"`."""
        return self.result(self.propose_analysis("stats", **options)["name"], report=report)

    def fit(self, formula: str, *, report: str | Path | None = None, **options: Any) -> Result:
        """Run `shoal fit` with these options, such as `dataset="patients", family="binomial"`."""
        proposed = self.propose_analysis("fit", formula=formula, **options)
        return self.result(proposed["name"], report=report)

    def survival(self, formula: str, *, report: str | Path | None = None, **options: Any) -> Result:
        """Run `shoal survival` with these options."""
        proposed = self.propose_analysis("survival", formula=formula, **options)
        return self.result(proposed["name"], report=report)

    def check(self, job: str, **options: Any) -> Facts:
        """Test whether this site may run a job and its data fits. Nothing is sent.

        `options` are those of `accept`.
        """
        found = self.site.job(job)
        consent.require_open(self.site, found)
        checked = self._check_data(found, **options)
        if found.decision(self.site.id) != "accepted":
            keep_data_check(self.site.place(found), checked)
        return self._facts(found, True) | {"data": [*checked.summary, *checked.overlaps]}

    def accept(
        self,
        job: str,
        *further: str,
        base: str | Path | None = None,
        task: str | None = None,
        strategy: str | None = None,
        settings: Mapping[str, object] | None = None,
    ) -> Facts:
        """Check the data, and agree to a job, and to `further` ones with the same consent.

        `base`, `task` and `strategy` allow the base model or the installed code that the job needs.
        `settings` has this site's own [train] settings, such as `{"train.device": "cuda:1"}`.
        """
        named = [*map(self.site.job, dict.fromkeys((job, *further)))]
        undecided = [each for each in named if each.decision(self.site.id) != "accepted"]
        for each in undecided:
            consent.require_open(self.site, each)
            consent.review(self.site, each)
            # What an analysis must consent to depends on its table.
            if not each.proposal.analysis:
                consent.require_consent(self.site, each.proposal, job=each)
        checks = [
            self._check_data(each, base, task, strategy, settings, beside=undecided[:at])
            for at, each in enumerate(undecided)
        ]
        consent.require_one_consent(self.site, undecided, checks)
        for each, checked in zip(undecided, checks, strict=True):
            consent.accept(self.site, each, checked)
        stored = [(it.name, found) for it in named if (found := self.site.data_check(it))]
        notes = [*dict.fromkeys(note for _, each in stored for note in each.summary)]
        notes += (f"job {name}: {note}" for name, each in stored for note in each.overlaps)
        return self._changed(named[0]) | {"data": notes}

    def _check_data(
        self,
        job: Job,
        base: str | Path | None = None,
        task: str | None = None,
        strategy: str | None = None,
        settings: Mapping[str, object] | None = None,
        beside: Sequence[Job] = (),
    ) -> DataCheck:
        settings = settings or {}
        if other := sorted(n for n in settings if not n.startswith("train.") or n == "train.data"):
            raise UserError(f"--set {other[0]}: a job takes this from the node or from its dataset")
        options = {"train.base": base_setting(Path(base) if base else None), "train.task": task}
        try:
            return consent.check_data(
                self.site, job, {**options, "train.strategy": strategy, **settings}, beside
            )
        except MissingOptionsError as error:
            text = consent.missing_options_text(self.site, job, error)
            raise MissingOptionsError(text, error.options) from None

    def decline(self, job: str, reason: str = "") -> Facts:
        """Refuse a job, or withdraw from one. The other members can read `reason`."""
        found = self.site.job(job)
        if self.site.id in found.ends:
            raise UserError(f"job {found.name} has already ended at this site")
        consent.decline(self.site, found, Decline(reason=reason[:REASON_MAX]))
        return self._changed(found)

    def allow(self, job: str, *, for_site: str | None = None) -> Facts:
        """Consent to jobs that reveal this site's updates by their difference from this one.

        That covers all of its jobs so far on the job's dataset, and cannot be undone. `for_site`
        names a site that has left the mesh, for which all other sites must consent.
        """
        found = self.site.job(job)
        member = found.participant_named(for_site) if for_site else self.site.id
        if found.proposal.is_summed:
            raise UserError(f"job {found.name} trains no model, so it has no updates")
        if member != self.site.id and member in members_of(self.site):
            raise UserError(
                f"{found.site_name(member)} is a member of the mesh, so only its operator can "
                "consent; if it is gone for good, remove it with `shoal expel`"
            )
        with self.site.store(writes=True) as store:
            self.site.say(store, found, Allow(site=member))
        return self._changed(found)

    def start(self, job: str) -> Facts:
        """As the proposer, start a job now with the sites that have accepted."""
        found = self.site.job(job)
        with self.site.store(writes=True) as store:
            found = store.job(found.id) or found
            consent.require_open(self.site, found)
            if not (ready := found.ready(())):
                raise UserError(f"too few sites have accepted job {found.name}")
            if why := exposure.refusal_to_run(self.site, found, [each.author for each in ready]):
                raise UserError(f"job {found.name} cannot start yet: {why}")
            self.site.say(store, found, Start(accepted=[each.id for each in ready]))
        return self._changed(found)

    def stop(self, job: str, reason: str = "") -> Facts:
        """End a job: at all sites if this node proposed it, and otherwise only here."""
        found = self.site.job(job)
        if has_ended(facts := self._facts(found)):
            return facts
        if found.proposer != self.site.id:
            return self.decline(job, reason)
        with self.site.store(writes=True) as store:
            self.site.say(store, found, Stop(reason=reason[:REASON_MAX]))
        return self._changed(found)

    def wait(
        self,
        job: str,
        *,
        until: Literal["running", "finished"] = "finished",
        timeout: float | None = None,
        progress: Callable[[Facts], None] = lambda facts: None,
    ) -> Facts:
        """Wait until a job has finished, or until this site runs it.

        This includes the comparisons of `alone` and `from_job`, unless another site holds them up.
        Raises UserError if it ends otherwise. `progress` receives the job while it has not.
        """
        deadline = time.monotonic() + (float("inf") if timeout is None else timeout)
        found, standing, told = self.site.job(job), Standing(self.site), None
        while (facts := self._facts(found, standing=standing))["state"] != "finished":
            state = ": ".join(filter(None, (facts["state"], facts["detail"])))
            if has_ended(facts):
                raise UserError(f"job {found.name} has {state}", 1)
            # The caller may be the program that the job waits for.
            if until == "running" and (facts["state"] == until or standing.has_process(found)):
                break
            if time.monotonic() > deadline:
                raise UserError(f"after {timeout:g} s, job {found.name} is still {state}", 1)
            if facts["state"] == "waiting" and facts["waiting_for"] != told:
                self._notify(f"job {found.name} is {state}")
                told = facts["waiting_for"]
            elif told is None:
                self._note_stopped_daemon(facts)
                told = ()
            progress(facts)
            time.sleep(POLL_S)
        if until == "finished" and (found.proposal.alone or found.proposal.parent_height):
            while time.monotonic() < deadline and is_following_up(
                standing, self.site.job(found.id)
            ):
                progress(facts | {"detail": "comparing the model"})
                time.sleep(FRESH_S)
            return self._facts(found)
        if until == "finished" and found.proposal.evaluation:
            self._await_signatures(found)
        return facts

    def _await_signatures(self, job: Job) -> None:
        deadline = time.monotonic() + analyses.SIGNATURES_S
        while not (job := self.site.job(job.id)).is_over(()) and time.monotonic() < deadline:
            time.sleep(POLL_S)
        keep_certificate(job, self.site.place(job), unless_kept=True)

    def remove(self, job: str, *, force: bool = False) -> Facts:
        """Delete the files of a job that has ended. Its records and spent budget remain.

        With `force`, do so even if another site still needs them to get the result.
        """
        found = self.site.job(job)
        is_running = self.site.id in found.participants and self.site.id not in found.ends
        if is_running or not has_ended(self._facts(found)):
            raise UserError(f"job {found.name} has not ended; stop it first, with `shoal job stop`")
        if not force and (late := self._late_sites(found)):
            raise UserError(
                f"{found.site_names(late)} has not finished job {found.name}, and needs these "
                "files to get the result; wait for it, or remove them anyway with --force"
            )
        # The draft is small, and `show` needs it.
        clear_out(self.site.place(found), keeping=DRAFT)
        return self._facts(found)

    def _late_sites(self, job: Job) -> Names:
        """Return the sites that are still in a job which has finished here."""
        standing, deadline = Standing(self.site), time.monotonic() + ENDS_S
        while job.has_finished(self.site.id):
            with self.site.store() as store:
                job = store.job(job.id) or job
                if store.is_closed(job):
                    break
            late = [each for each in job.participants if job.is_active_at(each, ())]
            reports = standing.reports(job) if late else None
            # Sites that are online end a job within seconds of each other.
            is_coming = reports is not None and any(
                each not in reports or reports[each].condition not in FAULTS for each in late
            )
            if not is_coming or time.monotonic() > deadline:
                return late
            time.sleep(POLL_S)
        return ()

    def _facts(
        self, job: Job, with_description: bool = False, standing: Standing | None = None
    ) -> Facts:
        standing = standing or Standing(self.site)
        with self.site.store() as store:
            job, noted = store.job(job.id) or job, store.progress(job)
        return described(standing, job) if with_description else standing.facts(job, noted)

    def _changed(self, job: Job) -> Facts:
        if not wake_daemon(self.site):
            self._notify("the node is not running, so the other sites learn of this when it starts")
        return self._facts(job)
