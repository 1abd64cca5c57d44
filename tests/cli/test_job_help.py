"""The help of the commands for jobs."""

import pytest

from shoal.cli.main import main

OWN = ("dataset", "job", "release", "stats", "fit", "survival", "dashboard")


@pytest.fixture(autouse=True)
def _narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")


@pytest.mark.parametrize("group", ["", "job", "dataset", "release"])
def test_no_summary_is_cut_off(group: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*group.split(), "--help"]) == 0
    rows = [each for each in capsys.readouterr().out.splitlines() if each.startswith("  ")]
    own = [each for each in rows if group or each.split()[0] in OWN]
    assert own and not [each for each in own if each.endswith("...")]


@pytest.mark.parametrize("command", ["job propose", "job evaluate", "stats", "fit", "survival"])
def test_many_options_have_headings(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*command.split(), "--help"]) == 0
    sections = capsys.readouterr().out.partition("\nArguments:")[2].split("\n\n")[1:]
    counts = {each.partition(":")[0]: each.count("\n  -") for each in sections}
    assert counts["Data and sites"] == 4 and counts["Other options"] <= 3
    assert max(counts.values()) <= 10
