"""Jobs on real nodes that accept automatically, and are killed, expelled or late."""

import re
import subprocess
from pathlib import Path

import numpy as np
import pytest

import shoal
from shoal.node.common.free_ports import free_ports
from shoal.node.settings.presets import Preset, apply_preset
from tests.support.consortium import Consortium, say, write_table

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

AUTOMATIC = ("--set", "policy.accept_jobs=program,analysis")
RELEASED = Path(__file__).parents[1] / "data" / "released" / "meshes.tar.xz"


@pytest.fixture(scope="module")
def sites(tmp_path_factory, real_children):
    with Consortium.create(tmp_path_factory.mktemp("faults"), 4, *AUTOMATIC) as running:
        yield running


def says(sites, index, name):
    return sorted(each["body"]["says"] for each in sites.facts(index, name)["records"])


def has_checkpoint(sites, index, name):
    return any(sites.directories[index].glob(f"jobs/{name}/checkpoints/*/model.safetensors"))


def test_kills_at_every_stage_lose_no_job_and_repeat_no_decision(sites):
    sites.kill(3)
    sites.propose("survivor", rounds=4)
    sites.until(lambda: says(sites, 0, "survivor").count("accept") == 3)
    # The proposer is down while the last site learns of the job from the others, and accepts.
    sites.kill(0)
    (pause := sites.directories[1] / "pause").touch()
    sites.start(3)
    sites.until(lambda: sites.facts(3, "survivor").get("decision") == "accepted")
    sites.kill(3)
    sites.start(0, 3)
    sites.until(lambda: has_checkpoint(sites, 1, "survivor"))
    orphans = sites.running[1].children()
    sites.kill(1)
    sites.until(lambda: not any(it.is_running() and it.status() != "zombie" for it in orphans))
    # A job's own process is killed too.
    next(
        it
        for it in sites.running[2].children()
        if "shoal.jobs.kinds.model.job_node" in it.cmdline()
    ).kill()
    pause.unlink()
    sites.start(1)
    sites.reach("survivor", "finished", 0)
    sites.kill(2)
    sites.start(2)
    sites.reach("survivor", "finished")
    for index in range(4):
        assert len({*sites.roots(index, "survivor")}) == 1
        assert says(sites, index, "survivor") == ["accept"] * 4 + ["end"] * 4 + ["propose", "start"]


def test_a_site_that_was_down_at_the_end_still_gets_the_model(sites):
    for each in (pauses := [it / "pause" for it in sites.directories]):
        each.touch()
    sites.propose("missed", rounds=3, min_updates=3, round_deadline_s=1, secure_aggregation=False)
    sites.until(lambda: has_checkpoint(sites, 3, "missed"))
    sites.kill(3)
    for each in pauses:
        each.unlink()
    sites.reach("missed", "finished")
    sites.start(3)
    sites.reach("missed", "finished")
    assert len({*sites.roots(3, "missed")}) == 1
    sites.until(lambda: not any(each.children() for each in sites.running.values()))


def test_a_large_job_waits_for_the_device_and_small_ones_run_beside_it(sites):
    large = {"w": np.zeros(1_000_001, np.float32)}
    for index in range(2):
        sites.jobs[index].add_dataset("by-hand", sites.place / f"site{index}.csv")
    for name in ("large", "larger"):
        sites.jobs[0].propose_program(name, large, dataset="by-hand", sites=["node1"])
        sites.jobs[0].wait("large", until="running", timeout=240)
    sites.until(
        lambda: sites.facts(1, "larger").get("detail", "").startswith("waiting for job large")
    )
    assert sites.jobs[2].stats(dataset="table").frames()
    sites.jobs[0].stop("large")
    for each in sites.jobs[:2]:
        each.wait("larger", until="running", timeout=240)
    # Its other site withdraws, which leaves too few.
    sites.jobs[1].stop("larger", "the machine is needed")
    with pytest.raises(shoal.UserError, match=r"without node1 .*: the machine is needed"):
        sites.jobs[0].wait("larger")


def test_a_running_job_ends_when_its_dataset_is_removed(sites):
    for index in range(2):
        sites.jobs[index].add_dataset("withdrawn", sites.place / f"site{index}.csv")
    sites.propose("endless", dataset="withdrawn", sites=["node1"])
    sites.reach("endless", "running", 0, 1)
    sites.jobs[1].remove_dataset("withdrawn")
    with pytest.raises(shoal.UserError, match=r"without node1 .*: the site has withdrawn its data"):
        sites.jobs[0].wait("endless")
    assert sites.facts(1, "endless")["detail"] == "dataset withdrawn has been removed"
    sites.until(lambda: not sites.running[1].children())


def test_a_table_that_does_not_fit_stops_an_analysis_without_showing_its_values(sites):
    wrong = sites.place / "canary.csv"
    wrong.write_text("a,b,sex,y\n" + "canary,1,f,0\n" * 50)
    for index in range(4):
        sites.register(index, "mixed", wrong if index == 2 else sites.place / f"site{index}.csv")
    frame = (sites.directories[0], "--dataset", "mixed")
    error = say("fit", *frame, "a ~ b", "--family", "gaussian", code=1)
    assert "node2" in error and '"a"' in error
    assert all(b"canary" not in (it / "jobs.db").read_bytes() for it in sites.directories[:2])


def held_analysis(sites, name):
    """Start an analysis that waits for the last site, which is down."""
    options = {"formula": "y ~ a + b", "family": "binomial", "dataset": "table", "job": name}
    sites.kill(3)
    sites.jobs[0].propose_analysis("fit", **options)
    sites.until(lambda: says(sites, 0, name).count("accept") == 3)
    # The last site accepts while the proposer is down, and is down when the job starts.
    sites.kill(0)
    sites.start(3)
    sites.until(lambda: says(sites, 1, name).count("accept") == 4)
    sites.kill(3)
    sites.start(0)
    sites.until(lambda: re.match(r"node3 \(\w+\) is offline", sites.facts(1, name)["detail"]))


def test_an_analysis_waits_for_all_its_sites_and_resumes_with_the_same_rows(sites):
    held_analysis(sites, "resumed")
    sites.kill(1)
    sites.start(1, 3)
    assert "800 rows" in say("job", "wait", sites.directories[1], "resumed")
    assert len({*sites.roots(0, "resumed")}) == 1


def test_a_table_that_changes_during_an_analysis_fails_it(sites):
    held_analysis(sites, "changed")
    sites.kill(1)
    write_table(table := sites.place / "site1.csv", 1, rows=201)
    sites.start(1, 3)
    with pytest.raises(shoal.UserError, match=r"without node1 .*its table has changed"):
        sites.jobs[0].wait("changed")
    write_table(table, 1)


def test_an_expulsion_applies_to_a_running_job(sites):
    sites.propose("ongoing", rounds=0)
    sites.until(lambda: has_checkpoint(sites, 3, "ongoing"))
    expelled, node = sites.jobs[3].site.id, sites.directories[0]
    process = sites.running.pop(3)
    try:
        for each in sites.directories[:3]:
            say("expel", each, expelled, "--force")
        sites.until(lambda: sites.json("status", node, "--job", "ongoing")["evicted"])
        sites.until(lambda: not process.alive)
    finally:
        process.kill()
    before = sites.json("status", node, "--job", "ongoing")["checkpoints"][-1]["height"]
    sites.until(
        lambda: sites.json("checkpoints", node, "--job", "ongoing")[-1]["height"] > before + 1
    )
    sites.jobs[0].stop("ongoing")
    assert len(sites.propose("after")["sites"]) == 3
    sites.jobs[0].wait("after")


def test_a_stored_mesh_takes_a_second_job(tmp_path):
    subprocess.run(["tar", "-xJf", RELEASED, "-C", tmp_path, "classifier"], check=True)
    directories = sorted((tmp_path / "classifier").iterdir())
    addresses = [f"127.0.0.1:{port}" for port in free_ports(len(directories))]
    ids = [shoal.Jobs(each).site.id for each in directories]
    for directory, address in zip(directories, addresses, strict=True):
        peers = [f"{it}@{at}" for it, at in zip(ids, addresses, strict=True) if at != address]
        moved = {"node.listen": address, "node.advertise": address, "node.peers": peers}
        apply_preset(
            Preset(), directory, moved | {"train.enabled": False, "policy.accept_jobs": ["program"]}
        )
    own = Consortium(tmp_path, directories).json("verify", directories[0])
    with Consortium(tmp_path, directories) as sites:
        sites.propose("second")
        sites.reach("second", "finished")
        assert sites.json("verify", directories[0], "--job", "second")["job"]["mesh"] == own["mesh"]
        assert sites.json("verify", directories[0])["job"] is None
