"""The results as Markdown tables: quality and cost."""

from collections.abc import Callable, Iterable, Sequence
from statistics import fmean

import numpy as np

from benchmarks.federated.processes import ROOT
from benchmarks.federated.results import ALONE, Result, Results, key_of
from benchmarks.federated.rows import Row

NAMES = {"pooled": "Pooled", "fedavg": "FedAvg", "plain": "Plain", "shoal": "Default"}
MISSING = "not run"
# The end of the name of a row with secure aggregation.
SECURE = "-secure"


def table(rows: Sequence[Row], results: Results) -> str:
    """Return the tables. A cell is the mean of the latest result of each seed.

    A result from a busy machine is recorded without `cpu_s`, and leaves the costs as they are.
    """
    quality, cost, used = [], [], list[Result]()
    for row in rows:
        name, metric = f"`{row.name}`", row.workload.learner.metric
        found = {method: results.find(**key_of(row, method)) for method in NAMES}
        runs = {method: _latest(each) for method, each in found.items()}
        timed = [_latest(run for run in each if "cpu_s" in run) for each in found.values()]
        used += (every := [run for each in runs.values() for run in each])
        title, number = _metric(metric)
        error = _mean(runs["shoal"] or every, "standard_error", number)
        values = (_mean(each, "value", number) for each in runs.values())
        quality.append([name, title, error, *values])
        cost.append([name, *map(_cost, timed)])
    cpus = ", ".join(dict.fromkeys(run["cpu"] for run in used)) or "none"
    return "\n\n".join(
        [
            markdown(["Row", "Metric", "Standard error", *NAMES.values()], quality),
            "CPU seconds, and in parentheses the megabytes sent by all participants:",
            markdown(["Row", *NAMES.values()], cost),
            f"CPU: {cpus}.",
        ]
    )


def secure_table(rows: Sequence[Row], results: Results) -> str:
    """Return a table of the rows that have results with and without secure aggregation."""
    lines = []
    for row in rows:
        clear, secure = (
            _latest(results.find(**key_of(row, "shoal") | {"row": name}))
            for name in (row.name, row.name + SECURE)
        )
        if not (clear and secure):
            continue
        title, number = _metric(row.workload.learner.metric)
        scores = [_mean(clear, "standard_error", number)]
        scores += [_mean(each, "value", number) for each in (clear, secure)]
        ratios = [
            f"{fmean(it[cost] for it in secure) / fmean(it[cost] for it in clear):.2f}"
            for cost in ("cpu_s", "bytes")
        ]
        lines.append([f"`{row.name}`", title, *scores, _cost(clear), _cost(secure), *ratios])
    costs = "Clear, CPU s (MB)", "Secure, CPU s (MB)", "CPU ratio", "Byte ratio"
    return markdown(["Row", "Metric", "Standard error", "Clear", "Secure", *costs], lines)


def job_table(row: Row, results: Results) -> str:
    """Return a table of a job and its baselines, with paired differences on the test examples."""
    names = {"shoal": "Shoal", "pooled": "peft on the pooled data"}
    names |= {method: f"peft at site {number} alone" for number, method in enumerate(ALONE, 1)}
    runs = {method: results.find(**key_of(row, method), seed=0)[-1:] for method in names}
    learner, lines = row.workload.learner, []
    title, number = _metric(learner.metric)
    for method, name in names.items():
        figures = ("valid", "value", "standard_error")
        cells = [_mean(runs[method], each, number) for each in figures]
        if method != "shoal" and runs[method] and runs["shoal"]:
            job, other = (_fractions(runs[each][0]) for each in ("shoal", method))
            cells.append(number(learner.value(job) - learner.value(other)))
            cells.append(number(learner.paired_error(job, other)))
        else:
            cells += ["", ""]
        lines.append([name, *cells, _mean(runs[method], "cpu_s", "{:,.0f}".format)])
    leads = "Shoal's lead", "Its standard error"
    return markdown([f"`{row.name}`", "Valid, %", title, "Standard error", *leads, "CPU s"], lines)


def _fractions(run: Result) -> np.ndarray:
    return np.column_stack([run["numerators"], run["denominators"]])


def _metric(metric: str) -> tuple[str, Callable[[float], str]]:
    """Return a metric's title, and how to write its values."""
    if metric in ("accuracy", "F1", "field F1"):
        return f"{metric}, %", lambda value: f"{100 * value:.1f}"
    return metric, "{:.3f}".format


def _latest(runs: Iterable[Result]) -> list[Result]:
    return [*{each["seed"]: each for each in runs}.values()]


def _mean(runs: Sequence[Result], name: str, text: Callable[[float], str]) -> str:
    values = [each[name] for each in runs if name in each]
    return text(fmean(values)) if values else MISSING


def _cost(runs: Sequence[Result]) -> str:
    seconds = _mean(runs, "cpu_s", "{:,.0f}".format)
    if not any(each["bytes"] for each in runs):
        return seconds
    return f"{seconds} ({_mean(runs, 'bytes', _megabytes)})"


def _megabytes(count: float) -> str:
    return f"{count / 1e6:,.0f}" if count >= 1e7 else f"{count / 1e6:.2f}"


def markdown(header: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    """Return a table whose columns after the first are aligned to the right."""
    rule = ["---", *["--:"] * (len(header) - 1)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (header, rule, *lines))


def write_tables(marker: str, text: str) -> None:
    """Replace what stands between the two occurrences of `marker` in RESULTS.md."""
    page = ROOT / "benchmarks/RESULTS.md"
    before, _, after = page.read_text().split(marker)
    page.write_text(marker.join((before, f"\n\n{text}\n\n", after)))
