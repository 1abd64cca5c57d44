"""Files that the daemon and commands may write at the same moment."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

from shoal.analysis.result_file import RESULT_FILE
from shoal.node.jobs.analysis_run import keep_certificate
from shoal.node.jobs.datasets import Dataset, add_dataset, read_datasets
from shoal.node.verify.agreement import CERTIFICATE

WRITERS = range(32)


def at_once(write):
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(write, WRITERS))


def test_datasets_that_are_registered_at_once_are_all_kept(tmp_path):
    at_once(lambda n: add_dataset(tmp_path, f"set{n}", Dataset(f"/{n}.csv", 0.0, [], "")))
    assert read_datasets(tmp_path).keys() == {f"set{n}" for n in WRITERS}


def test_a_certificate_can_be_stored_by_several_writers_at_once(tmp_path):
    (tmp_path / RESULT_FILE).touch()
    job = SimpleNamespace(terms=SimpleNamespace(kind="analysis"), history=[])
    at_once(lambda _: keep_certificate(job, tmp_path))
    assert (tmp_path / CERTIFICATE).read_text() == "[]"
