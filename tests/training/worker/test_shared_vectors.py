"""The memory of the vectors that a node shares with its training process."""

import mmap
import tempfile

import pytest

from shoal.training.worker import shared_vectors
from shoal.training.worker.shared_vectors import COUNT, SharedVectors, file_bytes

PAGE_VALUES = mmap.PAGESIZE // 4


@pytest.mark.skipif(not hasattr(mmap, "MADV_REMOVE"), reason="this system keeps the memory")
@pytest.mark.parametrize(("pages", "released"), [(2, 0), (7, 0), (10, 6)])
def test_a_large_vector_releases_only_whole_pages_after_its_start(monkeypatch, pages, released):
    monkeypatch.setattr(shared_vectors, "KEPT_BYTES", 3 * mmap.PAGESIZE)
    monkeypatch.setattr(shared_vectors, "SMALL_BYTES", 8 * mmap.PAGESIZE)
    parameters = pages * PAGE_VALUES + 7
    with tempfile.TemporaryFile(dir="/dev/shm") as file:
        file.truncate(file_bytes(parameters))
        vectors = SharedVectors(file.fileno(), parameters)
    for number in range(COUNT):
        vectors[number][:] = 1
    vectors.forget(1)
    zeros = [int((vectors[number] == 0).sum()) for number in range(COUNT)]
    assert zeros == [0, released * PAGE_VALUES, 0, 0]
    assert vectors[1][: 3 * PAGE_VALUES].all()
