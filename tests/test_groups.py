"""Tests that share something costly run in one process: where a release of pytest stops that, it
says nothing, and the suite takes a third longer and its processes get in each other's way."""

import pytest

PARTS = 12
ran_here = []


@pytest.mark.xdist_group("groups")
@pytest.mark.parametrize("part", range(PARTS))
def test_a_group_of_tests_is_one(request, part):
    ran_here.append(part)
    if hasattr(request.config, "workerinput"):
        parts = [
            each.callspec.params["part"]
            for each in request.session.items
            if each.originalname == request.node.originalname
        ]
        assert ran_here == parts[: len(ran_here)]
