"""A site's releases for the dashboard, with the statements of `shoal release show`."""

from collections.abc import Mapping

from shoal.jobs.core.site import Site
from shoal.jobs.releases.facts import Facts, list_releases, step_statements, summary
from shoal.jobs.releases.release import OPEN


def releases_view(site: Site, job_names: Mapping[str, str]) -> list[Facts]:
    """Return each release with its steps, newest first. `job_names` is by id. Blocks."""
    return [_release(site, each, job_names) for each in list_releases(site)]


def _release(site: Site, release: Facts, job_names: Mapping[str, str]) -> Facts:
    def shown(step: Facts) -> Facts:
        title, details = step_statements(step)
        if step["awaits_you"]:
            which = f"{site.directory} {release['name']} --proposal {step['id'][:8]}"
            accept, decline = (f"`shoal release {it} {which}`" for it in ("accept", "decline"))
            details.append(("next", f"{accept} signs it, and {decline} refuses"))
        return {
            "id": step["id"],
            "title": title,
            "statements": [(label, [text]) for label, text in details],
            "job": job_names.get(step["job_id"]),
            "is_open": step.get("state") == OPEN or step in release["history"][-1:],
        }

    steps = sorted([*release["proposals"], *release["history"]], key=lambda each: each["number"])
    return {
        "name": release["name"],
        "summary": summary(release).partition(": ")[2],
        "awaits_decision": any(each["awaits_you"] for each in steps),
        "steps": [*map(shown, reversed(steps))],
    }
