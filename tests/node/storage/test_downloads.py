"""A downloaded update becomes a stored one without a copy, and leaves nothing behind otherwise."""

import gc

from shoal.gossip.delta import Delta, make_delta
from shoal.node.storage.frame_files import FILE_BYTES_MIN, FrameFiles, remove


def blob_with(frame_bytes):
    names = {"mesh_id": bytes(32), "sender": bytes(32)}
    counts = {"sequence": 1, "height": 0, "steps": 1, "tokens": 1}
    return make_delta(b"x" * frame_bytes, **names, **counts, sign=lambda _: bytes(64)).to_bytes()


def downloaded(files, blob):
    with files.download() as download:
        download.write(blob)
    return Delta.from_bytes(download.blob(), frame_bytes_max=len(blob))


def test_a_download_is_stored_as_the_same_file(tmp_path):
    files, blob = FrameFiles(tmp_path), blob_with(FILE_BYTES_MIN)
    delta = downloaded(files, blob)
    remove(files.others([]))
    (inode,) = (each.stat().st_ino for each in tmp_path.iterdir())
    delta_id = files.write(delta).header.id
    del delta
    assert [each.stat().st_ino for each in tmp_path.iterdir()] == [inode]
    assert files.read(delta_id)[:] == blob


def test_a_download_can_be_stored_again_after_its_file_was_deleted(tmp_path):
    files, blob = FrameFiles(tmp_path), blob_with(FILE_BYTES_MIN)
    delta = files.write(downloaded(files, blob))
    remove(files.others([]))
    files.write(delta)
    assert files.read(delta.header.id)[:] == blob


def test_downloads_that_are_refused_or_small_leave_no_file(tmp_path):
    files = FrameFiles(tmp_path)
    downloaded(files, blob_with(FILE_BYTES_MIN))
    small = downloaded(files, blob_with(FILE_BYTES_MIN - 1))
    gc.collect()
    assert isinstance(small.frame, bytes)
    assert not [*tmp_path.iterdir()]


def test_a_restart_deletes_unfinished_downloads(tmp_path):
    with FrameFiles(tmp_path).download():
        FrameFiles(tmp_path)
        assert not [*tmp_path.iterdir()]
