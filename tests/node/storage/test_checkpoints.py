"""A checkpoint directory gives back what was written, and says in one line what is wrong."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from shoal.gossip.anchor import Anchor
from shoal.gossip.chunks.tree import CHUNK_BYTES
from shoal.gossip.errors import GossipError
from shoal.gossip.manifest import Manifest
from shoal.gossip.schema import ModelSchema, TensorSchema
from shoal.node.common.errors import DamagedError
from shoal.node.replication.damage import _require_model
from shoal.node.storage.certified_checkpoint import read_anchor
from shoal.node.storage.checkpoints import (
    CheckpointFiles,
    CheckpointStore,
    read_checkpoint,
    read_list,
)
from shoal.node.storage.genesis import Genesis
from shoal.node.storage.weight_files import FROZEN, REMAINDER, TRAINED, StoredAnchor
from tests.node.certified import add_chunks
from tests.support.fakes import mock

SIZE = CHUNK_BYTES // 4 + 5
# Trained weights that float32 rounds, frozen ones, a constant of an odd size, and a state.
SCHEMA = ModelSchema(
    (
        TensorSchema("weight", (SIZE,), 28),
        TensorSchema("frozen", (SIZE,), 24),
        TensorSchema("flags", (3,), dtype="BOOL"),
        TensorSchema("shoal_state.m", (SIZE,), dtype="F32"),
    ),
    frozen=1,
    constants=1,
    state=1,
)
DELTAS = [b"the first delta", b"", b"the third"]


def files_at(height: int, version: int) -> tuple[CheckpointFiles, Anchor]:
    values = np.random.default_rng(0).integers(-(2**31), 2**31, SCHEMA.layout.total, np.int32)
    values[:3] = version, 2**31 - 1, -(2**31)
    values[2 * SIZE] = 0x010001
    anchor = Anchor(SCHEMA, values)
    return CheckpointFiles(
        height=height,
        operation=b"operation %d" % height,
        certificate=b"certificate %d" % height,
        settled=b"settled %d" % height,
        anchor=bytes(anchor.data),
        links=(b"link 1", b"link 2"),
    ), anchor


def write(store, height, *, deltas=DELTAS, version=0, shares_frozen=True):
    files, anchor = files_at(height, version)
    store.write(
        files,
        anchor,
        Manifest.of(anchor),
        genesis=b"{}",
        deltas=deltas,
        model_config={},
        tokenizer={"tokenizer.json": b"{}"},
        facts={"height": height},
        shares_frozen=shares_frozen,
    )
    return files


def written_anew(store, height):
    return {each.name for each in store.path(height).iterdir() if each.stat().st_nlink == 1}


def test_only_what_has_changed_is_written(tmp_path, monkeypatch):
    store, syncs = CheckpointStore(tmp_path), Mock()
    monkeypatch.setattr(os, "fsync", syncs)
    write(store, 1)
    syncs.reset_mock()
    write(store, 2, deltas=[b"small"] * 100)
    proof = {"operation.bin", "certificate.bin", "settled.bin", "deltas.bin", "checkpoint.json"}
    assert written_anew(store, 2) == proof
    # Those, the directory, and its name.
    assert syncs.call_count == len(proof) + 2
    files = write(store, 3, version=1)
    assert written_anew(store, 3) == {*proof, TRAINED, REMAINDER, "manifest.bin"}
    assert read_checkpoint(store.path(3), 3, SCHEMA) == files
    restarted = CheckpointStore(tmp_path)
    write(restarted, 4, version=1)
    assert written_anew(restarted, 4) == proof


@pytest.mark.parametrize("fault", ["edited", "edited while stopped", "missing", "no links"])
def test_a_file_is_written_again_if_it_cannot_be_shared(tmp_path, monkeypatch, fault):
    store = CheckpointStore(tmp_path)
    write(store, 1)
    shared = store.path(1) / FROZEN
    if fault.startswith("edited"):
        shared.write_bytes(shared.read_bytes()[:-4] + b"edit")
        os.utime(shared, (1, 1))
        store = store if fault == "edited" else CheckpointStore(tmp_path)
    elif fault == "missing":
        shared.unlink()
    else:
        monkeypatch.setattr(Path, "hardlink_to", Mock(side_effect=PermissionError))
    files = write(store, 2)
    assert read_checkpoint(store.path(2), 2, SCHEMA) == files
    assert FROZEN in written_anew(store, 2)


@pytest.mark.parametrize("shares_frozen", [False, True])
def test_what_was_written_comes_back(tmp_path, shares_frozen):
    store = CheckpointStore(tmp_path)
    files = write(store, 7, shares_frozen=shares_frozen)
    assert read_checkpoint(store.path(7), 7, SCHEMA) == files
    assert list(read_list(store.path(7) / "deltas.bin", 100)) == DELTAS
    stored = StoredAnchor(store.path(7), SCHEMA)
    for start, end in [(1, 2), (SIZE - 1, SIZE + 1), (2 * SIZE - 1, 2 * SIZE + 2)]:
        assert stored.read(start, end) == files.anchor[4 * start : 4 * end]
    add_chunks(store.path(7), files_at(7, 0)[1])
    assert read_checkpoint(store.path(7), 7, SCHEMA) == files


def test_a_start_accepts_a_strategy_whose_state_is_only_in_chunks(tmp_path):
    write(store := CheckpointStore(tmp_path), 1, shares_frozen=False)
    add_chunks(store.path(1), files_at(1, 0)[1])
    genesis = mock(Genesis, schema=SCHEMA, document=b"{}")
    _require_model(store.path(1), genesis, {})
    shutil.rmtree(store.path(1) / "chunks")
    with pytest.raises(GossipError, match=REMAINDER):
        _require_model(store.path(1), genesis, {})


def test_a_restore_refuses_weights_that_a_user_has_edited(tmp_path):
    store = CheckpointStore(tmp_path / "checkpoints")
    files = write(store, 1)
    assert read_anchor(tmp_path, SCHEMA, 1).data == files.anchor
    path = store.path(1) / TRAINED
    path.write_bytes(path.read_bytes()[: -4 * SIZE] + b"\x3f" * 4 * SIZE)
    with pytest.raises(GossipError, match="differs from the certified root"):
        read_anchor(tmp_path, SCHEMA, 1)


def test_the_remainder_does_not_hide_a_damaged_weight(tmp_path):
    store = CheckpointStore(tmp_path / "checkpoints")
    last = np.frombuffer(write(store, 1).anchor, "<i4")[SIZE - 1]
    assert int(np.float32(last)) != last, "the remainder has this weight"
    path = store.path(1) / TRAINED
    path.write_bytes(path.read_bytes()[:-4] + np.float32(0.5).tobytes())
    with pytest.raises(GossipError, match="differs from the certified root"):
        read_anchor(tmp_path, SCHEMA, 1)


def test_deltas_that_are_not_all_here_are_not_written(tmp_path: Path) -> None:
    store = CheckpointStore(tmp_path / "checkpoints")
    write(store, 1, deltas=None)
    assert not (store.path(1) / "deltas.bin").exists()


def _remove_weights(directory: Path) -> None:
    (directory / TRAINED).unlink()


def _lengthen_the_remainder(directory: Path) -> None:
    with (directory / REMAINDER).open("ab") as file:
        file.write(b"x")


def _lengthen_a_chunk(directory: Path) -> None:
    add_chunks(directory, files_at(1, 0)[1])
    with next((directory / "chunks").iterdir()).open("ab") as file:
        file.write(b"x")


def _promise_a_terabyte(directory: Path) -> None:
    (directory / "epochs.bin").write_bytes(b"\x00\x00\x00\x01\xff\xff\xff\xff")


def _swell_the_settled_state(directory: Path) -> None:
    # A file with a hole: reading it would take the memory, storing it took none.
    with (directory / "settled.bin").open("wb") as file:
        file.truncate(1 << 40)


def _spoil_the_manifest(directory: Path) -> None:
    path = directory / "manifest.bin"
    path.write_bytes(path.read_bytes()[:-1] + b"?")


@pytest.mark.parametrize(
    ("spoil", "words"),
    [
        (_remove_weights, "cannot be read"),
        (_lengthen_the_remainder, "bad-weights"),
        (_lengthen_a_chunk, "bad-chunk"),
        (_promise_a_terabyte, "bad-list"),
        (_swell_the_settled_state, "too-large"),
        (_spoil_the_manifest, "bad-manifest"),
    ],
)
def test_a_spoilt_directory_is_one_line_that_says_what_to_do(
    tmp_path: Path, spoil: Callable[[Path], None], words: str
) -> None:
    store = CheckpointStore(tmp_path / "checkpoints")
    write(store, 1)
    spoil(store.path(1))
    with pytest.raises(DamagedError) as caught:
        read_checkpoint(store.path(1), 1, SCHEMA)
    line = str(caught.value)
    assert words in line and "fetches it again" in line and "\n" not in line


@pytest.mark.parametrize(
    "data", [b"", b"\x00\x00\x00\x01", b"\x00\x00\x00\x01\x00\x00\x00\x02a", b"\x00\x00\x00\x00a"]
)
def test_a_list_that_does_not_end_where_it_should_is_refused(tmp_path: Path, data: bytes) -> None:
    path = tmp_path / "list.bin"
    path.write_bytes(data)
    with pytest.raises(GossipError, match="bad-list"):
        list(read_list(path, 100))
