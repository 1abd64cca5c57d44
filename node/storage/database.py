"""A node's durable state: its votes, its sequence number, deltas and cuts.

One SQLite file, one connection, one thread. Every transaction is durable (WAL, synchronous=FULL)
before its awaiter continues, so a vote is on disk before it is sent: after a crash the node must
not sign a different one. A failed fsync is never retried but ends the process, since it is then
unknown which pages are on disk. Only other members' deltas, which can be fetched again, become
durable later: with the next transaction, and before the node attests a cut.

A key that has voted must never vote again without the record of its votes. A marker file beside the
database counts the starts of this key; if the database is missing or older than the marker, it was
lost or restored from a backup, and the node refuses to start. It also refuses if the newest
writes are gone: the write-ahead log may be missing only after a clean shutdown, which the database
records. Losses that no local file reveals are detected by asking the other members
(node/member/recalling.py).
"""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import apsw

from shoal.node.common.atomic_files import write_durably
from shoal.node.common.errors import DamagedError
from shoal.node.common.threads import OneThread
from shoal.node.storage.vote_memory import (
    MARKER,
    RUNNING,
    RUNNING_START,
    VERSION,
    damage_named,
    log_size,
    open_checked,
    read_meta,
    read_rows,
    row_crc,
)

# 256 rows: a statement takes at most 32,766 values, and SQLite caches its text.
ROW_VALUES_MAX = 3 * 256
# SQLite copies the WAL to the database and restarts it at 1000 pages.
WAL_BYTES = 1024 * 4096
# `deltas` has row ids, or SQLite would read a whole blob for each comparison of keys. Databases
# of earlier releases keep their table without them, on which the same statements work.
_SCHEMA = """
CREATE TABLE IF NOT EXISTS meta (key TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS rows (key TEXT PRIMARY KEY, value BLOB NOT NULL, crc INTEGER NOT NULL)
    WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS deltas (
    member BLOB NOT NULL, sequence INTEGER NOT NULL, delta_id BLOB NOT NULL,
    height INTEGER NOT NULL, settled_at INTEGER NOT NULL DEFAULT 0, blob BLOB NOT NULL,
    PRIMARY KEY (member, sequence, delta_id));
CREATE INDEX IF NOT EXISTS deltas_by_id ON deltas (delta_id);
CREATE TABLE IF NOT EXISTS cuts (
    height INTEGER PRIMARY KEY, operation BLOB NOT NULL, certificate BLOB NOT NULL);
"""


@dataclass(frozen=True, slots=True)
class StoredDelta:
    """A delta as stored in the database."""

    member: bytes
    sequence: int
    delta_id: bytes
    height: int
    blob: bytes


@contextmanager
def transaction(connection: apsw.Connection) -> Iterator[None]:
    """Run the block as one transaction.

    apsw's own `with connection` blocks all other threads while the commit waits for the disk.
    """
    connection.execute("BEGIN IMMEDIATE")
    try:
        yield
        connection.execute("COMMIT")
    finally:
        # After some errors SQLite has already rolled back.
        if connection.in_transaction:
            connection.execute("ROLLBACK")


class Database:
    """A node's durable state, apart from its checkpoint directories."""

    def __init__(self, path: Path) -> None:
        """Open or create the database at `path`; raises DamagedError if it must not be used."""
        self._path = path
        self._marker = path.with_name(MARKER)
        self._noted: dict[str, bytes] = {}
        # Whether deltas may be waiting for an fsync.
        self._has_unsynced = False
        self.boots = self._open()
        self._thread = OneThread("database")

    @property
    def directory(self) -> Path:
        """The node's directory."""
        return self._path.parent

    def _open(self) -> int:
        self._connection, boots = open_checked(self._path, self._connect)
        with damage_named(self._path):
            with transaction(self._connection):
                self._connection.execute(_SCHEMA)
                self._connection.execute(f"PRAGMA user_version={VERSION}")
            self._preallocate_wal()
        return self._count_boot(boots + 1)

    def _connect(self) -> apsw.Connection:
        connection = apsw.Connection(str(self._path))
        # Only `close` may remove the write-ahead log.
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        connection.set_busy_timeout(0)
        connection.execute("PRAGMA locking_mode=EXCLUSIVE")
        # Otherwise macOS leaves a commit in the drive's cache. Other systems ignore this.
        connection.execute("PRAGMA fullfsync=ON")
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("PRAGMA synchronous=FULL")
        if connection.execute("PRAGMA synchronous").get != 2:
            raise DamagedError(
                f"SQLite did not enable durable writes (synchronous=FULL) for {self._path}"
            )
        return connection

    def _preallocate_wal(self) -> None:
        """Allocate the WAL's full size: an fsync of a growing file costs half as much again.

        This writes as much as the WAL may hold, so SQLite copies it to the database on commit and
        from then on overwrites the WAL from its beginning.
        """
        with transaction(self._connection):
            # The table exists if the last start was interrupted between the two transactions.
            self._connection.execute("CREATE TABLE IF NOT EXISTS room (filler BLOB NOT NULL)")
            self._connection.execute("INSERT INTO room VALUES (zeroblob(?))", (WAL_BYTES,))
        with transaction(self._connection):
            self._connection.execute("DROP TABLE room")

    def _count_boot(self, boots: int) -> int:
        with transaction(self._connection):
            self._put_meta("boots", boots.to_bytes(8, "big"))
            self._put_meta(RUNNING, RUNNING_START.pack(boots, log_size(self._path)))
        write_durably(self._marker, f"{boots}\n".encode())
        return boots

    async def count_on(self, boots: int) -> int:
        """Raise the start counter above one that other members know; returns the new count."""
        self.boots = await self._run(lambda: self._count_boot(boots + 1))
        return self.boots

    def _one(self, statement: str, bindings: tuple[Any, ...] = ()) -> Any:
        return self._connection.execute(statement, bindings).get

    def _put_meta(self, key: str, value: bytes) -> None:
        self._connection.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (key, value))

    async def _run[T](self, work: Callable[[], T]) -> T:
        return await self._thread.run(work)

    def note(self, key: str, value: bytes) -> None:
        """Store one small named value, at the latest with the next transaction.

        For values that may be lost in a crash, after which the node repeats a little work.
        """
        self._noted[key] = value

    def _put_noted(self) -> None:
        while self._noted:
            self._put_meta(*self._noted.popitem())

    async def persist(self, rows: Iterable[tuple[str, bytes | None]]) -> None:
        """Write (or, for None, delete) consensus rows in one durable transaction."""
        written: list[Any] = []
        deleted: list[str] = []
        for key, value in rows:
            if value is None:
                deleted.append(key)
            else:
                written += (key, value, row_crc(key, value))

        # One statement per kind: between statements this thread has to reacquire the GIL from the
        # event loop, while messages wait for the commit.
        statements: list[tuple[str, tuple[Any, ...]]] = []
        for first in range(0, len(written), ROW_VALUES_MAX):
            values = tuple(written[first : first + ROW_VALUES_MAX])
            places = ",".join(["(?,?,?)"] * (len(values) // 3))
            statements.append((f"INSERT OR REPLACE INTO rows VALUES {places}", values))
        if deleted:
            keys = "SELECT value FROM json_each(?)"
            statements.append((f"DELETE FROM rows WHERE key IN ({keys})", (json.dumps(deleted),)))

        def work() -> None:
            if len(statements) == 1 and not self._noted:
                # A single statement is a transaction of its own.
                self._connection.execute(*statements[0])
                return
            with transaction(self._connection):
                self._put_noted()
                for statement in statements:
                    self._connection.execute(*statement)

        await self._run(work)

    async def load_rows(self) -> dict[str, bytes]:
        """Return all consensus rows; raises DamagedError if a checksum does not match."""
        return await self._run(lambda: read_rows(self._connection, self._path))

    async def put_deltas(self, deltas: Iterable[StoredDelta], *, own: bool = False) -> None:
        """Store deltas; own ones update this key's sequence number in the same transaction.

        Other members' deltas survive a power failure only after `sync` or any other write,
        because an fsync would cost more CPU time than verifying and adding a small delta.
        """

        def work() -> None:
            with nullcontext() if own else self._without_fsync(), transaction(self._connection):
                for delta in deltas:
                    self._insert(delta)
                    if own:
                        self._put_meta("sequence", delta.sequence.to_bytes(8, "big"))

        await self._run(work)

    def _insert(self, delta: StoredDelta, settled_at: int = 0) -> None:
        self._connection.execute(
            "INSERT INTO deltas VALUES (?, ?, ?, ?, ?, ?)"
            " ON CONFLICT DO UPDATE SET settled_at=excluded.settled_at WHERE excluded.settled_at",
            (delta.member, delta.sequence, delta.delta_id, delta.height, settled_at, delta.blob),
        )

    @contextmanager
    def _without_fsync(self) -> Iterator[None]:
        # SQLite still syncs whenever it copies the WAL, so earlier transactions stay durable.
        self._connection.execute("PRAGMA synchronous=NORMAL", can_cache=False)
        self._has_unsynced = True
        try:
            yield
        finally:
            self._connection.execute("PRAGMA synchronous=FULL", can_cache=False)

    async def sync(self) -> None:
        """Make all stored deltas durable."""

        def work() -> None:
            if self._has_unsynced:
                # SQLite syncs only after a write; this one changes no value.
                with transaction(self._connection):
                    self._connection.execute(f"PRAGMA user_version={VERSION}", can_cache=False)
                self._has_unsynced = False

        await self._run(work)

    async def own_sequence(self) -> int:
        """Return the last sequence number that this key has used, or 0."""
        stored = await self.get_meta("sequence")
        return int.from_bytes(stored, "big") if stored else 0

    async def get_deltas(
        self, references: Sequence[tuple[bytes, int, bytes]]
    ) -> list[bytes | None]:
        """Return the blob of each (member, sequence, id), or None. An empty id matches any."""
        return await self._run(lambda: [self._delta(*each) for each in references])

    def _delta(self, member: bytes, sequence: int, delta_id: bytes) -> bytes | None:
        clause = " AND delta_id=?" if delta_id else ""
        bindings = (member, sequence, delta_id) if delta_id else (member, sequence)
        found: bytes | None = self._one(
            f"SELECT blob FROM deltas WHERE member=? AND sequence=?{clause} LIMIT 1", bindings
        )
        return found

    async def newest_delta(self, member: bytes, size: int) -> bytes:
        """Return the first bytes of a member's newest delta, b"" if there is none."""

        def work() -> bytes:
            newest = "SELECT substr(blob, 1, ?) FROM deltas WHERE member=? ORDER BY sequence DESC"
            found: bytes | None = self._one(f"{newest} LIMIT 1", (size, member))
            return found or b""

        return await self._run(work)

    async def delta_ids(self) -> list[bytes]:
        """Return the ids of all stored deltas."""
        query = "SELECT delta_id FROM deltas"
        return await self._run(lambda: [row[0] for row in self._connection.execute(query)])

    async def unsettled_deltas(self) -> list[StoredDelta]:
        """Return all deltas that no cut has settled, by member and sequence."""

        def work() -> list[StoredDelta]:
            return [
                StoredDelta(*row)
                for row in self._connection.execute(
                    "SELECT member, sequence, delta_id, height, blob FROM deltas"
                    " WHERE settled_at=0 ORDER BY member, sequence"
                )
            ]

        return await self._run(work)

    async def settle_deltas(
        self,
        delta_ids: Iterable[bytes],
        height: int,
        keep_from: int,
        new: Iterable[StoredDelta] = (),
    ) -> None:
        """Mark stored deltas, and store `new` ones, as settled at `height`.

        Deltas that were settled below `keep_from` are deleted.
        """
        bindings = [(height, delta_id) for delta_id in delta_ids]

        def work() -> None:
            with transaction(self._connection):
                # SQLite rewrites the whole blob if a row changes its size. A 0 takes no space, and
                # nothing reads a settled delta's `height`, so clearing it usually keeps the size.
                self._connection.executemany(
                    "UPDATE deltas SET settled_at=?, height=0 WHERE delta_id=?", bindings
                )
                self._connection.execute(
                    "DELETE FROM deltas WHERE settled_at>0 AND settled_at<?", (keep_from,)
                )
                for delta in new:
                    self._insert(delta, height)

        await self._run(work)

    async def trim(self, keep_from: int) -> None:
        """Delete the deltas that were settled below a height, and return their space to the disk.

        Each member's newest stays, because that member may ask what it has signed.
        """

        def work() -> None:
            self._connection.execute(
                "DELETE FROM deltas WHERE settled_at>0 AND settled_at<? AND (member, sequence)"
                " NOT IN (SELECT member, max(sequence) FROM deltas GROUP BY member)",
                (keep_from,),
            )
            # Rewriting the file needs disk space and a temporary file, which may not be available.
            with suppress(apsw.FullError, apsw.CantOpenError):
                self._connection.execute("VACUUM")

        await self._run(work)

    async def put_cut(self, height: int, operation: bytes, certificate: bytes) -> None:
        """Store a committed checkpoint operation and its certificate, verbatim."""

        def work() -> None:
            with transaction(self._connection):
                self._connection.execute(
                    "INSERT OR REPLACE INTO cuts VALUES (?, ?, ?)",
                    (height, operation, certificate),
                )

        await self._run(work)

    async def cuts(self, first: int, last: int) -> list[tuple[int, bytes, bytes]]:
        """Return (height, operation, certificate) of the stored cuts from `first` to `last`."""

        def work() -> list[tuple[int, bytes, bytes]]:
            return [
                (height, operation, certificate)
                for height, operation, certificate in self._connection.execute(
                    "SELECT * FROM cuts WHERE height BETWEEN ? AND ? ORDER BY height", (first, last)
                )
            ]

        return await self._run(work)

    async def forget_cuts(self, upto: int) -> None:
        """Delete the cuts up to and including height `upto`."""

        def work() -> None:
            with self._without_fsync(), transaction(self._connection):
                self._connection.execute("DELETE FROM cuts WHERE height<=?", (upto,))

        await self._run(work)

    async def get_meta(self, key: str) -> bytes | None:
        """Return one small named value."""

        return await self._run(lambda: read_meta(self._connection, key))

    async def put_meta(self, key: str, value: bytes) -> None:
        """Store one small named value."""
        self._noted.pop(key, None)

        def work() -> None:
            with transaction(self._connection):
                self._put_meta(key, value)

        await self._run(work)

    async def close(self) -> None:
        """Finish queued work and close the file."""

        def work() -> None:
            with transaction(self._connection):
                self._put_noted()
                self._connection.execute("DELETE FROM meta WHERE key=?", (RUNNING,))
            self._connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 0)
            self._connection.close()

        await self._run(work)
        self._thread.close()
