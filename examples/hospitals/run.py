"""Three hospitals tune one model without showing their notes; a ward's computer answers from it.

    python examples/hospitals/run.py [MODEL] [--directory runs/hospitals] [--epsilon 8] [--alone]

Each hospital has notes on where it sent its patients (notes.py). All three tune adapters of the
model, on this machine, under a budget of differential privacy and with masked sums; two of them
accept no connection. The certified model is exported, and a follower keeps it. Then all hospitals
stop, and the follower is asked about new patients. Printed is one JSON object.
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
# Without a promise each note is read as often as with one.
EPOCHS = 4
# After the last round, until its checkpoint is there.
QUIET_S = 8


def options(given: argparse.Namespace) -> list[str]:
    """What the hospitals agree on. `shoal init` chooses the rest."""
    settings = [f"privacy.epsilon={given.epsilon}"]
    if not given.alone:
        settings.append("privacy.aggregation=masked")
    if given.rounds:
        settings += ["mesh.local_steps=2", f"privacy.steps={2 * given.rounds}"]
    if given.lot:
        settings.append(f"privacy.lot={given.lot}")
    if not given.epsilon:
        settings = [f"mesh.epochs={EPOCHS}", "train.rehearsal=0"]
    return [f"--set={each}" for each in settings]


def shoal(*words: object) -> str:
    """Run a command of Shoal's; returns what it printed."""
    command = [sys.executable, "-m", "shoal.node", *map(str, words)]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def status(node: Path) -> Any:
    """What a running node says of itself."""
    return json.loads(shoal("status", node, "--json"))


@contextmanager
def running(log: Path, *words: object) -> Iterator[subprocess.Popen[bytes]]:
    """A command that goes on until it is interrupted."""
    with log.open("ab") as file:
        command = [sys.executable, "-m", "shoal.node", *map(str, words)]
        process = subprocess.Popen(command, stdout=file, stderr=file)
    try:
        yield process
    finally:
        process.terminate()
        process.wait(120)


def until(log: Path, said: str, *processes: subprocess.Popen[bytes]) -> None:
    """Wait until a log has these words."""
    while said not in log.read_text():
        if any(process.poll() is not None for process in processes):
            raise SystemExit(log.read_text()[-1000:])
        time.sleep(1)


def close(node: Path) -> None:
    """Put a node behind a firewall: nobody listens where the others look for it."""
    path, known = node / "node.toml", load_settings(node).node.listen
    elsewhere = f"127.0.0.1:{free_ports(1)[0]}"
    said, new = (f'listen = "{address}"' for address in (known, elsewhere))
    path.write_text(path.read_text().replace(said, new, 1))


def train(place: Path, model: Path, given: argparse.Namespace) -> dict[str, Any]:
    """Found the mesh, train to the end of the budget, and have a follower keep the result."""
    mesh, ward = place / "mesh", place / "ward"
    count = 1 if given.alone else notes.HOSPITALS
    plan = shoal(
        "init", mesh, "--nodes", count, "--host", "127.0.0.1", "--port", free_ports(count)[0],
        "--lora", "--model", model, "--data", f"{place}/notes{{index}}.csv?record=patient",
        "--seed", given.seed, *options(given),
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
        line = shoal("invite", nodes[0], "--role", "follower").strip()
        following = ("follow", "--token", line, "--dir", ward, "--no-serve")
        stack.enter_context(running(place / "ward.log", *following))
        for log in logs:
            until(log, "training.finished", *processes)
        time.sleep(QUIET_S)
        # With masked sums, keys for a further round stay pending.
        while (given.alone or not given.epsilon) and status(nodes[0])["gossip"]["pending_deltas"]:
            time.sleep(QUIET_S)
        statuses = [*map(status, nodes)]
        newest = int(newest_checkpoint(nodes[0]).name)
        while not (ward / "checkpoints" / str(newest)).exists():
            time.sleep(0.5)
    carried = [each for each in statuses if each.get("reached_through")]
    return {
        "checkpoints": newest,
        "behind_firewalls": len(carried),
        "epsilon_spent": [
            round(each["privacy"]["epsilon"], 3) for each in statuses if given.epsilon
        ],
        "sent_mb": round(sum(map(int, statuses[-1].get("sent_bytes", {}).values())) / 1e6, 1),
        "sums": logs[0].read_text().count("sum.opened"),
    }


def ask(address: str, question: str) -> str:
    """Ask the follower, whose answer is short."""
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
    """Ask the ward's computer about new patients; nobody else runs."""
    address, log = f"127.0.0.1:{free_ports(1)[0]}", place / "ward.log"
    words = ("follow", "--dir", place / "ward", "--base", model, "--listen", address)
    with running(log, *words) as process:
        until(log, "serve.listening", process)
        with urllib.request.urlopen(f"http://{address}/health") as health:
            height = json.load(health)["shoal"]["height"]
        said = {note: ask(address, note) for note in new}
    return {
        "follower_height": height,
        "right": sum(ward in said[note] for note, ward in new.items()),
        "questions": len(new),
        "said": dict([*said.items()][: len(notes.WARDS)]),
    }


def right_before(model: Path, new: Mapping[str, str]) -> int:
    """How often the model as it came names the ward anywhere in its answer."""
    from transformers import pipeline

    writer: Any = pipeline("text-generation", str(model), dtype="float32")
    chats = [
        [{"role": "system", "content": notes.QUESTION}, {"role": "user", "content": note}]
        for note in new
    ]
    said = writer(chats, max_new_tokens=12, do_sample=False, return_full_text=False, batch_size=16)
    return sum(
        ward in each[0]["generated_text"] for each, ward in zip(said, new.values(), strict=True)
    )


def main() -> None:
    """See the top of this file."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("model", type=Path, nargs="?", default=Path(MODEL))
    parser.add_argument("--directory", type=Path, default=Path("runs/hospitals"))
    parser.add_argument("--epsilon", type=float, default=8.0, help="0: no promise, and no masks")
    parser.add_argument("--alone", action="store_true", help="the first hospital by itself")
    parser.add_argument("--before", action="store_true", help="only ask the model as it came")
    parser.add_argument("--seed", type=int, default=0, help="of the notes and the first adapters")
    parser.add_argument("--questions", type=int, default=90)
    parser.add_argument("--rounds", type=int, help="of two steps each")
    parser.add_argument("--lot", type=int, help="notes a step, on average")
    given = parser.parse_args()
    given.directory.mkdir(parents=True)
    model, began = (local_model(given.model) or given.model).resolve(), time.monotonic()
    new = notes.new_notes(given.questions, notes.write_notes(given.directory, given.seed))
    if given.before:
        print(json.dumps({"right": right_before(model, new), "questions": len(new)}))
        return
    facts = train(given.directory, model, given)
    checkpoint = newest_checkpoint(given.directory / "mesh" / "node0")
    file = given.directory / "model.gguf"
    shoal("export", checkpoint, "--gguf", file, "--quantize", "q8_0", "--base", model)
    shoal("verify", file, "--checkpoint", checkpoint, "--base", model)
    facts["exported_bytes"] = file.stat().st_size
    facts |= answers(given.directory, model, new)
    print(json.dumps({"minutes": round((time.monotonic() - began) / 60, 1), **facts}))


if __name__ == "__main__":
    main()
