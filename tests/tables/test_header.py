"""Training and analyses find the same separator and header."""

import pytest

from shoal.tables.header import HeaderFinder
from shoal.tables.separated import sampled_rows


@pytest.mark.parametrize("has_texts", [False, True])
@pytest.mark.parametrize(
    ("text", "known", "separator", "place"),
    [
        ("sep=|\na,b|c\n1,2|3\n", "", "|", 1),
        ("Exported,today\nid,note,kind\n1,a,x\n2,b,y\n", "", ",", 1),
        ("3 May, all sites\n\nkind;sex;age\nA;F;36,5\nB;M;18,5\n", "", ";", 2),
        ("Name, first;age\nDoe, J;40\nRoe, K;50\n", "", ";", 0),
        ("text,\ntext,id\nhello,1\nbye,2\n", "text", ",", 1),
        ("text\nWell, hello\nBye\n", "text", ";", 0),
        ('text\n"Well, hello"\nBye\n', "text", ",", 0),
        ("weight\n61,5\n70,1\n", "", ";", 0),
        ("kg\n61\n70\n", "kg", ";", 0),
        ("1,5;2,5\n3,5;4,5\n", "", ";", -1),
        ("a|b,fine,pos\nc|d,good,pos\ne|f,great,pos\n", "", ",", -1),
        ("id,outcome,kind\n1,lived,x\n2,died,male\n", "id died male", ",", 0),
    ],
)
def test_the_separator_and_the_header_are_found(text, known, separator, place, has_texts):
    finder = HeaderFinder({*known.split()}.intersection, has_texts)
    lines = text.splitlines(keepends=True)
    assert finder.separator(lines) == separator
    assert finder.place(sampled_rows(lines, separator)) == place


def test_a_question_is_a_name_only_among_measurements():
    rows = [["How old are you?", "sex"], ["40", "F"]]
    assert HeaderFinder(lambda row: ()).place(rows) == 0
    assert HeaderFinder(lambda row: (), has_texts=True).place(rows) == -1
