"""`make test` runs each feature of the README, and the tests of one file share one worker."""

import re
from pathlib import Path

import pytest

from tests.support import tiers

ROOT = Path(__file__).parents[1]
PARTS = 12
ran_here = []


def test_each_feature_of_the_readme_has_a_test_that_is_never_left_out():
    readme = (ROOT / "README.md").read_text()
    named = re.findall(r"^- \*\*\[?([\w -]+)", readme, re.MULTILINE)
    sections = re.findall(r"^## (.+)", readme.partition("## How it works")[0], re.MULTILINE)
    sources = "".join(each.read_text() for each in (ROOT / "tests").rglob("test_*.py"))
    marks = re.findall(r"pytest\.mark\.feature\(([^)]+)\)", sources)
    assert {*re.findall(r'"(.+?)"', "".join(marks))} == {*named, *sections, "make demo"}


def test_the_parts_of_the_slow_tests_leave_no_file_out():
    for path in (ROOT / "tests").rglob("test_*.py"):
        file = path.relative_to(ROOT).as_posix()
        # CI passes a large number.
        parts = sum(tiers.is_in_part(file, 10**9 + each) for each in range(tiers.PARTS))
        assert parts == (tiers.PARTS if file.startswith(tiers.IN_EVERY_PART) else 1)
    assert all((ROOT / each).exists() for each in tiers.IN_EVERY_PART)


@pytest.mark.parametrize("part", range(PARTS))
def test_the_tests_of_a_file_run_in_one_process(request, part):
    # Otherwise each worker would create the meshes that they share, and nothing would say so.
    ran_here.append(part)
    if hasattr(request.config, "workerinput"):
        parts = [
            each.callspec.params["part"]
            for each in request.session.items
            if each.originalname == request.node.originalname
        ]
        assert ran_here == parts[: len(ran_here)]
