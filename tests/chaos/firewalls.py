"""Members behind firewalls that let no connection in: python -m tests.chaos.firewalls

Real processes, each in a network namespace of its own, join by invitation and train. Needs root and
iptables. One JSON line for each mesh: seconds until all had joined, seconds a checkpoint, and how
soon the next one came after a member that carries the others' connections was killed.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from shoal.cli.demo.processes import clean_environment
from shoal.node.storage.checkpoint_heights import checkpoint_directories
from tests.chaos.netns import PORT, Spaces, made_spaces, node_host
from tests.support.mesh import TEXT
from tests.support.processes import CONSENT

PRESET = """
[mesh]
local_steps = 60
rounds_per_checkpoint = 2

[train]
batch = 2
sequence = 16
eval_batches = 1

[consensus]
candidate_timeout_s = 4.0
"""
MODEL = """{"model_type": "llama", "vocab_size": 256, "hidden_size": 16, "intermediate_size": 32,
"num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 2,
"max_position_embeddings": 64, "tie_word_embeddings": true}"""
NO_ENTRY = ["iptables", "-A", "INPUT", "-i", "eth0", "-p", "tcp", "--syn", "-j", "DROP"]
START_S, WAIT_S = 300.0, 120.0


class Mesh:
    """One node that founds, and others that it invites."""

    def __init__(self, place: Path, spaces: Spaces) -> None:
        self.place, self.spaces = place, spaces
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        (place / "model.json").write_text(MODEL)
        (place / "preset.toml").write_text(PRESET)
        for number in range(20):
            (place / "text").mkdir(exist_ok=True)
            (place / "text" / f"{number}.txt").write_text(f"Story {number}. " + TEXT * 20)

    def directory(self, index: int) -> Path:
        return self.place / "mesh" / "node0" if index == 0 else self.place / f"node{index}"

    def command(self, index: int, *words: object) -> list[str]:
        shoal = [sys.executable, "-m", "shoal.node"]
        return [*self.spaces.inside(index), *shoal, *map(str, words)]

    def start(self, index: int, *words: object) -> None:
        with (self.place / f"node{index}.log").open("ab") as log:
            self.running[index] = subprocess.Popen(
                self.command(index, *words),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=clean_environment(),
            )

    def found(self) -> None:
        model, preset, text = (self.place / name for name in ("model.json", "preset.toml", "text"))
        what = ["--nodes", 1, "--model", model, "--preset", preset, "--data", text]
        where = ["--host", node_host(0), "--port", PORT]
        subprocess.run(
            self.command(0, "init", self.place / "mesh", *what, *where),
            check=True,
            capture_output=True,
        )
        self.start(0, "run", self.directory(0))
        self.wait_for(lambda: self.height(0) >= 1, START_S)

    def invite(self, index: int, role: str) -> None:
        made = subprocess.run(
            self.command(0, "invite", self.directory(0), "--role", role, *CONSENT),
            check=True,
            capture_output=True,
            text=True,
        )
        address = f"{node_host(index)}:{PORT}"
        where = ["--listen", address, "--advertise", address, "--data", self.place / "text"]
        where += CONSENT
        self.start(index, "join", "--token", made.stdout, "--dir", self.directory(index), *where)

    def height(self, index: int) -> int:
        return max(checkpoint_directories(self.directory(index)), default=0)

    def wait_for(self, condition: Callable[[], bool], seconds: float) -> float:
        began = time.monotonic()
        while not condition():
            ended = [index for index, each in self.running.items() if each.poll() is not None]
            assert not ended, (self.place / f"node{ended[0]}.log").read_text()[-2000:]
            assert time.monotonic() - began < seconds, self.state()
            time.sleep(0.1)
        return time.monotonic() - began

    def common_height(self) -> int:
        return min(self.height(index) for index in self.running)

    def pace(self, checkpoints: int) -> float:
        """Seconds for each of the next checkpoints, until all have them."""
        wanted = self.common_height() + checkpoints
        return self.wait_for(lambda: self.common_height() >= wanted, WAIT_S) / checkpoints

    def state(self) -> str:
        heights = {index: self.height(index) for index in self.running}
        last = [path.read_text()[-300:] for path in sorted(self.place.glob("*.log"))]
        return "\n".join([f"heights: {heights}", *last])

    def stop(self) -> None:
        for process in self.running.values():
            process.terminate()
        for process in self.running.values():
            try:
                process.wait(30)
            except subprocess.TimeoutExpired:
                process.kill()


def measure(nodes: int, reachable: int) -> dict[str, float]:
    """Create a mesh of which only the first members accept connections."""
    with TemporaryDirectory() as place, made_spaces(f"wall{os.getpid()}", nodes) as spaces:
        for index in range(reachable, nodes):
            subprocess.run([*spaces.inside(index), *NO_ENTRY], check=True)
        mesh = Mesh(Path(place), spaces)
        try:
            mesh.found()
            for index in range(1, nodes):
                mesh.invite(index, "validator" if index < 4 else "member")
            found = {
                "joined_s": mesh.wait_for(lambda: mesh.common_height() >= 1, START_S),
                "checkpoint_s": mesh.pace(8),
            }
            if reachable > 1:
                killed = mesh.running.pop(1)
                killed.kill()
                killed.wait()
                found["next_after_kill_s"] = mesh.pace(1)
            return {name: round(seconds, 2) for name, seconds in found.items()}
        finally:
            mesh.stop()


if __name__ == "__main__":
    for nodes, reachable in ((4, 1), (7, 2)):
        line = {"members": nodes, "reachable": reachable, **measure(nodes, reachable)}
        print(json.dumps(line), flush=True)
