"""A site recognises its people in any later job, wherever and however their table is saved."""

import shutil

import pandas as pd
import pytest

from shoal.analysis.errors import AnalysisError
from shoal.analysis.in_process import run_in_process
from shoal.analysis.memory import ARRAYS, DisclosedSums, Memory, Part, Shelf
from shoal.analysis.request import Request
from shoal.tables.errors import TableError
from tests.analysis.cohort import cohort, write_sites

NEAR = "fewer than 5 people from those of job 1"
SAVINGS = {
    "copied": lambda rows, path: rows.to_csv(path, index=False),
    "shuffled": lambda rows, path: rows.sample(frac=1, random_state=0).to_csv(path, index=False),
    "european": lambda rows, path: rows.to_csv(path, index=False, sep=";", decimal=","),
    "other columns": lambda rows, path: (
        rows[["stage", "dose", "age"]].assign(new=1).to_csv(path, index=False)
    ),
    "upper case": lambda rows, path: rows.rename(columns=str.upper).to_csv(path, index=False),
    "parquet": lambda rows, path: rows.to_parquet(path),
}


@pytest.fixture
def sites(tmp_path):
    """Sites that have answered one summary. Nothing but their files outlasts a job."""
    sources = write_sites(cohort(300), tmp_path)
    summarise(tmp_path, sources)
    return sources


def summarise(folder, sources, name="dose"):
    request = Request("stats", columns=(name,), by="stage")
    return run_in_process(request, sources, memories=folder / "memories")


@pytest.mark.parametrize("saving", SAVINGS)
def test_a_table_that_is_saved_again_is_recognised(tmp_path, sites, saving):
    rows = pd.read_csv(sites["west"])
    sites["west"].unlink()
    sites["west"] = tmp_path / f"moved.{'parquet' if saving == 'parquet' else 'csv'}"
    SAVINGS[saving](rows[1:], sites["west"])
    with pytest.raises(AnalysisError, match=NEAR):
        summarise(tmp_path, sites)
    SAVINGS[saving](rows, sites["west"])
    assert not summarise(tmp_path, sites).warnings


def test_another_spelling_of_a_column_is_recognised(tmp_path, sites):
    pd.read_csv(sites["west"])[1:].to_csv(sites["west"], index=False)
    with pytest.raises(AnalysisError, match=NEAR):
        summarise(tmp_path, sites, "DOSE")


def test_a_corrected_value_is_refused_and_a_grown_table_is_not(tmp_path, sites):
    rows = pd.read_csv(sites["west"])
    rows.assign(dose=rows.dose + (rows.index == 3)).to_csv(sites["west"], index=False)
    with pytest.raises(AnalysisError, match=NEAR):
        summarise(tmp_path, sites)
    for path, more in zip(sites.values(), (cohort(60, seed) for seed in (1, 2, 3)), strict=True):
        pd.concat([pd.read_csv(path), more.drop(columns="site")]).to_csv(path, index=False)
    assert summarise(tmp_path, sites).rows_used == 480


def test_a_restored_backup_remembers_and_a_damaged_one_stops_the_site(tmp_path, sites):
    shutil.copytree(tmp_path / "memories", tmp_path / "restored" / "memories")
    pd.read_csv(sites["west"])[1:].to_csv(sites["west"], index=False)
    with pytest.raises(AnalysisError, match=NEAR):
        summarise(tmp_path / "restored", sites)
    shutil.rmtree(tmp_path / "memories" / "west" / ARRAYS)
    with pytest.raises(AnalysisError, match=r"west: .* record of earlier analyses is damaged$"):
        summarise(tmp_path, sites)


def disclosed(shelf, job):
    memory = Memory(shelf, DisclosedSums(job, job, columns={"dose": ""}))
    # A job reads the earlier ones when it starts.
    assert job not in [each.job for each in memory.earlier]
    memory.add(Part("sums", ("dose",), (), 0, "", ""))
    return memory


def test_a_job_that_starts_again_sees_the_same_earlier_jobs(tmp_path):
    for job in "123":
        disclosed(Shelf(tmp_path), job).save()
    again = disclosed(Shelf(tmp_path), "2")
    again.save()
    assert [each.job for each in again.earlier] == ["1"]


def test_two_jobs_at_once_cannot_both_disclose_a_column(tmp_path):
    first, second = (disclosed(Shelf(tmp_path), job) for job in "12")
    first.save()
    with pytest.raises(TableError, match="job 1 ran in the meantime"):
        second.save()
