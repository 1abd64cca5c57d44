"""Three hospitals fine-tune one model without sharing their notes, and a ward computer serves it.

    python examples/hospitals/run.py [MODEL] [--directory runs/hospitals] [--epsilon 8] [--alone]

Each hospital has notes on which ward it sent its patients to (notes.py). All three train LoRA
adapters on this machine, with differential privacy and secure aggregation. Two of them accept no
incoming connections. The certified model is exported, and a follower keeps a copy. Then all
hospitals stop, and the follower is asked about new patients. Prints one JSON object.
"""

import argparse
import json
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import notes  # type: ignore[import-not-found]

from shoal.node.common.free_ports import free_ports
from shoal.node.settings.hub import local_model
from shoal.node.settings.node_settings import load_settings
from shoal.node.storage.checkpoint_dirs import newest_checkpoint

MODEL = "hub:HuggingFaceTB/SmolLM2-135M-Instruct"
# Without differential privacy, train for as many passes over the notes as with it.
EPOCHS = 4
# Seconds to wait after the last round for its checkpoint.
QUIET_S = 8


def options(args: argparse.Namespace) -> list[str]:
    """Return the settings that the hospitals agree on. `shoal init` chooses the rest."""
    settings = [f"privacy.epsilon={args.epsilon}"]
    if not args.alone:
        settings.append("privacy.secure_aggregation=true")
    if args.rounds:
        settings += ["mesh.local_steps=2", f"privacy.steps={2 * args.rounds}"]
    if args.lot:
        settings.append(f"privacy.lot={args.lot}")
    if not args.epsilon:
        settings = [f"mesh.epochs={EPOCHS}", "train.rehearsal=0"]
    return [f"--set={each}" for each in settings]


def shoal(*words: object) -> str:
    """Run a Shoal command and return its output."""
    command = [sys.executable, "-m", "shoal.node", *map(str, words)]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def status(node: Path) -> Any:
    """Return the status of a running node."""
    return json.loads(shoal("status", node, "--json"))


@contextmanager
def running(log: Path, *words: object) -> Iterator[subprocess.Popen[bytes]]:
    """Run a long-lived Shoal command for the duration of the block."""
    with log.open("ab") as file:
        command = [sys.executable, "-m", "shoal.node", *map(str, words)]
        process = subprocess.Popen(command, stdout=file, stderr=file)
    try:
        yield process
    finally:
        process.terminate()
        process.wait(120)


def until(log: Path, text: str, *processes: subprocess.Popen[bytes]) -> None:
    """Wait until a log contains this text."""
    while text not in log.read_text():
        if any(process.poll() is not None for process in processes):
            raise SystemExit(log.read_text()[-1000:])
        time.sleep(1)


def close(node: Path) -> None:
    """Simulate a firewall: the node listens on a different port than it advertises."""
    path, known = node / "node.toml", load_settings(node).node.listen
    elsewhere = f"127.0.0.1:{free_ports(1)[0]}"
    old, new = (f'listen = "{address}"' for address in (known, elsewhere))
    path.write_text(path.read_text().replace(old, new, 1))


def train(place: Path, model: Path, args: argparse.Namespace) -> dict[str, Any]:
    """Create the mesh, train until the privacy budget is spent, and let a follower fetch it."""
    mesh, ward = place / "mesh", place / "ward"
    count = 1 if args.alone else notes.HOSPITALS
    plan = shoal(
        "init", mesh, "--nodes", count, "--host", "127.0.0.1", "--port", free_ports(count)[0],
        "--lora", "--model", model, "--data", f"{place}/notes{{index}}.csv?record=patient",
        # The notes are invented, so each run may spend a whole budget on them.
        "--set", f"policy.budget_directory={place / 'budgets'}",
        "--seed", args.seed, *options(args),
    )  # fmt: skip
    print(plan, file=sys.stderr)
    nodes = [mesh / f"node{number}" for number in range(count)]
    for node in nodes[1:]:
        close(node)
    logs = [place / f"{node.name}.log" for node in nodes]
    with ExitStack() as stack:
        processes = [
            stack.enter_context(running(log, "run", node))
            for node, log in zip(nodes, logs, strict=True)
        ]
        until(logs[0], "checkpoint.committed", *processes)
        # With --epsilon 0, the follower can read each update.
        consent = "--set=policy.allow_readable_updates=true"
        line = shoal("invite", nodes[0], "--role", "follower", consent).strip()
        following = ("follow", "--token", line, "--dir", ward, "--no-serve")
        stack.enter_context(running(place / "ward.log", *following))
        for log in logs:
            until(log, "training.finished", *processes)
        time.sleep(QUIET_S)
        # With secure aggregation, the keys for a further round always stay pending.
        while (args.alone or not args.epsilon) and status(nodes[0])["gossip"]["pending_deltas"]:
            time.sleep(QUIET_S)
        statuses = [*map(status, nodes)]
        newest = int(newest_checkpoint(nodes[0]).name)
        while not (ward / "checkpoints" / str(newest)).exists():
            time.sleep(0.5)
    # Of two members behind firewalls, one dials through a relay and the other is reached by it.
    relayed = [
        each
        for each in statuses[1:]
        if each.get("reached_through") or any(peer.get("through") for peer in each["peers"])
    ]
    return {
        "checkpoints": newest,
        "behind_firewalls": len(relayed),
        "epsilon_spent": [
            round(each["privacy"]["epsilon"], 3) for each in statuses if args.epsilon
        ],
        "sent_mb": round(sum(map(int, statuses[-1].get("sent_bytes", {}).values())) / 1e6, 1),
        "sums": logs[0].read_text().count("sum.opened"),
    }


def ask(address: str, question: str) -> str:
    """Ask the follower for a short answer."""
    messages = [
        {"role": "system", "content": notes.QUESTION},
        {"role": "user", "content": question},
    ]
    body = {"messages": messages, "max_tokens": 12, "temperature": 0}
    request = urllib.request.Request(
        f"http://{address}/v1/chat/completions",
        json.dumps(body).encode(),
        {"Content-Type": "application/json"},
    )
    with urllib.request.urlopen(request) as answer:
        content: Mapping[str, Any] = json.load(answer)
    return str(content["choices"][0]["message"]["content"])


def answers(place: Path, model: Path, new: Mapping[str, str]) -> dict[str, Any]:
    """Ask the ward computer about new patients while no hospital is running."""
    address, log = f"127.0.0.1:{free_ports(1)[0]}", place / "ward.log"
    words = ("follow", "--dir", place / "ward", "--base", model, "--listen", address)
    with running(log, *words) as process:
        until(log, "serve.listening", process)
        with urllib.request.urlopen(f"http://{address}/health") as health:
            height = json.load(health)["shoal"]["height"]
        replies = {note: ask(address, note) for note in new}
    return {
        "follower_height": height,
        "right": sum(ward in replies[note] for note, ward in new.items()),
        "questions": len(new),
        "said": dict([*replies.items()][: len(notes.WARDS)]),
    }


def right_before(model: Path, new: Mapping[str, str]) -> int:
    """Count how often the original model names the correct ward anywhere in its answer."""
    from transformers import pipeline

    generate: Any = pipeline("text-generation", str(model), dtype="float32")
    chats = [
        [{"role": "system", "content": notes.QUESTION}, {"role": "user", "content": note}]
        for note in new
    ]
    replies = generate(
        chats, max_new_tokens=12, do_sample=False, return_full_text=False, batch_size=16
    )
    return sum(
        ward in each[0]["generated_text"] for each, ward in zip(replies, new.values(), strict=True)
    )


def main() -> None:
    """Run the example."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("model", type=Path, nargs="?", default=Path(MODEL))
    parser.add_argument("--directory", type=Path, default=Path("runs/hospitals"))
    parser.add_argument(
        "--epsilon",
        type=float,
        default=8.0,
        help="privacy budget; 0 disables differential privacy and secure aggregation",
    )
    parser.add_argument("--alone", action="store_true", help="train only the first hospital")
    parser.add_argument("--before", action="store_true", help="only evaluate the original model")
    parser.add_argument(
        "--seed", type=int, default=0, help="seed for the notes and the initial adapters"
    )
    parser.add_argument("--questions", type=int, default=90)
    parser.add_argument("--rounds", type=int, help="number of rounds, of two steps each")
    parser.add_argument("--lot", type=int, help="expected number of notes per step")
    args = parser.parse_args()
    args.directory.mkdir(parents=True)
    model, began = (local_model(args.model) or args.model).resolve(), time.monotonic()
    new = notes.new_notes(args.questions, notes.write_notes(args.directory, args.seed))
    if args.before:
        print(json.dumps({"right": right_before(model, new), "questions": len(new)}))
        return
    facts = train(args.directory, model, args)
    checkpoint = newest_checkpoint(args.directory / "mesh" / "node0")
    file = args.directory / "model.gguf"
    shoal("export", checkpoint, "--gguf", file, "--quantize", "q8_0", "--base", model)
    shoal("verify", file, "--checkpoint", checkpoint, "--base", model)
    facts["exported_bytes"] = file.stat().st_size
    facts |= answers(args.directory, model, new)
    print(json.dumps({"minutes": round((time.monotonic() - began) / 60, 1), **facts}))


if __name__ == "__main__":
    main()
