"""A site's jobs and their results, for `shoal status` and the dashboard. Pure.

The input is the list that `shoal job list --json` prints. Names and reasons in it come from other
members.
"""

from collections.abc import Mapping, Sequence
from math import isfinite
from typing import Any

from shoal.node.telemetry.mesh_view import TEXT_MAX, Snapshot, clean
from shoal.node.telemetry.validation_text import describe_metrics, metric_title

# Jobs that have not ended are always shown.
ENDED_SHOWN = 100
# One for each colour of the page.
CURVES_MAX = 6
NOTE_MAX = 2000

Facts = Mapping[str, Any]
# Validation losses, each after the tokens or examples that all sites had trained on.
Curve = Sequence[tuple[int, float]]


def has_ended(job: Facts) -> bool:
    """Whether the job's state is final."""
    return job["state"] in ("finished", "failed", "stopped")


def awaits_decision(job: Facts) -> bool:
    """Whether this site has been asked, and can still answer."""
    return bool(job["state"] == "proposed" and job["decision"] == "undecided")


def current(jobs: Sequence[Facts], ended_max: int) -> list[Facts]:
    """Return the jobs that have not ended and the newest that have, in the given order."""
    hidden = {job["id"] for job in [*filter(has_ended, jobs)][:-ended_max]}
    return [job for job in jobs if job["id"] not in hidden]


def final_metrics(job: Facts) -> dict[str, float]:
    """Return a finished job's validation metrics by name, with the loss last."""
    metrics = sorted(_validation(job).get("metrics", ()), key=lambda it: it["name"] == "loss")
    # JSON has null in place of a value that is not finite.
    return {each["name"]: each["value"] for each in metrics if each["value"] is not None}


def _validation(job: Facts) -> Facts:
    return dict(job["outcome"].get("validation", {}))


def note_of(job: Facts) -> str:
    """Return a job's result, and its progress, what it waits for or why it has ended."""
    parts = _result(job), job["detail"]
    return clean("; ".join(filter(None, parts)), NOTE_MAX)


def _result(job: Facts) -> str:
    validation, text = _validation(job), describe_metrics(final_metrics(job))
    if text and validation.get("is_private"):
        return f"{text} (this site only)"
    members, everyone = validation.get("members", 0), validation.get("mesh_members", 0)
    return f"{text} ({members} of {everyone} sites)" if text and members < everyone else text


def charted(jobs: Sequence[Facts]) -> list[Facts]:
    """Return the newest jobs on each dataset whose model this site trains or has trained."""
    return [job for group in _by_dataset(jobs).values() for job in group[-CURVES_MAX:]]


def _by_dataset(jobs: Sequence[Facts]) -> dict[str, list[Facts]]:
    groups: dict[str, list[Facts]] = {}
    for job in jobs:
        has_begun = job["state"] not in ("proposed", "queued")
        if job["kind"] in ("training", "program") and job["decision"] == "accepted" and has_begun:
            groups.setdefault(job["dataset"], []).append(job)
    return groups


def jobs_view(jobs: Sequence[Facts], curves: Mapping[str, Curve]) -> Snapshot:
    """Return the jobs, newest first, and a comparison for each dataset. `curves` is by job id."""
    comparisons = (_comparison(name, group, curves) for name, group in _by_dataset(jobs).items())
    return {
        "jobs": [_row(job) for job in reversed(jobs)],
        "comparisons": [each for each in comparisons if each["rows"] or each["curves"]],
    }


def _row(job: Facts) -> Snapshot:
    texts = ("id", "name", "kind", "dataset", "state", "decision")
    return {name: clean(job[name]) for name in texts} | {
        "proposer": clean(job["proposer"], TEXT_MAX),
        "proposed_at": job["proposed_at"],
        "awaits_decision": awaits_decision(job),
        "note": note_of(job),
        "sites": [_site(each, job) for each in job["sites"]],
    }


def _site(site: Facts, job: Facts) -> str:
    """Return a site's name, and what keeps it from taking part."""
    standing = site["decision"] if site["outcome"] in ("", "finished") else site["outcome"]
    if standing == "accepted":
        is_late = not site["takes_part"] and any(each["takes_part"] for each in job["sites"])
        standing = "accepted too late" * is_late
    return clean(": ".join(filter(None, (site["name"], standing, site["reason"]))), TEXT_MAX)


def _comparison(dataset: str, jobs: Sequence[Facts], curves: Mapping[str, Curve]) -> Snapshot:
    scored = [(job, metrics) for job in reversed(jobs) if (metrics := final_metrics(job))]
    names = [*dict.fromkeys(name for _, metrics in scored for name in metrics)]
    names.sort(key=lambda name: name == "loss")
    return {
        "dataset": clean(dataset),
        "metrics": [clean(metric_title(name)) for name in names],
        "rows": [
            {
                "name": clean(job["name"]),
                "values": [f"{metrics[name]:.4g}" if name in metrics else "" for name in names],
                "scope": _scope(job),
            }
            for job, metrics in scored
        ],
        "curves": [
            {"name": clean(job["name"]), "points": points}
            for job in jobs
            if (points := [each for each in curves.get(job["id"], ()) if isfinite(each[1])])
        ],
    }


def _scope(job: Facts) -> str:
    """Return whose data a job was scored on, since jobs with different sites differ in that."""
    validation = _validation(job)
    if validation["is_private"]:
        return "this site only"
    names = sorted(each["name"] or each["node_id"][:8] for each in validation["by_member"])
    is_named = len(names) == validation["members"]
    return clean(", ".join(names), TEXT_MAX) if is_named else f"{validation['members']} sites"
