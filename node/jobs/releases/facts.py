"""Releases as plain facts, for `--json`, the Python API and the dashboard, and as text."""

from collections.abc import Iterator, Mapping
from typing import Any

from shoal.analysis.scoring.result import Evaluation
from shoal.node.common.errors import one_line
from shoal.node.jobs.releases.copies import place_of, releases_in
from shoal.node.jobs.releases.release import OPEN, Release
from shoal.node.jobs.site import Site
from shoal.node.verify.release import Step, evaluations_in, for_followers, shortfall, step_facts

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

    evaluations = evaluations_in(place, site.mesh)

    def facts(step: Step) -> Facts:
        refusals, voters = release.refusals(step), release.voters(step)
        return step_facts(history, step) | {
            "declined": [{"name": voters[it], "reason": why} for it, why in refusals.items()],
            "undecided": sorted(voters[it] for it in voters.keys() - {*step.signatures, *refusals}),
            "awaits_you": step in awaiting and site.id not in refusals,
            "evaluations": [each for each in evaluations if step.model["root"] in each["roots"]],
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
            facts(each) | {"state": release.state(each), "needs": shortfall(history, each)}
            for each in recent
        ],
    }


def summary(release: Mapping[str, Any]) -> str:
    """Return the state of a release in one line."""
    parts = [f"version {release['version']}" if release["version"] else "no version yet"]
    for each in release["proposals"]:
        if each["state"] == OPEN:
            parts.append(
                f"{_what(each)} needs {each['needs']} more of {', '.join(each['undecided'])}"
            )
    for last in release["history"][-1:]:
        if last["followers_wait_for"]:
            parts.append(f"followers get it once {', '.join(last['followers_wait_for'])} accepts")
    if any(each["awaits_you"] for each in (*release["history"], *release["proposals"])):
        parts.append("awaits your decision")
    return one_line(f"release {release['name']}: {'; '.join(parts)}")


def _what(step: Mapping[str, Any]) -> str:
    action = {"release": "", "rollback": "rollback to ", "change": "change of "}[step["action"]]
    return f"{action}version {step['version']}"


def _scores(evaluation: Mapping[str, Any], root: str) -> str:
    """Return a model's pooled main metric in an evaluation, and where it was worse."""
    result, at = Evaluation.from_json(evaluation["result"]), evaluation["roots"].index(root)
    parts = [f"job {evaluation['job']} on {result.dataset} at {', '.join(result.sites)}"]
    for metric in result.pooled.metrics[:1] if result.pooled else ():
        own = metric.values[at]
        interval = "" if own.low is None else f" (95% CI {own.low:.4g} to {own.high:.4g})"
        parts.append(f"{metric.name} {own.value:.4g}{interval}")
    if worse := [site or "pooled" for site, it, _ in result.regressions() if it.root == root]:
        parts.append(f"worse than {result.models[0].name}: {', '.join(worse)}")
    return "; ".join(parts)


def step_lines(step: Mapping[str, Any]) -> Iterator[str]:
    """Describe a step, given as its facts."""
    title, details = step_statements(step)
    yield title
    yield from (f"  {name:<10} {text}" for name, text in details)


def step_statements(step: Mapping[str, Any]) -> tuple[str, list[tuple[str, str]]]:
    """Return a step's title, and its details with their labels."""
    checkpoint = f"checkpoint {step['checkpoint']} of " * bool(step["checkpoint"])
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
        *(("evaluated", _scores(it, step["root"])) for it in step["evaluations"]),
    ]
    title = f"proposal {step['id'][:8]}" if "state" in step else f"step {step['number']}"
    state = f" ({step['state']})" if "state" in step else ""
    title = f"{title}: {_what(step)}{state}, by {step['proposer']} at {step['time']}"
    return one_line(title), [(name, one_line(text)) for name, text in details if text]
