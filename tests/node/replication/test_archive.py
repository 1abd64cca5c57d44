"""What a node's disk looks like after commits: new, archived, gone; and never under a reader."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from shoal.gossip.chunks.chunks import split
from shoal.node.common.counters import Meters
from shoal.node.network.transfer_messages import Description
from shoal.node.replication.archive import QUIET_S, Archive, Copy
from shoal.node.replication.chunk_store import ChunkDirectory
from shoal.node.replication.retention import Retention
from shoal.node.storage.checkpoint_dirs import kept, name_best, reading
from tests.support.fake_holders import DELTAS, MadeUpCheckpoint

CHECKPOINT = MadeUpCheckpoint(4)


class Disk:
    """The directory of one node, and a clock that the test turns."""

    def __init__(self, directory: Path, retention: Retention | None = None) -> None:
        self.directory = directory
        self.now = 0.0
        self.meters = Meters()
        self.holdings = Archive(
            directory,
            anchor_bytes=len(CHECKPOINT.data),
            retention=retention or Retention(keep_whole=2, keep_every=10),
            meters=self.meters,
            clock=lambda: self.now,
        )

    def commit(self, *heights: int) -> None:
        """Write whole checkpoints with the anchor in chunks."""
        for height in heights:
            path = self.directory / "checkpoints" / str(height)
            whole = ChunkDirectory(path, height, len(CHECKPOINT.data))
            whole.describe(
                Description(
                    height,
                    b"operation",
                    b"certificate",
                    b"settled",
                    len(CHECKPOINT.data),
                    tuple(CHECKPOINT.addresses),
                    bytes(4),
                )
            )
            for address, chunk in zip(CHECKPOINT.addresses, split(CHECKPOINT.data), strict=True):
                whole.write(address, bytes(chunk))
            (path / "deltas.bin").write_bytes(DELTAS)

    def names(self) -> list[str]:
        return sorted(
            f"{entry.parent.name}/{entry.name}"
            for folder in ("checkpoints", "archive")
            for entry in (self.directory / folder).glob("*")
        )


def test_the_newest_stay_whole_every_tenth_goes_to_the_archive_and_the_rest_away(
    tmp_path: Path,
) -> None:
    disk = Disk(tmp_path)
    disk.commit(8, 9, 10, 11, 12)
    disk.holdings.demote(12)
    assert disk.names() == ["archive/10", "checkpoints/11", "checkpoints/12"]
    archived = disk.holdings.complete(10)
    assert archived.addresses() == set(CHECKPOINT.addresses)
    assert archived.delta_log.read_bytes() == DELTAS
    assert disk.holdings.copy_of(10) == Copy(10, CHECKPOINT.addresses, has_deltas=True)


def test_a_node_that_is_far_behind_keeps_its_last_checkpoint_until_it_has_another(tmp_path):
    disk = Disk(tmp_path)
    disk.commit(13, 14)
    disk.holdings.demote(19)
    assert disk.names() == ["checkpoints/14"]
    disk.commit(19)
    disk.holdings.demote(19)
    assert disk.names() == ["checkpoints/19"]


def test_a_checkpoint_that_somebody_reads_stays_until_the_end(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    disk.commit(7, 8, 9, 10, 11, 12)
    for height in (7, 8, 9, 10, 11, 12):
        (tmp_path / f"checkpoints/{height}/model.safetensors").touch()
    with kept([tmp_path / "checkpoints/8"]) as here, reading(tmp_path) as newest:
        assert here and newest.name == "12"
        disk.holdings.demote(12)
        assert disk.names() == [
            "archive/10", "checkpoints/11", "checkpoints/12", "checkpoints/8",
        ]  # fmt: skip
        disk.commit(13, 14)
        disk.holdings.demote(14)
        assert newest.is_dir()
        with kept([tmp_path / "checkpoints/7", newest]) as here:
            assert not here
    disk.holdings.demote(14)
    assert disk.names() == ["archive/10", "checkpoints/13", "checkpoints/14"]


def test_a_reader_of_the_best_link_keeps_its_checkpoint_when_the_link_moves(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    disk.commit(8, 11, 12)
    (tmp_path / "checkpoints/8/model.safetensors").write_text("8")
    name_best(tmp_path, 8)
    with reading(tmp_path / "best") as checkpoint:
        name_best(tmp_path, 12)
        disk.holdings.demote(12)
        assert (checkpoint / "model.safetensors").read_text() == "8"


def test_what_is_served_is_the_same_before_and_after(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    disk.commit(10, 12)
    wanted = dict(zip(CHECKPOINT.addresses, map(bytes, split(CHECKPOINT.data)), strict=True))

    async def all_served() -> None:
        described = await disk.holdings.describe(10)
        assert described is not None
        assert described.addresses == CHECKPOINT.addresses
        for address, data in wanted.items():
            assert await disk.holdings.chunk(10, address) == data
        held = await disk.holdings.held(10)
        assert held is not None
        assert held[0].addresses == frozenset(wanted)
        assert held[0].delta_log
        path = await disk.holdings.delta_log(10)
        assert path is not None
        assert await disk.holdings.chunk(10, b"x" * 32) is None
        assert await disk.holdings.chunk(9, CHECKPOINT.addresses[0]) is None

    asyncio.run(all_served())
    disk.holdings.demote(12)
    assert disk.names() == ["archive/10", "checkpoints/12"]
    asyncio.run(all_served())
    assert disk.meters.pieces["served"] == 2 * len(wanted)


@pytest.mark.parametrize("moment", range(4))
@pytest.mark.parametrize("after", [False, True])
def test_a_reader_in_the_middle_of_the_move_to_the_archive_misses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moment: int, after: bool
) -> None:
    disk = Disk(tmp_path)
    disk.commit(10, 12)
    looks = 0

    def interrupted(look: Callable[..., Any]) -> Callable[..., Any]:
        def looking(*arguments: Any) -> Any:
            nonlocal looks
            looks += 1
            if looks == moment + 1 and not after:
                disk.holdings.demote(12)
            seen = look(*arguments)
            if looks == moment + 1 and after:
                disk.holdings.demote(12)
            return seen

        return looking

    for name in ("addresses", "description", "read"):
        monkeypatch.setattr(ChunkDirectory, name, interrupted(getattr(ChunkDirectory, name)))

    async def story() -> None:
        held = await disk.holdings.held(10)
        assert held is not None
        assert held[0].addresses == set(CHECKPOINT.addresses)
        assert held[0].delta_log
        assert await disk.holdings.describe(10) is not None
        assert await disk.holdings.chunk(10, CHECKPOINT.addresses[0]) is not None
        assert await disk.holdings.delta_log(10) is not None

    asyncio.run(story())
    assert disk.names() == ["archive/10", "checkpoints/12"], "it was moved"


def test_an_unfinished_download_is_served_until_the_checkpoint_is_here(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    CHECKPOINT.write(disk.holdings.part(10).path)
    disk.holdings.drop_parts(12)
    assert asyncio.run(disk.holdings.held(10))[0].addresses == set(CHECKPOINT.addresses)
    disk.commit(10, 12)
    disk.holdings.demote(12)
    disk.holdings.drop_parts(12)
    assert disk.names() == ["archive/10", "checkpoints/12"]


def test_a_checkpoint_that_is_being_fetched_stays_until_the_fetch_goes_quiet(
    tmp_path: Path,
) -> None:
    disk = Disk(tmp_path)
    disk.commit(7, 12)
    asyncio.run(disk.holdings.describe(7))
    disk.holdings.demote(9)
    assert disk.names() == ["checkpoints/12", "checkpoints/7"]
    disk.now = QUIET_S - 1
    asyncio.run(disk.holdings.chunk(7, CHECKPOINT.addresses[0]))
    disk.now = QUIET_S + 1
    disk.holdings.demote(10)
    assert disk.names() == ["checkpoints/12", "checkpoints/7"], "the fetch went on"
    disk.now = 3 * QUIET_S
    disk.holdings.demote(11)
    assert disk.names() == ["checkpoints/12"]


def test_strangers_who_ask_for_everything_do_not_fill_the_disk(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    disk.commit(*range(1, 10))
    for height in range(1, 10):
        asyncio.run(disk.holdings.describe(height))
    disk.holdings.demote(9)
    assert disk.holdings.whole_heights() == [4, 5, 6, 7, 8, 9]


def test_an_archived_checkpoint_that_is_being_fetched_or_read_is_not_deleted(tmp_path):
    disk = Disk(tmp_path)
    disk.commit(10, 12)
    disk.holdings.demote(12)
    asyncio.run(disk.holdings.chunk(10, CHECKPOINT.addresses[0]))
    assert not disk.holdings.let_go(10)
    disk.now = QUIET_S
    with kept([tmp_path / "archive/10"]):
        assert not disk.holdings.let_go(10)
    assert disk.holdings.let_go(10) and asyncio.run(disk.holdings.held(10)) is None
    disk.holdings.empty_trash()
    assert disk.names() == ["checkpoints/12"]
    assert disk.meters.pieces["dropped"] == 1


def test_an_old_height_that_is_retained_no_more_goes_entirely(tmp_path: Path) -> None:
    disk = Disk(tmp_path, Retention(archived_max=1))
    disk.commit(10, 12)
    disk.holdings.demote(12)
    disk.holdings.demote(22)
    assert disk.names() == ["checkpoints/12"]


def test_a_pinned_height_stays(tmp_path: Path) -> None:
    disk = Disk(tmp_path, Retention(archived_max=1, pinned=frozenset({3})))
    disk.commit(3, 45)
    disk.holdings.demote(45)
    disk.holdings.demote(45)
    assert disk.names() == ["archive/3", "checkpoints/45"]
