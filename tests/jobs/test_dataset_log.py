"""An operator reads what the site has disclosed, and alone can make it forget."""

import json
import shutil
from dataclasses import replace

import numpy as np
import pytest

import shoal
from shoal.analysis.memory import ARRAYS, DisclosedSums, Memory, Part
from shoal.cli.main import main
from shoal.jobs.core.records import Accept, End, Start
from shoal.jobs.kinds.analysis.disclosed_sums import shelf_of
from tests.jobs.made_up import IDS, lone_site, proposal, record
from tests.support.consortium import write_table

STATS = {"kind": "analysis", "draft": None, "analysis": {"kind": "stats"}}


@pytest.fixture
def jobs(tmp_path):
    found = lone_site(tmp_path / "mesh")
    found.add_dataset("table", write_table(tmp_path / "table.csv", 0))
    found.add_dataset("other", write_table(tmp_path / "other.csv", 1))
    return found


def ran(jobs, name, outcome="finished", *, column="", **fields):
    """Store a job that started at this site. With a column, it has disclosed sums of that."""
    site = jobs.site
    with site.store(writes=True) as store:
        sites = {IDS[0]: "", site.id: ""}
        store.add(first := proposal(order=store.last_order() + 1, name=name, sites=sites, **fields))
        store.add(record(0, Accept(size=1), first.id, store.last_order() + 1))
        site.say(store, store.job(first.id), Accept(size=1))
        ready = [each.id for each in store.job(first.id).ready(())]
        store.add(record(0, Start(accepted=ready), first.id, store.last_order() + 1))
        if outcome:
            site.say(store, store.job(first.id), End(outcome=outcome))
            store.add(record(0, End(outcome=outcome), first.id, store.last_order() + 1))
    if column:
        disclosure = DisclosedSums(first.id, name, first.body.dataset, "2026", f"means of {column}")
        memory = Memory(shelf_of(site.directory), replace(disclosure, sites={IDS[0]: "site0"}))
        cells = memory.put(np.arange(ord(column)))
        memory.add(Part("sums", (column,), (), 0, cells, f"sums of {column}"))
        memory.save()


def shoal_says(capsys, *words):
    return main(["dataset", *map(str, words)]), "".join(capsys.readouterr())


def test_the_log_has_every_kind_of_job_under_every_name_of_the_data(jobs, tmp_path):
    assert jobs.dataset_log("table") == []
    ran(jobs, "exact", column="a", **STATS)
    ran(jobs, "noisy", epsilon=0.5, **STATS)
    ran(jobs, "refused", "failed", **STATS)
    ran(jobs, "trained")
    ran(jobs, "unrecorded", **STATS)
    ran(jobs, "elsewhere", column="b", dataset="other", **STATS)
    with jobs.site.store(writes=True) as store:
        store.add(proposal(name="undecided", sites={IDS[0]: "", jobs.site.id: ""}))
    jobs.remove_dataset("table")
    jobs.add_dataset("renamed", tmp_path / "table.csv")
    found = {each["job"]: each for each in jobs.dataset_log("renamed")}
    assert {name: each["released"] for name, each in found.items()} == {
        "exact": ["sums of a"],
        "noisy": ["sums with noise"],
        "refused": ["at most the columns' types, frequent categories and rough sizes"],
        "trained": ["model updates, and the trained model"],
        "unrecorded": ["its result; the site has no record of its sums"],
    }
    assert (found["noisy"]["epsilon"], found["refused"]["outcome"]) == (0.5, "failed")
    assert jobs.dataset_log("table") == [*found.values()]
    assert len(jobs.dataset_log()) == 6
    with pytest.raises(shoal.UserError, match="no dataset tabel"):
        jobs.dataset_log("tabel")


def test_the_log_outlasts_the_files_and_the_records_of_a_job(jobs):
    ran(jobs, "exact", column="a", **STATS)
    before = jobs.dataset_log()
    jobs.remove("exact")
    assert jobs.dataset_log() == before and before[0]["is_compared"]
    (jobs.site.directory / "jobs.db").unlink()
    shutil.rmtree(jobs.site.directory / "jobs", ignore_errors=True)
    assert [each["released"] for each in jobs.dataset_log("table")] == [["sums of a"]]
    assert jobs.forget_disclosure("exact")["forgotten"]


def test_forgetting_needs_consent_and_stays_in_the_log(jobs, capsys):
    directory = jobs.site.directory
    ran(jobs, "first", column="a", **STATS)
    ran(jobs, "second", column="b", **STATS)
    code, text = shoal_says(capsys, "forget", directory, "first")
    assert code and "reveals single people" in text and "--yes" in text
    assert len(shelf_of(directory).disclosures()) == 2
    code, text = shoal_says(capsys, "forget", directory, "first", "--yes")
    assert not code and "forgotten" in text
    shelf = shelf_of(directory)
    (kept,) = shelf.disclosures()
    assert [each.name for each in (shelf.directory / ARRAYS).iterdir()] == [kept.parts[0].cells]
    first, second = json.loads(shoal_says(capsys, "log", directory, "--json")[1])["releases"]
    assert first["forgotten"] and first["released"] == ["sums of a"] and not first["is_compared"]
    assert second["is_compared"]
    assert "  disclosed  sums of a\n  forgotten  20" in shoal_says(capsys, "log", directory)[1]
    for name in ("first", "unknown"):
        with pytest.raises(shoal.UserError, match=f"with no job {name}"):
            jobs.forget_disclosure(name)


def test_nothing_is_forgotten_while_an_analysis_runs(jobs):
    ran(jobs, "first", column="a", **STATS)
    ran(jobs, "second", None, **STATS)
    with pytest.raises(shoal.UserError, match="job second is running"):
        jobs.forget_disclosure("first")


def test_a_damaged_record_is_named(jobs):
    ran(jobs, "first", column="a", **STATS)
    (path,) = shelf_of(jobs.site.directory).directory.glob("*.json")
    path.write_text("{")
    with pytest.raises(shoal.UserError, match=f"{path.name}.*restore it from a backup"):
        jobs.dataset_log()
