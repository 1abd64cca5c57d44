"""Propose a job to the members of a mesh. All calls block, and raise UserError."""

import asyncio
import hashlib
import shutil
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from shoal.aggregation.sums.groups import MEMBERS_MIN
from shoal.analysis.accounting import DELTA
from shoal.analysis.request import Request
from shoal.jobs.core.consent import (
    acceptance,
    check_table,
    require_consent,
    require_permitted,
)
from shoal.jobs.core.datasets import require_name
from shoal.jobs.core.job import Job
from shoal.jobs.core.places import claim
from shoal.jobs.core.protection import TO_PROPOSE
from shoal.jobs.core.records import SITES_MAX, Propose
from shoal.jobs.core.site import DataCheck, Site, keep_data_check
from shoal.jobs.core.store import Store
from shoal.jobs.kinds.evaluation.owners import owners_needed
from shoal.jobs.kinds.model.exposure import refusal_to_propose
from shoal.jobs.models.draft import (
    DRAFT,
    SHARED_SETTINGS,
    TOKENIZER_BYTES_MAX,
    draft_of,
    facts_of,
    has_equal_weights,
    read_draft,
)
from shoal.jobs.network.service import JobClient, MemberSite
from shoal.node.common.atomic_files import settle, write_durably
from shoal.node.common.errors import UnreachableError, UserError
from shoal.node.common.memory import needed_bytes
from shoal.node.network.channels import own_channel
from shoal.node.settings.access import Access
from shoal.node.settings.hub import PREFIX
from shoal.node.settings.node_settings import CONFIG_NAME
from shoal.node.settings.presets import flatten
from shoal.node.settings.toml_file import read_toml
from shoal.node.storage.enclosing_node import JOBS
from shoal.node.storage.genesis import Genesis, load_document
from shoal.tables.errors import InputError

# With a stated minimum, how long the remaining sites may still answer.
WAIT_S = 30.0
WAIT_S_MAX = 1e6
STARTUP_S, NAMES_S, RETRY_S = 5.0, 20.0, 0.2


def ask_daemon[T](site: Site, call: Callable[[JobClient], Awaitable[T]]) -> T:
    """Call the site's own daemon; raises UnreachableError if it is not running."""

    async def work() -> T:
        async with own_channel(site.settings.node.listen, site.identity, time.time()) as channel:
            return await call(JobClient(channel))

    try:
        # In a thread, because a notebook already runs an event loop.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(lambda: asyncio.run(work())).result()
    except UnreachableError:
        raise UnreachableError(
            f"the node does not answer; start it with `shoal run {site.directory}`"
        ) from None


def wake_daemon(site: Site) -> bool:
    """Make the daemon notice new records. Returns whether it is running."""
    with suppress(UnreachableError):
        ask_daemon(site, JobClient.push)
        return True
    return False


@dataclass(frozen=True)
class Asking:
    """Whom a proposal asks, and how many of them must accept."""

    name: str
    dataset: str
    # The sites' names by their ids.
    sites: Mapping[str, str]
    minimum: int | None
    wait_s: float | None

    def proposal(self, least: int = 0, **facts: Any) -> Propose:
        """Return the proposal for a job with these facts that needs at least `least` sites."""
        count, least = len(self.sites), max(least, MEMBERS_MIN if facts["is_secure"] else 1)
        minimum = self.minimum or max(min(2, count), least)
        if minimum < least or minimum > count:
            why = " for secure aggregation" if facts["is_secure"] and least == MEMBERS_MIN else ""
            if "draft" in facts and least > 1 and least >= minimum:
                why = why or " for its strategy, mesh.min_members or mesh.min_updates"
            raise UserError(
                f"the job needs at least {max(least, minimum)} sites{why}, but "
                + (f"only {count} can be asked" if minimum > count else f"--min-sites is {minimum}")
            )
        wait_s = WAIT_S if self.wait_s is None and self.minimum else self.wait_s
        return Propose(
            name=self.name,
            dataset=self.dataset,
            sites=dict(self.sites),
            minimum=minimum,
            wait_s=wait_s,
            **facts,
        )


def asking(
    site: Site,
    name: str,
    dataset: str,
    sites: Sequence[str] = (),
    minimum: int | None = None,
    wait_s: float | None = None,
    *,
    reads_own: bool = True,
) -> Asking:
    """Check the frame of a proposal before any data is read. `sites` are names or id prefixes."""
    require_name(name, "job")
    if reads_own:
        site.dataset(dataset)
    require_name(dataset, "dataset")
    if not (minimum is None or minimum >= 1) or not 0 <= (wait_s or 0) <= WAIT_S_MAX:
        raise UserError(
            f"--min-sites must be positive, and --wait at most {WAIT_S_MAX:.0f} seconds"
        )
    with site.store() as store:
        _require_new(store, site, name)
    members = _members(site, sites)
    if site.identity.node_id not in {each.node_id for each in members}:
        raise UserError("this node is not a member of its mesh yet")
    named = {site.identity.node_id, *(_member_named(members, each).node_id for each in sites)}
    chosen = [each for each in members if each.node_id in named or not sites]
    asked = {each.node_id.hex(): each.name for each in chosen}
    if len(asked) > SITES_MAX:
        raise UserError(f"a job can ask at most {SITES_MAX} sites; choose them with --sites")
    return Asking(name, dataset, asked, minimum, None if wait_s is None else float(wait_s))


def members_of(site: Site) -> dict[str, str]:
    """Return the members' names by their ids."""
    return {each.node_id.hex(): each.name for each in _members(site)}


def ids_named(site: Site, names: Sequence[str]) -> set[str]:
    """Return the ids of members that are given by name or by the start of their id."""
    members = _members(site, names)
    return {_member_named(members, each).node_id.hex() for each in names}


def _members(site: Site, wanted: Sequence[str] = ()) -> Sequence[MemberSite]:
    """Return the members, after a short wait if one of `wanted` may be a name not yet heard."""
    deadline = time.monotonic() + NAMES_S
    while True:
        members = _listed(site)
        is_known = all(_matches(members, n) for n in wanted) or all(each.name for each in members)
        if is_known or time.monotonic() > deadline:
            return members
        time.sleep(RETRY_S)


def _listed(site: Site) -> Sequence[MemberSite]:
    # A script may propose a job right after it has started the node.
    deadline = time.monotonic() + STARTUP_S
    while time.monotonic() < deadline:
        with suppress(UnreachableError):
            return ask_daemon(site, JobClient.sites)
        time.sleep(RETRY_S)
    return ask_daemon(site, JobClient.sites)


def _require_new(store: Store, site: Site, name: str) -> None:
    if (found := store.named(name)) and found.name == name:
        raise UserError(f"the mesh already has a job {name}; choose another name")
    if not store.is_free(name):
        raise UserError(
            f"{site.directory / JOBS / name} holds the files of an earlier job; choose another name"
        )
    store.require_capacity(site.id)


def _matches(members: Sequence[MemberSite], text: str) -> list[MemberSite]:
    by_id = [it for it in members if len(text) >= 4 and it.node_id.hex().startswith(text.lower())]
    # A member chooses its own name, which could imitate an id.
    return by_id or [each for each in members if each.name == text]


def _member_named(members: Sequence[MemberSite], text: str) -> MemberSite:
    found = _matches(members, text)
    if len(found) != 1:
        raise UserError(
            f'"{text}" matches {"several members" if found else "no member"}; give the name of a '
            "running node, or the start of its id (see `shoal peers`)"
        )
    return found[0]


@contextmanager
def staging(site: Site) -> Iterator[Path]:
    """Yield a directory in which to prepare a job, on the same disk as the jobs."""
    (site.directory / JOBS).mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".new-", dir=site.directory / JOBS) as directory:
        yield Path(directory)


def propose_model(
    site: Site,
    ask: Asking,
    node: Path,
    checked: DataCheck,
    given: Mapping[str, Any],
    model: object,
    **further: Any,
) -> Job:
    """Propose the model of a one-node mesh that was created in `staging`.

    `given` has the settings that the user chose, by dotted name, and `model` is as in `--model`.
    `further` has fields of the proposal.
    """
    genesis, tokenizer = load_document(node / "genesis")
    if sum(map(len, tokenizer.values())) > TOKENIZER_BYTES_MAX:
        raise UserError(f"a job's tokenizer may have at most {TOKENIZER_BYTES_MAX >> 20} MiB")
    mesh = genesis.parameters
    if mesh.rounds and not (genesis.recipe.is_exact or mesh.ends or genesis.budget):
        raise UserError(
            f"with the strategy {genesis.recipe.strategy}, rounds cannot end a job; give its "
            "length in epochs or examples, or choose a strategy with exact rounds, such as fedavg"
        )
    if genesis.access != Access():
        raise UserError("[access] does not apply to a job, whose model only its sites receive")
    if further.get("alone"):
        require_alone(genesis)
    draft, size = draft_of(genesis, ask.name), genesis.initial_members[0].shard_tokens
    proposal = ask.proposal(
        max(genesis.parameters.min_members, genesis.parameters.min_updates),
        **facts_of(genesis),
        has_equal_weights=has_equal_weights(genesis),
        **_descent(site, ask, genesis) | further,
        draft=hashlib.sha256(draft).hexdigest(),
        train={key: given[f"train.{key}"] for key in SHARED_SETTINGS if f"train.{key}" in given},
        size=size if genesis.privacy else 0,
        origin=str(model)
        if isinstance(model, str | Path) and str(model).startswith(PREFIX)
        else "",
    )
    require_permitted(site, proposal, genesis)
    settings = flatten({"train": read_toml(node / CONFIG_NAME)["train"]})
    for each in (CONFIG_NAME, "identity.key", "genesis/genesis.json"):
        (node / each).unlink()
    write_durably(node / DRAFT, draft)
    memory = checked.memory_bytes or needed_bytes(genesis.schema.weights.layout.total)
    return publish(
        site, proposal, node, checked._replace(size=size, settings=settings, memory_bytes=memory)
    )


def require_alone(genesis: Genesis) -> None:
    """Refuse a job whose recipe a site cannot follow by itself."""
    mesh = genesis.parameters
    if genesis.budget:
        raise UserError(
            "--alone does not apply to differential privacy, whose recipe is for a mesh"
        )
    if genesis.workload.runs_user_code:
        raise UserError("--alone does not apply to a custom task")
    if not (mesh.ends or (mesh.rounds and genesis.recipe.is_exact)):
        raise UserError("--alone needs a job with an end; pass --epochs or --rounds")


def _descent(site: Site, ask: Asking, genesis: Genesis) -> dict[str, Any]:
    """Return the job whose model a new one continues, and the sites that must consent to that."""
    jobs = site.jobs_by_id() if genesis.origin else {}
    found = (
        job
        for each in genesis.origin
        for job in jobs.values()
        if (job.proposal.name, job.proposal.dataset) == (each.job, each.dataset)
        and job.participants
    )
    # Two jobs may have one name, and this site has trained only one of them.
    if (parent := min(found, key=lambda it: site.id not in it.participants, default=None)) is None:
        return {}
    owners = owners_needed(jobs, [parent.id], ask.sites)
    needed = owners and owners & members_of(site).keys()
    if absent := needed - ask.sites.keys():
        names = ", ".join(sorted(members_of(site)[each] or each[:8] for each in absent))
        raise UserError(
            f"the model of job {parent.name} would reach further sites, which needs the consent of "
            f"{names}. Ask them too, or first run `shoal job evaluate` at the new sites, to which "
            "they can consent without training"
        )
    return {"parent": parent.id, "needed": sorted(needed)}


def propose_again(site: Site, ask: Asking, job: Job, draft: bytes, checked: DataCheck) -> Job:
    """Propose the model of an earlier job, from the same initial weights, with a new draft."""
    place = site.place(job)
    genesis = read_draft(job, place)
    frame = {"name", "dataset", "sites", "minimum", "wait_s", "needed", "has_equal_weights"}
    proposal = ask.proposal(
        max(genesis.parameters.min_members, genesis.parameters.min_updates),
        has_equal_weights=has_equal_weights(genesis),
        **job.proposal.model_dump(exclude=frame) | {"draft": hashlib.sha256(draft).hexdigest()},
    )
    require_permitted(site, proposal, genesis)
    with staging(site) as directory:
        shutil.copytree(place / "genesis", directory / "job/genesis")
        (directory / "job/genesis/genesis.json").unlink()
        write_durably(directory / "job" / DRAFT, draft)
        return publish(site, proposal, directory / "job", checked)


def cost_of(epsilon: float) -> dict[str, Any]:
    """Return the fields of a proposal for an analysis or an evaluation with this epsilon."""
    return {"epsilon": epsilon, "delta": DELTA if epsilon else 0.0}


def propose_analysis(site: Site, ask: Asking, request: Request, *, is_secure: bool) -> Job:
    """Propose an analysis of a table, after checking this site's own."""
    from shoal.analysis.private.reading import with_header

    try:
        request = with_header(request, site.dataset(ask.dataset).source)
    except InputError as error:
        raise UserError(getattr(error, "local", str(error))) from None
    proposal = ask.proposal(
        kind="analysis", is_secure=is_secure, analysis=request.to_json(), **cost_of(request.epsilon)
    )
    checked = check_table(site, proposal, require_permitted(site, proposal, None))
    with staging(site) as directory:
        return publish(site, proposal, directory / "job", checked)


def publish(site: Site, proposal: Propose, files: Path, checked: DataCheck) -> Job:
    """Store a proposal with its files and this site's acceptance, all or nothing."""
    if why := refusal_to_propose(site, proposal):
        raise UserError(f"job {proposal.name} was not proposed: {why}")
    # Whoever asks for exact results agrees to them.
    require_consent(replace(site, allows_exact=True), proposal, option=TO_PROPOSE)
    keep_data_check(files, checked)
    with site.store(writes=True) as store:
        _require_new(store, site, proposal.name)
        job = Job(proposal.name, [site.say(store, None, proposal)])
        site.say(store, job, acceptance(store, site, job, checked))
        claim(files, job.id)
        settle(files, site.place(job))
    wake_daemon(site)
    return site.job(job.id)
