"""The proposer of a secure job cannot make its rounds leave out a slower site."""

import pytest

from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.node.member.closing import deadline_s


@pytest.mark.parametrize(
    ("asked", "are_offline", "is_guarded", "expected"),
    [(1, False, True, 80), (1, True, True, 1), (1, False, False, 1), (500, False, True, 500)],
)
def test_an_online_site_gets_the_automatic_deadline(asked, are_offline, is_guarded, expected):
    mesh = MeshParameters(round_deadline_s=asked)
    assert deadline_s(mesh, round_s=20, are_offline=are_offline, is_guarded=is_guarded) == expected
