"""`shoal doctor` on a site's datasets, and on a mesh without a model."""

import sys
from pathlib import Path

from shoal.cli import main
from shoal.cli.doctor.doctor import examine_files
from shoal.cli.doctor.findings import Verdict
from shoal.cli.doctor.job_checks import judge_datasets
from shoal.cli.doctor.mesh_checks import judge_quorum
from shoal.jobs.core.datasets import FILE_NAME, add_dataset, new_dataset
from tests.node.example_jobs import without_model
from tests.node.fake_node import example_reply


def test_a_dataset_must_still_exist_with_its_program(tmp_path: Path) -> None:
    assert judge_datasets(tmp_path, needed=False).verdict is Verdict.FINE
    assert "shoal dataset add" in judge_datasets(tmp_path, needed=True).fix

    (table := tmp_path / "rows.csv").write_text("patient,text\n")
    rows = new_dataset(str(table), record="patient", command=[sys.executable, "{node}"])
    add_dataset(tmp_path, "rows", rows)
    add_dataset(tmp_path, "remote", new_dataset("hub:some/name"))
    assert judge_datasets(tmp_path, needed=True).what == "rows, remote"

    add_dataset(tmp_path, "rows", rows._replace(command=["./absent.sh", "{node}"]))
    assert "./absent.sh cannot be found" in judge_datasets(tmp_path, needed=True).what
    table.unlink()
    finding = judge_datasets(tmp_path, needed=True)
    assert finding.verdict is Verdict.WARNING
    assert finding.what == f"dataset rows: {table} does not exist"

    (tmp_path / FILE_NAME).write_text("{")
    assert judge_datasets(tmp_path, needed=False).verdict is Verdict.PROBLEM


def test_the_placeholder_is_not_called_a_model(tmp_path: Path) -> None:
    words = ["init", str(tmp_path / "mesh"), "--no-model", "--nodes", "1", "--host", "127.0.0.1"]
    assert main.main(words) == 0
    (genesis,) = (it for it in examine_files(tmp_path / "mesh/node0") if it.check == "genesis")
    assert genesis.what.endswith("without a model")


def test_the_advice_for_a_lost_quorum_fits_the_mesh(tmp_path: Path) -> None:
    of_job, of_mesh = example_reply(), without_model()
    of_job.address = "abc234.job.invalid:1"
    for reply in (of_job, of_mesh):
        reply.uptime_seconds, reply.consensus.validators, reply.consensus.quorum = 1e3, 9, 7
    assert "shoal job show" in judge_quorum(of_job, tmp_path).fix
    assert judge_quorum(of_mesh, tmp_path).fix.endswith("--no-model")
