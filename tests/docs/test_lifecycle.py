"""The guide to a model's life, typed for its four sites, with a tiny model and generated data."""

import re
import shlex
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

import httpx
import pytest

import shoal
from shoal.jobs.core.asking import members_of
from shoal.jobs.releases.facts import not_compared
from shoal.jobs.releases.view import step_lines
from shoal.node.settings.node_settings import load_settings
from tests.docs.blocks import read_blocks
from tests.docs.reader import Reader
from tests.support.processes import status, wait_until
from tests.training.tasks.tiny import PHRASES, pretrained

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

PAGE = "docs/lifecycle.md"
SITES = [f"sites/node{index}" for index in range(4)]


class Operators(Reader):
    """The operators of all sites. Each types a command once the news has reached the site."""

    def __init__(self, home: Path) -> None:
        super().__init__(home, {})
        model = str(pretrained(home / "encoder", "bert"))
        self.place.replaced["hub:sentence-transformers/all-MiniLM-L6-v2"] = model
        self.place.replaced["--epochs 2"] = "--epochs 1 --set mesh.local_steps=8"
        # The sites' own settings would end the jobs early.
        self.place.settings = {}
        for site in range(4):
            # Only node2 has the label "blue".
            own = [each for each in PHRASES if each[1] != "blue" or site == 2]
            rows = (f"{' '.join(it)} {site}{n},{it[1]}" for it, n in product(own, range(3)))
            (home / f"site{site}.csv").write_text("\n".join(["text,label", *rows]))

    def jobs(self, index: int) -> shoal.Jobs:
        return shoal.Jobs(self.home / SITES[index], notify=lambda note: None)

    def _wait_for_what_it_names(self, line: str) -> None:
        match shlex.split(line)[1:]:
            case ["job", "labels", *_]:
                wait_until(lambda: all(map(self._is_linked, SITES)), [])
                wait_until(lambda: all(members_of(self.jobs(0).site).values()), [])
            case ["release", "accept", site, _]:
                wait_until(lambda: self._newest(site) == max(map(self._newest, SITES)), [])
            case ["release", "show", site, _] | ["invite", site, *_]:
                wait_until(lambda: self._release(site)["followers_get"] == 1, [])
            case ["release", "rollback", site, *_]:
                wait_until(lambda: self._release(site)["version"] == self.followed() == 2, [])
            case ["verify", site, "--release", _]:
                wait_until(lambda: self._release(site)["version"] == self.followed() == 1, [])
            case ["job", "wait", site, name, *_]:
                jobs = self.jobs(SITES.index(site))
                wait_until(lambda: name in [each["name"] for each in jobs.list()], [])
                if name == "second":
                    # Node2 accepts by its policy, which the command does not wait for.
                    jobs.wait(name)
                    wait_until(lambda: len(jobs.list()) == 6, [])
                    jobs.wait("second-comparison")

    def _release(self, site: str) -> dict[str, Any]:
        found = shoal.Releases(self.home / site).list()
        return found[0] if found else {"history": [], "proposals": []}

    def _newest(self, site: str) -> int:
        release = self._release(site)
        return max((it["number"] for it in release["history"] + release["proposals"]), default=0)

    def followed(self) -> int:
        """The version with which the follower classifies a text."""
        (url,) = re.findall(r"http://\S+/predict", self._terminals[-1].shows())
        reply = httpx.post(url, json={"inputs": "my red tent"}, timeout=60, trust_env=False)
        assert {each["label"] for each in reply.json()[0]} == {"blue", "green", "red"}
        return int(reply.headers["shoal-version"])

    def _is_linked(self, directory: str) -> bool:
        reply = status(load_settings(self.home / directory).node.inspect_listen)
        return reply is not None and [each.state for each in reply.peers] == ["connected"] * 3


@pytest.fixture
def operators(tmp_path: Path) -> Iterator[Operators]:
    sites = Operators(tmp_path)
    yield sites
    sites.close()


def test_a_consortium_takes_a_model_through_its_life(operators: Operators) -> None:
    for block in read_blocks(PAGE):
        operators.follow(block)

    first, outside = operators.jobs(0), operators.jobs(3)
    assert first.show("names")["outcome"]["evaluation"]["labels"] == ["blue", "green", "red"]
    alone = first.wait("first")["outcome"]["alone"]
    assert alone["own"]["models"] == ["alone", "first", "own"]
    assert (alone["evaluation"]["pooled"], alone["evaluation"]["by_site"]) == (None, {})
    assert [path.name for path in first.directory("first-alone").glob("sums/[1-9]*")] == []

    external = first.show("external")
    assert [each["takes_part"] for each in external["sites"]] == [True] * 4
    assert external["outcome"]["evaluation"]["pooled_sites"] == ["node3"]
    assert external["outcome"]["evaluation"]["pooled"]["records"] == 108
    received = {path.name for path in outside.directory("external").rglob("*")}
    assert "certificate.bin" in received and "deltas.bin" not in received

    second = first.show("second")
    by_site = second["outcome"]["comparison"]["evaluation"]["by_site"]
    assert [*by_site] == ["node0", "node1", "node2", "node3"]
    # Every site has now trained one of the two models, so only its validation rows are left.
    assert by_site["node0"]["records"] == alone["own"]["scores"]["records"]
    assert all(5 <= each["records"] <= 30 for each in by_site.values())
    history = shoal.Releases(operators.home / SITES[0]).show("triage")["history"]
    assert [each["not_compared"] for each in history] == [[], [], []]
    assert "job external on tickets at node3; 108 records" in " ".join(step_lines(history[0]))
    jobs, compared = first.site.jobs_by_id(), history[1]["evaluations"]
    (unseen,) = not_compared(jobs, history[1]["job_id"], [])
    assert unseen.endswith("job second-comparison has no result here")
    del compared[0]["result"]["by_site"]["node2"]
    (unseen,) = not_compared(jobs, history[1]["job_id"], compared)
    assert unseen.endswith("has no scores of node2")
    (kept,) = (operators.home / SITES[0]).glob("models/triage/v2-*/model_card/README.md")
    assert "of job first" in kept.read_text()
    card = (first.directory("second") / "model_card/README.md").read_text()
    assert "of job first" in card and "of job first" in " ".join(second["description"])
