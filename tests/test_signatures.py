"""Notebooks, editors and command-line builders read the signatures of the public API."""

import inspect
import pkgutil
import re
import subprocess
import sys
import typing
from pathlib import Path

import pytest

import shoal

REFERENCE = Path(__file__).parents[1] / "docs" / "reference" / "python.md"
PUBLIC = [
    *(f"shoal.{name}" for name in shoal.__all__),
    *re.findall(r"^::: (\S+)", REFERENCE.read_text(), re.MULTILINE),
]


def is_ours(thing):
    return (thing.__module__ or "").startswith("shoal.")


def named_by(hint):
    """The classes in an annotation. This evaluates aliases, and so fails if one names nothing."""
    if isinstance(hint, typing.TypeAliasType):
        yield from named_by(hint.__value__)
    elif inspect.isclass(hint):
        yield hint
    for argument in hint if isinstance(hint, list) else typing.get_args(hint):
        yield from named_by(argument)


def is_function(thing):
    return inspect.isfunction(thing) or inspect.ismethod(thing)


def public_parts(cls):
    for name, member in inspect.getmembers(cls):
        if not name.startswith("_") or name in ("__init__", "__enter__", "__call__"):
            yield member.fget if isinstance(member, property) else member


@pytest.mark.parametrize("name", PUBLIC)
def test_signatures_work_for_a_public_name_and_for_all_that_it_returns(name):
    waiting, seen = [pkgutil.resolve_name(name)], []
    while waiting:
        thing = waiting.pop()
        if thing in seen or not is_ours(thing):
            continue
        seen.append(thing)
        if inspect.isclass(thing):
            typing.get_type_hints(thing)
            waiting += (part for part in public_parts(thing) if is_function(part))
            continue
        for function in (thing, *typing.get_overloads(thing)):
            inspect.signature(function)
            for parameter, hint in typing.get_type_hints(function).items():
                classes = list(named_by(hint))
                if parameter == "return":
                    waiting += classes
    assert seen


def test_reading_a_signature_imports_no_pytorch():
    code = (
        "import inspect, sys, shoal; print(inspect.signature(shoal.join_training)); "
        "assert 'torch' not in sys.modules"
    )
    printed = subprocess.check_output([sys.executable, "-c", code], text=True)
    assert re.search(r"module: '(\S+\.)?Module \| None' = None", printed)
