"""The kind that ARCHITECTURE.md adds goes through its whole life, on the nodes of two operators."""

import re
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest

import shoal
from shoal.dashboard.job_page import job_page
from shoal.jobs import registry
from shoal.jobs.core import consent
from shoal.jobs.core.kind import kind_named
from shoal.jobs.core.safeguards import Unacceptable
from tests.jobs.made_up import lone_site, proposal
from tests.support.consortium import Consortium, say

ROOT = Path(__file__).parents[2]
SECTION = (ROOT / "ARCHITECTURE.md").read_text().partition("### Add a kind of job")[2]
KIND, LINE = re.findall(r"```python\n(.*?)```", SECTION, re.DOTALL)[:2]
# Every Python process with this on its path sees the folder, and the registry with the line.
STARTUP = """
import shoal.jobs.kinds
from shoal.jobs.registry import KINDS, Entry

shoal.jobs.kinds.__path__ = [*shoal.jobs.kinds.__path__, {kinds!r}]
KINDS.update({{{line}}})
"""
# Not the forks of `tests/support`, which have started before this test.
PROGRAM = (sys.executable, "-m", "shoal.node")


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (folder := tmp_path / "kinds/count").mkdir(parents=True)
    (folder / "kind.py").write_text(KIND)
    (startup := tmp_path / "startup").mkdir()
    code = STARTUP.format(kinds=str(folder.parent), line=LINE)
    (startup / "sitecustomize.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", str(startup), prepend=":")
    kinds = import_module("shoal.jobs.kinds")
    monkeypatch.setattr(kinds, "__path__", [*kinds.__path__, str(folder.parent)])
    name, kind_class = re.findall(r'"(.*?)"', LINE)
    monkeypatch.setitem(registry.KINDS, name, registry.Entry(kind_class))
    yield
    kind_named.cache_clear()


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("installed")
def test_a_new_kind_is_proposed_shown_accepted_run_listed_and_read(tmp_path: Path) -> None:
    def command(*words: object, code: int = 0) -> str:
        return say("job", *words, code=code, program=PROGRAM)

    with Consortium.of_operators(tmp_path, 2, program=PROGRAM) as sites:
        for number, jobs in enumerate(sites.jobs):
            (notes := tmp_path / f"notes{number}.txt").write_text(
                "a cough\n" + "fever\n" * (number + 2)
            )
            jobs.add_dataset("notes", notes)
        north, south = sites.directories
        readable = ("--set", "policy.allow_readable_updates=true")
        propose = ("propose", north, "fevers", "--dataset", "notes", "--kind", "count", *readable)
        assert "needs a word" in command(*propose, code=2)
        masked = command(*propose, "--option", "word=fever", "--secure-aggregation", code=2)
        assert "does not fit this kind" in masked
        assert "contain 'fever'" in command(*propose, "--option", "word=fever")

        sites.reach("fevers", "proposed")
        shown = command("show", south, "fevers")
        assert "this site's exact count" in shown and "allow_exact_results" in shown
        sends = ["this site's exact count", "nothing is masked, and no noise is added"]
        page = job_page(sites.facts(1, "fevers"), "examples")
        assert ("sends", sends) in page["parts"]["brief"] and page["risk"]
        assert "Nothing was sent" in command("accept", south, "fevers", code=2)
        command("accept", south, "fevers", *readable, "--set", "policy.allow_exact_results=true")

        assert "5 lines contain the word." in command("wait", south, "fevers")
        assert sites.jobs[0].result("fevers")["total"] == 5
        assert re.search(r"fevers +count +notes .* finished", command("list", north))
        assert [each["released"] for each in sites.jobs[1].dataset_log()] == [["the exact count"]]

        # A policy accepts it too, after a check in a process of its own.
        sites.kill(1)
        policy = ("accept_jobs=count", "allow_exact_results=true", "allow_readable_updates=true")
        sites.settings[1] = [f"policy.{each}" for each in policy]
        sites.start(1)
        jobs = shoal.Jobs(north, notify=print, allow_readable_updates=True)
        jobs.propose("coughs", dataset="notes", kind="count", word="cough")
        jobs.wait("coughs", timeout=240)
        assert jobs.result("coughs")["total"] == 2
        assert jobs.remove("coughs")["outcome"] == {}


@pytest.mark.usefixtures("installed")
@pytest.mark.parametrize("claim", [{"is_secure": True}, {"epsilon": 1.0}])
def test_a_proposer_cannot_claim_a_protection_for_a_kind_that_has_none(
    tmp_path: Path, claim: dict
) -> None:
    jobs = lone_site(tmp_path / "mesh")
    jobs.add_dataset("table", tmp_path / "kinds/count/kind.py")
    with jobs.site.store(writes=True) as store:
        store.add(proposal(kind="count", draft=None, request={"word": "a"}, **claim))
    with pytest.raises(Unacceptable, match="claims a protection"):
        consent.review(jobs.site, jobs.site.job("trial"))
