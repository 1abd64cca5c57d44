"""What counts as an identifier, and that every reader gets the same text without it."""

import json
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.training.data.documents import PIECE_CHARACTERS, FileDocuments
from shoal.training.data.identifiers import find, read_patterns
from shoal.training.data.replacement import Replacer
from shoal.training.data.report import IdentifierTally
from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import load
from shoal.training.lm.tokenizer import ByteTokenizer
from shoal.training.lm.workload import LanguageWorkload
from shoal.training.models.config import BUILTIN_TASK, default_config
from shoal.training.settings import WorkloadSettings
from shoal.training.tasks.dataset import read_examples
from shoal.training.tasks.registry import task_of

MAIL, PHONE, CARD = "desk.7@example.com", "202-555-0143", "4111 1111 1111 1111"
REPLACE = "?identifiers=replace"


def without(text, patterns=""):
    return Replacer(str(patterns), IdentifierTally()).text(text)


def write(path, rows):
    path.write_text("".join(json.dumps(each) + "\n" for each in rows))
    return path


def chats(path, count=40):
    rows = ({"prompt": f"Who has {n}?", "completion": f"a{n}@example.com"} for n in range(count))
    return write(path, rows)


@pytest.mark.parametrize(
    ("before", "value", "after", "kind"),
    [
        ("Write to <", MAIL, ">.", "EMAIL"),
        ("'", "büro+x@mail.example.org", "'", "EMAIL"),
        ("请联系", MAIL, "谢谢", "EMAIL"),
        ("", CARD, " 12/27", "CARD"),
        ("7,", "5555555555554444", ",x", "CARD"),
        ("", "3782-822463-10005", ".", "CARD"),
        ("my card number is ", "4111 1111 1111 1112", "", "CARD"),
        ("", "GB82 WEST 1234 5698 7654 32", " EUR", "IBAN"),
        ("", "DE89370400440532013000", "", "IBAN"),
        ("SSN: ", "000-12-3456", "", "NATIONAL_ID"),
        ("", PHONE, ".", "PHONE"),
        ("on 2024-01-02 ", "(202) 555-0143", " 3 times", "PHONE"),
        ("(", "1-800-555-0199", ")", "PHONE"),
        ("", "+1 202 555 0143", " 24 hours a day", "PHONE"),
        ("", "+44 (0)20 7946 0958", "", "PHONE"),
        ("", "+447700900123", "", "PHONE"),
        ("", "020 7946 0958", "", "PHONE"),
        ("", "01 99 00 12 34", "", "PHONE"),
        ("", "202\u2011555\u20110143", "", "PHONE"),
        ("call me at ", "555-0143", "", "PHONE"),
        ("phone_number=", "2025550143", "", "PHONE"),
        ("Wife ", "202 555 0146", "", "PHONE"),
        ("", "202/555-0161", "", "PHONE"),
        ("", "202-5550166", "", "PHONE"),
        ("", "(202) 555 - 0167", "", "PHONE"),
        ("", "0044 20 7946 0960", "", "PHONE"),
        ("Mob: ", "07700900123", "", "PHONE"),
        ("mobilePhone: ", "2025550183", "", "PHONE"),
        ("Call her daughter on ", "555-0155", "", "PHONE"),
        ("", "4111.1111.1111.1111", "", "CARD"),
        ("", "4111  1111  1111  1111", "", "CARD"),
        ("电话是", "2025550143", "。", "PHONE"),
    ],
)
def test_an_identifier_is_replaced_and_nothing_else(before, value, after, kind):
    assert without(before + value + after) == f"{before}[{kind}]{after}"


@pytest.mark.parametrize(
    "text",
    [
        "on 2024-01-02, 01.02.2024, 01/02/24 10:30 or 03-04-2021 12, call 2024-01-02",
        "from 1998-2004, in 2001 2002 2003 2004, at 1700000000 or 1700000000004",
        "$1,234,567.89, 12 345 678 EUR, +1234567.89, +1.234.567.890 and 0.4111111111111111",
        "WBC 4500-11000, platelets 250 300 1200 900, BP 120/80, 0.5 0.25 0.125, red cells 4500000",
        "EC 3.2.1.23, version 10.2.3.4, numpy@2.3.3, ISBN 978-0-306-40615-7, PMID 12345678",
        "rs4111111111111111, 10.1000/202-555-0143, order 4111111111111112, @someone",
    ],
)
def test_ordinary_numbers_are_left_alone(text):
    assert find(text, {}) == []


def test_a_phone_number_makes_the_next_one_known():
    assert without(f"{PHONE}/202-555-0163") == "[PHONE]/[PHONE]"
    assert without(f"{PHONE} or 2025550165, 4500000 cells") == "[PHONE] or [PHONE], 4500000 cells"


def test_a_number_that_is_an_identifier_once_is_one_in_its_whole_record(tmp_path):
    assert without("Wife 2025550146. Phone: 202 5550146") == "Wife [PHONE]. Phone: [PHONE]"
    rows = [
        {"prompt": "Wife 2025550146", "completion": '{"contact": "2025550146"}'},
        {"prompt": "Order 2025550146", "completion": "Sent"},
    ]
    first, second = FileDocuments.of(f"{write(tmp_path / 'chats.jsonl', rows)}{REPLACE}")
    assert first.messages[0]["content"] == "Wife [PHONE]"
    assert second.messages[0]["content"] == "Order 2025550146"


def test_a_site_adds_its_own_patterns(tmp_path):
    (patterns := tmp_path / "own.toml").write_text("MRN = '(?<=MRN )\\d{7}'\nREST = 'secret.*'")
    assert without("MRN 1234567, 7654321", patterns) == "MRN [MRN], 7654321"
    assert json.loads(without('{"a": "a secret", "b": 1}', patterns))["a"] == "a [REST]"


@pytest.mark.parametrize("content", ["A = '('", "A = 1", "A", "'a \"' = 'x'"])
def test_bad_patterns_are_named(tmp_path, content):
    (path := tmp_path / "own.toml").write_text(content)
    with pytest.raises(TrainingError, match=r"own\.toml"):
        read_patterns(str(path))


def test_json_keeps_its_structure():
    answer = {"card": 4111111111111111, "phone": "2025550143", "to": f'"é"\né{MAIL}', "n": 12}
    expected = {"card": "[CARD]", "phone": "[PHONE]", "to": '"é"\n[EMAIL]', "n": 12}
    assert without(json.dumps(answer)) == json.dumps(expected)
    fenced = f"For {MAIL}:\n```json\n{json.dumps(answer)}\n```"
    assert without(fenced) == f"For [EMAIL]:\n```json\n{json.dumps(expected)}\n```"
    lines = '[see] {"a": 4111111111111111}\n{"b": "[4111111111111111]"}'
    assert without(lines) == '[see] {"a": "[CARD]"}\n{"b": "[[CARD]]"}'


_TEXTS = st.lists(st.sampled_from([MAIL, PHONE, CARD, *' \n"\\/é[{n'])).map("".join)
_VALUES = st.recursive(
    _TEXTS | st.sampled_from([4111111111111111, -4111111111111111, 1.5, None]),
    lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from(["a", "tel"]), inner),
    max_leaves=6,
)


@given(_VALUES.filter(lambda it: not isinstance(it, int)), st.booleans())
def test_any_json_stays_valid(value, is_ascii):
    text = without(json.dumps(value, ensure_ascii=is_ascii))
    assert MAIL not in json.dumps(json.loads(text))


def test_all_parts_of_a_conversation_are_replaced(tmp_path):
    call = {"function": {"name": "dial", "arguments": json.dumps({"phone": 2025550143})}}
    messages = [
        {"role": "system", "content": MAIL},
        {"role": "user", "content": CARD},
        {"role": "assistant", "content": "", "tool_calls": [call]},
    ]
    path = write(tmp_path / "chat.jsonl", [{"messages": messages}])
    (read,) = documents = FileDocuments.of(f"{path}{REPLACE}")
    assert not re.search(r"@|\d", read.to_bytes().decode())
    assert documents.report.identifiers.counts == {"EMAIL": 1, "CARD": 1, "PHONE": 1}
    assert [*FileDocuments.of(f"{path}?identifiers=keep")] == [read.original]


def test_an_identifier_is_found_where_a_long_line_is_cut(tmp_path):
    start = "a " * (PIECE_CHARACTERS // 2 - 4)
    (path := tmp_path / "line.txt").write_text(f"{start}{MAIL} end")
    assert "".join(FileDocuments.of(f"{path}{REPLACE}")) == f"{start}[EMAIL] end"


def test_cached_tokens_follow_the_choice_the_patterns_and_new_rows(tmp_path):
    path, patterns = chats(tmp_path / "chats.jsonl"), tmp_path / "own.toml"

    def text(options):
        corpus = load(f"{path}{options}", ByteTokenizer(), cache=tmp_path / "cache", bound=0)
        return ByteTokenizer().decode([*corpus.train.tolist(), *corpus.held_out.tolist()])

    assert text("").count("@") == 40 and "@" not in text(REPLACE)
    for word in ("Who", "has"):
        patterns.write_text(f"OWN = '{word}'")
        assert word not in text(f"{REPLACE}&patterns={patterns}")
    content = chats(path, 50).read_bytes()
    assert text(REPLACE).count("[EMAIL]") == 50 and path.read_bytes() == content


def test_rows_are_split_and_recognised_alike_whatever_the_choice(tmp_path):
    path = chats(tmp_path / "chats.jsonl")
    workload = LanguageWorkload(WorkloadSettings(model=default_config()))
    kept, replaced = (
        [*workload.trained_items(source, workload.read(source))]
        for source in (str(path), f"{path}{REPLACE}")
    )
    assert 0 < len(kept) < 40 and [it[1:] for it in kept] == [it[1:] for it in replaced]
    assert all(each.content.messages[1]["content"] == "[EMAIL]" for each in replaced)


def examples(tmp_path, task, rows):
    path = write(tmp_path / "rows.jsonl", rows)
    return read_examples(task_of({BUILTIN_TASK: task}, tmp_path), f"{path}{REPLACE}")


def test_spans_move_with_their_words(tmp_path):
    text = f"Ask {MAIL} in Rome or {PHONE} in Oslo"
    marked = {"Ask": "A", MAIL: "B", "Rome": "C", "0143 in": "D", "Oslo": "C", "or 202": "E"}
    spans = [[text.index(it), text.index(it) + len(it), label] for it, label in marked.items()]
    found = examples(tmp_path, "token-classification", [{"text": text, "spans": spans}] * 2)
    new = found.examples[0]
    words = [new.inputs[start:end] for _, start, end in new.target]
    assert words == ["Ask", "[EMAIL]", "Rome", "[PHONE] in", "Oslo", "or [PHONE]"]


@pytest.mark.parametrize(
    ("task", "row", "target"),
    [
        ("text-classification", {"text": MAIL, "label": "a"}, "a"),
        ("text-pair-classification", {"premise": "a", "hypothesis": MAIL, "label": "a"}, "a"),
        ("text2text-generation", {"text": MAIL, "summary": CARD}, "[CARD]"),
        ("feature-extraction", {"anchor": MAIL, "positive": PHONE, "negative": CARD}, "[PHONE]"),
    ],
)
def test_the_texts_of_each_task_are_replaced(tmp_path, task, row, target):
    example = examples(tmp_path, task, [row] * 2).examples[0]
    texts = getattr(example.inputs, "texts", [example.inputs])
    assert (texts[-1], example.target) == ("[EMAIL]", target)
    assert example.negatives == (("[CARD]",) if "negative" in row else ())
    assert MAIL in example.as_written.inputs
