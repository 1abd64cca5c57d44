"""A downloaded update becomes a stored one without a copy, and leaves nothing behind otherwise."""

import gc
import os
from unittest.mock import Mock

import pytest

from shoal.compression.blob import pieces_of
from shoal.gossip.delta import Delta, make_delta
from shoal.gossip.errors import GossipError
from shoal.node.storage.checkpoints import as_list, whole_deltas, write_deltas
from shoal.node.storage.frame_files import (
    FILE_BYTES_MIN,
    OWN_FILE_BYTES_MIN,
    FrameFiles,
    blob_of,
    remove,
)


def blob_with(frame_bytes, sequence=1):
    names = {"mesh_id": bytes(32), "sender": bytes(32)}
    counts = {"sequence": sequence, "height": 0, "steps": 1, "tokens": 1}
    return make_delta(b"x" * frame_bytes, **names, **counts, sign=lambda _: bytes(64)).to_bytes()


def downloaded(files, blob):
    download = files.download()
    for piece in pieces_of(blob):
        download.write(piece)
    return Delta.from_bytes(download.blob(), frame_bytes_max=len(blob))


def test_a_download_is_hashed_on_the_way_and_stays_the_same_file(tmp_path, monkeypatch):
    files, blob = FrameFiles(tmp_path / "updates"), blob_with(2 * OWN_FILE_BYTES_MIN)
    with monkeypatch.context() as patch:
        patch.setattr(os, "pread", reads := Mock(wraps=os.pread))
        delta = downloaded(files, blob)
    assert sum(call.args[1] for call in reads.call_args_list) < 1000
    remove(files.others([]))
    (inode,) = (each.stat().st_ino for each in (tmp_path / "updates").iterdir())
    delta_id, small = delta.header.id, blob_with(10, 2)
    write_deltas(tmp_path, [blob_of(files.write(delta)), small])
    del delta
    assert files.read(delta_id)[:] == blob
    remove(files.others([]))
    assert [each.stat().st_ino for each in tmp_path.glob("*.delta")] == [inode]
    assert (tmp_path / "deltas.bin").stat().st_size < 1000
    assert b"".join(pieces_of(whole_deltas(tmp_path / "deltas.bin"))) == as_list([blob, small])[:]
    next(tmp_path.glob("*.delta")).unlink()
    with pytest.raises(GossipError, match="incomplete delta"):
        whole_deltas(tmp_path / "deltas.bin")


def test_a_changed_download_is_refused(tmp_path):
    with pytest.raises(GossipError, match="bad-frame-hash"):
        downloaded(FrameFiles(tmp_path), blob_with(2 * OWN_FILE_BYTES_MIN)[:-1] + b"y")


@pytest.mark.parametrize("size", [FILE_BYTES_MIN, OWN_FILE_BYTES_MIN])
def test_a_download_can_be_stored_again_after_its_file_was_deleted(tmp_path, size):
    files, blob = FrameFiles(tmp_path), blob_with(size)
    delta = files.write(downloaded(files, blob))
    remove(files.others([]))
    assert files.read(delta.header.id) is None
    files.write(delta)
    assert files.read(delta.header.id)[:] == blob


def test_smaller_deltas_share_a_file_and_an_fsync_and_survive_a_torn_one(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", syncs := Mock())
    files, blobs = FrameFiles(tmp_path), [blob_with(FILE_BYTES_MIN, n) for n in range(1, 17)]
    deltas = [files.write(downloaded(files, each)) for each in blobs]
    files.sync(deltas)
    files.sync(deltas)
    # The pack and its name.
    assert syncs.call_count == 2
    (pack,) = tmp_path.iterdir()
    os.truncate(pack, pack.stat().st_size + 512)
    files, ids = FrameFiles(tmp_path), [each.header.id for each in deltas]
    assert [files.read(each)[:] for each in ids] == blobs
    assert (files.others(ids[:1]), files.others([])) == ([], [pack])


def test_downloads_that_are_refused_or_small_leave_no_file(tmp_path):
    files = FrameFiles(tmp_path)
    downloaded(files, blob_with(OWN_FILE_BYTES_MIN))
    small = downloaded(files, blob_with(FILE_BYTES_MIN))
    gc.collect()
    assert isinstance(small.frame, bytes)
    assert not [*tmp_path.iterdir()]


def test_a_restart_deletes_unfinished_downloads(tmp_path):
    download = FrameFiles(tmp_path).download()
    download.write(bytes(OWN_FILE_BYTES_MIN))
    FrameFiles(tmp_path)
    assert not [*tmp_path.iterdir()]
