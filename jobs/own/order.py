"""What to adapt to which data. All calls block, and raise UserError."""

from dataclasses import dataclass, replace
from pathlib import Path

from shoal.analysis.result_file import is_result
from shoal.jobs.core.datasets import read_datasets
from shoal.jobs.core.identifiers import source_to_train
from shoal.jobs.core.job import Job
from shoal.jobs.core.site import Site
from shoal.jobs.models.lineage import base_for
from shoal.node.common.errors import UserError
from shoal.node.membership.identifier_choice import choice_of, with_choice
from shoal.node.settings.hub import base_setting
from shoal.node.settings.node_settings import CONFIG_NAME, Settings, load_settings
from shoal.node.storage.base_model import adapters_of, own_base, own_settings
from shoal.node.storage.enclosing_node import GENESIS
from shoal.node.storage.own_versions import entry_of, home_of
from shoal.node.verify.agreement import CERTIFICATE, agreement_in, verify_result
from shoal.tables.source import REPLACE


@dataclass(frozen=True, kw_only=True)
class Order:
    """A shared model, a site's data, and the directory for the result."""

    model: Path
    entry: Path
    source: str
    # What a reader is told that the data is.
    dataset: str
    # The site and the model's job, unless this is a follower or a mesh without jobs.
    site: Site | None = None
    job: Job | None = None
    # The node or the job's directory in which the site has trained the model, if it still exists.
    run: Path | None = None
    base: str = ""
    alone: bool = False

    @property
    def took_part(self) -> bool:
        """Whether the site is one of those of the model's job."""
        return bool(self.site and self.job and self.site.id in self.job.participants)

    def settings(self) -> Settings:
        """Return those of the run, or else those of the site."""
        if self.run:
            return load_settings(self.run)
        return self.site.settings if self.site else load_settings(None)


def of_job(site: Site, job: Job, model: Path, dataset: str = "") -> Order:
    """Return the order for a job's model on a registered dataset, by default that of the job."""
    name, place = dataset or job.proposal.dataset, site.place(job)
    source, checked = site.dataset(name).source, site.data_check(job)
    if not is_result(model):
        is_as_checked = checked is not None and name == job.proposal.dataset
        source = source_to_train(checked, site.dataset(name)) if is_as_checked else _guarded(source)
    run = place if (place / CONFIG_NAME).exists() else None
    order = Order(
        model=model, entry=entry_of(model), source=source, dataset=name, site=site, job=job
    )
    return replace(order, run=run, alone=job.proposal.alone and run is not None)


def order_for(model: Path, *, dataset: str = "", data: str = "", base: Path | None = None) -> Order:
    """Return the order for any model of a node or a follower, on a dataset or on `data`."""
    if dataset and data:
        raise UserError("use either --dataset or --data, not both")
    home = home_of(model)
    site = (
        Site.load(home)
        if (home / "identity.key").is_file() and (home / GENESIS).is_file()
        else None
    )
    job = site.jobs_by_id().get(_job_id(model, site)) if site else None
    if site and job and not data:
        if not dataset and job.proposal.dataset not in read_datasets(site.directory):
            raise UserError(
                f"this site has no dataset {job.proposal.dataset}; name its data with --dataset "
                "NAME or --data FILE"
            )
        order = of_job(site, job, model, dataset)
    else:
        order = _of_data(
            model, site, job, site.dataset(dataset).source if site and dataset else data
        )
        order = replace(order, dataset=dataset or order.dataset)
    if is_result(model) or not (lora := adapters_of(model)):
        return order
    named = own_base(model, base) or (base_for(site, lora.base, job.id) if site and job else "")
    return replace(order, base=base_setting(Path(named)) if named else "")


def _of_data(model: Path, site: Site | None, job: Job | None, data: str) -> Order:
    settings = own_settings(model)
    is_run = settings is not None and (settings.node.directory / GENESIS).is_file()
    run = settings.node.directory if settings and is_run else None
    if data:
        source = data if is_result(model) else _guarded(data)
    elif settings and run:
        source = data = settings.train.data
    else:
        raise UserError("name this site's data with --data FILE")
    entry = entry_of(model)
    return Order(model=model, entry=entry, source=source, dataset=data, site=site, job=job, run=run)


def _guarded(source: str) -> str:
    """Nobody has been asked about the identifiers in this data, so they are not trained on."""
    if choice_of(source) or source.startswith("builtin"):
        return source
    return with_choice(source, REPLACE)


def _job_id(model: Path, site: Site) -> str:
    """Return the id of the job that has made a model, or "" if it is a mesh's own."""
    if not is_result(model):
        agreement = agreement_in((model / "genesis.json").read_bytes())
    elif (model / CERTIFICATE).exists():
        agreement = verify_result(model)[0]
    else:
        return site.job(model.name).id
    return str(agreement.proposal["id"]) if agreement else ""
