"""Releases as plain facts, for `--json`, the Python API and the dashboard, and as text."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from shoal.analysis.scoring.result import Evaluation
from shoal.analysis.scoring.text import regression_lines
from shoal.jobs.core.site import Site
from shoal.jobs.kinds.evaluation.follow_ups import follow_ups, proposed_for
from shoal.jobs.models.lineage import JobsById
from shoal.jobs.releases.copies import place_of, releases_in
from shoal.jobs.releases.release import OPEN, Release
from shoal.node.common.errors import one_line
from shoal.node.verify.release import (
    Step,
    electorates,
    evaluations_in,
    for_followers,
    shortfall,
    step_facts,
)

Facts = dict[str, Any]


def list_releases(site: Site) -> list[Facts]:
    """Return every release that a site knows, by name, as `release_facts` does. Blocks."""
    with site.store() as store:
        releases = releases_in(store, site).values()
    return [release_facts(site, each) for each in releases if each.history or each.proposals]


def release_facts(site: Site, release: Release) -> Facts:
    """Return a release with its history, oldest first, and the proposals since its last step.

    `version` is None until a step has taken effect, and `is_yours` says whether this site trained
    that version. Text in it comes from other members.
    """
    history, place = release.history, place_of(site, release.name)
    awaiting, offered = release.awaiting(), for_followers(history)

    evaluations, jobs = evaluations_in(place, site.mesh), site.jobs_by_id()

    def facts(step: Step) -> Facts:
        refusals, voters = release.refusals(step), release.voters(step)
        return step_facts(history, step) | {
            "declined": [{"name": voters[it], "reason": why} for it, why in refusals.items()],
            "undecided": sorted(voters[it] for it in voters.keys() - {*step.signatures, *refusals}),
            "awaits_you": step in awaiting and site.id not in refusals,
            "evaluations": [each for each in evaluations if step.model["root"] in each["roots"]],
            "not_compared": [*not_compared(jobs, step.model["job"], evaluations)],
            "is_here": (place / step.folder).is_dir(),
        }

    recent = [it for it in release.proposals if not history or it.number >= history[-1].number]
    return {
        "name": release.name,
        "version": history[-1].version if history else None,
        "task": (history or release.proposals)[-1].model["task"],
        "is_yours": bool(history) and site.id in history[-1].sites,
        "directory": str(place),
        "followers_get": offered[-1].version if offered else None,
        "history": [*map(facts, history)],
        "proposals": [
            facts(each)
            | {
                "state": release.state(each),
                "needs": shortfall(history, each),
                "quorums": open_quorums(release, each),
            }
            for each in recent
        ],
    }


def open_quorums(release: Release, step: Step) -> list[Facts]:
    """Return how many signatures each group of sites still owes, and who can give them."""
    decided = {*step.signatures, *release.refusals(step)}
    return [
        {"needs": step.lacks(group), "of": sorted(group[it] for it in group.keys() - decided)}
        for group in electorates(release.history, step)
        if step.lacks(group)
    ]


def not_compared(jobs: JobsById, job_id: str, evaluations: Sequence[Facts]) -> Iterator[str]:
    """Say where a continued model has not been compared with its parent, so a loss may hide."""
    if (job := jobs.get(job_id)) is None:
        return
    results = {each["job_id"]: Evaluation.from_json(each["result"]) for each in evaluations}
    for planned in (each for each in follow_ups(jobs, job) if not each.is_alone):
        later, what = proposed_for(jobs, job, planned), f"with its parent on {planned.dataset}"
        if later is None:
            yield f"{what}: no comparison has been proposed"
        elif later.id in results:
            result = results[later.id]
            absent = [each for each in result.sites if each not in result.by_site]
            if absent := [
                *absent,
                *map(later.site_name, planned.sites - later.participants.keys()),
            ]:
                yield f"{what}: job {later.name} has no scores of {', '.join(sorted(absent))}"
        elif undecided := not later.start and not later.stop and later.undecided(()):
            yield f"{what}: job {later.name} waits for {later.site_names(undecided)} to decide"
        else:
            yield f"{what}: job {later.name} has no result here"


def summary(release: Mapping[str, Any]) -> str:
    """Return the state of a release in one line."""
    parts = [f"version {release['version']}" if release["version"] else "no version yet"]
    for each in release["proposals"]:
        if each["state"] == OPEN:
            owed = (f"{it['needs']} more of {', '.join(it['of'])}" for it in each["quorums"])
            parts.append(f"{_what(each)} needs {' and '.join(dict.fromkeys(owed))}")
    for last in release["history"][-1:]:
        if last["followers_wait_for"]:
            parts.append(f"followers get it once {', '.join(last['followers_wait_for'])} accepts")
    if any(each["awaits_you"] for each in (*release["history"], *release["proposals"])):
        parts.append("awaits your decision")
    return one_line(f"release {release['name']}: {'; '.join(parts)}")


def _what(step: Mapping[str, Any]) -> str:
    action = {"release": "", "rollback": "rollback to ", "change": "change of "}[step["action"]]
    return f"{action}version {step['version']}"


def _scores(evaluation: Mapping[str, Any], root: str) -> Iterator[tuple[str, str]]:
    """Yield a model's pooled main metric in an evaluation, and where it was worse."""
    result, at = Evaluation.from_json(evaluation["result"]), evaluation["roots"].index(root)
    scorers = ", ".join(result.pooled_sites) or "no site that shares its scores"
    parts = [f"job {evaluation['job']} on {result.dataset} at {scorers}"]
    if result.pooled and result.pooled.records:
        parts.append(f"{result.pooled.records:,} records")
    for metric in result.pooled.metrics[:1] if result.pooled else ():
        own = metric.values[at]
        interval = "" if own.low is None else f" (95% CI {own.low:.4g} to {own.high:.4g})"
        parts.append(f"{metric.name} {own.value:.4g}{interval}")
    yield "evaluated", "; ".join(parts)
    yield from (("warning", it.removeprefix("Warning: ")) for it in regression_lines(result, at))


def step_lines(step: Mapping[str, Any]) -> Iterator[str]:
    """Describe a step, given as its facts."""
    title, details = step_statements(step)
    yield title
    yield from (f"  {name:<10} {text}" for name, text in details)


def step_statements(step: Mapping[str, Any]) -> tuple[str, list[tuple[str, str]]]:
    """Return a step's title, and its details with their labels."""
    checkpoint = f"checkpoint {step['checkpoint']} of " if step["checkpoint"] else ""
    followers = "none get this version"
    if step["followers"]:
        followers = "any device that a site of this release invites gets the model and its proof"
        if waits := ", ".join(step["followers_wait_for"]):
            followers += f", after {waits} has accepted"
    details = [
        ("model", f"{checkpoint}job {step['job']}, by {', '.join(step['sites'])}"),
        ("root", step["root"]),
        ("note", step["note"]),
        ("signed", ", ".join(f"{it['name']} ({it['node_id'][:8]})" for it in step["signed"])),
        *(("declined", f"{it['name']}: {it['reason']}") for it in step.get("declined", ())),
        ("followers", followers),
        *(line for it in step["evaluations"] for line in _scores(it, step["root"])),
        *(("warning", f"not compared {it}") for it in step.get("not_compared", ())),
    ]
    title = f"proposal {step['id'][:8]}" if "state" in step else f"step {step['number']}"
    state = f" ({step['state']})" if "state" in step else ""
    title = f"{title}: {_what(step)}{state}, by {step['proposer']} at {step['time']}"
    return one_line(title), [(name, one_line(text)) for name, text in details if text]
