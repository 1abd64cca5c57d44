"""Files that the daemon and commands may write at the same moment."""

import fcntl
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from shoal.analysis.result_file import RESULT_FILE
from shoal.jobs.core.datasets import Dataset, add_dataset, read_datasets
from shoal.jobs.core.job import Job
from shoal.jobs.core.places import clear_out
from shoal.jobs.models.draft import DRAFT
from shoal.jobs.sums.certificate import keep_certificate
from shoal.node.common import atomic_files
from shoal.node.verify.agreement import CERTIFICATE
from tests.support.fakes import fake

WRITERS = range(32)
JOB = fake(Job, history=[])


def at_once(write):
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(write, WRITERS))


def test_datasets_that_are_registered_at_once_are_all_kept(tmp_path):
    at_once(lambda n: add_dataset(tmp_path, f"set{n}", Dataset(f"/{n}.csv", 0.0, [], "")))
    assert read_datasets(tmp_path).keys() == {f"set{n}" for n in WRITERS}


def test_a_certificate_can_be_stored_by_several_writers_at_once(tmp_path):
    (tmp_path / RESULT_FILE).touch()
    at_once(lambda _: keep_certificate(JOB, tmp_path))
    assert (tmp_path / CERTIFICATE).read_text() == "[]"


@pytest.mark.parametrize("removal_is_first", [False, True])
def test_a_removal_and_a_certificate_that_overlap_leave_nothing(
    tmp_path, monkeypatch, removal_is_first
):
    (tmp_path / RESULT_FILE).touch()
    flock, settle, has_come = fcntl.flock, atomic_files.settle, threading.Event()
    removals = []

    def remove():
        clear_out(tmp_path, keeping=[DRAFT])

    def remove_then_lock(*arguments):
        monkeypatch.setattr(fcntl, "flock", flock)
        remove()
        flock(*arguments)

    def remove_before_the_rename(*arguments):
        monkeypatch.setattr(fcntl, "flock", lambda *it: (has_come.set(), flock(*it)))
        removals.append(thread.submit(remove))
        # The removal either waits for the lock, or is over.
        removals[0].add_done_callback(lambda _: has_come.set())
        has_come.wait()
        settle(*arguments)

    if removal_is_first:
        monkeypatch.setattr(fcntl, "flock", remove_then_lock)
    else:
        monkeypatch.setattr(atomic_files, "settle", remove_before_the_rename)
    with ThreadPoolExecutor(1) as thread:
        keep_certificate(JOB, tmp_path)
    assert [each.result() for each in removals] == [None] * (not removal_is_first)
    assert not [*tmp_path.iterdir()]


def test_a_command_does_not_replace_the_daemons_certificate(tmp_path):
    (tmp_path / RESULT_FILE).touch()
    (tmp_path / CERTIFICATE).write_text("with all signatures")
    keep_certificate(JOB, tmp_path, unless_kept=True)
    assert (tmp_path / CERTIFICATE).read_text() == "with all signatures"
