"""A site's releases for the dashboard, with the statements of `shoal release show`."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from shoal.jobs.releases.api import Releases
from shoal.jobs.releases.view import is_open, step_statements, summary

Facts = dict[str, Any]


def releases_view(node: Path, job_names: Mapping[str, str]) -> list[Facts]:
    """Return each release with its steps, newest first. `job_names` is by id. Blocks."""
    return [_release(node, each, job_names) for each in Releases(node).list()]


def _release(node: Path, release: Facts, job_names: Mapping[str, str]) -> Facts:
    def shown(step: Facts) -> Facts:
        title, details = step_statements(step)
        if step["awaits_you"]:
            which = f"{node} {release['name']} --proposal {step['id'][:8]}"
            accept, decline = (f"`shoal release {it} {which}`" for it in ("accept", "decline"))
            details.append(("next", f"{accept} signs it, and {decline} refuses"))
        return {
            "id": step["id"],
            "title": title,
            "statements": [(label, [text]) for label, text in details],
            "job": job_names.get(step["job_id"]),
            "is_open": is_open(step) or step in release["history"][-1:],
        }

    steps = sorted([*release["proposals"], *release["history"]], key=lambda each: each["number"])
    return {
        "name": release["name"],
        "summary": summary(release).partition(": ")[2],
        "awaits_decision": any(each["awaits_you"] for each in steps),
        "steps": [*map(shown, reversed(steps))],
    }
