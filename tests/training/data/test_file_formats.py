"""Each row of the table in docs/reference/data.md, by files as the named programs write them."""

import csv
import ctypes
import html
import json
import re
import zipfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from shoal.training.data.conversations import Conversation
from shoal.training.data.documents import FileDocuments

QUESTION, ANSWER = "Is it open & warm?", "Yes, until ten.\nCome!"
ONE_LINE = "Yes, until ten."
ROW = {"question": QUESTION, "answer": ANSWER}
MESSAGES = [{"role": "user", "content": QUESTION}, {"role": "assistant", "content": ANSWER}]


def json_file(path: Path, content: object) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(content, ensure_ascii=False, indent=2))
    return path


def text(folder: Path, *, name: str) -> Path:
    (folder / name).write_text(f"{QUESTION}\n{ANSWER}\n")
    return folder / name


def json_lines(folder: Path, *, name: str) -> Path:
    (folder / name).write_text(json.dumps(ROW) + "\n")
    return folder / name


def json_list(folder: Path) -> Path:
    return json_file(folder / "rows.json", [ROW])


def table(folder: Path, *, name: str, separator: str) -> Path:
    with (folder / name).open("w", encoding="utf-8-sig", newline="") as file:
        csv.writer(file, delimiter=separator).writerows([ROW, ROW.values()])
    return folder / name


def excel_text(folder: Path) -> Path:
    with (folder / "rows.txt").open("w", encoding="utf-16", newline="") as file:
        csv.writer(file, dialect="excel-tab").writerows([ROW, ROW.values()])
    return folder / "rows.txt"


def workbook(folder: Path) -> Path:
    book = pytest.importorskip("openpyxl").Workbook()
    book.active.append(["Our answers"])
    for row in ([], [*ROW], [*ROW.values()]):
        book.active.append(row)
    book.create_sheet("About").append(["Made by Ann"])
    hidden = book.create_sheet("Drafts")
    hidden.append([*ROW])
    hidden.append(["No?", "No."])
    hidden.sheet_state = "hidden"
    book.save(folder / "rows.xlsx")
    return folder / "rows.xlsx"


def older_workbook(folder: Path) -> Path:
    book = pytest.importorskip("xlwt").Workbook()
    sheet = book.add_sheet("Sheet1")
    for row, cells in enumerate(([*ROW], [*ROW.values()])):
        for column, cell in enumerate(cells):
            sheet.write(row, column, cell)
    book.save(str(folder / "rows.xls"))
    return folder / "rows.xls"


def open_document(folder: Path) -> Path:
    spaces = " ".join(
        f'xmlns:{short}="urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"'
        for short, name in (("office", "office"), ("table", "table"), ("text", "text"))
    )
    kind = "application/vnd.oasis.opendocument.spreadsheet"
    rows = "".join(
        "<table:table-row>"
        + "".join(
            '<table:table-cell office:value-type="string">'
            + "".join(f"<text:p>{html.escape(line)}</text:p>" for line in cell.split("\n"))
            + "</table:table-cell>"
            for cell in cells
        )
        + "</table:table-row>"
        for cells in (ROW, ROW.values())
    )
    with zipfile.ZipFile(folder / "rows.ods", "w") as file:
        file.writestr("mimetype", kind)
        file.writestr(
            "META-INF/manifest.xml",
            '<manifest:manifest xmlns:manifest="urn:oasis:names:tc:opendocument:xmlns:manifest:1.0"'
            ">"
            f'<manifest:file-entry manifest:full-path="/" manifest:media-type="{kind}"/>'
            "</manifest:manifest>",
        )
        file.writestr(
            "content.xml",
            f"<office:document-content {spaces}><office:body><office:spreadsheet>"
            f'<table:table table:name="Sheet1">{rows}</table:table>'
            "</office:spreadsheet></office:body></office:document-content>",
        )
    return folder / "rows.ods"


def parquet(folder: Path) -> Path:
    pyarrow = pytest.importorskip("pyarrow")
    rows = pyarrow.Table.from_pylist([ROW])
    pytest.importorskip("pyarrow.parquet").write_table(rows, folder / "rows.parquet")
    return folder / "rows.parquet"


def dataset(folder: Path) -> Path:
    pytest.importorskip("datasets").Dataset.from_list([ROW]).save_to_disk(folder / "rows")
    return folder / "rows"


def word(folder: Path) -> Path:
    document = pytest.importorskip("docx").Document()
    document.add_heading(QUESTION)
    document.add_paragraph(ONE_LINE, style="List Bullet")
    cells = document.add_table(1, 2).rows[0].cells
    cells[0].text, cells[1].text = "Monday", "9 to 5"
    document.save(folder / "letter.docx")
    return folder / "letter.docx"


def pdf(folder: Path) -> Path:
    pdfium = pytest.importorskip("pypdfium2")
    raw = pdfium.raw
    document = pdfium.PdfDocument.new()
    page = document.new_page(300, 200)
    for number, line in enumerate((QUESTION, ONE_LINE)):
        written = raw.FPDFPageObj_NewTextObj(document, b"Helvetica", ctypes.c_float(12))
        letters = (line + "\0").encode("utf-16-le")
        raw.FPDFText_SetText(written, ctypes.cast(letters, ctypes.POINTER(ctypes.c_ushort)))
        raw.FPDFPageObj_Transform(written, 1, 0, 0, 1, 20, 150 - 20 * number)
        raw.FPDFPage_InsertObject(page, written)
    page.gen_content()
    document.save(folder / "letter.pdf")
    document.close()
    return folder / "letter.pdf"


def web_page(folder: Path) -> Path:
    (folder / "page.html").write_text(
        "<!doctype html><html><head><title>x</title><style>p { color: red }</style>"
        "<script>if (1 < 2) alert('<p>')</script></head><body><h1>Is it <b>open</b> &amp; warm?"
        "</h1>\n<p>Yes,\n   until&#32;ten.</p><noscript>x</noscript><script>y()</script></body>"
    )
    return folder / "page.html"


def whatsapp(folder: Path) -> Path:
    (folder / "WhatsApp Chat with Ben.txt").write_text(
        "12/21/25, 9:58\u202fPM - Messages and calls are end-to-end encrypted.\n"
        f"12/21/25, 9:59\u202fPM - Ann: {QUESTION}\n"
        f"12/21/25, 10:00\u202fPM - Ben: {ANSWER}\n"
        "12/21/25, 10:01\u202fPM - Ben: <Media omitted>\n"
    )
    return folder / "WhatsApp Chat with Ben.txt"


def whatsapp_of_an_iphone(folder: Path) -> Path:
    (folder / "_chat.txt").write_text(
        "\u200e[21.12.25, 21:58:00] Ben: \u200eMessages are encrypted.\n"
        f"[21.12.25, 21:59:00] Ann: {QUESTION}\n[21.12.25, 22:00:00] Ben: {ANSWER}\n"
    )
    return folder / "_chat.txt"


def slack(folder: Path) -> Path:
    json_file(folder / "users.json", [{"id": "U1", "name": "ann"}, {"id": "U2", "name": "ben"}])
    json_file(folder / "channels.json", [{"id": "C1", "name": "general", "members": ["U1"]}])
    said = {"type": "message", "ts": "1766300000.000100"}
    rows = [
        {**said, "user": "U1", "subtype": "channel_join", "text": "<@U1> has joined"},
        {**said, "user": "U1", "text": "Is it open &amp; warm?", "client_msg_id": "x"},
        {**said, "user": "U2", "text": ANSWER, "reactions": [{"name": "ok", "users": ["U1"]}]},
    ]
    json_file(folder / "general" / "2025-12-21.json", rows)
    return folder


def discord(folder: Path) -> Path:
    def said(name: str, content: str, kind: str = "Default") -> dict[str, object]:
        author = {"id": "1", "name": name, "nickname": name, "isBot": False}
        when = "2025-12-21T21:59:00+00:00"
        return {"id": "1", "type": kind, "timestamp": when, "content": content, "author": author}

    messages = [
        said("ann", "Joined.", "GuildMemberJoin"),
        said("ann", QUESTION),
        said("ben", ANSWER),
    ]
    export = {"guild": {"id": "1"}, "channel": {"name": "x"}, "messages": messages}
    return json_file(folder / "x.json", export)


def discord_table(folder: Path) -> Path:
    rows = [
        ("AuthorID", "Author", "Date", "Content", "Attachments", "Reactions"),
        ("1", "ann", "2025-12-21T21:59:00", QUESTION, "", ""),
        ("2", "ben", "2025-12-21T22:00:00", ANSWER, "", ""),
    ]
    with (folder / "x.csv").open("w", newline="") as file:
        csv.writer(file).writerows(rows)
    return folder / "x.csv"


def telegram(folder: Path) -> Path:
    said = {"type": "message", "date": "2025-12-21T21:59:00", "text_entities": []}
    messages = [
        {
            "id": 1,
            "type": "service",
            "date": "2025-12-21T21:58:00",
            "action": "phone_call",
            "text": "",
        },
        {"id": 2, **said, "from": "Ann", "from_id": "user1", "text": QUESTION},
        {
            **{"id": 3, **said, "from": "Ben", "from_id": "user2"},
            "text": ["Yes, until ", {"type": "bold", "text": "ten"}, ".\nCome!"],
        },
    ]
    return json_file(folder / "result.json", {"name": "Ben", "id": 1, "messages": messages})


def chatgpt(folder: Path) -> Path:
    def node(name: str, parent: str | None, role: str = "", *parts: str) -> dict[str, object]:
        content = {"content_type": "text", "parts": [*parts]}
        message = {"author": {"role": role}, "content": content, "recipient": "all"}
        return {"id": name, "message": message if role else None, "parent": parent, "children": []}

    nodes = [
        node("a", None), node("b", "a", "system", ""), node("c", "b", "user", QUESTION),
        node("old", "c", "assistant", "No."), node("new", "c", "assistant", ANSWER),
    ]  # fmt: skip
    mapping = {each["id"]: each for each in nodes}
    chat = {"title": "Opening", "mapping": mapping, "current_node": "new"}
    return json_file(folder / "conversations.json", [chat])


def claude(folder: Path) -> Path:
    said = {"created_at": "2025-12-21T21:59:00Z", "attachments": []}
    messages = [
        {
            **said,
            "sender": "human",
            "text": QUESTION,
            "content": [{"type": "text", "text": QUESTION}],
        },
        {**said, "sender": "assistant", "text": ANSWER, "content": []},
    ]
    return json_file(folder / "conversations.json", [{"name": "x", "chat_messages": messages}])


# By row of the table and by the names of files that it has; "" where it has none.
KINDS: dict[str, dict[str, Callable[[Path], Path]]] = {
    "Text": {name: partial(text, name=f"notes{name}") for name in (".txt", ".md")},
    "JSON": {
        **{name: partial(json_lines, name=f"rows{name}") for name in (".jsonl", ".ndjson")},
        ".json": json_list,
    },
    "CSV": {
        ".csv": partial(table, name="rows.csv", separator=";"),
        ".tsv": partial(table, name="rows.tsv", separator="\t"),
    },
    "Text exported from Excel": {".txt": excel_text},
    "Excel, LibreOffice": {".xlsx": workbook, ".xls": older_workbook, ".ods": open_document},
    "Parquet": {".parquet": parquet},
    "Data sets": {"": dataset},
    "Word": {".docx": word},
    "PDF": {".pdf": pdf},
    "Web pages": {".html": web_page},
    "WhatsApp": {"_chat.txt": whatsapp_of_an_iphone, "WhatsApp Chat with NAME.txt": whatsapp},
    "Slack": {"": slack},
    "Discord": {".json": discord, ".csv": discord_table},
    "Telegram": {"result.json": telegram},
    "ChatGPT": {"conversations.json": chatgpt},
    "Claude": {"conversations.json": claude},
}
TEXTS = {
    "Text": f"{QUESTION}\n{ANSWER}\n",
    "Word": f"{QUESTION}\n- {ONE_LINE}\nMonday\t9 to 5\n",
    "PDF": f"{QUESTION}\n{ONE_LINE}\n",
    "Web pages": f"{QUESTION}\n{ONE_LINE}\n",
}


def test_each_row_of_the_manual_has_its_files_here() -> None:
    manual = (Path(__file__).parents[3] / "docs/reference/data.md").read_text()
    (rows,) = re.findall(r"\n\| Format .*\n\|[-| ]+\n((?:\|.*\n)+)", manual)
    cells = [[cell.strip() for cell in row.split("|")[1:3]] for row in rows.splitlines()]
    assert {kind: re.findall("`(.+?)`", files) or [""] for kind, files in cells} == {
        kind: [*files] for kind, files in KINDS.items()
    }


@pytest.mark.parametrize(
    ("kind", "name"), [(kind, name) for kind, files in KINDS.items() for name in files]
)
def test_each_kind_is_what_a_person_sees(tmp_path: Path, kind: str, name: str) -> None:
    path = KINDS[kind][name](tmp_path)
    assert path.name.endswith(name.replace("NAME", "Ben"))
    found = list(FileDocuments(path))
    if kind in TEXTS:
        assert found == [TEXTS[kind]]
        return
    (conversation,) = found
    assert isinstance(conversation, Conversation)
    said = [{key: each[key] for key in ("role", "content")} for each in conversation.messages]
    assert said == MESSAGES and conversation.learned == (False, True)


def test_each_day_of_a_chat_is_a_conversation_of_its_people(tmp_path: Path) -> None:
    (tmp_path / "_chat.txt").write_text(
        "\u200e[20.12.25, 08:00:00] Kim: \u200eMessages are encrypted.\n"
        "[20.12.25, 08:00:01] Kim: Who has the key?\n[20.12.25, 08:01:00] Ann: I do: here.\n"
        "[20.12.25, 08:01:30] Ann: \u200eimage omitted\n[20.12.25, 08:02:00] Ben: Thanks!\n"
        "[21.12.25, 08:00:00] Ann: Anybody?\n"
        "[22.12.25, 08:00:00] Ben: Lunch?\nAt one?\n[22.12.25, 08:03:00] Ann: Yes. \u200e<Edited>\n"
    )

    def said(options: str = "") -> list[list[tuple[str, str]]]:
        documents = FileDocuments.of(f"{tmp_path / '_chat.txt'}{options}")
        found = [[(each["role"], each["content"]) for each in doc.messages] for doc in documents]
        assert ("?answers=NAME" in str(documents.report.notes)) == (not options)
        return found

    last = [("user", "Lunch?\nAt one?"), ("assistant", "Yes.")]
    assert said() == [[("user", "Who has the key?"), ("assistant", "I do: here.\nThanks!")], last]
    asked = [("user", "Who has the key?"), ("assistant", "I do: here."), ("user", "Thanks!")]
    assert said("?answers=ann") == [asked, last]


def test_telegram_may_export_all_chats(tmp_path: Path) -> None:
    one = json.loads(telegram(tmp_path).read_text())
    json_file(tmp_path / "result.json", {"about": "x", "chats": {"about": "y", "list": [one, one]}})
    (found,) = FileDocuments(tmp_path / "result.json")
    assert found.messages[0]["content"].startswith(QUESTION)


def test_files_that_programs_cannot_open_are_named(tmp_path: Path) -> None:
    for name in ("a.docx", "a.pdf", "a.xlsx"):
        (tmp_path / name).write_bytes(b"not such a file")
    pdfium = pytest.importorskip("pypdfium2")
    scan = pdfium.PdfDocument.new()
    scan.new_page(300, 200)
    scan.save(tmp_path / "scan.pdf")
    scan.close()
    (tmp_path / "b.txt").write_text("Text.")
    documents = FileDocuments(tmp_path)
    assert [each for each in documents if each.strip()] == ["Text."]
    why = {Path(name).name: each for name, each in documents.report.left_out.items()}
    assert why.pop("scan.pdf") == "it contains no text; if it is a scan, run OCR on it first"
    assert len(why) == 3 and all(
        each.startswith("the file cannot be opened: ") for each in why.values()
    )
