"""Each kind of file, damaged: a start goes well or names a way back, and the doctor agrees."""

from pathlib import Path

import pytest

from tests.support.damage import outcomes, require_recovery

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_a_damaged_file_is_repaired_or_named_with_a_way_back(tmp_path: Path) -> None:
    ways = set()
    for name, damage, outcome in outcomes(tmp_path, every=False):
        case = f"{name}, {damage}: {outcome}"
        if outcome.refusal:
            assert outcome.refusal in outcome.problems, case
            assert str(tmp_path / "copy") in outcome.refusal, case
        else:
            assert not outcome.problems, case
            is_told = any("start the node" in each for each in outcome.warnings)
            assert is_told == bool(outcome.repairs), case
        way = (name, outcome.refusal.partition("; ")[2])
        if way not in ways:
            require_recovery(outcome, tmp_path)
        ways.add(way)
    assert len(ways) > 20, "all kinds of files were there"
