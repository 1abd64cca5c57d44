"""Two operators train on text with identifiers, and release the model."""

import json

import pytest

import shoal
from shoal.node.membership.identifier_choice import NeedsChoice
from tests.jobs.test_identifiers import MAIL, write_chats
from tests.support.consortium import Consortium, say
from tests.training.base_models import write_base

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

POLICY = ("--set", "policy.accept_jobs=training", "--set", "policy.allow_readable_updates=true")


def test_a_site_chooses_in_private_and_sees_the_test_before_it_signs(tmp_path):
    write_base(base := tmp_path / "base")
    with Consortium.of_operators(tmp_path, 2, *POLICY) as sites:
        (first, second), home = sites.jobs, sites.directories[1]
        first.add_dataset("chats", write_chats(tmp_path / "first.jsonl", "nobody"))
        second.add_dataset("chats", write_chats(tmp_path / "second.jsonl"))
        first.propose("chat", dataset="chats", model=base, epochs=1)
        sites.until(lambda: "needs a choice" in sites.facts(1, "chat").get("detail", ""))
        facts = second.show("chat")
        assert facts["decision"] == "undecided" and MAIL in facts["identifiers"]
        assert "identifier" not in json.dumps([*first.show("chat").values()]).replace(
            str(tmp_path), ""
        )
        with pytest.raises(NeedsChoice):
            second.accept("chat")
        assert "replace 24 identifiers" in second.accept("chat", identifiers="replace")["data"][-1]
        sites.reach("chat", "finished")
        assert "identifiers=replace" in (second.directory("chat") / "node.toml").read_text()

        # The first site has a result already, as if an earlier command had found it.
        (results := sites.directories[0] / "recitation").mkdir()
        end = first.site.job("chat").ends[first.site.id].body
        (results / f"{end.root}.json").write_text('{"recites": true, "text": "the model recites"}')
        propose = ("release", "propose", sites.directories[0], "bot", "--job", "chat")
        propose += ("--checkpoint", end.height)
        assert "--allow-recitation" in say(*propose, code=2)
        assert not shoal.Releases(sites.directories[0]).list()
        assert "the model recites" in say(*propose, "--allow-recitation")

        releases = shoal.Releases(home, progress=(notes := []).append)
        sites.until(releases.list)
        (step,) = releases.show("bot")["proposals"]
        assert step["recitation"]["identifiers"] == {"completed": 0, "tried": 1}
        assert releases.accept("bot")["version"] == 1
        assert len(notes) == 2 and "no sign that the model recites" in notes[1]
    for each in sites.directories[0].rglob("*"):
        assert not each.is_file() or MAIL.encode() not in each.read_bytes()
