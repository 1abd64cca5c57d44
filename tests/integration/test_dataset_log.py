"""Real nodes remember what they have disclosed."""

import pytest

import shoal
from tests.support.consortium import Consortium, say

pytestmark = pytest.mark.slow


@pytest.mark.timeout(600)
def test_a_disclosure_is_remembered_until_the_operator_forgets_it(tmp_path):
    with Consortium.create(tmp_path, 2, "--set", "policy.accept_jobs=analysis") as sites:
        proposer, other = sites.jobs
        proposer.stats(dataset="table", job="first", columns=["a"])
        sites.reach("first", "finished")
        other.remove("first")
        sites.kill(1)
        # The table moves, gets another name, and loses one person.
        lines = (tmp_path / "site1.csv").read_text().splitlines(keepends=True)
        (tmp_path / "moved.csv").write_text("".join(lines[:-1]))
        other.add_dataset("again", tmp_path / "moved.csv")
        proposer.add_dataset("again", tmp_path / "site0.csv")
        sites.start(1)
        with pytest.raises(shoal.UserError, match="fewer than 5 people from those of job first"):
            proposer.stats(dataset="again", job="second", columns=["a"])
        sites.until(lambda: all(each["outcome"] for each in other.dataset_log()))
        directory = sites.directories[1]
        assert "job first on dataset table, in a" in say("job", "show", directory, "second")
        assert "sums of a" in say("dataset", "log", directory, "table")
        assert other.forget_disclosure("first")["forgotten"]
        assert proposer.stats(dataset="again", job="third", columns=["a"]).rows_used == 399
