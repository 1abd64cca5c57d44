"""Detect which columns of a file hold training data, from their names and content.

These rules apply to all file formats. Users can select other columns in the data source
(documents.py); a dot selects a nested column, as in doc.text.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any

from shoal.training.data.column_names import (
    COMPLETION,
    CONTEXT,
    LABEL,
    MESSAGES,
    NAMES,
    PROMPT,
    REJECTED,
    SYSTEM,
    TEXT,
    TOOLS,
    plain,
)
from shoal.training.data.conversations import (
    ASSISTANT,
    ROLE_KEYS,
    Document,
    InvalidRow,
    Message,
    NoDocument,
    conversation_of,
    in_record,
    is_answer,
    listed,
    messages_of,
    shown,
    side_of,
    text_of,
)
from shoal.training.data.rows import NoColumns, Row

# The roles that users can assign to columns.
PURPOSES = (TEXT, MESSAGES, PROMPT, COMPLETION)
QUESTION_MARKS = ("?", "？", "؟", "՞")  # noqa: RUF001
# Prose has more words than names and addresses do, or is in a script without spaces.
PROSE_WORDS = 5
PROSE_CHARACTERS = 12
NAME_OTHERS = (
    "to select columns, append ?text=NAME, ?messages=NAME or ?prompt=NAME&completion=NAME to the "
    "data path"
)


class Columns:
    """The columns that contain documents.

    These are the ones the user selected, or else those with common names, or else those that the
    file's first rows suggest.
    """

    def __init__(
        self,
        named: Mapping[str, str] | None = None,
        *,
        learns_all: bool = False,
        record: str = "",
    ) -> None:
        """`named` maps roles to column names: text, messages, or prompt and completion.

        `record` is the column that identifies a row's privacy record. If it is empty, each row is a
        record.
        """
        self._named = tuple((named or {}).items())
        self._learns_all = learns_all
        self._record = record
        self._guessed: tuple[tuple[str, str], ...] = ()
        # Empty columns, which are used only if no other column has that role.
        self._empty: frozenset[str] = frozenset()
        # Notes on choices that the user may want to override.
        self.notes: list[str] = []

    def choose(self, names: Sequence[str]) -> list[str]:
        """Return the needed columns of a file; raises NoColumns."""
        found = [*_find(self._named, tuple(names), frozenset()).values()]
        if not self._named:
            # Which of them are used also depends on their content.
            found += [name for name in names if any(_has_name(name, each) for each in NAMES)]
        if self._record:
            found.append(_named_column(self._record, tuple(names)))
        return list(dict.fromkeys(_outermost(name, names) for name in found))

    def look_at(self, rows: Sequence[Row]) -> None:
        """Detect the columns from a file's first rows; raises NoColumns if that fails."""
        if not rows:
            return
        names = tuple(dict.fromkeys(name for row in rows for name in row))
        if self._record:
            _named_column(self._record, names)
        if self._named:
            _find(self._named, names, self._empty)
            return
        values = {name: [row[name] for row in rows if _is_filled(row.get(name))] for name in names}
        self._empty = frozenset(name for name in names if not values[name])
        try:
            found = self._found_in(rows)
        except NoColumns:
            self._guessed = _guess(values)
            if not self._guessed:
                raise
            found = dict(self._guessed)
        self.notes += _notes(found, [name for name in names if values[name]])

    def _found_in(self, rows: Sequence[Row]) -> dict[str, str]:
        """Return the columns of the first row that has any. JSON rows may omit empty fields."""
        for row in rows[:-1]:
            with suppress(NoColumns):
                return self._found(tuple(row))
        return self._found(tuple(rows[-1]))

    def _found(self, names: tuple[str, ...]) -> dict[str, str]:
        try:
            return _find(self._named, names, self._empty)
        except NoColumns:
            if self._guessed and all(name in names for _, name in self._guessed):
                return dict(self._guessed)
            raise

    def read(self, row: Row) -> Document:
        """Return the document in a row; raises NoColumns, NoDocument and InvalidRow."""
        document = self._document(row)
        return in_record(document, self._record_of(row)) if self._record else document

    def _record_of(self, row: Row) -> str:
        value = _value(row, _named_column(self._record, tuple(row)))
        if value is None or not str(value).strip():
            raise InvalidRow(
                f'the record column "{self._record}" is empty; every row needs a record ID'
            )
        return f"{self._record}={str(value).strip()}"

    def _document(self, row: Row) -> Document:
        columns = self._found(tuple(row))
        found = {purpose: _value(row, name) for purpose, name in columns.items()}
        if TEXT in found and not _is_messages(found[TEXT]):
            text = text_of(found[TEXT], columns[TEXT])
            if not text.strip():
                raise NoDocument(f'the column "{columns[TEXT]}" has no text')
            return text
        if listing := next((each for each in (MESSAGES, TEXT) if each in found), ""):
            messages = messages_of(found[listing], columns[listing])
            learned = [is_answer(each) for each in messages]
        else:
            question = side_of(found.get(PROMPT), columns.get(PROMPT, PROMPT), "user")
            answer = side_of(found[COMPLETION], columns[COMPLETION], ASSISTANT)
            if answer[: len(question)] == question:
                answer = answer[len(question) :]
            if not self._named:
                _add_context(question, [row[each] for each in _contexts(columns, tuple(row))])
            messages = [*question, *answer]
            learned = [False] * len(question) + [is_answer(each) for each in answer]
        said = found.get(SYSTEM)
        if isinstance(said, str) and said.strip() and messages and messages[0]["role"] != SYSTEM:
            messages.insert(0, {"role": SYSTEM, "content": said})
            learned.insert(0, False)
        tools = listed(found.get(TOOLS)) or None
        return conversation_of(messages, learned, tools, learns_all=self._learns_all)


def _add_context(question: list[Message], contexts: Sequence[Any]) -> None:
    """Append context to a question, except context that repeats it, such as a full prompt."""
    if not question:
        return
    asked = question[-1]["content"]
    for more in contexts:
        if isinstance(more, str) and more.strip() and asked.strip() not in more:
            question[-1]["content"] += f"\n\n{more}"


@lru_cache(maxsize=256)
def _named_column(name: str, names: tuple[str, ...]) -> str:
    """Return the file's spelling of a column that the user selected; raises NoColumns."""
    if name in names or _outermost(name, names) != name:
        return name
    own = {each.strip().casefold(): each for each in reversed(names)}
    if name.strip().casefold() in own:
        return own[name.strip().casefold()]
    raise NoColumns(f'there is no column "{name}"; the columns are {shown(names)}')


@lru_cache(maxsize=256)
def _find(
    named: tuple[tuple[str, str], ...], names: tuple[str, ...], empty: frozenset[str]
) -> dict[str, str]:
    """Return a file's columns by role; raises NoColumns."""
    more = _picked((SYSTEM, TOOLS), names)
    if named:
        found = {purpose: _named_column(name, names) for purpose, name in named}
        return found if TEXT in found else {**more, **found}
    for usable in ([name for name in names if name not in empty], names):
        found = _picked((MESSAGES, PROMPT, COMPLETION, TEXT), usable)
        if MESSAGES in found:
            return {MESSAGES: found[MESSAGES], **more}
        pair = {each: found[each] for each in (PROMPT, COMPLETION) if each in found}
        if len(pair) == 2 or plain(pair.get(COMPLETION, "")) == "chosen":
            return {**pair, **more}
        if TEXT in found:
            return {TEXT: found[TEXT]}
    raise NoColumns(
        f"found no column with text or conversations among {shown(names)}; {NAME_OTHERS}"
    )


def _picked(purposes: Sequence[str], names: Sequence[str]) -> dict[str, str]:
    """Return the column for each role that has one.

    A column matches by its whole name, or else by its last word, as in "customer question". Among
    equal names the first wins.
    """
    whole = {plain(name): name for name in reversed(names)}
    last = {each.rsplit(" ", 1)[-1]: name for each, name in whole.items() if " " in each}
    found = {}
    for purpose in purposes:
        for own in (whole, last if purpose in (PROMPT, COMPLETION) else {}):
            spelled = {**{each.removesuffix("s"): name for each, name in own.items()}, **own}
            if name := next((spelled[each] for each in NAMES[purpose] if each in spelled), None):
                found[purpose] = name
                break
    return found


@lru_cache(maxsize=1024)
def _has_name(name: str, purpose: str) -> bool:
    return not {plain(name), plain(name).removesuffix("s")}.isdisjoint(NAMES[purpose])


def _contexts(columns: Mapping[str, str], names: Sequence[str]) -> list[str]:
    """Return the columns that may hold context for the question."""
    used = columns.values()
    return [name for name in names if _has_name(name, CONTEXT) and name not in used]


def _notes(found: Mapping[str, str], names: Sequence[str]) -> list[str]:
    """Describe the choices that the user may want to override. `names` are non-empty columns."""
    notes = []
    purposes = [each for each in PURPOSES if each in found]
    if not all(_has_name(found[each], each) for each in purposes):
        read = " and ".join(f'"{found[each]}" as {each}' for each in purposes)
        notes.append(f"guessed from the content to use {read}; {NAME_OTHERS}")
    other = _picked((REJECTED, LABEL, TEXT), names)
    rejected, label, text = (other.get(each) for each in (REJECTED, LABEL, TEXT))
    if rejected and TEXT not in found:
        learned = found.get(COMPLETION) or found[MESSAGES]
        notes.append(f'training on "{learned}" and ignoring "{rejected}"')
    if label and TEXT in found:
        how = f"?prompt={found[TEXT]}&completion={label}"
        notes.append(
            f'the column "{label}" is ignored; to train the model to generate it, append {how} to '
            "the data path"
        )
    if PROMPT in found and text in _contexts(found, names):
        notes.append(
            f'"{text}" is appended to the question unless it repeats the question; to train on it '
            f"alone, append ?text={text} to the data path"
        )
    return notes


def _is_messages(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and isinstance(value[0], Mapping)


def _is_filled(value: Any) -> bool:
    return value is not None and value != [] and (not isinstance(value, str) or value.strip() != "")


def _guess(values: Mapping[str, list[Any]]) -> tuple[tuple[str, str], ...]:
    """Infer the roles of unrecognised columns from their content; () if it is ambiguous."""
    texts = {
        name: [str(each) for each in found]
        for name, found in values.items()
        if found and not any(isinstance(each, list | Mapping) for each in found)
    }
    for name, found in values.items():
        if found and _is_messages(found[0]) and {*ROLE_KEYS} & {*found[0][0]}:
            return ((MESSAGES, name),)
    asked = [
        name
        for name, found in texts.items()
        if 2 * sum(each.strip().endswith(QUESTION_MARKS) for each in found) >= len(found)
    ]
    others = [name for name in texts if name not in asked]
    if len(asked) == 1 and others:
        answer = max(others, key=lambda name: sum(map(len, texts[name])) / len(texts[name]))
        return ((PROMPT, asked[0]), (COMPLETION, answer))
    prose = [name for name, found in texts.items() if 2 * sum(map(_is_prose, found)) >= len(found)]
    return ((TEXT, prose[0]),) if len(prose) == 1 else ()


def _is_prose(text: str) -> bool:
    is_spaced = len(text.split()) >= PROSE_WORDS
    return is_spaced or (not text.isascii() and " " not in text and len(text) >= PROSE_CHARACTERS)


def _outermost(name: str, names: Sequence[str]) -> str:
    """Return the top-level column that contains a nested one."""
    first = name.split(".", 1)[0]
    return first if name not in names and first in names else name


def _value(row: Row, name: str) -> Any:
    if name in row:
        return row[name]
    value: Any = row
    for part in name.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value
