"""The control benchmark: pooled training, FedAvg, and Shoal's plain and default recipes.

    python -m benchmarks.public run                   # everything that has no result yet
    python -m benchmarks.public run --rows banking77-label --methods shoal --seeds 0 1 2
    python -m benchmarks.public run --rows ncbi --methods shoal --set mesh.learning_rate=1e-3
    python -m benchmarks.public table [--update]      # the Markdown for RESULTS.md
    python -m benchmarks.public secure-table          # the rows NAME-secure beside the rows NAME
    python -m benchmarks.public job-table             # jobs beside pooled training and each site

The datasets are downloaded from GitHub and checked against their hashes. With --data
FOLDER, those in FOLDER/banking77 and so on are read from there instead (see federated/sources.py).

Each result and each learning-rate trial is appended to the results file as one line of JSON, and
is not measured again; --again repeats Shoal's runs. Runs with --set or --init are recorded too,
but stay out of the table. The nodes' logs and last status stay in the work directory. Several
processes can share a results file if each has its own rows and work directory.

FedAvg needs Flower, which pins other versions of protobuf and typer than Shoal does. Its strategy
works without them: pip install --no-deps flwr==1.42.0 pycryptodome iterators tomli tomli-w
"""

import argparse
import os
import shlex
from itertools import groupby, product
from pathlib import Path

import torch

from benchmarks.federated.baselines import Baselines
from benchmarks.federated.experiment import Experiment
from benchmarks.federated.job import run_job
from benchmarks.federated.nodes import run_shoal
from benchmarks.federated.processes import ROOT, exit_on_signals
from benchmarks.federated.results import (
    ALONE,
    METHODS,
    RECIPES,
    Results,
    key_of,
    methods_of,
    origin,
)
from benchmarks.federated.rows import JOB, ROWS, Row
from benchmarks.federated.sources import fetch
from benchmarks.federated.table import SECURE, job_table, secure_table, table, write_tables

MARKER = "<!-- generated tables -->"


def measure(experiment: Experiment, rows: list[Row], arguments: argparse.Namespace) -> None:
    """Add the missing results of one workload's rows."""
    results = Results(arguments.results)
    baselines = Baselines(experiment, results)
    options = [*(f"--set={each}" for each in arguments.set), *shlex.split(arguments.init)]
    for method, row, seed in product(arguments.methods, rows, arguments.seeds):
        if method not in methods_of(row):
            continue
        key = key_of(row, method, options) | {"seed": seed}
        if results.find(**key) and not (arguments.again and method in RECIPES):
            continue
        if method in RECIPES and row.start == JOB:
            result = origin() | run_job(experiment, row, seed, options, keep=arguments.keep)
        elif method in RECIPES:
            result = origin() | run_shoal(
                experiment, row, method, seed, options, keep=arguments.keep
            )
        elif method == "pooled":
            result = baselines.pooled(seed)
        elif method in ALONE:
            result = baselines.alone(ALONE.index(method), row.split, seed)
        else:
            result = baselines.fedavg(row.split, seed)
        results.add(key | {"metric": experiment.learner.metric} | result)


def parser() -> argparse.ArgumentParser:
    """The command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("command", choices=("run", "table", "secure-table", "job-table"))
    add("--rows", nargs="+", choices=ROWS, default=[*ROWS], metavar="ROW", help=", ".join(ROWS))
    add("--methods", nargs="+", choices=METHODS, default=METHODS)
    add("--seeds", nargs="+", type=int, default=[0], help="of the split and of the training")
    add("--data", type=Path, metavar="FOLDER", help="read the datasets from here")
    add(
        "--results",
        type=Path,
        default=ROOT / "benchmarks/data/public.jsonl",
        metavar="FILE",
        help="default: benchmarks/data/public.jsonl",
    )
    add(
        "--work",
        type=Path,
        default=ROOT / "runs/public",
        metavar="FOLDER",
        help="for datasets, activations, weights and nodes; default: runs/public",
    )
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of Shoal")
    add("--init", default="", metavar="OPTIONS", help='for shoal init, as in --init="--layers 3"')
    add("--again", action="store_true", help="run Shoal even where it has a result")
    add("--keep", action="store_true", help="keep Shoal's node directories after scoring")
    add("--update", action="store_true", help="table: also write the tables into RESULTS.md")
    return parser


def main() -> None:
    """See the top of this file."""
    arguments = parser().parse_args()
    rows, work = [ROWS[name] for name in arguments.rows], arguments.work.resolve()
    jobs = [each for each in rows if each.start == JOB]
    clear = [each for each in rows if not each.name.endswith(SECURE) and each not in jobs]
    if arguments.command == "job-table":
        print("\n\n".join(job_table(each, Results(arguments.results)) for each in jobs))
        return
    if arguments.command == "secure-table":
        print(secure_table(clear, Results(arguments.results)))
        return
    if arguments.command == "table":
        print(text := table(clear, Results(arguments.results)))
        if arguments.update:
            write_tables(MARKER, text)
        return
    torch.set_num_threads(1)
    # Otherwise every timed process would compile its libraries again, which pip does only once.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    for workload, its_rows in groupby(rows, key=lambda row: row.workload):
        data = workload.read(fetch(workload.source, arguments.data, work / "data"))
        measure(Experiment(workload, data, work / workload.name), [*its_rows], arguments)


if __name__ == "__main__":
    exit_on_signals()
    main()
