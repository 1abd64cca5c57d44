"""Interpret the text of one cell: a missing value, a number, yes or no, or a category."""

import hashlib
import math
import re
import unicodedata
from enum import IntEnum

from shoal.training.data.column_names import plain

# A longer text is never the name of a category.
CATEGORY_CHARACTERS_MAX = 255
_MISSING = re.compile(r"|[?.]|#?n/?a|n\.a\.|<na>|nan|nat|null|#null!|\\n")
# A dash marks a missing value, unless its column also has grades such as "+" and "++".
DASHES = ("-", "\N{EN DASH}", "\N{EM DASH}", "\N{MINUS SIGN}")
_TRUTH = {
    **dict.fromkeys(("yes", "y", "true", "t", "ja", "j", "wahr", "oui", "vrai", "sí", "si"), 1.0),
    **dict.fromkeys(("sì", "sim", "tak", "да", "是", "はい"), 1.0),
    **dict.fromkeys(("no", "n", "false", "f", "nein", "falsch", "non", "faux", "nee", "nej"), 0.0),
    **dict.fromkeys(("não", "nie", "нет", "否", "いいえ"), 0.0),
}
_WITH_POINT = re.compile(r"[-+]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d+)?")
_UNSURE = re.compile(r"[-+]?[1-9]\d{0,2}\.\d{3}")
_GROUPED = re.compile(r"[-+]?[1-9]\d{0,2}([.,' ’])\d{3}(?:\1\d{3})*(?:(?!\1)([.,])\d+)?")  # noqa: RUF001


class Style(IntEnum):
    """What a cell holds, and for a number, what it shows about the decimal mark."""

    MISSING = 0
    TEXT = 1
    WHOLE = 2
    POINT = 3
    COMMA = 4
    # In "1.234" and "1,234" the mark may also separate thousands.
    UNSURE_POINT = 5
    UNSURE_COMMA = 6


def read_cell(text: str) -> tuple[float, Style]:
    """Return a cell's number, or NaN, and its style. An unsure mark is read as a decimal mark."""
    if _WITH_POINT.fullmatch(text):
        if "." not in text:
            return float(text), Style.WHOLE
        return float(text), Style.UNSURE_POINT if _UNSURE.fullmatch(text) else Style.POINT
    if (clean := spelling(text).replace("\N{MINUS SIGN}", "-")) != text:
        text = clean
        if _WITH_POINT.fullmatch(text):
            return read_cell(text)
    if _MISSING.fullmatch(text.lower()):
        return math.nan, Style.MISSING
    if _WITH_POINT.fullmatch(pointed := text.replace(",", ".")):
        return float(pointed), Style.UNSURE_COMMA if _UNSURE.fullmatch(pointed) else Style.COMMA
    if grouped := _GROUPED.fullmatch(text):
        mark = grouped[2] or {".": ",", ",": "."}.get(grouped[1])
        style = {".": Style.POINT, ",": Style.COMMA, None: Style.WHOLE}[mark]
        return float(text.replace(grouped[1], "").replace(",", ".")), style
    return math.nan, Style.TEXT


def spelling(text: str) -> str:
    """Return a text with normal characters and single spaces."""
    text = " ".join(unicodedata.normalize("NFKC", text).split())
    return text if text.isprintable() else "".join(filter(str.isprintable, text))


def number_spelling(number: float) -> str:
    """Return the name of a number that is used as a category."""
    return repr(number + 0.0).removesuffix(".0")


def truth(text: str) -> float:
    """Return 1 for a word that means yes, 0 for one that means no, and otherwise NaN."""
    return _TRUTH.get(text.lower(), math.nan)


def literal_value(text: str) -> float:
    """Return the number that a text stands for, with 1 for yes and 0 for no, or else NaN."""
    number = read_cell(text)[0]
    return truth(text) if math.isnan(number) else number


def category_key(name: str) -> int:
    """Return a hash below 2**52 that ignores case. Its last byte is the name's length, or 0."""
    lower = name.lower()
    length = len(lower) if len(lower) <= CATEGORY_CHARACTERS_MAX else 0
    return int.from_bytes(hashlib.sha256(lower.encode()).digest()[:6]) >> 4 << 8 | length


def literal_key(text: str) -> int:
    """Return the key of the category that a literal of a formula names."""
    number, _ = read_cell(text)
    return category_key(spelling(text) if math.isnan(number) else number_spelling(number))


def column_key(name: str) -> str:
    """Return what identifies a column, whatever its case, accents and punctuation."""
    return plain(name).replace(" ", "") or name.strip()
