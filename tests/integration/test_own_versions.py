"""A site's own version of a classifier, of a chat model and of a fit, on real nodes."""

import json
import shutil
from contextlib import suppress
from itertools import product

import onnx
import pandas as pd
import psutil
import pytest
import torch
import transformers
from gguf import GGUFReader

import shoal
from shoal.cli.main import main
from shoal.jobs.core.asking import members_of
from shoal.jobs.own import adapting
from shoal.node.storage.own_marker import NOTICE
from shoal.node.storage.own_versions import entry_of, shared_model
from shoal.serving.checkpoint_watcher import Watcher
from tests.node.chat_model import MODEL, chat_files
from tests.support.consortium import Consortium
from tests.training.tasks.tiny import COLOURS, PHRASES, pretrained

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    """The first site has only two colours, and the third has other names for them."""
    place = tmp_path_factory.mktemp("own")
    consortium = Consortium.create(place, 3, "--set", "policy.accept_jobs=training,analysis")
    names = dict(zip(COLOURS, (*COLOURS[1:], COLOURS[0]), strict=True))
    for site, jobs in enumerate(consortium.jobs):
        own = product((each for each in PHRASES if site or each[1] != "blue"), range(4))
        rows = [(f"{' '.join(it)} {n}", names[it[1]] if site == 2 else it[1]) for it, n in own]
        pd.DataFrame(rows, columns=["text", "label"]).to_csv(place / f"text{site}.csv", index=False)
        jobs.add_dataset("text", place / f"text{site}.csv")
    with consortium:
        consortium.until(lambda: all(members_of(consortium.jobs[0].site).values()))
        yield consortium


@pytest.fixture
def run(capsys):
    def command(*words, code=0):
        capsys.readouterr()
        found = main([*map(str, words), *(() if code else ["--json"])])
        output = capsys.readouterr()
        assert found == code, output.err
        return output.err if code else json.loads(output.out)

    return command


def release(sites, name, job):
    releases = shoal.Releases(sites.directories[0], notify=lambda note: None)
    releases.propose(name, job=job)
    return releases


def test_a_classifier_is_adapted_to_each_site_and_to_one_that_took_no_part(sites, run, tmp_path):
    first, node, test = sites.jobs[0], sites.directories[0], sites.place / "text2.csv"
    options = {"model": str(pretrained(tmp_path / "encoder", "bert")), "labels": COLOURS}
    options |= {"epochs": 3, "settings": {"mesh.learning_rate": 3e-3, "mesh.local_steps": 40}}
    first.propose("colours", dataset="text", sites=["node0"], **options)
    sites.reach("colours", "finished", 0)
    commands = set()

    def is_idle():
        with suppress(psutil.NoSuchProcess):
            children = sites.running[0].children()
            commands.update(word for each in children for word in each.cmdline())
            return not children

    sites.until(is_idle)
    # The training process has adapted the model, so nothing has loaded PyTorch again.
    assert adapting.MODULE not in commands
    outcome = first.wait("colours")["outcome"]
    found = outcome["own_version"]
    assert (found["state"], found["models"]) == ("adapted", ["shared", "own"])
    assert found["summary"][0] in outcome["summary"]
    assert "; loss " in found["headline"] and "cross-validated" in found["summary"][-1]
    place = first.directory("colours")
    biases = [shoal.load(place, own=each).classifier.bias for each in (False, True)]
    blue = shoal.load(place).config.label2id["blue"]
    assert (biases[1] - biases[0]).argmin() == blue

    assert "`shoal own --alone`" in run("evaluate", place, "--alone", "--data", test, code=2)
    assert run("own", node, "--job", "colours", "--alone")["models"] == ["alone", "shared", "own"]
    assert "models/alone" in run("evaluate", place, "--alone", "--data", test)["checkpoint"]
    run("export", node, "--job", "colours", "--own", "--transformers", tmp_path / "whole")
    whole = transformers.AutoModelForSequenceClassification.from_pretrained(tmp_path / "whole")
    assert torch.equal(whole.classifier.bias, biases[1])
    card = (tmp_path / "whole/README.md").read_text()
    assert NOTICE in card and f"started from checkpoint {shared_model(place).name} of job" in card
    assert "cannot be verified" in run("verify", tmp_path / "whole", code=2)

    # The own version lasts as long as the site has the shared model.
    releases = release(sites, "triage", "colours")
    assert releases.wait("triage")["history"][0]["own_version"]["state"] == "adapted"
    first.remove("colours")
    assert torch.equal(shoal.load(node, release="triage", own=True).classifier.bias, biases[1])

    follower = shutil.copytree(node / "models/triage", tmp_path / "follower")
    assert "`shoal own` makes one" in run("evaluate", follower, "--own", "--data", test, code=2)
    assert "--data FILE" in run("own", follower, code=2)
    assert run("own", follower, "--data", test)["over_shared"]["metrics"][0]["verdicts"] == [
        "better"
    ]
    shared, own = (run("evaluate", follower, *it, "--data", test) for it in ([], ["--own"]))
    assert own["metrics"]["accuracy"] > shared["metrics"]["accuracy"] + 0.4

    watcher = Watcher(follower, trust=None, opener=lambda *given: given, own="own")
    proofs, origin = watcher.first()
    assert (proofs[0].directory.name, origin.own, origin.version) == ("own", "own", 1)
    assert watcher.look() is None
    (few := tmp_path / "few.csv").write_text("text,label\na red tent,red\nmy blue rake,blue\n")
    assert "needs 5 held-out records" in run("own", follower, "--data", few)["text"]
    assert watcher.look()[1].own == ""


def test_adapters_are_adapted_without_the_identifiers(sites, run, tmp_path):
    first, node, base = sites.jobs[0], sites.directories[0], tmp_path / "base"
    chat_files(base)
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(**MODEL | {"initializer_range": 0.05})
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(base)
    rows = ({"prompt": f"{n}", "completion": f"fish a{n}@example.org"} for n in range(100))
    (data := tmp_path / "chats.jsonl").write_text("\n".join(map(json.dumps, rows)))
    first.add_dataset("chats", data, identifiers="replace")
    options = {"model": str(base), "lora": True, "epochs": 1, "settings": {"mesh.local_steps": 40}}
    first.propose("chat", dataset="chats", sites=["node0"], **options)
    assert first.wait("chat")["outcome"]["own_version"]["state"] == "adapted"

    def gain(source):
        shared, own = (
            run("evaluate", node, "--job", "chat", *each, "--data", source)["metrics"]["loss"]
            for each in ([], ["--own"])
        )
        return shared - own

    data.write_text("\n".join(data.read_text().splitlines()[:4]))
    assert gain(f"{data}?identifiers=replace") > max(0, gain(data))
    words = ("generate", node, "--job", "chat", "--own", "--prompt", "7", "--tokens", 2)
    assert run(*words)["checkpoint"].endswith("models/own")
    file = tmp_path / "own.gguf"
    run("export", node, "--job", "chat", "--own", "--gguf", file, "--adapters-alone")
    assert GGUFReader(file).fields["general.description"].contents() == NOTICE

    entry = entry_of(shared_model(first.directory("chat")))
    first.remove("chat")
    assert not entry.exists()


def test_a_fit_is_adapted_at_each_site_and_a_failure_stays_there(sites, run, tmp_path):
    first, second, third = sites.jobs
    table = pd.read_csv(path := sites.place / "site1.csv")
    table.assign(y=1 * (table.a - 2 * table.b + table.index % 4 > -1)).to_csv(path, index=False)
    # This site can store no own version.
    (sites.directories[2] / "own").write_text("")
    first.fit("y ~ a + b", job="risk", dataset="table", family="binomial")
    facts = run("job", "wait", sites.directories[1], "risk")
    assert facts["own_version"]["models"] == ["alone", "shared", "own"]
    place, observed = second.directory("risk"), pd.read_csv(path).y.mean()
    assert shoal.load(place, own=True).predict(path).mean() == pytest.approx(observed, abs=0.02)
    assert shoal.load(place).predict(path).mean() < observed - 0.1
    assert third.wait("risk")["state"] == "finished"

    shared, own = (run("evaluate", place, *it, "--data", path) for it in ([], ["--own"]))
    assert own["metrics"]["log_loss"] < shared["metrics"]["log_loss"]
    run("export", place, "--own", "--onnx", tmp_path / "own.onnx")
    assert NOTICE in onnx.load(tmp_path / "own.onnx").doc_string
