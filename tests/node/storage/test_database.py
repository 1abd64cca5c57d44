"""The node's memory: durable, ordered, and unusable once it is not what was written."""

import asyncio
import contextlib
import os
import sqlite3
import threading
from pathlib import Path

import apsw
import pytest

from shoal.node.common.errors import DamagedError
from shoal.node.storage.database import Database, StoredDelta, transaction
from shoal.node.storage.vote_memory import VERSION


def delta(sequence: int, *, member: bytes = bytes(32), height: int = 0) -> StoredDelta:
    return StoredDelta(member, sequence, sequence.to_bytes(32, "big"), height, b"blob" * sequence)


def test_rows_come_back_after_a_restart(tmp_path: Path) -> None:
    async def first() -> None:
        database = Database(tmp_path / "safety.db")
        await database.persist([("vote/1", b"yes"), ("vote/2", b"no")])
        await database.persist([("vote/2", None), ("view", b"7")])
        await database.close()

    async def second() -> dict[str, bytes]:
        database = Database(tmp_path / "safety.db")
        assert database.boots == 2
        rows = await database.load_rows()
        await database.close()
        return rows

    asyncio.run(first())
    assert asyncio.run(second()) == {"vote/1": b"yes", "view": b"7"}


@pytest.mark.parametrize("height", [5, 500])
def test_settling_a_delta_does_not_write_it_again(tmp_path, height):
    large = delta(1 << 18, height=height)

    async def run():
        database = Database(tmp_path / "safety.db")
        await database.put_deltas([large])
        database._connection.status(apsw.SQLITE_DBSTATUS_CACHE_WRITE, reset=True)
        await database.settle_deltas([large.delta_id], height + 1, keep_from=height)
        pages, _ = database._connection.status(apsw.SQLITE_DBSTATUS_CACHE_WRITE)
        assert await database.get_deltas([(large.member, large.sequence, b"")]) == [large.blob]
        assert not await database.unsettled_deltas()
        await database.close()
        return pages

    assert 0 < asyncio.run(run()) < 5


def test_a_commit_that_waits_lets_other_threads_run(tmp_path):
    writer, reader, third = (apsw.Connection(str(tmp_path / "x.db")) for _ in range(3))
    writer.execute("CREATE TABLE t (a); INSERT INTO t VALUES (1), (2)")
    writer.set_busy_timeout(20_000)
    rows = reader.execute("SELECT a FROM t")
    next(rows)

    def let_go():
        # Nobody may begin to read once a commit waits for those who read already.
        with contextlib.suppress(apsw.BusyError):
            while not over.is_set():
                third.execute("SELECT a FROM t").fetchall()
        rows.close()

    over, helper = threading.Event(), threading.Thread(target=let_go)
    helper.start()
    try:
        with transaction(writer):
            writer.execute("INSERT INTO t VALUES (3)")
    finally:
        over.set()
        helper.join()
    assert reader.execute("SELECT count(*) FROM t").get == 3


def test_a_transaction_that_fails_leaves_nothing(tmp_path):
    connection = apsw.Connection(str(tmp_path / "x.db"))
    connection.execute("CREATE TABLE t (a)")
    with pytest.raises(apsw.SQLError), transaction(connection):
        connection.execute("INSERT INTO t VALUES (1); SELECT nothing")
    with transaction(connection):
        assert connection.execute("SELECT count(*) FROM t").get == 0


def test_the_log_of_writes_has_its_full_size_from_the_start(tmp_path: Path) -> None:
    wal = tmp_path / "safety.db-wal"

    async def story() -> None:
        database = Database(tmp_path / "safety.db")
        size = wal.stat().st_size
        for number in range(200):
            await database.persist([(f"vote/{number % 40}", bytes(400)), ("view", bytes(8))])
        assert wal.stat().st_size == size
        await database.close()

    asyncio.run(story())


def test_a_start_that_ended_early_does_not_hinder_the_next(tmp_path: Path) -> None:
    with sqlite3.connect(tmp_path / "safety.db") as left:
        left.execute("CREATE TABLE room (filler BLOB NOT NULL)")
        left.execute("INSERT INTO room VALUES (zeroblob(100000))")
    left.close()

    async def story() -> None:
        await Database(tmp_path / "safety.db").close()

    asyncio.run(story())


def test_an_own_delta_moves_the_sequence_and_others_do_not(tmp_path: Path) -> None:
    async def story() -> None:
        database = Database(tmp_path / "safety.db")
        assert await database.own_sequence() == 0
        await database.put_deltas([delta(3)], own=True)
        await database.put_deltas([delta(9, member=bytes([1]) * 32)])
        assert await database.own_sequence() == 3
        await database.close()

    asyncio.run(story())


def test_settled_deltas_are_served_for_a_while_and_then_forgotten(tmp_path: Path) -> None:
    async def story() -> None:
        database = Database(tmp_path / "safety.db")
        for sequence in (1, 2, 3):
            await database.put_deltas([delta(sequence)])
        await database.settle_deltas([delta(1).delta_id], 1, -7)
        assert [d.sequence for d in await database.unsettled_deltas()] == [2, 3]
        assert await database.get_deltas([(bytes(32), 1, b"")]) == [delta(1).blob]
        await database.settle_deltas([delta(2).delta_id], 9, 2)
        assert await database.get_deltas([(bytes(32), 1, b"")]) == [None]
        assert await database.get_deltas([(bytes(32), 2, delta(2).delta_id)]) == [delta(2).blob]
        assert await database.get_deltas([(bytes(32), 2, bytes(32))]) == [None]
        await database.close()

    asyncio.run(story())


def test_a_row_that_changed_on_the_disk_is_noticed(tmp_path: Path) -> None:
    async def write() -> None:
        database = Database(tmp_path / "safety.db")
        await database.persist([("vote/1", b"yes")])
        await database.close()

    async def read() -> None:
        database = Database(tmp_path / "safety.db")
        try:
            await database.load_rows()
        finally:
            await database.close()

    asyncio.run(write())
    with sqlite3.connect(tmp_path / "safety.db") as connection:
        connection.execute("UPDATE rows SET value=? WHERE key='vote/1'", (b"no!",))
    connection.close()
    with pytest.raises(DamagedError, match="vote/1"):
        asyncio.run(read())


@pytest.mark.parametrize("left", ["", "\0" * 512, "1\n" + "\0" * 512])
def test_a_torn_marker_is_written_again_beside_a_whole_database(tmp_path: Path, left: str) -> None:
    asyncio.run(Database(tmp_path / "safety.db").close())
    (tmp_path / "boots").write_text(left)
    asyncio.run(Database(tmp_path / "safety.db").close())
    assert (tmp_path / "boots").read_text() == "2\n"
    (tmp_path / "boots").write_text(left)
    (tmp_path / "safety.db").unlink()
    with pytest.raises(DamagedError, match="must not vote again"):
        Database(tmp_path / "safety.db")


@pytest.mark.parametrize("size", [None, 0, 4096])
def test_a_log_that_is_gone_after_a_crash_is_noticed_at_every_start(
    tmp_path: Path, size: int | None
) -> None:
    wal = tmp_path / "safety.db-wal"
    for _ in range(2):
        # As a process that is killed: nobody closes it in order.
        Database(tmp_path / "safety.db")._connection.close()
    if size is None:
        wal.unlink()
    else:
        os.truncate(wal, size)
    for _ in range(2):
        with pytest.raises(DamagedError):
            Database(tmp_path / "safety.db")


def test_two_processes_never_hold_it(tmp_path: Path) -> None:
    async def story() -> None:
        database = Database(tmp_path / "safety.db")
        with pytest.raises(DamagedError, match="another process"):
            Database(tmp_path / "safety.db")
        await database.close()

    asyncio.run(story())


def test_the_release_is_read_and_a_newer_version_refused(tmp_path: Path) -> None:
    path = tmp_path / "safety.db"

    async def opened() -> int:
        database = Database(path)
        await database.close()
        return database.boots

    asyncio.run(opened())
    for version, expected in ((0, 2), (VERSION, 3)):
        with sqlite3.connect(path) as connection:
            connection.execute(f"PRAGMA user_version={version}")
        connection.close()
        assert asyncio.run(opened()) == expected
    with sqlite3.connect(path) as connection:
        connection.execute(f"PRAGMA user_version={VERSION + 1}")
    connection.close()
    with pytest.raises(DamagedError, match=f"version {VERSION + 1}, but this Shoal reads up to"):
        asyncio.run(opened())


def test_only_the_deltas_of_others_are_written_without_an_fsync(tmp_path):
    syncs = []

    class File(apsw.VFSFile):
        def xSync(self, flags):
            syncs.append(flags)
            super().xSync(flags)

    class Counting(apsw.VFS):
        def xOpen(self, name, flags):
            return File("unix", name, flags)

    async def is_synced(write):
        syncs.clear()
        await write
        return bool(syncs)

    async def story():
        database = Database(tmp_path / "safety.db")
        for n in (1, 4):
            assert not await is_synced(database.put_deltas([delta(n)]))
            assert await is_synced(database.persist([("vote", bytes([n]))]))
            assert await is_synced(database.put_deltas([delta(n + 1)], own=True))
            assert not await is_synced(database.put_deltas([delta(n + 2)]))
            assert await is_synced(database.sync())
            assert not await is_synced(database.sync())
        wanted = [(bytes(32), n, b"") for n in (3, 9, 1)]
        assert await database.get_deltas(wanted) == [delta(3).blob, None, delta(1).blob]
        await database.close()

    counting = Counting("counting", "unix", makedefault=True)
    try:
        asyncio.run(story())
    finally:
        counting.unregister()
