"""The guide "Run a consortium", typed for its three sites, with a tiny model and generated data."""

import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

import shoal
from shoal.jobs.core import asking, job, processes, records, scheduling, store
from shoal.jobs.models.draft import TOKENIZER, read_draft
from shoal.node.common.errors import UserError
from shoal.node.settings.node_settings import load_settings
from tests.docs.blocks import ROOT, read_blocks
from tests.docs.reader import Reader, Terminal
from tests.support.processes import status, wait_until
from tests.training.tasks.tiny import PHRASES, pretrained

pytestmark = pytest.mark.timeout(600)

PAGE = "docs/consortium.md"
SITES = ("north/node0", "south", "west")


class Operators(Reader):
    """The operators of all sites. Each types a command once the news has reached the site."""

    def __init__(self, home: Path) -> None:
        super().__init__(home, {})
        self.place.replaced |= {
            "north.example.org": "127.0.0.1",
            "hub:sentence-transformers/all-MiniLM-L6-v2": str(pretrained(home / "encoder", "bert")),
        }
        # The sites' own settings would end the jobs early.
        self.place.settings = {}
        for number, name in enumerate(("north", "south", "west", "test")):
            rows = (f"{' '.join(each)} {number},{each[1]}" for each in PHRASES)
            (home / f"{name}.csv").write_text("\n".join(["text,label", *rows]))
            (home / f"site{number}.csv").symlink_to(f"{name}.csv")

    def _wait_for_what_it_names(self, line: str) -> None:
        match shlex.split(line)[1:]:
            case ["job", "list", site]:
                wait_until(partial(self._has_arrived, site, "first"), [])
            case ["job", "accept" | "decline", site, name, *_]:
                wait_until(partial(self._has_arrived, site, name), [])
            case ["promote", site]:
                wait_until(partial(self._has_both_peers, site), [])
            case ["status", "north/node0"]:
                wait_until(lambda: all(self._role(each) == "validator" for each in SITES), [])

    def _has_arrived(self, directory: str, name: str) -> bool:
        site = shoal.Jobs(self.home / directory).site
        with suppress(UserError):
            place = site.place(found := site.job(name))
            files = read_draft(found, place).tokenizer_hashes
            return all((place / TOKENIZER / each).exists() for each in files)
        return False

    def _has_both_peers(self, directory: str) -> bool:
        reply = status(load_settings(self.home / directory).node.inspect_listen)
        return reply is not None and [each.state for each in reply.peers] == ["connected"] * 2

    def _role(self, directory: str) -> str:
        is_node = (self.home / directory / "node.toml").exists()
        reply = is_node and status(load_settings(self.home / directory).node.inspect_listen)
        return reply.role if reply else ""

    def _node_joined(self, line: str, terminal: Terminal) -> None:
        terminal.until(lambda: self._role(re.findall(r"--dir (\S+)", line)[0]) == "member")


@pytest.fixture
def operators(tmp_path: Path) -> Iterator[Operators]:
    sites = Operators(tmp_path)
    yield sites
    sites.close()


@pytest.mark.slow
def test_three_sites_get_from_nothing_to_their_second_experiment(operators: Operators) -> None:
    for block in read_blocks(PAGE):
        operators.follow(block)

    # West has joined last, so it knows south's inviter only from the ledger.
    inviters = shoal.Jobs(operators.home / "west").show("first")["inviters"].values()
    assert sorted(each[:5] for each in inviters) == ["", "north", "north"]
    listed = operators.typed["shoal status south"]
    assert re.search(r"first +tickets +accepted +finished +accuracy", listed), listed
    assert re.search(r"second +tickets +accepted +finished +accuracy", listed), listed
    assert "parameters" not in listed and "checkpoints" not in listed
    declined = {path.name for path in (operators.home / "west/jobs/second").rglob("*")}
    assert not declined & {"anchor.bin", "checkpoints"}
    assert not (operators.home / "south/jobs/second/checkpoints").exists()


def test_the_guide_states_the_limits_of_the_code() -> None:
    text = (ROOT / PAGE).read_text(encoding="utf-8")
    limits = re.findall(r"\| ([\d,]*\d)", text.partition("## Limits")[2])
    longest = max(n for n in range(100) if re.fullmatch(records.NAME_PATTERN, "a" * n))
    assert [int(each.replace(",", "")) for each in limits] == [
        records.SITES_MAX,
        store.OPEN_MAX,
        store.PROPOSALS_MAX,
        job.REPEATS_MAX,
        longest,
        records.REASON_MAX,
    ]
    assert f"{asking.WAIT_S:g} seconds after" in text
    assert f"at most {scheduling.SMALL_PARAMETERS:,} parameters" in text
    assert f"{scheduling.FAULT_S:g} seconds for a faulty site, or {scheduling.SLOW_S:g} " in text
    assert scheduling.UNKNOWN_S == 3600 and processes.ERRORS_MAX == 3
    assert scheduling.SLOTS == {"large": 1, "small": 4, "analysis": 1}
