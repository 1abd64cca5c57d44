"""The results as Markdown tables: quality, cost, and the time to a milestone."""

from collections.abc import Callable, Iterable, Sequence
from statistics import fmean
from typing import TYPE_CHECKING

from benchmarks.federated.processes import ROOT
from benchmarks.federated.results import Result, Results, key_of

if TYPE_CHECKING:
    from benchmarks.federated.rows import Row

NAMES = {"pooled": "Pooled", "alone": "Best member alone", "fedavg": "FedAvg", "shoal": "Shoal"}
MISSING = "not run"
Runs = list[Result]


def table(rows: Sequence["Row"], results: Results) -> str:
    """Return the tables. A cell is the mean of the latest result of each seed."""
    times = _Times()
    quality, cost, milestones = [], [], []
    for row in rows:
        title, metric = f"{row.workload.title}: {row.title}", row.workload.learner.metric
        runs = {
            method: [*{each["seed"]: each for each in results.find(**key_of(row, method))}.values()]
            for method in NAMES
        }
        percent = metric in ("accuracy", "F1", "recall@1", "WER")
        number = (lambda value: f"{100 * value:.1f}") if percent else "{:.3f}".format
        quality.append(
            [
                title,
                f"{metric}, %" if percent else metric,
                *(_quality(runs[method], number) for method in NAMES),
                _mean(runs["shoal"], "reported", number, "none"),
                str(len(runs["shoal"])),
            ]
        )
        cost.append(
            [
                title,
                *(times.total(runs[method]) for method in NAMES),
                *(_mean(runs[method], "bytes", _megabytes) for method in ("fedavg", "shoal")),
                ", ".join(dict.fromkeys(each["commit"] for each in runs["shoal"])),
            ]
        )
        timed = {name: [each for each in runs[name] if "milestone_cpu_s" in each] for name in runs}
        if timed["shoal"]:
            cells = (times.cell(timed[name], "milestone_cpu_s") for name in ("pooled", "shoal"))
            milestones.append([title, number(row.workload.milestone or 0), *cells])
    names = [*NAMES.values()]
    parts = [
        "Test metric, with the worst member's in parentheses:",
        markdown(["Data, model and split", "Metric", *names, "Shoal reports", "Seeds"], quality),
        "CPU seconds (* with cached activations), megabytes sent by all participants, and the "
        "commit of Shoal's runs:",
        markdown(["Data, model and split", *names, "FedAvg, MB", "Shoal, MB", "Commit"], cost),
        times.legend(),
    ]
    if milestones:
        parts += [
            "CPU seconds until a test accuracy is first reached:",
            markdown(["Data, model and split", "Accuracy, %", "Pooled", "Shoal"], milestones),
        ]
    return "\n\n".join(parts)


def _mean(runs: Runs, name: str, text: Callable[[float], str], lacking: str = MISSING) -> str:
    if not runs:
        return MISSING
    values = [each[name] for each in runs if each.get(name) is not None]
    return text(fmean(values)) if len(values) == len(runs) else lacking


def _quality(runs: Runs, number: Callable[[float], str]) -> str:
    if not runs:
        return MISSING
    return f"{_mean(runs, 'value', number)} ({_mean(runs, 'worst_member', number)})"


class _Times:
    """Formats CPU times, each with a letter for its CPU."""

    def __init__(self) -> None:
        self._letters: dict[str, str] = {}

    def cell(self, runs: Runs, name: str) -> str:
        """Return the mean time on the CPU of the latest run, since other CPUs' do not compare."""
        if not runs:
            return MISSING
        cpu = max(runs, key=lambda run: run["date"]).get("cpu")
        alike = [run for run in runs if run.get("cpu") == cpu]
        letter = self._letters.setdefault(cpu or "not recorded", chr(ord("A") + len(self._letters)))
        return f"{_mean(alike, name, '{:,.0f}'.format, 'not reached')} {letter}"

    def total(self, runs: Runs) -> str:
        """Return the time of whole runs, with a mark if they used cached activations."""
        return self.cell(runs, "cpu_s") + "*" * any(run.get("cached") for run in runs)

    def legend(self) -> str:
        """Explain the letters that have been used."""
        cpus = "; ".join(f"{letter}: {cpu}" for cpu, letter in self._letters.items())
        return f"Compare only times from the same CPU. {cpus}."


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
