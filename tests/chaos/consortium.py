"""Jobs between sites with firewalls: python -m tests.chaos.consortium TEXTS CHATS

Four sites, each in a network namespace of its own, set up a mesh once. Three accept connections
only on its two ports, and the last accepts none. They then run a classifier, a chat model, a user
program and a regression, and the second site declines the chat model. TEXTS and CHATS are CSV files
that are divided among the sites. Needs root and iptables, and prints one JSON line for each job.
"""

import argparse
import csv
import json
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from shoal.node.settings.hub import local_model
from tests.chaos.firewalls import NO_ENTRY, Mesh
from tests.chaos.netns import PORT, made_spaces, node_host
from tests.support.consortium import PROGRAM, write_table

SITES, ROWS = 4, 300
OPEN = [*NO_ENTRY[:-2], "-m", "multiport", "--dports", f"{PORT},{PORT + 100}", "-j", "ACCEPT"]
PROPOSE = """
import sys, numpy, shoal
weights = {"w": numpy.zeros(2, "float32")}
shoal.Jobs(sys.argv[1]).propose_program("program", weights, dataset="table", rounds=5)
"""


class Sites(Mesh):
    """Runs each site's commands in its namespace."""

    def say(self, index, *words, patience_s=0.0):
        """Repeat a command until it succeeds; returns its JSON."""
        deadline = time.monotonic() + patience_s
        words = [self.directory(index) if each == "DIR" else each for each in words]
        while (done := subprocess.run(self.command(index, *words), capture_output=True)).returncode:
            assert time.monotonic() < deadline, done.stderr.decode()
            time.sleep(1)
        return json.loads(done.stdout) if "--json" in words else done.stdout.decode()

    def set_up(self):
        for index in range(SITES):
            for rule in [OPEN] * (index < SITES - 1) + [NO_ENTRY]:
                subprocess.run([*self.spaces.inside(index), *rule], check=True)
        self.say(0, "init", self.place / "mesh", "--no-model", "--nodes", 1, "--host", node_host(0))
        self.start(0, "run", self.directory(0))
        token = self.say(0, "invite", "DIR", "--uses", SITES - 1, patience_s=60).strip()
        for index in range(1, SITES):
            where = ("--dir", self.directory(index), "--listen", f"{node_host(index)}:{PORT}")
            self.start(index, "join", "--token", token, *where)
        for index in range(SITES):
            while (
                self.say(index, "status", "DIR", "--json", patience_s=60)["consensus"]["members"]
                < SITES
            ):
                time.sleep(1)

    def register(self, name, source):
        with source.open(newline="", encoding="utf-8") as file:
            header, *rows = csv.reader(file)
        for index in range(SITES):
            with (path := self.place / f"{name}{index}.csv").open("w", encoding="utf-8") as file:
                step = max(SITES, len(rows) // ROWS)
                csv.writer(file).writerows([header, *rows[index::step]])
            self.say(index, "dataset", "add", "DIR", name, path)

    def finish(self, job, proposer, *options, declines=None):
        began, others = time.monotonic(), {*range(SITES)} - {proposer, declines}
        if declines is not None:
            self.say(declines, "job", "decline", "DIR", job, patience_s=60)
        for index in others:
            self.say(index, "job", "accept", "DIR", job, *options, patience_s=90)
        for index in (proposer, *others):
            self.say(index, "job", "wait", "DIR", job, "--timeout", 1200)
        facts = self.say(proposer, "job", "show", "DIR", job, "--json")
        figures = {
            "job": job,
            "seconds": round(time.monotonic() - began),
            "agreed": len(
                self.say(SITES - 1, "verify", "DIR", "--job", job, "--json")["job"]["agreed"]
            ),
            "roots": len({each["root"] for each in facts["sites"] if each["takes_part"]}),
            "metrics": facts["outcome"].get("validation", {}).get("metrics"),
        }
        if declines is not None:
            files = (self.directory(declines) / "jobs" / job).rglob("*")
            figures["files_of_the_declining_site"] = sorted(it.name for it in files if it.is_file())
        print(json.dumps(figures), flush=True)


def run(sites, arguments):
    sites.set_up()
    sites.register("texts", arguments.texts)
    sites.register("chats", arguments.chats)
    (program := sites.place / "program.py").write_text(PROGRAM)
    for index in range(SITES):
        table = write_table(sites.place / f"table{index}.csv", index)
        words = ("--", sys.executable, program, "{node}", "{data}")
        sites.say(index, "dataset", "add", "DIR", "table", table, *words)
    # The namespaces cannot reach the Hub.
    encoder, base = (local_model(Path(each)) for each in (arguments.encoder, arguments.base))
    propose = ("job", "propose", "DIR")
    sites.say(0, *propose, "classifier", "--dataset", "texts", "--model", encoder, "--epochs", 2)
    sites.finish("classifier", 0)
    sites.say(3, *propose, "chat", "--dataset", "chats", "--model", base, "--lora", "--epochs", 1)
    sites.finish("chat", 3, "--base", base, declines=1)
    python = [*sites.spaces.inside(2), sys.executable, "-c", PROPOSE, sites.directory(2)]
    subprocess.run(python, check=True)
    sites.finish("program", 2)
    fit = ("fit", sites.directory(1), "--dataset", "table", "y ~ a + b", "--family", "binomial")
    with subprocess.Popen(sites.command(1, *fit, "--job", "fit-1"), stdout=subprocess.DEVNULL):
        sites.finish("fit-1", 1)
    assert all(each.poll() is None for each in sites.running.values()), "no node has restarted"


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("texts", type=Path, help="texts with labels")
    parser.add_argument("chats", type=Path, help="questions with answers")
    parser.add_argument("--encoder", default="hub:sentence-transformers/all-MiniLM-L6-v2")
    parser.add_argument("--base", default="hub:HuggingFaceTB/SmolLM2-135M-Instruct")
    arguments = parser.parse_args()
    with TemporaryDirectory() as place, made_spaces(f"shoal-{Path(place).name}", SITES) as spaces:
        sites = Sites(Path(place), spaces)
        try:
            run(sites, arguments)
        finally:
            for each in sites.running.values():
                each.terminate()
            for each in sites.running.values():
                each.wait()


if __name__ == "__main__":
    main()
