"""Write a regression model as an ONNX graph that takes the columns of a table.

Each column is an input of shape [rows]: strings if the model has text categories for it, and
doubles otherwise, with 1 for yes and 0 for no. The output is what `Model.predict` returns.
"""

import math
from functools import reduce
from pathlib import Path
from typing import Any

import numpy as np

from shoal.analysis.cells import literal_value, read_cell
from shoal.analysis.design import Factor
from shoal.analysis.errors import AnalysisError
from shoal.analysis.formula import CATEGORICAL, EQUALITIES, POWER, Variable
from shoal.analysis.model import Model
from shoal.analysis.request import BINOMIAL, GAUSSIAN
from shoal.tables.optional import library

_OPSETS, _IR_VERSION = {"": 18, "ai.onnx.ml": 3}, 8
_OPERATORS = {
    "log": "Log",
    "sqrt": "Sqrt",
    POWER: "Pow",
    "<": "Less",
    "<=": "LessOrEqual",
    ">": "Greater",
    ">=": "GreaterOrEqual",
}


def write_onnx(model: Model, description: str, path: Path) -> dict[str, str]:
    """Write the file, and return the type of each input; raises TrainingError."""
    if not model.columns:
        raise AnalysisError("the model has no columns, so an ONNX graph would have no input")
    onnx = library("onnx", "stats", "the export to ONNX")
    graph = _Graph(onnx, model)
    opsets = [onnx.helper.make_opsetid(*each) for each in _OPSETS.items()]
    written = onnx.helper.make_model(
        graph.build(),
        opset_imports=opsets,
        ir_version=_IR_VERSION,
        producer_name="shoal",
        doc_string=description,
    )
    try:
        path.write_bytes(written.SerializeToString())
    except OSError as error:
        raise AnalysisError(f"{path}: {error.strerror}") from None
    return {name: "string" if name in graph.texts else "double" for name in model.columns}


class _Graph:
    """Builds the nodes. Every intermediate value is a matrix of doubles with a row for each row."""

    def __init__(self, onnx: Any, model: Model) -> None:
        self._onnx, self._model = onnx, model
        self._nodes: list[Any] = []
        self.texts = {
            factor.variable.column
            for term in model.design.terms
            for factor in term
            if _needs_text(factor)
        }

    def build(self) -> Any:
        model, helper, types = self._model, self._onnx.helper, self._onnx.TensorProto
        parts = [self._constant(model.intercept + model.average_site)]
        for term, span in zip(model.design.terms, model.design.spans, strict=True):
            parts.append(self._term(term, np.array(model.coefficients[span])))
        if model.offset:
            parts.append(self._number(model.offset))
        linear = reduce(lambda one, other: self._node("Add", one, other), parts)
        if model.family == BINOMIAL:
            # The Sigmoid of ONNX Runtime loses the digits of small probabilities.
            odds = self._node("Exp", self._node("Neg", linear))
            linear = self._node("Reciprocal", self._node("Add", odds, self._constant(1.0)))
        elif model.family != GAUSSIAN:
            linear = self._node("Exp", linear)
        output = model.output
        while output in model.columns:
            output += "_"
        self._nodes.append(helper.make_node("Reshape", [linear, self._constant([-1])], [output]))
        inputs = [
            helper.make_tensor_value_info(
                name, types.STRING if name in self.texts else types.DOUBLE, ["rows"]
            )
            for name in model.columns
        ]
        outputs = [helper.make_tensor_value_info(output, types.DOUBLE, ["rows"])]
        return helper.make_graph(self._nodes, "regression", inputs, outputs)

    def _term(self, term: tuple[Factor, ...], coefficients: Any) -> str:
        columns, *others = map(self._columns, term)
        for other in others:
            left = self._node("Unsqueeze", columns, self._constant([2]))
            right = self._node("Unsqueeze", other, self._constant([1]))
            columns = self._node("Flatten", self._node("Mul", left, right), axis=1)
        return self._node("MatMul", columns, self._constant(coefficients[:, None]))

    def _columns(self, factor: Factor) -> str:
        if factor.levels:
            return self._indicators(factor, len(factor.levels.keys) or 2, factor.levels.has_other)
        values = self._number(factor.variable)
        if not factor.knots:
            return values
        shifted = self._node("Sub", values, self._constant(factor.knots[:-1]))
        ramps = self._node("Div", shifted, self._constant(np.diff(factor.knots)))
        clipped = self._node("Clip", ramps, self._constant(0.0), self._constant(1.0))
        return self._where_present(values, clipped)

    def _indicators(self, factor: Factor, named: int, has_other: bool) -> str:
        variable, names = factor.variable, factor.names[:named]
        if variable.column in self.texts and variable.function in ("", CATEGORICAL):
            values, levels = self._places(variable.column, names), [*map(float, range(named))]
        else:
            values, levels = self._number(variable), [*map(literal_value, names)]
        matches = self._double(self._node("Equal", values, self._constant(levels)))
        is_named = self._node("ReduceSum", matches, self._constant([1]))
        if has_other:
            other = self._node("Sub", self._constant(1.0), is_named)
            matches = self._where_present(values, self._node("Concat", matches, other, axis=1))
        else:
            # An unknown category gives 0 / 0, which is NaN.
            matches = self._node("Div", matches, is_named)
        kept = self._constant([*range(factor.first_level, len(factor.names))])
        return self._node("Gather", matches, kept, axis=1)

    def _number(self, variable: Variable) -> str:
        column, function = variable.column, variable.function
        if column in self.texts:
            if function not in EQUALITIES:
                raise AnalysisError(f'the model uses "{column}" both as text and as a number')
            values, literal = self._places(column, (variable.argument,)), 0.0
        else:
            values = self._node("Unsqueeze", column, self._constant([1]))
            literal = literal_value(variable.argument)
        if function in ("", CATEGORICAL):
            return values
        if function in EQUALITIES:
            result = self._node("Equal", values, self._constant(literal))
            result = result if function == "==" else self._node("Not", result)
        else:
            operands = [self._constant(literal)] if variable.argument else []
            result = self._node(_OPERATORS[function], values, *operands)
        return self._where_present(values, self._double(result))

    def _places(self, column: str, names: tuple[str, ...]) -> str:
        """Return each string's place among the names, -1 for others, and NaN for an empty one."""
        places = {"": math.nan}
        for place, name in enumerate(names):
            spellings = (name, name.lower(), name.upper(), name.capitalize())
            places |= dict.fromkeys(spellings, float(place))
        encoded = self._node(
            "LabelEncoder",
            column,
            domain="ai.onnx.ml",
            keys_strings=[*places],
            values_floats=[*places.values()],
            default_float=-1.0,
        )
        return self._node("Unsqueeze", self._double(encoded), self._constant([1]))

    def _where_present(self, values: str, result: str) -> str:
        """Return the result, with NaN in the rows whose value is NaN."""
        return self._node("Add", result, self._node("Sub", values, values))

    def _double(self, value: str) -> str:
        return self._node("Cast", value, to=self._onnx.TensorProto.DOUBLE)

    def _constant(self, value: Any) -> str:
        array = np.asarray(value)
        return self._node("Constant", value=self._onnx.numpy_helper.from_array(array))

    def _node(self, operator: str, *inputs: str, **attributes: Any) -> str:
        # No column's name contains a backtick.
        name = f"`{len(self._nodes)}"
        self._nodes.append(self._onnx.helper.make_node(operator, inputs, [name], **attributes))
        return name


def _needs_text(factor: Factor) -> bool:
    if factor.variable.function in EQUALITIES:
        return math.isnan(literal_value(factor.variable.argument))
    names = factor.names[: len(factor.levels.keys)] if factor.levels else ()
    return any(math.isnan(read_cell(name)[0]) for name in names)
