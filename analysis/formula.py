"""Parse a model formula. It comes from another member, so no part of it is ever evaluated.

formula    = response "~" summand {"+" summand}
response   = value | "Surv(" NAME "," value ")"
value      = variable | comparison
summand    = "1" | "offset(" variable ")" | term {"*" term}
term       = atom {":" atom}
atom       = variable | "(" term {"+" term} ")"
variable   = NAME | ("log" | "sqrt") "(" NAME ")" | ("C" | "factor") "(" NAME ["," reference] ")"
           | "I(" (NAME ("^" | "**") DIGIT | comparison) ")"
reference  = ["ref" "="] LITERAL
comparison = NAME ("==" | "!=" | "<" | "<=" | ">" | ">=") LITERAL

A name with spaces or punctuation is written in backticks.
"""

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NoReturn

from shoal.analysis.errors import AnalysisError
from shoal.analysis.json_form import JsonForm

FORMULA_CHARACTERS_MAX = 4000
TERMS_MAX = 200
ORDER_MAX = 3
CATEGORICAL, POWER = "C", "^"
EQUALITIES, INEQUALITIES = ("==", "!="), ("<", "<=", ">", ">=")
COMPARISONS = (*EQUALITIES, *INEQUALITIES)
TRANSFORMS = ("log", "sqrt")
_EXPONENTS = ("2", "3", "4")
_NAME = r"[^\W\d][\w.]*"
_NUMBER = r"-?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?"
_TOKEN = re.compile(rf"""{_NAME}|`[^`]+`|"[^"]+"|'[^']+'|{_NUMBER}|[=!<>]=|\*\*|\S""")


@dataclass(frozen=True)
class Variable(JsonForm):
    """A column, or a function of it. `argument` is an exponent, a literal or a reference level."""

    column: str
    function: str = ""
    argument: str = ""

    def __post_init__(self) -> None:
        if self.function not in ("", CATEGORICAL, POWER, *TRANSFORMS, *COMPARISONS):
            raise AnalysisError(f"the function {self.function!r:.40} is unknown")
        if self.function == POWER and self.argument not in _EXPONENTS:
            raise AnalysisError(f"an exponent must be one of {', '.join(_EXPONENTS)}")
        if self.function in INEQUALITIES and not (
            re.fullmatch(_NUMBER, self.argument) and math.isfinite(float(self.argument))
        ):
            raise AnalysisError(f'"{self.function}" must be followed by a number')

    @property
    def name(self) -> str:
        """How results and messages refer to it."""
        if self.function in TRANSFORMS:
            return f"{self.function}({self.column})"
        if self.function in COMPARISONS:
            return f"{self.column} {self.function} {self.argument}"
        return f"{self.column}^{self.argument}" if self.function == POWER else self.column


Term = tuple[Variable, ...]


@dataclass(frozen=True)
class Formula:
    """A parsed formula. In a survival formula, `response` is the event indicator."""

    response: Variable
    time: Variable | None
    terms: tuple[Term, ...]
    offset: Variable | None

    @property
    def predictors(self) -> list[Variable]:
        """The variables of the terms, each once."""
        return [*dict.fromkeys(variable for term in self.terms for variable in term)]

    @property
    def variables(self) -> list[Variable]:
        """Everything that a row must have to be used."""
        return [*filter(None, (self.response, self.time, self.offset)), *self.predictors]


def parse_formula(text: str) -> Formula:
    """Parse a formula; raises AnalysisError."""
    if len(text) > FORMULA_CHARACTERS_MAX or not text.isprintable():
        raise AnalysisError(
            f"a formula must be one line of at most {FORMULA_CHARACTERS_MAX:,} characters"
        )
    formula = _Parser(text).formula()
    names = [variable.name for variable in formula.variables]
    if repeated := [name for name in names if names.count(name) > 1]:
        raise AnalysisError(f'the formula uses "{repeated[0]}" in two different roles')
    return formula


class _Parser:
    """A recursive descent over the grammar above."""

    def __init__(self, text: str) -> None:
        # The next token is the last one.
        self._tokens: list[str] = ["", "", *reversed(_TOKEN.findall(text))]

    def formula(self) -> Formula:
        time = offset = None
        if self._call("Surv"):
            time = Variable(self._name())
            self._expect(",")
        response = self._value()
        if time:
            self._expect(")")
        self._expect("~")
        terms: list[Term] = []
        while True:
            if offset is None and self._call("offset"):
                offset = self._variable()
                self._expect(")")
            elif not self._accept("1"):
                terms = _distinct([*terms, *self._crossed()])
            if not self._accept("+"):
                break
        if self._tokens[-1]:
            self._fail('"+" or the end')
        return Formula(response, time, tuple(sorted(terms, key=len)), offset)

    def _crossed(self) -> list[Term]:
        terms = self._term(is_nested=False)
        while self._accept("*"):
            right = self._term(is_nested=False)
            terms = _distinct([*terms, *right, *_products(terms, right)])
        return terms

    def _term(self, *, is_nested: bool) -> list[Term]:
        terms: list[Term] = [()]
        while True:
            if not is_nested and self._accept("("):
                atom = self._term(is_nested=True)
                while self._accept("+"):
                    atom += self._term(is_nested=True)
                self._expect(")")
            else:
                atom = [(self._variable(),)]
            terms = _products(terms, _distinct(atom))
            if not self._accept(":"):
                return terms

    def _value(self) -> Variable:
        return self._comparison() if self._tokens[-2] in COMPARISONS else self._variable()

    def _variable(self) -> Variable:
        if function := self._call(*TRANSFORMS):
            variable = Variable(self._name(), function)
        elif self._call(CATEGORICAL, "factor"):
            column, reference = self._name(), ""
            if self._accept(","):
                if self._accept("ref"):
                    self._expect("=")
                reference = self._literal()
            variable = Variable(column, CATEGORICAL, reference)
        elif self._call("I"):
            if self._tokens[-2] in (POWER, "**"):
                column, _ = self._name(), self._tokens.pop()
                variable = Variable(column, POWER, self._literal())
            else:
                variable = self._comparison()
        elif self._tokens[-2] == "(":
            self._fail("a column, or one of the functions C, I, log, sqrt and offset")
        else:
            return Variable(self._name())
        self._expect(")")
        return variable

    def _comparison(self) -> Variable:
        column = self._name()
        operator = self._accept(*COMPARISONS) or self._fail('a comparison such as "=="')
        return Variable(column, operator, self._literal())

    def _name(self) -> str:
        if not re.fullmatch(f"{_NAME}|`.+`", self._tokens[-1]):
            self._fail("a column name (use `backticks` if it has spaces or punctuation)")
        return self._tokens.pop().strip("`")

    def _literal(self) -> str:
        if re.fullmatch(_NUMBER, self._tokens[-1]):
            return self._tokens.pop()
        if not re.fullmatch("\".+\"|'.+'", self._tokens[-1]):
            self._fail("a number or a quoted text")
        return self._tokens.pop()[1:-1]

    def _call(self, *functions: str) -> str:
        function = self._accept(*functions) if self._tokens[-2] == "(" else ""
        if function:
            self._tokens.pop()
        return function

    def _accept(self, *tokens: str) -> str:
        return self._tokens.pop() if self._tokens[-1] in tokens else ""

    def _expect(self, token: str) -> None:
        if not self._accept(token):
            self._fail(f'"{token}"')

    def _fail(self, expected: str) -> NoReturn:
        token = self._tokens[-1]
        if token in ("0", "-1", "-"):
            raise AnalysisError("a formula cannot remove terms or the intercept")
        found = f'has "{token:.40}"' if token else "ends"
        raise AnalysisError(f"the formula {found} where {expected} is expected")


def _products(left: list[Term], right: list[Term]) -> list[Term]:
    return _distinct(tuple(dict.fromkeys(one + other)) for one in left for other in right)


def _distinct(terms: Iterable[Term]) -> list[Term]:
    found: dict[frozenset[Variable], Term] = {}
    for term in terms:
        found.setdefault(frozenset(term), term)
        if len(found) > TERMS_MAX or len(term) > ORDER_MAX:
            raise AnalysisError(
                f"a formula may have at most {TERMS_MAX} terms of at most {ORDER_MAX} columns each"
            )
    return [*found.values()]
