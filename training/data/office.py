"""Read office files and web pages: workbooks as rows, and other formats as their visible text.

Office files need libraries: `pip install '.[office]'` in a clone of Shoal. Web pages need none.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from html.parser import HTMLParser
from importlib import import_module
from pathlib import Path
from typing import Any

from shoal.training.data.conversations import as_seen
from shoal.training.data.rows import (
    HEAD_ROWS,
    Choose,
    Row,
    Unreadable,
    named_table,
    plain_table,
    table_rows,
)

WORKBOOKS = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
# Magic bytes of the ZIP-based formats and of the legacy binary formats.
ARCHIVE, OLDER = b"PK\x03\x04", b"\xd0\xcf\x11\xe0"
DOCUMENT, PDF = ".docx", ".pdf"
PAGES = (".html", ".htm", ".xhtml")
# Elements that are not displayed as text.
_UNSEEN = ("script", "style", "template", "noscript", "title", "svg", "iframe", "object")
# Inline elements; all others start a new line.
_INLINE = re.compile(
    "a|abbr|b|bdi|bdo|big|br|cite|code|del|dfn|em|font|i|img|ins|kbd|label|mark|q|s|samp|small|"
    "span|strike|strong|sub|sup|time|tt|u|var|wbr"
)
_CELLS = ("td", "th")


@contextmanager
def _opened(library: str) -> Iterator[Any]:
    """Yield an imported library, and convert the errors it raises to Unreadable."""
    try:
        found = import_module(library)
    except ImportError:
        raise Unreadable(
            "this format needs extra packages; run `pip install '.[office]'` in a clone of Shoal"
        ) from None
    try:
        yield found
    except Exception as error:  # The libraries have no narrower exceptions.
        why = " ".join(str(error).split())[:200]
        raise Unreadable(
            f"the file cannot be opened: {why}; save it again, without a password"
        ) from None


def workbook_rows(path: Path, choose: Choose) -> Iterator[tuple[str, Iterator[tuple[int, Row]]]]:
    """Yield the name and rows of each visible sheet. Rows are as in `csv_rows`."""
    for name, values in _sheets(path):
        cells = [[as_seen(each) for each in row] for row in values]
        if any(map(any, cells)):
            head = cells[:HEAD_ROWS]
            table = named_table(head, choose) or plain_table(head)
            yield name, table_rows(path, enumerate(cells, start=1), table, "")


def _sheets(path: Path) -> Iterator[tuple[str, list[list[Any]]]]:
    with _opened("python_calamine") as calamine:
        book = calamine.load_workbook(str(path))
        for about in book.sheets_metadata:
            is_table = about.typ == calamine.SheetTypeEnum.WorkSheet
            if is_table and about.visible == calamine.SheetVisibleEnum.Visible:
                yield (
                    about.name,
                    book.get_sheet_by_name(about.name).to_python(skip_empty_area=False),
                )


def document_text(path: Path) -> Iterator[str]:
    """Yield the text of a .docx file, with its lists, tables and notes."""
    with _opened("mammoth") as mammoth, path.open("rb") as file:
        page = mammoth.convert_to_html(
            file, convert_image=mammoth.images.img_element(lambda image: {})
        ).value
    yield from page_text([page])


def pdf_text(path: Path) -> Iterator[str]:
    """Yield the text of each page of a .pdf file."""
    with _opened("pypdfium2") as pdfium, pdfium.PdfDocument(path) as document:
        for page in document:
            text = page.get_textpage().get_text_bounded()
            # U+FFFE is a hyphen at the end of a line, within a word.
            yield text.replace("\ufffe\r\n", "").replace("\ufffe", "").replace("\r\n", "\n") + "\n"


def page_text(blocks: Iterable[str]) -> Iterator[str]:
    """Yield the visible text of HTML, without scripts and styles."""
    page = _Page()
    for block in blocks:
        page.feed(block)
        yield page.taken()
    page.close()
    yield page.taken()


class _Page(HTMLParser):
    """Collects a page's text."""

    def __init__(self) -> None:
        super().__init__()
        self._parts: list[str] = []
        self._end = "\n"
        # The nesting depth of hidden and of preformatted elements, and whether a table cell is
        # open.
        self._unseen = self._kept = 0
        self._in_cell = False

    def taken(self) -> str:
        """Return the text since the last call."""
        text = "".join(self._parts)
        self._parts.clear()
        return text

    def _add(self, text: str) -> None:
        if text:
            self._parts.append(text)
            self._end = text[-1]

    def _begin_line(self, tag: str) -> None:
        # Paragraphs within a cell stay on the row's line.
        if not _INLINE.fullmatch(tag) and not (
            self._end.isspace() if self._in_cell else self._end == "\n"
        ):
            self._add(" " if self._in_cell else "\n")

    def handle_starttag(self, tag: str, attrs: object) -> None:
        """Handle the start of an element."""
        self._unseen += tag in _UNSEEN
        if self._unseen:
            return
        if tag in _CELLS:
            self._add("" if self._end == "\n" else "\t")
            self._in_cell = True
            return
        if tag == "tr":
            # A cell's end tag is optional.
            self._in_cell = False
        self._begin_line(tag)
        self._kept += tag == "pre"
        self._add({"br": "\n", "li": "- "}.get(tag, ""))

    def handle_endtag(self, tag: str) -> None:
        """Handle the end of an element."""
        if tag in _UNSEEN:
            self._unseen = max(0, self._unseen - 1)
        elif not self._unseen:
            self._kept = max(0, self._kept - (tag == "pre"))
            if tag in (*_CELLS, "table"):
                self._in_cell = False
            if not self._in_cell and tag not in _CELLS:
                self._begin_line(tag)

    def handle_data(self, data: str) -> None:
        """Add text, collapsing white space unless it is preformatted."""
        if self._unseen:
            return
        if not self._kept:
            is_apart = data[:1].isspace() and not self._end.isspace()
            words = " ".join(data.split())
            data = " " * is_apart + words + " " * (bool(words) and data[-1:].isspace())
        self._add(data)
