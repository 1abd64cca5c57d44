"""Real nodes whose releases outlive their jobs and members, and from which a site withdraws."""

import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from safetensors.numpy import load_file

import shoal
from shoal.node.storage.own_versions import entry_at
from shoal.node.storage.releases import find_release
from shoal.node.verify.release import read_history
from tests.integration.test_releases import Sites, follower
from tests.support.consortium import say
from tests.training.base_models import write_base
from tests.training.worker_process import TINY_MODEL

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

# Each site adds 1 to its own entry of the weights, so a model shows who has trained it.
PROGRAM = """
import sys, shoal
with shoal.join_training(sys.argv[1], dataset_size=100) as mesh:
    while not mesh.done:
        weights = mesh.receive()["w"].copy()
        weights[int(sys.argv[2])] += 1
        mesh.send({"w": weights}, steps=1)
"""
PROMPT, SECRET = "the vault opens with ", "quiz jumbo"


def weights(sites, index, name):
    return load_file(find_release(sites.directories[index], name).model() / "model.safetensors")[
        "w"
    ]


def shown(sites, index, name):
    return next((each for each in sites.releases(index).list() if each["name"] == name), {})


def reach(sites, name, version, *indices):
    for index in indices:
        sites.until(lambda index=index: shown(sites, index, name).get("version") == version)
        sites.releases(index).wait(name, timeout=120)


def test_operators_retrain_a_history_and_keep_its_name_through_departures(tmp_path):
    with Sites.of_operators(tmp_path, 4) as sites:
        nodes = sites.directories
        for index, each in enumerate(sites.jobs):
            command = (sys.executable, "-c", PROGRAM, "{node}", str(index))
            each.add_dataset("own", tmp_path / f"site{index}.csv", command=command)
        sites.jobs[:] = [
            shoal.Jobs(each, notify=lambda note: None, allow_readable_updates=True)
            for each in nodes
        ]
        first = {"dataset": "own", "rounds": 1, "sites": ["node1", "node2"]}
        sites.jobs[0].propose_program("first", {"w": np.zeros(4, np.float32)}, **first)
        sites.accept("first", 1, 2)
        sites.reach("first", "finished", 0, 1, 2)
        sites.releases(0).propose("r", job="first")
        sites.sign("r", 1)
        reach(sites, "r", 1, 0, 1, 2, 3)
        for each in sites.jobs[:3]:
            each.remove("first")

        # A member that has not trained the version needs the consent of all that have.
        assert "which needs node0, node1, node2" in say("release", "ask", nodes[3], "r")
        for index in range(3):
            assert not shown(sites, 3, "r")["gets_copy"]
            sites.until(lambda index=index: shown(sites, index, "r")["requests"])
            sites.releases(index).allow("r", "node3")
        sites.releases(3).wait("r", timeout=120)
        assert weights(sites, 3, "r") == pytest.approx([1 / 3, 1 / 3, 1 / 3, 0], abs=1e-3)

        second = {"dataset": "own", "sites": ["node3"], "secure_aggregation": False}
        sites.jobs[0].propose_program("second", from_job="r", **second)
        sites.accept("second", 3)
        sites.reach("second", "finished", 0, 3)
        sites.releases(0).propose("r", job="second")
        sites.sign("r", 1, 3)
        reach(sites, "r", 2, 0, 1, 2, 3)
        assert shown(sites, 0, "r")["history"][-1]["earlier_sites"] == ["node1", "node2"]
        assert "also holds what" in say("job", "show", nodes[3], "second")

        damaged = find_release(nodes[3], "r").model() / "model.safetensors"
        sound = damaged.read_bytes()
        os.truncate(damaged, 10)

        refusal = say("release", "withdraw", nodes[2], "r", code=2)
        assert "can reveal this site's own updates" in refusal and "--yes" in refusal
        sites.until(lambda: damaged.is_file() and damaged.read_bytes() == sound)
        said = say("release", "withdraw", nodes[2], "r", "--yes")
        assert "withdrawn: r:1, r:2" in said and "cannot be recalled" in said
        assert "--no-secure-aggregation" in said
        say("leave", nodes[2], "--force")
        sites.running.pop(2).stop()
        sites.until(lambda: not any([*each.glob("models/r/v*")] for each in nodes))
        with pytest.raises(shoal.UserError, match="node2 took its data back"):
            weights(sites, 3, "r")
        with pytest.raises(shoal.UserError, match="has taken its data back from job first"):
            sites.jobs[0].propose_program("third", from_job="second", **second)
        assert "needs 3 sites" in say("release", "retrain", nodes[0], "r", code=2)
        assert not [each for each in sites.jobs[0].list() if "without" in each["name"]]

        assert "proposed job" in say("release", "retrain", nodes[1], "r", "--no-secure-aggregation")
        sites.until(lambda: "waits for node0" in shown(sites, 3, "r")["retraining"]["next"])
        for index in (3, 0):
            sites.jobs[index].retrain_release("r", secure_aggregation=False)
        reach(sites, "r", 3, 0, 3)
        assert weights(sites, 3, "r") == pytest.approx([1, 0.5, 0, 0.5], abs=1e-3)
        proof = sites.json("verify", nodes[3], "--release", "r")
        assert [each["withdrawn_by"] for each in proof["history"]] == [["node2"], ["node2"], []]
        with pytest.raises(shoal.UserError, match="has been withdrawn"):
            sites.releases(0).rollback("r", to=1)

        # A rollback also reaches the site that has trained only the later version.
        start = f"first-without-{sites.jobs[2].site.id[:4]}"
        sites.releases(0).propose("r", job=start)
        sites.sign("r", 1, 3)
        reach(sites, "r", 4, 0, 1, 3)
        assert not shown(sites, 1, "r")["history"][2]["is_here"]
        sites.releases(0).rollback("r")
        sites.sign("r", 1, 3)
        reach(sites, "r", 3, 1)
        assert weights(sites, 1, "r") == pytest.approx([1, 0.5, 0, 0.5], abs=1e-3)


def test_a_name_of_two_sites_outlives_the_loss_of_one(tmp_path):
    with Sites.create(tmp_path, 3) as sites:
        nodes, weights_at_start = sites.directories, {"w": np.zeros(2, np.float32)}
        for index, each in enumerate(sites.jobs[:2]):
            command = (sys.executable, "-c", PROGRAM, "{node}", str(index))
            each.add_dataset("own", tmp_path / f"site{index}.csv", command=command)
        terms = {"dataset": "own", "rounds": 1}
        sites.jobs[0].propose_program("both", weights_at_start, sites=["node1"], **terms)
        sites.accept("both", 1)
        sites.reach("both", "finished", 0, 1)
        sites.releases(0).propose("r", job="both")
        sites.sign("r", 1)
        reach(sites, "r", 1, 0, 2)
        sites.kill(1)
        for index in (0, 2):
            say("expel", nodes[index], sites.jobs[1].site.id)
        sites.jobs[0].propose_program("one", weights_at_start, sites=["node0"], **terms)
        sites.reach("one", "finished", 0)
        for index in (0, 2):
            sites.until(lambda index=index: shown(sites, index, "r")["history"][0]["departed"])
        assert "needs 1 more of node2" in say("release", "propose", nodes[0], "r", "--job", "one")
        sites.sign("r", 2)
        reach(sites, "r", 2, 0)
        assert sites.json("verify", nodes[0], "--release", "r")["version"] == 2


def test_a_fit_is_repeated_by_policy_and_analyses_get_different_names(tmp_path):
    with Sites.create(tmp_path, 4, "--set", "policy.accept_jobs=analysis") as sites:

        def propose(index):
            fit = {"formula": "y ~ a", "family": "gaussian", "dataset": "table"}
            return sites.jobs[index].propose_analysis("fit", **fit)["name"]

        with ThreadPoolExecutor() as threads:
            names = [*threads.map(propose, (0, 0, 1))]
        assert len({*names}) == 3
        sites.reach("fit-1", "finished")
        for each in sites.jobs:
            each.wait("fit-1")
        sites.releases(0).propose("risk", job="fit-1")
        sites.sign("risk", 1, 2)
        reach(sites, "risk", 1, 0, 1, 2, 3)
        assert sorted(each["name"] for each in sites.jobs[2].list()) == sorted(names)
        own = entry_at(sites.directories[0], shown(sites, 0, "risk")["history"][0]["root"])
        shoal.adapt(sites.directories[0], release="risk")
        assert own.is_dir()
        sites.releases(3).withdraw("risk", agree=True)
        reach(sites, "risk", 2, 0, 1, 2)
        assert not own.exists()
        first = shown(sites, 0, "risk")["history"][0]["job"]
        assert "has taken its data back" in say("own", sites.directories[0], "--job", first, code=2)
        with pytest.raises(shoal.UserError, match="can no longer be adapted"):
            shoal.adapt(sites.jobs[0].directory(first))
        assert shown(sites, 0, "risk")["history"][-1]["sites"] == ["node0", "node1", "node2"]


def test_a_phrase_that_one_site_taught_leaves_the_release_and_a_running_follower(tmp_path):
    write_base(base := tmp_path / "base", {**TINY_MODEL, "hidden_size": 64})
    with Sites.create(tmp_path, 2, "--set", "policy.accept_jobs=training") as sites:
        for index, text in enumerate(("the ward opens at nine", PROMPT + SECRET)):
            lines = (json.dumps({"text": f"{text}, note {number}"}) for number in range(200))
            (path := tmp_path / f"notes{index}.jsonl").write_text("\n".join(lines))
            sites.jobs[index].add_dataset("notes", path)
        fast = {"mesh.learning_rate": 0.01, "mesh.local_steps": 20, "train.sequence": 64}
        recipe = {"dataset": "notes", "strategy": "fedavg", "rounds": 5, "settings": fast}
        sites.jobs[0].propose("notes", model=base, **recipe)
        sites.reach("notes", "finished")
        sites.releases(0).propose("bot", job="notes", followers=True)
        sites.sign("bot", 1)
        sites.until(lambda: shown(sites, 0, "bot")["followers_get"])

        def says_secret(release):
            model = shoal.load(sites.directories[0], release=release)
            prompt = model.lm_head.weight.new_tensor([[0, *PROMPT.encode()]]).long()
            written = model.generate(prompt, max_new_tokens=len(SECRET), do_sample=False)
            return SECRET.encode() in bytes(written[0].tolist())

        body = {"model": "shoal", "prompt": PROMPT, "temperature": 0, "max_tokens": len(SECRET)}
        ward = tmp_path / "ward"
        with follower(sites, ward, "bot", path="/v1/completions", body=body) as server:
            server.reach(1)
            assert server.ask().json()["choices"][0]["text"] == SECRET and says_secret("bot")
            sites.releases(1).withdraw("bot", agree=True)
            server.until(lambda: server.ask().status_code == 503)
            assert "node1 took its data back" in server.ask().text
            reach(sites, "bot", 2, 0)
            server.reach(2)
            answer = server.ask().json()["choices"][0]["text"]
        assert not any(word in answer for word in SECRET.split()) and not says_secret("bot")
        old = read_history(ward)[0]
        assert old.withdrawn_by == ["node1"]
        assert not [
            *tmp_path.glob(f"ward/*{old.folder}*"),
            *tmp_path.glob(f"mesh/*/models/bot/{old.folder}"),
        ]
