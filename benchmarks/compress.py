"""Size, held-out loss, speed and memory of the models that `shoal compress` produces.

    python -m benchmarks.compress MODEL OUT [--rows "--to 6x" "--quantize q8_0 --steps 0" ...]

Each row is one command, `shoal compress MODEL OUT/... ROW`, and the first row is the original
model. Prints a Markdown table, and writes it to OUT/table.md and a plot to OUT/plot.png. Results
that are already in OUT are reused.

Speed is tokens generated per second of CPU time on one thread, which other load hardly affects.
GGUF files are run by llama.cpp and the others by torch. Memory is the peak of the generating
process.
"""

import argparse
import json
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import psutil
import torch

from benchmarks.sizes import shoal
from shoal.node.storage.checkpoint_heights import GGUF_WEIGHTS
from shoal.node.verify.compressed import FACTS
from shoal.serving.export.compress_parent import open_parent
from shoal.serving.llama_process import LlamaProcess
from shoal.serving.open_model import open_model

ROWS = (
    "--quantize bf16",
    "--quantize q8_0",
    "--to 6x",
    "--prune 0.5",
    "--low-rank 0.5",
    "--zeros 0.5",
    "--to 20x",
)
PROMPT = "The import statement "
NEW_TOKENS = 64
COLUMNS = ("`shoal compress` with", "MB", "times smaller", "loss", "tokens/s", "memory, MB")


def speed(directory: Path) -> dict[str, float]:
    """Generate text for a second of CPU time. Use a fresh process, so that memory is accurate."""
    torch.set_num_threads(1)
    is_gguf = (directory / GGUF_WEIGHTS).is_file()
    with _llama(directory) if is_gguf else _torch(directory) as (process, write):

        def used() -> float:
            times = process.cpu_times()
            return float(times.user + times.system)

        # The first call also processes the prompt and allocates memory.
        write()
        began, tokens = used(), 0
        while used() < began + 1:
            write()
            tokens += NEW_TOKENS
        rate = tokens / (used() - began)
        return {"tokens_per_s": round(rate, 1), "memory_mb": round(_peak_memory(process))}


def _peak_memory(process: psutil.Process) -> float:
    """Return the peak memory in MB. `resource` would include that of the parent process."""
    status = Path(f"/proc/{process.pid}/status").read_text()
    (line,) = (each for each in status.splitlines() if each.startswith("VmHWM:"))
    return int(line.split()[1]) * 1024 / 1e6


@contextmanager
def _torch(directory: Path) -> Iterator[tuple[psutil.Process, Callable[[], object]]]:
    if (directory / FACTS).is_file():
        model, tokenizer = open_model(directory)
    else:
        parent = open_parent(directory, None, None, torch.device("cpu"))
        model, tokenizer = parent.model, parent.tokenizer
    module: Any = model.module.eval()
    tokens = torch.tensor([tokenizer.encode(PROMPT).tolist()])
    generation = {"max_new_tokens": NEW_TOKENS, "min_new_tokens": NEW_TOKENS, "do_sample": False}
    mask = torch.ones_like(tokens)
    write = partial(module.generate, tokens, attention_mask=mask, pad_token_id=0, **generation)
    yield psutil.Process(), write


@contextmanager
def _llama(directory: Path) -> Iterator[tuple[psutil.Process, Callable[[], object]]]:
    server = LlamaProcess(directory / GGUF_WEIGHTS, context_tokens=256)
    (process,) = psutil.Process().children()
    request = {"prompt": PROMPT, "n_predict": NEW_TOKENS, "temperature": 0, "ignore_eos": True}
    transport = httpx.HTTPTransport(uds=server.socket)
    with httpx.Client(transport=transport, base_url="http://llama.cpp", timeout=600) as client:
        yield process, lambda: client.post("/completion", json=request).raise_for_status()
    server.close()


def measured(directory: Path, kept: Path) -> dict[str, float]:
    """Run `speed` in another process, or return its result cached in the file `kept`."""
    if kept.exists():
        return dict(json.loads(kept.read_text()))
    command = [sys.executable, "-m", "benchmarks.compress", "--speed", str(directory)]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True)
    kept.write_text(done.stdout.splitlines()[-1])
    return measured(directory, kept)


def row(model: Path, place: Path, options: str) -> dict[str, Any]:
    """Compress the model with these options, unless already done, and measure the result."""
    target = place / re.sub(r"[^\w.]+", "-", options).strip("-")
    if not target.exists():
        shoal("compress", model, target, *shlex.split(options))
    facts = json.loads((target / FACTS).read_text())
    return {"options": options, **facts, **measured(target, place / f"{target.name}.json")}


def table(parent: dict[str, float], rows: Sequence[dict[str, Any]]) -> str:
    """The results as Markdown."""
    first = rows[0]
    lines = [
        COLUMNS,
        ("---",) + ("---:",) * (len(COLUMNS) - 1),
        _cells("the model itself", first, "parent", parent),
        *(_cells(f"`{each['options']}`", each, "here", each) for each in rows),
    ]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def _cells(name: str, facts: dict[str, Any], whose: str, run: dict[str, Any]) -> tuple[str, ...]:
    size = facts["bytes"][whose]
    return (
        name,
        f"{size / 1e6:.3g}",
        f"{facts['bytes']['parent'] / size:.1f}",
        f"{facts['held_out_loss'][whose]:.3f}",
        f"{run['tokens_per_s']:,.0f}",
        f"{run['memory_mb']:,.0f}",
    )


def plot(path: Path, text: str) -> None:
    """Draw a table's columns side by side."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    cells = [line.strip("| ").split(" | ") for line in text.splitlines()]
    names, *columns = zip(*cells[2:], strict=True)
    figure, axes = pyplot.subplots(1, 4, figsize=(10, 0.6 + 0.35 * len(names)), sharey=True)
    titles = ("size, MB", "held-out loss", "tokens/s", "memory, MB")
    shown = (columns[0], *columns[2:])
    for axis, title, column in zip(axes, titles, shown, strict=True):
        values = [float(each.replace(",", "")) for each in column]
        bars = axis.barh([name.strip("`") for name in names], values, color="teal")
        axis.bar_label(bars, labels=column, padding=2, fontsize=8)
        axis.set_title(title, fontsize=10)
        axis.set_xticks([])
        axis.set_xlim(0, 1.3 * max(values))
        axis.spines[["top", "right", "bottom"]].set_visible(False)
    axes[0].invert_yaxis()
    figure.tight_layout()
    figure.savefig(path, dpi=120)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("model", type=Path)
    parser.add_argument("out", type=Path, nargs="?")
    parser.add_argument("--rows", nargs="+", default=ROWS)
    parser.add_argument(
        "--speed", action="store_true", help="only measure the generation speed of MODEL"
    )
    args = parser.parse_args()
    if args.speed:
        print(json.dumps(speed(args.model)))
        return
    if args.out is None:
        parser.error("pass a directory for the results")
    args.out.mkdir(parents=True, exist_ok=True)
    rows = []
    for options in args.rows:
        rows.append(row(args.model, args.out, options))
        print(json.dumps({"benchmark": "compress", **rows[-1]}), file=sys.stderr, flush=True)
    text = table(measured(args.model, args.out / "model.json"), rows)
    (args.out / "table.md").write_text(text)
    plot(args.out / "plot.png", text)
    print(text, end="")


if __name__ == "__main__":
    main()
