"""Where a reader of the pages sits: a directory with what they take for granted, free ports, and
a `shoal` that makes small meshes where a page does not say how large."""

import json
import os
import re
import sys
from pathlib import Path

from shoal.node.common.free_ports import free_ports
from tests.docs.blocks import ROOT
from tests.support.forks.python import PYTHON
from tests.support.mesh import TEXT, any_address
from tests.training.base_models import write_base
from tests.training.worker_process import TINY_MODEL

# Small and quick, in the places where an operator sets such things.
SETTINGS = {
    "SHOAL_TRAIN__BATCH": "2",
    "SHOAL_TRAIN__SEQUENCE": "16",
    "SHOAL_TRAIN__EVAL_BATCHES": "1",
    # A mesh that has rested answers sooner, and lets others have the machine.
    "SHOAL_TRAIN__MAX_ROUNDS": "12",
    "SHOAL_GOSSIP__SUMMARY_INTERVAL_S": "1",
    "SHOAL_CONSENSUS__BASE_TIMEOUT_S": "1",
    "SHOAL_CONSENSUS__CANDIDATE_TIMEOUT_S": "2",
    # The pages speak of checkpoint 3; this mesh is soon beyond it.
    "SHOAL_RETENTION__KEEP_WHOLE": "1000",
}
# With room for the texts that the pages ask for.
MODEL = {**TINY_MODEL, "max_position_embeddings": 128}
SMALLER = {
    "/media/stick/": "stick/",
    "--peers 64": "--peers 4 --rounds 2",
    "hub:HuggingFaceTB/SmolLM2-135M-Instruct": "base/",
    "hub:HuggingFaceTB/SmolLM2-360M-Instruct": "base/",
    "hub:sentence-transformers/all-mpnet-base-v2": "base/",
}
SMALL_MESH = "[mesh]\nlocal_steps = 40\nrounds_per_checkpoint = 2\n"
SHOAL = """#!/bin/sh
given=" $* " more=""
# The answer of a reader, who has a terminal.
YES="--set policy.allow_readable_updates=true"
unless_given() { case "$given" in *" $1 "*) ;; *) more="$more $*" ;; esac; }
case "$1" in
    init) unless_given --port "$FIRST_PORT"; unless_given --host 127.0.0.1
          case "$given" in
              *" --no-model "*|*" --dataset "*) ;;
              *" --strategy "*) unless_given --model small/config.json
                                unless_given --data my-texts ;;
              *) unless_given --model small/config.json; unless_given --preset small/mesh.toml ;;
          esac
          case "$given" in *" runs/chat "*) unless_given --epochs 0.2 ;; esac ;;
    join) unless_given --listen "$FREE_ADDRESS"
          case "$given" in *" --data "*) more="$more $YES" ;; esac ;;
    invite) case "$given" in *" runs/chat/"*|*" runs/lora/"*) more="$YES" ;; esac ;;
    serve|follow) unless_given --listen "127.0.0.1:$SERVE_PORT" ;;
    dashboard) unless_given --listen "127.0.0.1:$DASHBOARD_PORT" ;;
esac
exec "$PYTHON" -m shoal.node "$@" $more
"""


class Place:
    """The directory, and the names that are others here than on the page."""

    def __init__(self, home: Path) -> None:
        self.home = home
        # What commands have said: the line of an invitation, the id of who joined last.
        self.told: dict[str, str] = {}
        self.replaced, self.settings = dict(SMALLER), dict(SETTINGS)
        self._first_port = free_ports(4)[0]
        self._serve_port, self._dashboard_port = free_ports(2)
        for name in ("small", "bin", "my-texts", "stick"):
            (home / name).mkdir(parents=True)
        (home / "small" / "config.json").write_text(json.dumps(MODEL))
        (home / "small" / "mesh.toml").write_text(SMALL_MESH)
        (home / "config.json").write_text(json.dumps(MODEL))
        write_base(home / "base")
        visits = (f"{number // 2},visit {number} of patient {number // 2}" for number in range(800))
        (home / "notes.csv").write_text("\n".join(["patient,text", *visits]) + "\n")
        for number in range(40):
            (home / "my-texts" / f"{number}.txt").write_text(f"Story {number}. " + TEXT * 20)
        shoal = home / "bin" / "shoal"
        shoal.write_text(SHOAL)
        shoal.chmod(0o755)
        for name in ("configs", "benchmarks", "examples", "Makefile"):
            (home / name).symlink_to(ROOT / name)
        (home / ".venv").symlink_to(sys.prefix)

    def translated(self, text: str) -> str:
        """The text of a page with the names of this place."""
        for shown, here in self.replaced.items():
            text = text.replace(shown, here)
        if "you.example.org:7400" in text:
            there = any_address()
            text = text.replace("you.example.org:7400", there).replace("0.0.0.0:7400", there)
        for name, value in self.told.items():
            text = re.sub(rf"\b{name}\b", value, text)
        for port, own in self._ports():
            text = re.sub(rf"(?<=:){port}\b", str(own), text)
        return text

    def environment(self, command: str) -> dict[str, str]:
        """Variables for a command. A mesh of other nodes than runs/mesh has ports of its own."""
        first, serve = self._first_port, self._serve_port
        # Only where they may be used, or those of runs/mesh would soon come round again.
        if "runs/mesh" not in command and re.search("shoal (init|join|serve|follow)", command):
            first = serve = free_ports(4)[0]
        # Where a run has an end of its own, no other one is set.
        ends = {"SHOAL_TRAIN__MAX_ROUNDS": "0"} if "runs/chat" in command else {}
        return {
            **os.environ,
            **self.settings,
            **ends,
            "PATH": ":".join((str(self.home / "bin"), f"{sys.prefix}/bin", os.environ["PATH"])),
            "PYTHON": PYTHON,
            "FIRST_PORT": str(first),
            "FREE_ADDRESS": f"127.0.0.1:{first}",
            "SERVE_PORT": str(serve),
            "DASHBOARD_PORT": str(self._dashboard_port),
            "COLUMNS": "100",
        }

    def _ports(self) -> list[tuple[int, int]]:
        nodes = [
            (7400 + above + number, self._first_port + above + number)
            for above in (0, 100, 200, 300)
            for number in range(4)
        ]
        return [*nodes, (8000, self._serve_port), (7800, self._dashboard_port)]
