"""Checks at every start that a node still has the record of everything that its key signed.

The checks only read. `Database` runs them before it writes anything, and `shoal doctor` runs them
on a stopped node.
"""

import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from struct import Struct
from typing import Any
from urllib.parse import quote

import apsw

from shoal.node.common.errors import DamagedError
from shoal.node.storage.recovery_advice import new_key

# Stored as SQLite's user_version; 0 is that of commit 4d1828b, with the same tables. Raise it when
# a table changes, and migrate in Database.
VERSION = 1
# Keys in the meta table. RUNNING: the start that has not shut down cleanly yet, and the minimum
# size of its log. FORGOTTEN: why this key must not sign again with this directory.
RUNNING, FORGOTTEN = "running", "forgotten"
RUNNING_START = Struct(">QQ")
MARKER = "boots"


def log_size(path: Path) -> int:
    """The size of the log that holds a database's newest writes; 0 if there is none."""
    log = path.with_name(path.name + "-wal")
    return log.stat().st_size if log.exists() else 0


def _marked_boots(path: Path) -> int:
    """Return how often this key has started at least, according to the marker beside its database.

    Raises DamagedError if the database is gone."""
    try:
        marker = path.with_name(MARKER).read_text(encoding="ascii", errors="replace")
    except FileNotFoundError:
        return 0
    text = marker.strip("\0\n ")
    boots = int(text) if text.isdecimal() else 0
    if not path.exists():
        starts = f"has started {boots} times" if boots else "has started before"
        raise DamagedError(
            f"{path} is missing, but this node {starts}. A node that has lost the record of its "
            f"votes must not vote again; {new_key(path.parent)}"
        )
    # A marker torn by a power cut is rewritten, since the database has the same number.
    return max(1, boots)


@contextmanager
def damage_named(path: Path) -> Iterator[None]:
    """Turn SQLite's errors about a database into a DamagedError."""
    try:
        yield
    except apsw.BusyError:
        raise DamagedError(
            f"{path} is in use by another process that runs this node; stop that process first"
        ) from None
    except (apsw.NotADBError, apsw.CorruptError) as error:
        raise DamagedError(f"{path} is damaged ({error}); {new_key(path.parent)}") from None


def open_checked(path: Path, connect: Callable[[], apsw.Connection]) -> tuple[apsw.Connection, int]:
    """Open a database with `connect`; returns the connection and how often this key has started.

    Raises DamagedError if the key must not vote with this database.
    """
    known_boots = _marked_boots(path)
    file_bytes = path.stat().st_size if path.exists() else 0
    log_bytes = log_size(path)
    with damage_named(path):
        connection = connect()
        try:
            return connection, _require_memory(
                connection,
                path,
                known_boots=known_boots,
                file_bytes=file_bytes,
                log_bytes=log_bytes,
            )
        except BaseException:
            connection.close()
            raise


def check_memory(path: Path) -> int:
    """Run the startup checks without changing anything; returns how often this key has started.

    Raises DamagedError as a start would. The node must be stopped, because nothing is locked.
    """
    if not path.exists():
        return _marked_boots(path)
    connection, boots = open_checked(path, lambda: _reader(path))
    with damage_named(path):
        read_rows(connection, path)
    connection.close()
    return boots


def _reader(path: Path) -> apsw.Connection:
    """A connection that writes no file, neither the log nor an index of it."""
    # SQLite would delete the log of an empty database.
    reads_log = log_size(path) and path.stat().st_size
    how = "mode=ro&vfs=unix-none" if reads_log else "immutable=1"
    flags = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI
    connection = apsw.Connection(f"file:{quote(str(path))}?{how}", flags=flags)
    connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
    connection.execute("PRAGMA locking_mode=EXCLUSIVE")
    return connection


def _require_memory(
    connection: apsw.Connection, path: Path, *, known_boots: int, file_bytes: int, log_bytes: int
) -> int:
    """Return how often this key has started; raises DamagedError if something is forgotten.

    known_boots: according to the marker; file_bytes, log_bytes: the sizes of the database and of
    its log before the connection was opened.
    """

    def one(statement: str) -> Any:
        return connection.execute(statement).get

    if (health := one("PRAGMA quick_check")) != "ok":
        raise DamagedError(f"{path} is damaged ({health}); {new_key(path.parent)}")
    page_bytes = one("PRAGMA page_size")
    # SQLite reads a torn last page as if it ended in zeros.
    if file_bytes % page_bytes and file_bytes < page_bytes * one("PRAGMA page_count"):
        raise DamagedError(f"{path} is truncated; {new_key(path.parent)}")
    if (version := one("PRAGMA user_version")) > VERSION:
        raise DamagedError(
            f"{path} has database version {version}, but this Shoal reads up to {VERSION}; use "
            "the newer version of Shoal that wrote it"
        )
    if forgotten := read_meta(connection, FORGOTTEN):
        raise DamagedError(forgotten.decode())
    boots = int.from_bytes(read_meta(connection, "boots") or b"", "big")
    if boots < known_boots:
        raise DamagedError(
            f"{path} is an outdated copy: it records {boots} starts of this node, but there have "
            f"been {known_boots}. The node could contradict its later votes, so it must not vote "
            f"again; {new_key(path.parent)}"
        )
    start = read_meta(connection, RUNNING) or bytes(RUNNING_START.size)
    running, least = RUNNING_START.unpack(start)
    # A release that does not know of this record may have run since.
    if running and running == boots and log_bytes < least:
        raise DamagedError(
            f"{path}-wal, which held this node's newest votes, is missing or truncated after a "
            f"crash; {new_key(path.parent)}"
        )
    return boots


def read_meta(connection: apsw.Connection, key: str) -> bytes | None:
    """Return one small named value; None if there is none, as in a new database."""
    if not connection.table_exists(None, "meta"):
        return None
    found: bytes | None = connection.execute("SELECT value FROM meta WHERE key=?", (key,)).get
    return found


def read_rows(connection: apsw.Connection, path: Path) -> dict[str, bytes]:
    """Return all consensus rows; raises DamagedError if a checksum does not match."""
    rows: dict[str, bytes] = {}
    if not connection.table_exists(None, "rows"):
        return rows
    for key, value, crc in connection.execute("SELECT key, value, crc FROM rows"):
        if row_crc(key, value) != crc:
            raise DamagedError(f"{path} is damaged (row {key}); {new_key(path.parent)}")
        rows[key] = value
    return rows


def row_crc(key: str, value: bytes) -> int:
    """The checksum that is stored with a row."""
    return zlib.crc32(value, zlib.crc32(key.encode()))
