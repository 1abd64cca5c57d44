"""The cost of secure aggregation in quality and bytes.

    python -m benchmarks.masked_sums [--seeds 0 1 2] [--base DIR]

Four node processes fine-tune a small model with LoRA, each on its own generated patient notes, for
the same number of steps with and without secure aggregation. Prints one JSON line per run: the loss
of the last checkpoint on new notes, in nats per byte, and the largest frame that a member sent.
"""

import argparse
import json
import re
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.privacy import NODES, SEQUENCE, learn, make_base

BATCH, ROUND, ROUNDS = 4, 5, 70
LEARNING_RATE = 3e-3
CLEAR, MASKED = "clear", "masked"
_BYTES = re.compile(r'"bytes": (\d+)')


def settings(kind: str, seed: int) -> str:
    """The preset of a run."""
    privacy = '[privacy]\nmode = "none"\nsecure_aggregation = true\n'
    return f"""
[mesh]
local_steps = {ROUND}
rounds_per_checkpoint = 1
learning_rate = {LEARNING_RATE}
warmup_tokens = 0
schedule_tokens = {NODES * BATCH * ROUND * ROUNDS * SEQUENCE}
trust = false
{privacy if kind == MASKED else ""}
[train]
sequence = {SEQUENCE}
batch = {BATCH}
eval_batches = 1
max_rounds = {ROUNDS}
seed = {seed}

[retention]
keep_whole = 1000

[log]
format = "json"
"""


def run(base: Path, kind: str, seed: int) -> dict[str, Any]:
    """Train a mesh, and return its loss and frame size."""
    with tempfile.TemporaryDirectory(prefix="shoal-masked-") as scratch:
        place = Path(scratch)
        began = time.monotonic()
        newest, loss = learn(place, base, settings(kind, seed), seed)
        sent = [int(size) for size in _BYTES.findall((place / "node0.log").read_text())]
        return {
            "benchmark": "masked_sums",
            "kind": kind,
            "seed": seed,
            "loss": round(loss, 4),
            "frame_bytes": max(sent),
            "checkpoints": int(newest.name),
            "seconds": round(time.monotonic() - began),
        }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--kinds", nargs="+", default=[CLEAR, MASKED])
    parser.add_argument("--base", type=Path, default=Path("runs/privacy-base"))
    args = parser.parse_args()
    make_base(args.base)
    for seed in args.seeds:
        for kind in args.kinds:
            print(json.dumps(run(args.base, kind, seed)), flush=True)


if __name__ == "__main__":
    main()
