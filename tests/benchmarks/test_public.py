"""The harness of the public benchmark, on generated data and tiny models."""

import io
import json
import math
import random
import subprocess
import sys
import tarfile
import time
from dataclasses import replace
from itertools import islice, product

import numpy as np
import pytest
import torch
import zstandard
from PIL import Image

from benchmarks import public
from benchmarks.federated import datasets, example_tasks, pooled, processes, sources
from benchmarks.federated.activations import cached, skip_frozen_layers
from benchmarks.federated.baselines import DAMPED, RATES, SERVER_RATES, Baselines, search
from benchmarks.federated.datasets import Example, divided
from benchmarks.federated.experiment import Experiment
from benchmarks.federated.learner import IGNORED, batches
from benchmarks.federated.nodes import run_shoal
from benchmarks.federated.pretrained import (
    ImageClassifier,
    TextClassifier,
    TokenClassifier,
    entities,
)
from benchmarks.federated.results import Results, key_of
from benchmarks.federated.rows import SMALL_FIRST, UNEQUAL_BY_GROUP, Row, Workload
from benchmarks.federated.table import table
from benchmarks.federated.trainer import Trainer
from shoal.training.optim.one_label import ONE_LABEL_LOSS
from testing.processes import SHOAL
from tests.training.tasks.tiny import PHRASES, THINGS, pretrained

EXAMPLES = [Example(" ".join(words), words[2], words[2]) for words in PHRASES]


@pytest.fixture
def experiment(tmp_path):
    learner = TextClassifier(str(pretrained(tmp_path / "bert", "bert")), epochs=3, batch=4)
    workload = Workload("things", "Things", "none", None, learner, 1e-2, "iid", milestone=0.01)
    return Experiment(workload, divided(EXAMPLES * 3, [], EXAMPLES), tmp_path / "work")


@pytest.fixture
def script_in_this_process(monkeypatch):
    def run(command, **_):
        if "benchmarks.federated.pooled" in command:
            pooled.main(public.Path(command[-1]))
        return subprocess.CompletedProcess(command, 0, "abc")

    monkeypatch.setattr(subprocess, "run", run)


@pytest.mark.parametrize("kind", ["files", "packed", "download"])
def test_a_dataset_is_fetched_and_verified(tmp_path, monkeypatch, kind):
    files = {"train.csv": b"text,category\n"}
    source = sources.Source("a/b", "0" * 40, "inner/", ("*.csv",), sources.digest(files))
    monkeypatch.setitem(sources.SOURCES, "toy", source)
    (tmp_path / "toy").mkdir()

    def fetched(content, cache):
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            for name in ("train.csv", "LICENSE"):
                entry = tarfile.TarInfo(f"top/{'inner/' * (kind == 'download')}{name}")
                entry.size = len(content)
                tar.addfile(entry, io.BytesIO(content))
        archive.seek(0)
        monkeypatch.setattr("urllib.request.urlopen", lambda *_, **__: archive)
        if kind == "packed":
            (tmp_path / "toy/toy.tar.zst").write_bytes(zstandard.compress(archive.getvalue()))
        else:
            (tmp_path / "toy/train.csv").write_bytes(content)
        return sources.fetch("toy", None if kind == "download" else tmp_path, tmp_path / cache)

    folder = fetched(files["train.csv"], "good")
    assert {path.name: path.read_bytes() for path in folder.iterdir()} == files
    with pytest.raises(SystemExit, match="SHA-256"):
        fetched(b"something else", "bad")


def test_questions_of_one_page_stay_on_one_side(tmp_path):
    for site in "ab":
        (tmp_path / site).mkdir()
        for page in range(8):
            pair = f"<QAPair><Question>Why?</Question><Answer>{site} {page}</Answer></QAPair>"
            (tmp_path / site / f"{page}.xml").write_text(f"<Document>{pair * 3}</Document>")
    data = datasets.medquad(tmp_path, size=10, spare=4, test=5)
    assert [*map(len, data)] == [18, 2, 8, 10]
    pages = [{each.target for each in part} for part in (data.owned, data.spare, data.test)]
    assert sum(map(len, pages)) == len(set().union(*pages))


def test_sentences_have_their_questions_topic_and_stay_with_their_page(tmp_path):
    (tmp_path / "site").mkdir()
    for page in range(8):
        answer = f"<Answer>{page} is 1.5 mg. {page} helps!</Answer>"
        pairs = (
            f'<QAPair><Question qtype="{topic}">Why?</Question>{answer}</QAPair>'
            for topic in ("outlook", "rare")
        )
        (tmp_path / "site" / f"{page}.xml").write_text(f"<Document>{''.join(pairs)}</Document>")
    data = datasets.medquad_topics(tmp_path, size=100, spare=100, test=100)
    parts = (data.owned, data.spare, data.test)
    assert [len({each.input[0] for each in part}) for part in parts] == [4, 2, 2]
    found = {(each.input[2:], each.target) for part in parts for each in part}
    assert found == {("is 1.5 mg.", "outlook"), ("helps!", "outlook")}


@pytest.mark.parametrize("best", [RATES[0], 1e-4, 1e-3, 1e-2, RATES[-1]])
def test_the_search_stops_when_the_best_rate_is_bracketed(best):
    tried = []

    def badness(rate):
        tried.append(rate)
        return (abs(math.log(rate / best)),)

    assert search(1e-3, badness) == best
    assert len(set(tried)) == len(tried) <= abs(RATES.index(best) - RATES.index(1e-3)) + 3


def test_the_search_crosses_rates_with_the_same_metric():
    # The loss alone would end the search at 1e-4.
    assert search(1e-4, lambda rate: (rate != 3e-3, abs(rate - 1e-4))) == 3e-3


def test_an_epoch_has_every_example_once_in_batches_of_like_length():
    encoded = [{"input_ids": torch.full((1 + n % 5,), n + 1)} for n in range(40)]
    epoch = [each["input_ids"] for each in islice(batches(encoded, 4, random.Random(0)), 10)]
    assert sorted(int(row[0]) for batch in epoch for row in batch) == [*range(1, 41)]
    assert all(batch.all() for batch in epoch)


def test_entities_are_matched_as_a_whole(tmp_path):
    assert entities(["B-X", "I-X", "B-X", "O", "I-Y"]) == {("X", 0, 2), ("X", 2, 3), ("Y", 4, 5)}
    learner = TokenClassifier(str(pretrained(tmp_path, "bert")), 1, 1, ["B-X", "I-X", "O"])
    (encoded,) = learner.encode(
        [Example(["red", "tent", "a", "loom"], ["B-X", "I-X", "O", "B-X"], "")]
    )
    assert encoded["labels"].tolist() == [IGNORED, 0, 1, 2, 0, IGNORED]

    class Predicts(torch.nn.Module):
        def forward(self, **_):
            return type("Output", (), {"logits": torch.eye(3)[torch.tensor([[0, 0, 2, 2, 0, 0]])]})

    assert learner.value(learner.score(Predicts(), [encoded])) == 0.5


@pytest.mark.parametrize("name", ["bert", "distilbert", "vit"])
def test_cached_activations_give_the_same_scores(tmp_path, name):
    kind, examples = TextClassifier, [Example("my red " * n, "rake", "") for n in range(1, 6)]
    if name == "vit":
        kind, examples = ImageClassifier, []
        for colour in ("red", "blue"):
            Image.new("RGB", (16, 16), colour).save(path := tmp_path / f"{colour}.png")
            examples.append(Example(str(path), "rake", ""))
    learner = kind(str(pretrained(tmp_path / name, name)), 1, 1, THINGS)
    model, encoded = learner.build(), learner.encode(examples)
    expected = learner.score(model, encoded)
    skip_frozen_layers(model)
    with_activations, _ = cached(learner, encoded, tmp_path / "activations")
    np.testing.assert_allclose(learner.score(model, with_activations), expected, rtol=1e-6)


def test_a_convolutional_baseline_barely_moves_the_rows_of_absent_labels(tmp_path):
    Image.new("RGB", (16, 16), "red").save(path := tmp_path / "red.png")
    learner = ImageClassifier(str(pretrained(tmp_path / "cnn", "resnet")), 1, 2, THINGS)
    model, encoded = learner.build(), learner.encode([Example(str(path), THINGS[0], "")] * 2)
    Trainer(learner, model, encoded, rate=1e-3, seed=0).train(1)
    own, *absent = model.classifier[-1].weight.norm(dim=1).tolist()
    assert 0 < max(absent) < own / 2


def test_the_worst_member_is_judged_by_its_own_labels(experiment):
    scored = np.array([(each.target != "rake", 1, 0) for each in experiment.data.test], float)
    by_label, iid = (experiment.figures(scored, split, 0) for split in ("label", "iid"))
    assert by_label["value"] == iid["value"] == round(5 / 6, 4)
    assert by_label["worst_member"] <= 0.5 < iid["worst_member"] < iid["value"]


@pytest.mark.usefixtures("script_in_this_process")
def test_baselines_are_tuned_recorded_once_and_tabulated(experiment, tmp_path):
    path, row = tmp_path / "results.jsonl", Row("things", "by label", experiment.workload, "label")
    words = ["run", "--methods", "pooled", "alone", "--results", str(path)]
    public.measure(experiment, [row], public.parser().parse_args(words))
    lines, results = path.read_text(), Results(path)
    ((together,), (alone,)) = (results.find(method=each) for each in ("pooled", "alone"))
    assert together["value"] > alone["value"] and alone["worst_member"] == 0
    assert 0 < together["milestone_cpu_s"] <= together["cpu_s"]
    trials = {each["rate"]: each["validation"] or 0 for each in results.find(trial="pooled")}
    assert len(trials) >= 3 and trials[together["rate"]] == max(trials.values())
    public.measure(experiment, [row], public.parser().parse_args(words))
    assert path.read_text() == lines

    common = {"worst_member": 0.5, "cpu_s": 10, "bytes": 2e7, "commit": "abc", "date": "today"}
    for seed, value, options in ((0, 0.1, []), (0, 0.8, []), (1, 0.9, []), (1, 0.2, ["--set=a=b"])):
        results.add(key_of(row, "shoal", options) | common | {"seed": seed, "value": value})
    assert "| not run | 85.0 (50.0) | none | 2 |" in table([row], results)


@pytest.mark.usefixtures("script_in_this_process")
@pytest.mark.parametrize("method", ["pooled", "alone"])
def test_a_reused_run_keeps_its_cpu(experiment, tmp_path, monkeypatch, method):
    row = Row("things", "IID", experiment.workload, "iid")
    for cpu in ("first", "second"):
        monkeypatch.setattr("benchmarks.federated.results.cpu_name", lambda cpu=cpu: cpu)
        words = ["run", "--methods", method, "--results", str(tmp_path / cpu)]
        public.measure(experiment, [row], public.parser().parse_args(words))
        assert [each["cpu"] for each in Results(tmp_path / cpu).find(method=method)] == ["first"]


def test_times_from_different_cpus_are_marked_and_not_averaged(experiment, tmp_path):
    row, results = Row("things", "IID", experiment.workload, "iid"), Results(tmp_path / "results")
    common = {"value": 1, "worst_member": 1, "bytes": 0, "commit": "abc"}
    runs = [("pooled", "old", 7), ("shoal", "old", 900), ("shoal", "new", 10), ("shoal", "new", 20)]
    for seed, (method, cpu, seconds) in enumerate(runs):
        run = {"seed": seed, "cpu": cpu, "cpu_s": seconds, "date": f"2027-01-1{seed}"}
        results.add(key_of(row, method) | common | run)
    text = table([row], results)
    assert "| 7 A | not run | not run | 15 B |" in text
    assert "A: old; B: new." in text


def test_each_number_of_members_has_its_own_baselines(experiment, tmp_path):
    path, workload = tmp_path / "results.jsonl", experiment.workload
    arguments = public.parser().parse_args(["run", "--methods", "alone", "--results", str(path)])
    rows = [Row("things", "by label", workload, "label", members=size) for size in (4, 6)]
    for row in rows:
        sized = Experiment(workload, experiment.data, experiment.work, row.members)
        public.measure(sized, [row], arguments)
    assert [len(Results(path).find(**key_of(row, "alone"))) for row in rows] == [1, 1]
    assert len([*experiment.work.glob("alone-*.safetensors")]) == 4 + 6


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_fedavg_sends_the_trained_tensors_both_ways(experiment, tmp_path):
    pytest.importorskip("flwr", reason="Flower is not installed")
    result = Baselines(experiment, Results(tmp_path / "results.jsonl")).fedavg("iid", 0)
    trained = sum(
        each.numel() for each in experiment.learner.build().parameters() if each.requires_grad
    )
    rounds = math.ceil(3 * len(experiment.data.train) / (4 * 5 * 4))
    assert result["bytes"] == pytest.approx(2 * 4 * rounds * 4 * trained, rel=0.1)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_fedavg_uses_the_server_rate_that_validates_best(experiment, tmp_path):
    pytest.importorskip("flwr", reason="Flower is not installed")
    results = Results(tmp_path / "results.jsonl")
    result = Baselines(experiment, results).fedavg("iid", 0)
    trials = results.find(trial="fedavg", rate=result["rate"])
    assert len({each["validation_loss"] for each in trials}) == len(SERVER_RATES)
    best = min(trials, key=lambda each: (-each["validation"], each["validation_loss"]))
    assert result["server_rate"] == best["server_rate"]


@pytest.mark.parametrize(("labels", "factor"), [([0, 0], 0.25), ([0, 1], 1.0), ([0], 1.0)])
def test_a_damped_baseline_takes_small_steps_on_one_label(experiment, monkeypatch, labels, factor):
    def loss(_, model, batch):
        return 0 * model.classifier.bias.sum() + ONE_LABEL_LOSS / 4

    monkeypatch.setattr(TextClassifier, "loss", loss)
    learner, encoded = experiment.learner, [{"labels": torch.tensor(each)} for each in labels]
    trainer = Trainer(learner, learner.build(), encoded, rate=1.0, seed=0, is_damped=True)
    trainer.train(1)
    assert trainer._optimizer.param_groups[0]["lr"] == pytest.approx(factor)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_fedavg_with_one_step_rounds_is_damped_if_that_validates_better(experiment, tmp_path):
    pytest.importorskip("flwr", reason="Flower is not installed")
    experiment.learner = replace(experiment.learner, local_steps=1, epochs=1)
    results = Results(tmp_path / "results.jsonl")
    for rate, server_rate in product(RATES, SERVER_RATES):
        trial = {"workload": "things", "rate": rate, "server_rate": server_rate}
        for name, value in (("pooled", 0.5), ("fedavg", 0.5), (DAMPED, 0.6)):
            results.add(trial | {"trial": name, "validation": value, "validation_loss": 1.0})
    assert Baselines(experiment, results).fedavg("label", 0)["damped"]


def test_the_heart_example_reads_what_the_benchmark_writes(tmp_path):
    lines = [f"{30 + n},1,4,120,200,0,0,150,0,1.5,?,?,?,{n % 3}" for n in range(30)]
    (tmp_path / "a.data").write_text("\n".join([*lines, "50,1,4,?,200,0,0,150,0,0,1,0,3,0"]))
    data, learner = example_tasks.heart_disease(tmp_path), example_tasks.Heart("heart", 1, 4)
    assert [*map(len, data)] == [18, 2, 0, 10]
    learner.write(data.owned, tmp_path / "member.csv")
    train, held_out = learner.task_class({}).read(str(tmp_path / "member.csv"))
    assert (len(train), len(held_out)) == (18, 2)
    assert {float(each["label"]) for each in train} == {0, 1}
    assert learner.score(learner.build(), train).shape == (18, 3)


def test_a_movie_history_has_only_training_ratings_of_other_movies(tmp_path):
    (tmp_path / "movies.dat").write_text("".join(f"0{n}::Title::Drama\n" for n in range(10)))
    ratings = (f"{user}::0{n}::{(user + n) % 11}::0\n" for user in range(5) for n in range(10))
    (tmp_path / "ratings.dat").write_text("".join(ratings))
    data, learner = example_tasks.movietweetings(tmp_path), example_tasks.Movies("movies", 1, 4)
    known = {(each.group, each.input[0], each.target) for each in data.train}
    for (movie, history), _, user in data.owned + data.test:
        assert history and all(seen != movie and (user, seen, r) in known for seen, r in history)
    learner.write(data.owned, tmp_path / "member.csv")
    train, _ = learner.task_class({}).read(str(tmp_path / "member.csv"))
    assert 0 < learner.value(learner.score(learner.build(), train)) < 10


def test_the_cpu_time_of_a_command_includes_its_children(tmp_path, monkeypatch):
    child = "import time\nwhile time.process_time() < 0.3: pass"
    parent = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {child!r}])"
    monkeypatch.setattr(processes, "SHOAL", (sys.executable, "-c", parent))
    process = processes.Process(tmp_path / "log")
    while process.is_running():
        time.sleep(0.05)
    assert process.cpu_s >= 0.3


def test_a_terminated_benchmark_cleans_up():
    script = (
        "import signal\nfrom benchmarks.federated.processes import exit_on_signals\n"
        "exit_on_signals()\ntry: signal.raise_signal(signal.SIGTERM)\nfinally: print('cleaned')"
    )
    words = [sys.executable, "-c", script]
    done = subprocess.run(words, cwd=processes.ROOT, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (143, "cleaned\n")


@pytest.mark.parametrize("start", [[], ["--one-command"]])
def test_real_nodes_train_a_row(experiment, monkeypatch, start):
    monkeypatch.setattr(processes, "SHOAL", SHOAL)
    row = Row("things", "IID", experiment.workload, "iid")
    result = run_shoal(experiment, row, 0, ["--epochs=2", "--set=train.nice=0", *start])
    assert result["bytes"] > 0 and result["height"] >= 1
    assert 0 < result["worst_member"] <= result["value"] <= 1
    assert result["milestone_cpu_s"] <= result["cpu_s"]
    assert not any(experiment.work.glob("shoal-*/*/node0"))
    assert json.loads(json.dumps(result))["reported_count"] > 0


def test_unequal_members_have_sizes_that_fall_with_the_square_of_their_rank(experiment):
    examples = [Example("text", "label", str(index % 100)) for index in range(300)]
    experiment.data = divided(examples, [], [])
    members, total = experiment.members(UNEQUAL_BY_GROUP, seed=0), len(experiment.data.owned)
    shares = [len(each) / total for each in members]
    assert shares == pytest.approx([0.70, 0.18, 0.08, 0.04], abs=0.03)
    assert sorted(np.concatenate(members)) == [*range(total)]


def test_a_small_first_member_leaves_equal_shares_to_the_others(experiment):
    first, *others = members = experiment.members(SMALL_FIRST, seed=0)
    sizes = [*map(len, others)]
    assert 0 < 10 * len(first) < min(sizes) and max(sizes) - min(sizes) <= 1
    assert sorted(np.concatenate(members)) == [*range(len(experiment.data.owned))]
