"""Jobs on real nodes of this machine that accept automatically.

    python -m benchmarks.jobs many --jobs 100    the time to a first checkpoint, and idle memory
    python -m benchmarks.jobs tables DATA        the comparisons of tables.py, and their times
    python -m benchmarks.jobs rows 10000 100000  time and memory of analyses, by rows per site
    python -m benchmarks.jobs disk train.csv     what a finished classifier leaves at each site

Each prints lines of JSON.
"""

import argparse
import csv
import json
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict
from pathlib import Path

import psutil

import shoal
from benchmarks.tables import COMPARISONS, Sites, stroke_sites
from shoal.analysis.request import Request
from shoal.analysis.result import Result
from shoal.node.settings.presets import Preset, apply_preset
from tests.support.consortium import Consortium, write_table
from tests.support.processes import command

AUTOMATIC = ("--set", "policy.accept_jobs=program,analysis")
IDLE_S, POLL_S, REPEATS = 20.0, 0.05, 3
# The same results from the pooled file. Arrays are faster than the formulas of statsmodels.
_READ = "import sys, pandas; rows = pandas.read_csv(sys.argv[1]); "
POOLED = {
    "stats": _READ + "import numpy; numbers = rows[['a', 'b']]; "
    "numbers.describe(percentiles=[0.05, 0.25, 0.75, 0.95]); "
    "[numpy.histogram(numbers[each], 32) for each in numbers]; "
    "rows.sex.value_counts(); rows.y.value_counts()",
    "fit": _READ + "from statsmodels.discrete.discrete_model import Logit; "
    "columns = rows[['a', 'b']].assign(male=1.0 * (rows.sex == 'm'), one=1.0); "
    "Logit(rows.y, columns).fit(disp=0).bse",
}
STROKE_MODEL = "POOR ~ AGE + RSBP + SEX + RCONSC + STYPE + RXASP + AGE:SEX"


def _print(**figures: object) -> None:
    print(json.dumps(figures), flush=True)


def _idle_megabytes(sites: Consortium) -> list[float]:
    """Return the resident memory of each daemon with all its processes."""
    time.sleep(IDLE_S)
    trees = ([psutil.Process(it.pid), *it.children()] for it in sites.running.values())
    return [round(sum(it.memory_info().rss for it in tree) / 1e6, 1) for tree in trees]


def many(place: Path, count: int) -> None:
    """Run small NumPy jobs on four sites, one after another."""
    with Consortium.create(place, 4, *AUTOMATIC) as sites:
        before, seconds = _idle_megabytes(sites), []
        # The first proposal loads PyTorch in this process, which is not the mesh's time.
        from shoal.node.creation import api  # noqa: F401

        for number in range(count):
            began, name = time.monotonic(), f"job{number}"
            sites.propose(name, by=number % 4)
            while not (sites.directories[0] / "jobs" / name / "checkpoints" / "1").exists():
                time.sleep(POLL_S)
            seconds.append(round(time.monotonic() - began, 2))
            sites.reach(name, "finished")
        after = _idle_megabytes(sites)
    _print(jobs=count, first_checkpoint_s=statistics.median(seconds), slowest_s=max(seconds))
    ratio = max(late / early for early, late in zip(before, after, strict=True))
    _print(idle_mb_before=before, idle_mb_after=after, largest_ratio=round(ratio, 3))


def disk(place: Path, table: Path, count: int) -> None:
    """Fine-tune MiniLM with default settings on three sites, each with `count` rows of a table."""
    header, *lines = csv.reader(table.read_text(encoding="utf-8").splitlines(keepends=True))
    labels = sorted({line[-1] for line in lines})[:20]
    lines = random.Random(0).sample([each for each in lines if each[-1] in labels], 3 * count)
    with Consortium.create(place, 3) as sites:
        for index, jobs in enumerate(sites.jobs):
            with (place / f"text{index}.csv").open("w", encoding="utf-8", newline="") as file:
                csv.writer(file).writerows([header, *lines[index::3]])
            jobs.add_dataset("text", Path(file.name))
        model = ("--model", "hub:sentence-transformers/all-MiniLM-L6-v2")
        sites.json("job", "propose", sites.directories[0], "first", "--dataset", "text", *model)
        sites.accept("first", 1, 2)
        sites.until(lambda: sites.facts(0, "first")["state"] == "finished", seconds=1800)
        sites.reach("first", "finished")
    for node in sites.directories:
        sizes = {it.lstat().st_ino: it.lstat().st_size for it in node.rglob("*")}
        checkpoints = len([*node.glob("jobs/first/checkpoints/[0-9]*")])
        _print(checkpoints=checkpoints, megabytes=round(sum(sizes.values()) / 1e6))


@contextmanager
def _sites_with(place: Path, tables: Sites) -> Iterator[Consortium]:
    """Run one node for each table, under the table's name."""
    place.mkdir(parents=True)
    sites = Consortium.create(place, len(tables), *AUTOMATIC)
    for index, (name, path) in enumerate(tables.items()):
        apply_preset(Preset(), sites.directories[index], {"node.name": name})
        # Opened again, because it has read the settings with the former name.
        sites.jobs[index] = shoal.Jobs(sites.directories[index], notify=lambda note: None)
        sites.register(index, "table", path)
    with sites:
        yield sites


def _timed(sites: Consortium, verb: str, *words: str) -> tuple[float, float]:
    """Return a command's seconds, and the most megabytes that a site's process had."""
    argv = command(verb, sites.directories[0], "--dataset", "table", *words)
    began, peak = time.monotonic(), 0
    daemon = psutil.Process(sites.running[1].pid)
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as process:
        while process.poll() is None:
            with suppress(psutil.Error):
                peak = max([peak, *(each.memory_info().rss for each in daemon.children())])
            time.sleep(POLL_S * 4)
        assert process.stderr and not process.returncode, process.communicate()[1]
    return round(time.monotonic() - began, 1), round(peak / 1e6)


def _compare_on_nodes(place: Path, data: Path, name: str) -> None:
    with ExitStack() as stack:
        meshes: list[Consortium] = []

        def run(request: Request, files: Sites) -> Result:
            if not meshes:
                meshes.append(stack.enter_context(_sites_with(place / "nodes", files)))
            jobs = meshes[0].jobs[0]
            name = jobs.propose_analysis(dataset="table", **asdict(request))["name"]
            result: Result = jobs.result(name)
            return result

        for label, figures in COMPARISONS[name](data, place, run).items():
            _print(comparison=label, **figures)


def tables(place: Path, data: Path) -> None:
    """Compare with the pooled analyses, and time the commands on the stroke trial."""
    for name in COMPARISONS:
        _compare_on_nodes(place / name, data, name)
    with _sites_with(place / "nodes", stroke_sites(data, place / "timed")) as sites:
        for words in (
            ("stats",),
            ("stats", "--columns", "AGE,RSBP,SEX,RCONSC,STYPE", "--by", "RXASP"),
            ("fit", STROKE_MODEL, "--family", "binomial"),
        ):
            _print(
                command=" ".join(words), seconds=[_timed(sites, *words)[0] for _ in range(REPEATS)]
            )


def _pooled_seconds(verb: str, path: Path) -> float:
    began = time.monotonic()
    subprocess.run([sys.executable, "-c", POOLED[verb], path], check=True)
    return round(time.monotonic() - began, 1)


def rows(place: Path, sizes: list[int]) -> None:
    """Time both commands on eight sites with generated tables, and pandas on the pooled file."""
    for size in sizes:
        files = {f"site{n}": write_table(place / f"{n}.csv", n, size) for n in range(8)}
        header, *_ = parts = [each.read_bytes().partition(b"\n") for each in files.values()]
        (pooled := place / "pooled.csv").write_bytes(
            b"".join([*header[:2], *(it[2] for it in parts)])
        )
        with _sites_with(place / str(size), files) as sites:
            for words in (("stats",), ("fit", "y ~ a + b + sex", "--family", "binomial")):
                pairs = [
                    (*_timed(sites, *words), _pooled_seconds(words[0], pooled))
                    for _ in range(REPEATS)
                ]
                seconds, megabytes, baseline = map(statistics.median, zip(*pairs, strict=True))
                _print(
                    command=words[0],
                    rows_per_site=size,
                    seconds=seconds,
                    pooled_seconds=baseline,
                    peak_mb=megabytes,
                    runs=pairs,
                )


def main() -> None:
    """Run the benchmark that the arguments name."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("many").add_argument("--jobs", type=int, default=100)
    commands.add_parser("tables").add_argument("data", type=Path)
    commands.add_parser("rows").add_argument("sizes", type=int, nargs="+")
    (of_disk := commands.add_parser("disk")).add_argument("data", type=Path)
    of_disk.add_argument("--rows", type=int, default=600)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as place:
        if arguments.command == "many":
            many(Path(place), arguments.jobs)
        elif arguments.command == "disk":
            disk(Path(place), arguments.data, arguments.rows)
        elif arguments.command == "tables":
            tables(Path(place), arguments.data)
        else:
            rows(Path(place), arguments.sizes)


if __name__ == "__main__":
    main()
