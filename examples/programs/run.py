"""Run one of these examples on this machine: two members together, and then each alone.

    python examples/programs/run.py classifier [--directory DIR] [--together-only]

Each example defines `create_mesh`, a member's training program `train`, and `score`, which
evaluates a checkpoint. Prints one JSON line per mesh.
"""

import argparse
import asyncio
import importlib
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from shoal.node.common.errors import UserError
from shoal.node.common.free_ports import free_ports
from shoal.node.storage.checkpoint_dirs import newest_checkpoint
from shoal.node.telemetry.status_client import StatusReply, fetch_status
from shoal.node.verify.verify import verify_checkpoint

EXAMPLES = ("classifier", "chat", "translator", "images", "convnet", "digits")
PATIENCE_S = 300


@contextmanager
def running(node: Path) -> Iterator[None]:
    """`shoal run NODE`, until the block ends."""
    with node.with_suffix(".log").open("w") as log:
        command = [sys.executable, "-m", "shoal.node", "run", str(node)]
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        yield
    finally:
        process.terminate()
        process.wait()


def at_rest(node: Path) -> StatusReply:
    """Wait until a node is connected, idle, and has all updates in a checkpoint on its disk."""
    for _ in range(2 * PATIENCE_S):
        with suppress(UserError):
            reply = asyncio.run(fetch_status(str(node)))
            linked = sum(peer.state == "connected" for peer in reply.peers)
            if (
                reply.training.state in ("waiting for your program", "finished")
                and linked == reply.consensus.members - 1
                and not reply.gossip.pending_deltas
                and all(each.materialised for each in reply.checkpoints[-1:])
            ):
                return reply
        time.sleep(0.5)
    raise SystemExit(f"{node} did not become idle; see {node}.log")


def train(example: Any, nodes: Sequence[Path], **settings: Any) -> list[StatusReply]:
    """Run each node with its member's program, and return the nodes' final status."""
    # The libraries are loaded once, and both programs begin at the same moment.
    processes = multiprocessing.get_context("forkserver")
    processes.set_forkserver_preload([example.__name__])
    with ExitStack() as stack:
        for node in nodes:
            stack.enter_context(running(node))
        programs = []
        for member, node in enumerate(nodes):
            at_rest(node)
            programs.append(processes.Process(None, example.train, None, (node, member), settings))
        for program in programs:
            program.start()
            stack.callback(program.kill)
        for program in programs:
            program.join()
            if program.exitcode:
                raise SystemExit(f"a training program exited with code {program.exitcode}")
        return [at_rest(node) for node in nodes]


def main() -> None:
    """Run the example."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("example", choices=EXAMPLES)
    parser.add_argument(
        "--directory",
        type=Path,
        help="directory in which to keep the results; default: a temporary one",
    )
    parser.add_argument("--together-only", action="store_true")
    parser.add_argument("--base", help="another pretrained model")
    parser.add_argument(
        "--steps", type=int, help="steps per member, for the examples with a pretrained model"
    )
    parser.add_argument(
        "--rate", type=float, help="learning rate, for the examples with a pretrained model"
    )
    args = parser.parse_args()
    base = {"base": args.base} if args.base else {}
    settings = {name: value for name in ("steps", "rate") if (value := getattr(args, name))}
    # The members share this machine's cores, and their processes look for the example here.
    os.environ["OMP_NUM_THREADS"] = str(max(1, (os.cpu_count() or 1) // 2))
    paths = (str(Path(__file__).parent), os.environ.get("PYTHONPATH"))
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    example = importlib.import_module(args.example)
    with tempfile.TemporaryDirectory() as temporary:
        place = args.directory or Path(temporary)
        runs = [{"together": 2}, *([] if args.together_only else [{"first": 1, "second": 1}])]
        for meshes in runs:
            nodes = []
            for name, count in meshes.items():
                where = {"nodes": count, "host": "127.0.0.1", "port": free_ports(count)[0]}
                nodes += example.create_mesh(place / name, **base, **where, rounds_per_checkpoint=4)
            began = time.monotonic()
            replies = train(example, nodes, **base, **settings)
            seconds = round(time.monotonic() - began)
            for name, node, reply in zip(meshes, nodes, replies, strict=False):
                checkpoint = newest_checkpoint(node)
                verify_checkpoint(checkpoint)
                line = {
                    "mesh": name,
                    "right": round(example.score(checkpoint), 2),
                    "checkpoints": int(checkpoint.name),
                    "seconds": seconds,
                    "sent_mb": round(sum(reply.sent_bytes.values()) / 1e6, 1),
                }
                print(json.dumps(line), flush=True)


if __name__ == "__main__":
    main()
