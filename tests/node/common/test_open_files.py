"""A node raises its limit on open files as far as it needs and may."""

import resource

import pytest

from shoal.node.common.open_files import OPEN_FILES, raise_limit


@pytest.mark.parametrize(
    ("soft", "hard", "raised"),
    [(1024, 4096, 4096), (256, resource.RLIM_INFINITY, OPEN_FILES), (65536, 65536, 65536)],
)
def test_the_soft_limit_never_falls_or_exceeds_the_hard_one(monkeypatch, soft, hard, raised):
    limits = []
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (soft, hard))
    monkeypatch.setattr(resource, "setrlimit", lambda kind, new: limits.append(new))
    raise_limit()
    assert limits == [(raised, hard)]
