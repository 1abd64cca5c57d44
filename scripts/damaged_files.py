"""Write the table of damaged files into docs/operate.md: `make damaged-files`.

Creates a small node, damages each of its files in three ways, and starts it.
tests/support/damage.py has the rules. A start here does everything that `shoal run` does before it
listens.
"""

import re
import shutil
import tempfile
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

from tests.support.damage import DAMAGES, Outcome, outcomes, require_recovery

PAGE = Path(__file__).parent.parent / "docs" / "operate.md"
MARKED = re.compile(r"(<!-- damaged files -->\n).*?(<!-- end -->)", re.DOTALL)
# The outcome of a start, keyed by a phrase of its warning or error.
RESULTS = {
    "checkpoint.set-aside": "starts and rebuilds or downloads the checkpoint",
    "cp ": "exits (run `cp node.toml.last node.toml`)",
    "identity import": "exits (run `shoal identity import`, or replace the node)",
    "copy this directory": "exits (copy `genesis/` from another member, or create a new mesh)",
    "shoal replace": "exits (replace the node, or create a new mesh)",
}


def result(outcome: Outcome) -> str:
    """Describe the outcome of a start for the table."""
    output = " ".join((outcome.refusal, *outcome.repairs))
    return next((words for phrase, words in RESULTS.items() if phrase in output), "starts")


def table(found: Iterable[tuple[str, str, Outcome]]) -> str:
    """Return one row per group of files with the same outcomes; a directory counts as one file."""
    results: dict[str, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for name, damage, outcome in found:
        top = name.split("/")[0] + ("/" if "/" in name else "")
        results[top][damage].add(result(outcome))
    rows: dict[str, list[str]] = defaultdict(list)
    for top, by_damage in results.items():
        same: dict[str, list[str]] = defaultdict(list)
        for damage in DAMAGES:
            same[" or ".join(sorted(by_damage[damage]))].append(damage)
        words = [f"if {' or '.join(damages)}, {text}" for text, damages in same.items()]
        rows["; ".join(words) if len(same) > 1 else next(iter(same))].append(top)
    lines = ["| Damaged file | `shoal run` |", "|---|---|"]
    lines += [
        f"| {', '.join(f'`{top}`' for top in tops)} | {what} |" for what, tops in rows.items()
    ]
    return "\n".join(lines) + "\n"


def main() -> None:
    """Damage everything, and rewrite the table."""
    place = Path(tempfile.mkdtemp(prefix="shoal-damage-"))
    try:
        found = []
        for name, damage, outcome in outcomes(place, every=True):
            print(f"{name}, {damage}: {outcome.refusal or 'starts'}", flush=True)
            require_recovery(outcome, place)
            found.append((name, damage, outcome))
    finally:
        shutil.rmtree(place)
    text = PAGE.read_text(encoding="utf-8")
    PAGE.write_text(MARKED.sub(lambda at: at[1] + table(found) + at[2], text), encoding="utf-8")


if __name__ == "__main__":
    main()
