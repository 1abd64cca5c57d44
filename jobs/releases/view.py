"""A release as text, for the commands and the dashboard. Pure.

The input is what `shoal release show --json` prints.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from shoal.analysis.scoring.result import Evaluation
from shoal.analysis.scoring.text import regression_lines
from shoal.jobs.releases.release import OPEN
from shoal.node.common.errors import one_line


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


def _recitation(found: Mapping[str, Any] | None) -> Iterator[tuple[str, str]]:
    if found:
        yield "warning" if found["recites"] else "recitation", found["text"]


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
        *_recitation(step.get("recitation")),
        *(line for it in step["evaluations"] for line in _scores(it, step["root"])),
        *(("warning", f"not compared {it}") for it in step.get("not_compared", ())),
    ]
    title = f"proposal {step['id'][:8]}" if "state" in step else f"step {step['number']}"
    state = f" ({step['state']})" if "state" in step else ""
    title = f"{title}: {_what(step)}{state}, by {step['proposer']} at {step['time']}"
    return one_line(title), [(name, one_line(text)) for name, text in details if text]


def is_open(step: Mapping[str, Any]) -> bool:
    """Whether a step is a proposal that can still take effect."""
    return step.get("state") == OPEN
