"""The results file: one JSON object per line, to which several processes may append."""

import json
import subprocess
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from benchmarks.federated.machine import cpu_name
from benchmarks.federated.processes import ROOT
from benchmarks.federated.rows import JOB, MEMBERS, Row

Result = dict[str, Any]
# The methods that run Shoal, with their options for `shoal init`.
RECIPES = {"plain": ("--recipe", "plain"), "shoal": ()}
# Each of these trains one member's data like the pooled baseline.
ALONE = tuple(f"alone{member}" for member in range(MEMBERS))
MESH_METHODS, JOB_METHODS = ("pooled", "fedavg", *RECIPES), ("pooled", *ALONE, "shoal")
METHODS = ("pooled", "fedavg", *ALONE, *RECIPES)


def methods_of(row: Row) -> tuple[str, ...]:
    """The methods that a row compares."""
    return JOB_METHODS if row.start == JOB else MESH_METHODS


def key_of(row: Row, method: str, options: Sequence[str] = ()) -> Result:
    """What identifies a result, besides its seed. Rows with the same split share baselines."""
    key = {"method": method, "workload": row.workload.name, "split": row.split}
    return key | {"row": row.name, "options": [*options]} if method in RECIPES else key


def current_commit() -> str:
    """The commit that is being measured. Recording results does not make it dirty."""

    def git(*words: str) -> str:
        command = ["git", "--no-optional-locks", *words]
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout.strip()

    changes = git("status", "--porcelain", "-uno", ":!benchmarks/data", ":!benchmarks/RESULTS.md")
    return git("describe", "--always") + ("-dirty" if changes else "")


def origin() -> dict[str, str]:
    """The commit, date and CPU of a run that starts now."""
    date = datetime.now(UTC).date().isoformat()
    return {"commit": current_commit(), "date": date, "cpu": cpu_name()}


class Results:
    """Results and learning-rate trials. A later line replaces an earlier one with the same key."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def find(self, **key: Any) -> list[Result]:
        """Return the lines that have these values, oldest first."""
        # A line without its end is still being written by another process.
        lines = self.path.read_text().split("\n")[:-1] if self.path.exists() else []
        return [each for each in map(json.loads, lines) if key.items() <= each.items()]

    def add(self, result: Result) -> None:
        """Append a line, and print it."""
        line = json.dumps(result)
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a") as file:
            file.write(line + "\n")
        print(line, flush=True)
