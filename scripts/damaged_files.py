"""Write the table of damaged files into docs/operate.md: `make damaged-files`.

Makes a small node, damages each of its files in three ways, and starts it. testing/damage.py has
the rules; a start here does all that `shoal run` does before it listens.
"""

import re
import shutil
import tempfile
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

from testing.damage import DAMAGES, Outcome, outcomes, require_recovery

PAGE = Path(__file__).parent.parent / "docs" / "operate.md"
MARKED = re.compile(r"(<!-- damaged files -->\n).*?(<!-- end -->)", re.DOTALL)
# What a start does, by the words of its warning or refusal.
RESULTS = {
    "checkpoint.set-aside": "starts and rebuilds or downloads the checkpoint",
    "archive.damaged": "starts and downloads the chunk again",
    "cp ": "exits (run `cp node.toml.last node.toml`)",
    "identity import": "exits (run `shoal identity import`, or replace the node)",
    "copy this directory": "exits (copy `genesis/` from another member, or create a new mesh)",
    "shoal replace": "exits (replace the node, or create a new mesh)",
}


def result(outcome: Outcome) -> str:
    """What a start did, for the table."""
    said = " ".join((outcome.refusal, *outcome.repairs))
    return next((words for sign, words in RESULTS.items() if sign in said), "starts")


def table(found: Iterable[tuple[str, str, Outcome]]) -> str:
    """One row for all files with the same results; those of a directory count as one."""
    results: dict[str, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for name, damage, outcome in found:
        top = name.split("/")[0] + ("/" if "/" in name else "")
        results[top][damage].add(result(outcome))
    rows: dict[str, list[str]] = defaultdict(list)
    for top, by_damage in results.items():
        same: dict[str, list[str]] = defaultdict(list)
        for damage in DAMAGES:
            same[" or ".join(sorted(by_damage[damage]))].append(damage)
        words = [f"{', '.join(damages)}: {text}" for text, damages in same.items()]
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
