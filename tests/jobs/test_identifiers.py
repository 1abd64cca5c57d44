"""No site trains on identifiers with other operators unless it has chosen to."""

import io
import json

import pytest

import shoal
from shoal.cli.consent import with_consent
from shoal.cli.main import main
from shoal.jobs.core import consent
from shoal.jobs.core.identifiers import NOT_REPLACED, source_to_train
from shoal.jobs.core.kind import kind_of
from shoal.node.membership.identifier_choice import NeedsChoice, choice_of
from tests.jobs.made_up import IDS, WEIGHTS, ask, lone_site
from tests.training.base_models import write_base

MAIL = "desk.7@example.com"


def write_chats(path, answer=MAIL):
    rows = ({"prompt": f"{n}?", "completion": f"{n} {answer}"} for n in range(24))
    path.write_text("\n".join(map(json.dumps, rows)))
    return path


@pytest.fixture
def jobs(tmp_path):
    found = lone_site(tmp_path / "mesh")
    found.add_dataset("table", write_chats(tmp_path / "chats.jsonl"))
    write_base(tmp_path / "base")
    return found


def propose(jobs, others=1, **options):
    base = jobs.site.directory.parent.parent / "base"
    ask(jobs, IDS[:others]).propose("new", dataset="table", model=base, epochs=1, **options)
    return consent.renewed(jobs.site, jobs.site.job("new")).settings["train.data"]


def test_a_proposer_is_asked_before_anything_is_sent(jobs, monkeypatch, capsys):
    with pytest.raises(NeedsChoice, match=f"24 EMAIL .{MAIL}.*--identifiers replace"):
        propose(jobs)
    assert not jobs.list()
    monkeypatch.setattr("sys.stdin", terminal := io.StringIO("r\n"))
    terminal.isatty = lambda: True
    assert choice_of(with_consent(lambda agrees: propose(jobs))) == "replace"
    assert MAIL in capsys.readouterr().err
    assert choice_of(jobs.site.dataset("table").source) == "replace"


def test_one_operator_is_not_asked(jobs):
    assert choice_of(propose(jobs, others=0)) == ""


def test_identifiers_that_appear_after_the_check_are_replaced(jobs, tmp_path):
    write_chats(tmp_path / "chats.jsonl", "nobody")
    assert choice_of(propose(jobs)) == "replace"
    dataset, checked = jobs.site.dataset("table"), jobs.site.data_check(jobs.site.job("new"))
    assert choice_of(dataset.source) == ""
    # A job that an earlier version has accepted goes on as it was.
    assert source_to_train(checked._replace(guards_identifiers=False), dataset) == dataset.source


@pytest.mark.parametrize(("choice", "for_other_files"), [("replace", "replace"), ("keep", "")])
def test_a_choice_stays_with_the_data(jobs, tmp_path, choice, for_other_files):
    (patterns := tmp_path / "own.toml").write_text("MRN = 'M[0-9]+'")
    words = ["dataset", "add", jobs.site.directory, "table", tmp_path / "chats.jsonl"]
    assert main([*map(str, [*words, "--identifiers", choice, "--patterns", patterns])]) == 0
    for file, expected in (("chats.jsonl", choice), ("later.jsonl", for_other_files)):
        jobs.add_dataset("table", write_chats(tmp_path / file))
        source = jobs.site.dataset("table").source
        assert choice_of(source) == expected and f"patterns={patterns}" in source


@pytest.mark.parametrize("options", [{"identifiers": "drop"}, {"patterns": "missing.toml"}])
def test_a_wrong_option_is_refused(jobs, tmp_path, options):
    with pytest.raises(shoal.UserError, match=r"drop|missing\.toml"):
        jobs.add_dataset("table", tmp_path / "chats.jsonl", **options)


def test_a_program_is_not_trusted_to_replace(jobs, tmp_path):
    jobs.add_dataset("table", tmp_path / "chats.jsonl", identifiers="replace")
    ask(jobs, IDS[:1]).propose_program("new", WEIGHTS, dataset="table")
    job = jobs.site.job("new")
    assert kind_of(job).safeguards.needs_operator(jobs.site, job) == NOT_REPLACED
    assert NOT_REPLACED in jobs.site.data_check(job).summary
