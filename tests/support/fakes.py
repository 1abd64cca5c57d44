"""Fakes that are checked against what they replace, so that they fail when that changes.

A fake may lack parts that its test does not need. What it has must exist in the real thing, and its
methods must accept the same calls.
"""

import inspect
from annotationlib import Format, get_annotations
from functools import cache
from typing import Any
from unittest.mock import MagicMock


@cache
def names_of(real: Any) -> frozenset[str]:
    """The attributes of a module, or of the instances of a class."""
    names = set(dir(real))
    for base in getattr(real, "__mro__", ()):
        names.update(vars(base).get("__static_attributes__", ()))
        names.update(get_annotations(base, format=Format.STRING))
    return frozenset(names)


def _signature(function: Any) -> inspect.Signature:
    return inspect.signature(function, annotation_format=Format.STRING)


def _check_call(real: Any, name: str, replacement: Any, *, takes_self: bool) -> None:
    """Raise TypeError unless `replacement` accepts the calls that this method of `real` does."""
    method = inspect.getattr_static(real, name, None)
    if not (inspect.isclass(real) and inspect.isfunction(method)):
        return
    where = f"the fake of {real.__name__}.{name}"
    if not callable(replacement):
        raise TypeError(f"{where} is not callable")
    if inspect.iscoroutinefunction(method) != inspect.iscoroutinefunction(replacement):
        raise TypeError(f"{where} and the real method are not both `async`")
    parameters = list(_signature(method).parameters.values())[0 if takes_self else 1 :]
    required = [each for each in parameters if each.default is each.empty]
    for passed in (required, parameters):
        positional = [each.name for each in passed if each.kind <= each.POSITIONAL_OR_KEYWORD]
        keywords = {each.name: None for each in passed if each.kind is each.KEYWORD_ONLY}
        try:
            _signature(replacement).bind(*positional, **keywords)
        except TypeError as error:
            raise TypeError(f"{where} does not accept a call of the real method: {error}") from None


def _check(real: Any, name: str, value: Any, *, takes_self: bool = False) -> None:
    if name not in names_of(real):
        raise AttributeError(f"the real {real.__name__} has no attribute {name!r}")
    _check_call(real, name, value, takes_self=takes_self)


def fake(real: Any, /, **attributes: Any) -> Any:
    """Return an object that has only these attributes of a class or module. Others may be set."""

    class Fake:
        def __setattr__(self, name: str, value: Any) -> None:
            _check(real, name, value)
            super().__setattr__(name, value)

    made = Fake()
    for name, value in attributes.items():
        setattr(made, name, value)
    return made


def mock(real: Any, /, **attributes: Any) -> Any:
    """Like `fake`, but the other attributes of `real` are mocks."""
    for name, value in attributes.items():
        _check(real, name, value)
    return MagicMock(spec_set=sorted(names_of(real)), **attributes)


class StandIn:
    """The base of a class that replaces others: `class Quick(StandIn, real=TrainerProcess)`.

    Subclasses are checked too. `controls` names the public methods that are only for tests.
    """

    _reals: tuple[Any, ...] = ()
    _controls: tuple[str, ...] = ()

    def __init_subclass__(cls, *, real: Any = (), controls: tuple[str, ...] = ()) -> None:
        cls._reals += real if isinstance(real, tuple) else (real,)
        cls._controls += controls
        for name, value in vars(cls).items():
            if name.startswith("_") or name in cls._controls:
                continue
            if inspect.isfunction(value) or isinstance(value, property):
                owners = [each for each in cls._reals if name in names_of(each)]
                for owner in owners or cls._reals:
                    _check(owner, name, value, takes_self=True)
