"""Find the tables in a JSON file that consists of one object."""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from shoal.training.data.published_splits import named_split

# The usual keys of a list of rows.
ROW_KEYS = ("data", "rows", "examples", "records", "items")


def tables_in(whole: Mapping[str, Any]) -> dict[str, Iterable[Any]]:
    """Return the rows of each table by its key, or by "" if the whole object is the table.

    The result is empty if the object is a single row.
    """
    lists = {
        key: _with_names(value, whole.get("columns"))
        for key, value in whole.items()
        if isinstance(value, list) and (named_split(key) or key in ROW_KEYS)
    }
    if lists:
        return lists
    rows = _of_lists(whole) or _of_objects(whole)
    return {"": rows} if rows else {}


def _with_names(rows: list[Any], names: Any) -> Iterable[Any]:
    """Name the cells of rows that are lists, as pandas saves them with orient="split"."""
    if not isinstance(names, list):
        return rows
    return (
        dict(zip(map(str, names), row, strict=False)) if isinstance(row, list) else row
        for row in rows
    )


def _of_lists(whole: Mapping[str, Any]) -> Iterable[Any] | None:
    """Return the rows of an object with one list for each column."""
    columns = whole.values()
    are_columns = all(
        isinstance(each, list) and len(each) > 1 and not isinstance(each[0], dict)
        for each in columns
    )
    if len(whole) < 2 or not are_columns or len({*map(len, columns)}) > 1:
        return None
    return (dict(zip(whole, cells, strict=True)) for cells in zip(*columns, strict=True))


def _of_objects(whole: Mapping[str, Any]) -> Iterable[Any] | None:
    """Return the rows of {column: {ID: value}}, the default of pandas, or of {ID: row}."""
    if not whole or not all(isinstance(each, dict) for each in whole.values()):
        return None
    first, *others = whole.values()
    if _are_ids(first) and all(each.keys() == first.keys() for each in others):
        return ({name: column[row] for name, column in whole.items()} for row in first)
    return whole.values() if _are_ids(whole) else None


def _are_ids(keys: Collection[str]) -> bool:
    return len(keys) > 1 and all(any(map(str.isdigit, key)) for key in keys)
