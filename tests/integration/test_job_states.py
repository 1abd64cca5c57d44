"""Each kind of stall and failure, injected into jobs on real nodes at sites that a seed chooses."""

import random
import re
import sys
import urllib.request
from functools import partial
from pathlib import Path

import grpc
import numpy as np
import pytest

import shoal
from shoal.cli.site_jobs import site_jobs
from shoal.jobs.view import job_rows
from shoal.node.common.addresses import JOIN_PORT_ABOVE
from shoal.node.common.atomic_files import TEMPORARY
from shoal.node.common.free_ports import free_ports
from shoal.node.settings.node_settings import KEPT_NAME, load_settings
from shoal.node.storage.checkpoint_dirs import CARD
from shoal.proto.inspect_pb2 import ListJobsRequest
from shoal.proto.inspect_pb2_grpc import InspectStub
from tests.support.consortium import Consortium, say

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SEED, SITES, WITHIN_S = 112, range(3), 30
# The file `fault` in the job's directory says what goes wrong.
PROGRAM = """
import pathlib, sys, time
import shoal

fault = pathlib.Path(sys.argv[1], "fault")
with shoal.join_training(sys.argv[1]) as mesh:
    while not mesh.done:
        weights = mesh.receive()["w"]
        time.sleep(0.3)
        while fault.exists():
            if (what := fault.read_text()) == "crash":
                raise ValueError("patient canary has no age")
            if what == "exit":
                sys.exit(0)
            time.sleep(0.1)
        mesh.send({"w": weights + 1}, steps=1, examples=10)
"""
AUTOMATIC = ("--set", "policy.accept_jobs=program,analysis")


@pytest.fixture(scope="module")
def sites(tmp_path_factory, real_children):
    place = tmp_path_factory.mktemp("states")
    (program := place / "faulty.py").write_text(PROGRAM)
    made = Consortium.create(place, len(SITES), *AUTOMATIC)
    for each in made.jobs:
        each.add_dataset("any", program, command=[sys.executable, str(program), "{node}"])
    # This process has claimed the ports themselves, and those above them come with them.
    first = free_ports(15)[0] + JOIN_PORT_ABOVE
    made.settings[0] = (f"node.job_ports={first}-{first + 14}",)
    made.job_ports = range(first, first + 15)
    with made as running:
        yield running


class Fault:
    """A job of two sites, with a fault at one. The third site only watches."""

    def __init__(self, sites, name, at, other, dataset="any", size=2):
        self.sites, self.name, self.at, self.other = sites, name, at, other
        self.place = sites.directories[at] / "jobs" / name
        weights, options = {"w": np.zeros(size, np.float32)}, {"rounds": 10_000, "min_updates": 2}
        sites.jobs[other].propose_program(
            name, weights, dataset=dataset, sites=[f"node{at}"], **options
        )

    def seen(self, index):
        return next((it for it in self.sites.jobs[index].list() if it["name"] == self.name), {})

    def has_trained(self):
        return self.seen(self.at).get("progress", 0) > 0

    def process(self):
        children = self.sites.running[self.at].children()
        return next(each for each in children if each.cmdline()[-1:] == [str(self.place)])

    def is_shown(self, cause, states=("waiting", "waiting")):
        """Whether every site names the site concerned, and only that one shows the cause."""
        for index in self.sites.running:
            job, is_concerned = self.seen(index), index == self.at
            is_named = f"node{self.at} (" in job.get("detail", "") or job.get("state") == "failed"
            assert is_concerned or "canary" not in str(job)
            if not is_named or job["state"] not in states[not is_concerned].split():
                return False
        return self.at not in self.sites.running or cause in self.seen(self.at)["detail"]

    def stop(self):
        self.sites.jobs[self.other].stop(self.name)


def faults(sites, names):
    """One job for each name, spread over the sites."""
    order = random.Random(f"{SEED} {names}").sample(SITES, len(SITES))
    pairs = ((order[n % 3], order[(n + 1) % 3]) for n in range(len(names)))
    return dict(zip(names, pairs, strict=True))


def all_within(sites, seconds, conditions):
    """Wait until each condition has held."""

    def check():
        for name in [name for name, holds in conditions.items() if holds()]:
            del conditions[name]
        return not conditions

    try:
        sites.until(check, seconds)
    finally:
        print(
            "never held:", *conditions, [(it["name"], it["detail"]) for it in sites.jobs[0].list()]
        )


def with_command(sites, name, at, command):
    """Register a dataset whose command differs at one site."""
    for index, each in enumerate(sites.jobs):
        usual = each.site.dataset("any")
        each.add_dataset(name, usual.source, command=command if index == at else usual.command)
    return name


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs a device that is always full")
def test_every_site_names_the_site_with_a_stall_or_a_failure(sites):
    chosen = faults(sites, ("hang", "freeze", "disk", "crash", "exit"))
    jobs = {name: Fault(sites, name, *pair) for name, pair in chosen.items()}
    sites.until(lambda: all(each.has_trained() for each in jobs.values()))
    for name in ("hang", "crash", "exit"):
        (jobs[name].place / "fault").write_text(name)
    (frozen := jobs["freeze"].process()).suspend()
    (full := jobs["disk"].place / (KEPT_NAME + TEMPORARY)).symlink_to("/dev/full")
    jobs["disk"].process().kill()
    may_fail = "waiting failed", "waiting stopped"
    shown = {
        "hang": partial(jobs["hang"].is_shown, "is taking long"),
        "freeze": partial(jobs["freeze"].is_shown, "a process that does not answer"),
        "disk": partial(jobs["disk"].is_shown, "the disk is full"),
        "crash": partial(jobs["crash"].is_shown, "code 1: ValueError: patient canary", may_fail),
        "exit": partial(jobs["exit"].is_shown, "exited with code 0 before the end", may_fail),
    }
    try:
        all_within(sites, WITHIN_S, shown)
        require_one_state(sites, jobs["hang"])
    finally:
        frozen.resume()
    own = load_settings(
        sites.directories[0] / "jobs" / next(n for n in jobs if 0 in chosen[n])
    ).node
    ports = {int(each.rpartition(":")[2]) for each in (own.listen, own.inspect, own.proxy)}
    assert len(ports) == 3 and ports <= {*sites.job_ports}

    full.unlink()
    (jobs["hang"].place / "fault").unlink()
    for name in ("hang", "freeze", "disk"):
        sites.reach(name, "running")
        jobs[name].stop()
    ended = "failed", "stopped"
    sites.until(lambda: jobs["crash"].is_shown("patient canary", ended))
    sites.until(lambda: jobs["exit"].is_shown("until mesh.done", ended))


def require_one_state(sites, fault):
    """Check that all views of a waiting job agree."""
    job, directory = fault.seen(fault.other), sites.directories[fault.other]
    node, named = sites.jobs[fault.other].site.settings.node, job["detail"].partition(";")[0]
    assert "no progress since" in job["detail"] and "shoal job stop" in job["detail"]
    with pytest.raises(shoal.UserError, match="is still waiting: node"):
        shoal.Jobs(directory, (notes := []).append).wait(fault.name, timeout=3)
    assert len(notes) == 1 and named in notes[0]
    assert named in sites.facts(fault.other, fault.name)["description"][1]
    (listed,) = (it for it in sites.json("status", directory)["jobs"] if it["id"] == job["id"])
    (row,) = (it for it in job_rows(site_jobs(directory)) if it["name"] == fault.name)
    assert (
        listed["state"] == row["state"] == "waiting"
        and named in listed["detail"]
        and named in row["note"]
    )
    with grpc.insecure_channel(node.inspect_listen) as channel:
        (told,) = InspectStub(channel).ListJobs(ListJobsRequest(job=fault.name), timeout=30).jobs
    assert told.state == "waiting" and told.since_s == job["since_s"]
    assert [it.name for it in told.waiting_for] == [it["name"] for it in job["waiting_for"]]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    metrics = opener.open(f"http://{node.metrics_listen}/metrics", timeout=30).read().decode()
    assert f'shoal_job_state{{kind="program",name="{fault.name}",state="waiting"}} 1' in metrics
    assert f'condition="working",name="{fault.name}",site="node{fault.at} (' in metrics


def test_a_job_that_lacks_a_program_or_a_site_says_so_and_makes_way(sites):
    chosen = faults(sites, ("lost", "missing", "manual"))
    gone, other = chosen["lost"]
    (third,) = {*SITES} - {gone, other}
    lost = Fault(sites, "lost", gone, other, size=1_000_001)
    missing, manual = (
        Fault(sites, name, *chosen[name], with_command(sites, name, chosen[name][0], command))
        for name, command in (("missing", ["no-such-canary", "{node}"]), ("manual", []))
    )
    shown = {
        "missing": partial(
            missing.is_shown, "no-such-canary", ("waiting failed", "waiting stopped")
        ),
        "manual": partial(manual.is_shown, "shoal.join_training"),
    }
    all_within(sites, WITHIN_S, shown)
    sites.jobs[manual.at].wait("manual", until="running", timeout=WITHIN_S)
    manual.stop()

    sites.until(lost.has_trained)
    behind = Fault(sites, "behind", third, other, size=1_000_001)
    sites.until(lambda: behind.seen(other)["detail"] == "waiting for job lost")
    sites.kill(gone)
    all_within(sites, WITHIN_S, {"lost": partial(lost.is_shown, "")})
    assert f"shoal run {sites.directories[gone]}" in lost.seen(gone)["detail"]
    sites.until(behind.has_trained)
    assert lost.is_shown("", ("queued", "queued waiting"))
    behind.stop()
    sites.start(gone)
    sites.until(lambda: lost.seen(other)["state"] == "running" and lost.has_trained())
    lost.stop()


def test_a_result_names_a_dropout_and_a_removed_job_ends_at_a_late_site(sites):
    late, leaves, stays = random.Random(SEED).sample(SITES, len(SITES))
    options = {"dataset": "any", "rounds": 10, "min_updates": 2, "round_deadline_s": 1}
    for name in ("left", "missed"):
        sites.propose(name, by=stays, secure_aggregation=False, **options)
    with pytest.raises(shoal.UserError, match="rounds cannot end a job"):
        sites.propose("endless", by=stays, strategy="delta-log")

    def has_trained(index, name):
        return any(sites.directories[index].glob(f"jobs/{name}/checkpoints/[0-9]*"))

    sites.until(lambda: has_trained(late, "left") and has_trained(late, "missed"))
    sites.jobs[late].stop("left", "approval ended")
    sites.until(
        lambda: (
            "withdrew" in sites.facts(stays, "left")["detail"]
            or sites.facts(stays, "left")["state"] == "finished"
        )
    )
    sites.kill(late)
    for name, how in (
        ("left", "withdrew at .* UTC \\(approval ended\\)"),
        ("missed", "dropped out"),
    ):
        note = rf"Note: node{late} \(\w+\) {how}\. Its last update is in checkpoint \d of \d+\."
        assert re.search(note, say("job", "wait", sites.directories[stays], name))
    assert "1 of the 3 sites" in (sites.jobs[stays].directory("left") / CARD).read_text()
    sites.reach("missed", "finished")
    with pytest.raises(shoal.UserError, match=rf"node{late} .* has not finished .* --force"):
        sites.jobs[stays].remove("missed")
    for index in (stays, leaves):
        sites.jobs[index].remove("missed", force=True)
    sites.start(late)
    sites.reach("missed", "stopped", late)
    assert "have removed the job's files" in sites.facts(late, "missed")["detail"]
