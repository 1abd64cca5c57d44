"""Recognise a full or read-only disk behind an exception of any kind."""

import errno
import re
import sys
from collections.abc import Iterator
from types import ModuleType

_WHAT = {
    errno.ENOSPC: "the disk is full; free some space and try again",
    errno.EDQUOT: "the disk quota is used up; free some space and try again",
    errno.EROFS: "the disk is read-only; remount it writable and try again",
}
# NumPy reports a failed write without its error number.
_SHORT_WRITE = re.compile(r"\d+ requested and \d+ written")
# safetensors has the number only in its message.
_NOT_SAVED = re.compile(r"Error while serializing: I/O error: [^(]*\(os error (\d+)\)")


def disk_fault(error: BaseException) -> str:
    """Return what is wrong with the disk and what to do, "" if it is not the cause."""
    sqlite = sys.modules.get("apsw")
    for each in _behind(error, seen=set()):
        if isinstance(each, OSError) and each.errno in _WHAT:
            return f"{each.filename}: {_WHAT[each.errno]}" if each.filename else _WHAT[each.errno]
        if isinstance(each, OSError) and _SHORT_WRITE.fullmatch(str(each)):
            return _WHAT[errno.ENOSPC]
        if (found := _NOT_SAVED.match(str(each))) and int(found[1]) in _WHAT:
            return _WHAT[int(found[1])]
        # Python's own message, also raised when another library looks for one on import.
        if isinstance(each, FileNotFoundError) and "usable temporary directory" in str(each):
            return "cannot write to /tmp, because the disk is full or read-only; free some space"
        if sqlite is not None and (fault := _of_sqlite(each, sqlite)):
            return fault
    return ""


def _of_sqlite(error: BaseException, sqlite: ModuleType) -> str:
    if isinstance(error, sqlite.FullError):
        return _WHAT[errno.ENOSPC]
    if isinstance(error, sqlite.ReadOnlyError):
        return _WHAT[errno.EROFS]
    if isinstance(error, sqlite.IOError | sqlite.CantOpenError):
        # SQLite also reports this if there is no space for its auxiliary files.
        why = "the disk may be full or failing, or this user may lack write permission"
        return f"the database cannot be written ({error}); {why}"
    return ""


def _behind(error: BaseException, seen: set[int]) -> Iterator[BaseException]:
    """Yield the exception, its members if it is a group, and its causes."""
    if id(error) in seen:
        return
    seen.add(id(error))
    yield error
    inner = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    for each in (*inner, error.__cause__, error.__context__):
        if each is not None:
            yield from _behind(each, seen)
