"""What `shoal status` says must be what the node said."""

import io
import json

import pytest
from rich.console import Console, RenderableType

from shoal.cli.demo.view import Row, mesh_facts, progress_line, progress_view
from shoal.cli.runs_view import runs_table
from shoal.cli.status_view import checkpoints_table, peers_table, status_json, status_view
from shoal.node.common.terminal import duration, size
from shoal.node.telemetry.run_store import read_run
from shoal.node.telemetry.status_client import as_plain
from tests.node.example_jobs import example_job, without_model
from tests.node.example_runs import keep, whole_run
from tests.node.fake_node import example_checkpoint, example_reply, example_validation


def text_of(view: RenderableType) -> str:
    output = io.StringIO()
    Console(file=output, width=140, no_color=True).print(view)
    return output.getvalue()


def row_of(text: str, start: str) -> str:
    return next(line for line in text.splitlines() if line.strip().startswith(start))


def test_a_classifier_counts_examples_and_shows_the_metrics_of_the_mesh() -> None:
    reply = example_reply()
    reply.training.unit = "examples"
    reply.validation.MergeFrom(example_validation())
    reply.validation.by_member[1].name = "[/bold]"
    text = text_of(status_view(reply))
    assert "accuracy 0.75, loss 0.5 for checkpoint 2 on 400 validation examples from 2 of 4" in text
    assert row_of(text, "[/bold]").split() == ["[/bold]", "100", "0.6", "0.8"]
    assert "examples/s" in text and "tokens" not in text


def test_status_shows_every_part_of_the_reply() -> None:
    text = text_of(status_view(example_reply()))
    for part in (
        "node0",
        "validator",
        "round 17 of 32",
        "loss 2.513",
        "3 deltas pending",
        "view 1 active",
        "quorum 3",
        "tolerates 1",
        "connected",
        "connection refused",
        "bad-signature 2, stale 1",
        "1.2 MB",
        "3.5 ms (p99)",
        "350.0 MB",
    ):
        assert part in text


def test_what_an_operator_should_do_is_said_aloud() -> None:
    reply = example_reply()
    reply.warnings.append("make a backup")
    assert "make a backup" in text_of(status_view(reply))


def test_a_node_that_has_just_started_is_shown_without_inventing_anything() -> None:
    reply = type(example_reply())(node="fresh")
    text = text_of(status_view(reply))
    assert "no checkpoint has been committed yet" in text
    assert "no peers known" in text
    assert "rejected from peers: nothing" in text
    assert "loss -" in text


def test_who_is_out_and_by_whose_word_is_told_apart() -> None:
    reply = example_reply()
    assert "evicted" not in text_of(status_view(reply))
    for number, why in ((3, "evidence"), (4, "people"), (5, "harm")):
        reply.evicted.add(node_id=f"{number}{number}" * 32, why=why)
    reply.peers[1].strikes = 1
    text = text_of(status_view(reply))
    assert "evicted: 33333333, by proof of misbehaviour" in text
    assert "evicted: 44444444, by a vote of the validators" in text
    assert "evicted: 55555555, by the validators, who measured that it harmed" in text
    assert "22222222 raised this node's validation loss, strikes: 1" in text


def test_a_failed_training_shows_its_reason() -> None:
    reply = example_reply()
    reply.training.state = "failed: CUDA is not available"
    assert "CUDA is not available" in text_of(status_view(reply))


def test_a_node_cannot_command_the_terminal_of_who_asks_it() -> None:
    reply = example_reply(node="\x1b[2Jnode", role="\x1b]0;title\x07")
    reply.training.state = reply.training.device = "\x1b[31m"
    reply.rejected["\x1b[1m"] = reply.sent_bytes["\x1b[1m"] = 1
    for peer in reply.peers:
        peer.node_id = peer.address = peer.state = peer.last_error = "\x1b[5m"
        peer.strikes = 1
    reply.evicted.add(node_id="\x1b[5m", why="\x1b[5m")
    reply.checkpoints[0].root = "\x1b[5m"
    assert "\x1b" not in text_of(status_view(reply))
    assert "\x1b" not in text_of(progress_view([Row("node0", reply)], rounds=1, elapsed_s=1))


def test_looking_at_the_bytes_does_not_change_the_reply() -> None:
    reply = example_reply()
    before = reply.SerializeToString(deterministic=True)
    text_of(status_view(reply))
    assert reply.SerializeToString(deterministic=True) == before


def test_a_checkpoint_that_was_not_rebuilt_here_says_so() -> None:
    rows = [example_checkpoint(1), example_checkpoint(2, materialised=False)]
    text = text_of(checkpoints_table(rows, total=9))
    assert "the last 2 of 9" in text
    assert "equal" in row_of(text, "1 ")
    assert "not yet" in row_of(text, "2 ")


def test_connected_peers_come_first() -> None:
    text = text_of(peers_table(list(reversed(example_reply().peers))))
    assert text.index("127.0.0.1:7401") < text.index("127.0.0.1:7402")
    assert "1 of 2 connected" in text


def test_json_has_every_field_with_numbers_as_numbers() -> None:
    reply = example_reply()
    reply.training.loss = float("nan")
    plain = json.loads(json.dumps(as_plain(reply), allow_nan=False))
    assert set(plain) == {field.name for field in reply.DESCRIPTOR.fields}
    assert plain["training"]["round"] == 17
    assert plain["training"]["loss"] is None
    assert plain["checkpoints"][1]["height"] == 2
    assert plain["rejected"] == {"bad-signature": 2, "stale": 1}
    assert plain["warnings"] == []


@pytest.mark.parametrize(
    ("count", "expected"),
    [(0, "0 B"), (999, "999 B"), (1000, "1.0 kB"), (2_500_000, "2.5 MB"), (3e12, "3.0 TB")],
)
def test_sizes_are_in_the_unit_that_a_person_would_choose(count: float, expected: str) -> None:
    assert size(count) == expected


@pytest.mark.parametrize(
    ("seconds", "expected"), [(12.9, "12 s"), (185, "3 min 05 s"), (3720, "1 h 02 min")]
)
def test_durations_read_like_speech(seconds: float, expected: str) -> None:
    assert duration(seconds) == expected


def test_the_demo_shows_a_row_for_each_node_whatever_its_state() -> None:
    finished = example_reply(node="node1")
    finished.training.state = "finished"
    rows = [
        Row(name="node0", reply=example_reply()),
        Row(name="node1", reply=finished),
        Row(name="node2", reply=None),
        Row(name="node3", reply=example_reply(), death="signal 9"),
    ]
    text = text_of(progress_view(rows, rounds=32, elapsed_s=61))
    assert "17/32" in row_of(text, "node0")
    assert "finished" in row_of(text, "node1")
    assert "starting" in row_of(text, "node2")
    assert "died: signal 9" in row_of(text, "node3")
    assert "all 2 roots equal" in text


def test_the_demo_says_when_two_nodes_do_not_hold_the_same_model() -> None:
    other = example_reply()
    other.checkpoints[1].root = "f" * 64
    rows = [Row(name="node0", reply=example_reply()), Row(name="node1", reply=other)]
    assert "ROOTS DIFFER at checkpoint 2" in mesh_facts(rows, elapsed_s=1)


def test_without_a_terminal_the_demo_is_one_line() -> None:
    rows = [Row(name="node0", reply=example_reply()), Row(name="node1", reply=None)]
    line = progress_line(rows, rounds=32, elapsed_s=35)
    assert line == (
        "  35 s  rounds 17 - of 32  loss 2.513  checkpoint 2 (3 signatures)  sent 1.2 MB"
    )
    assert "starting 1 nodes" in progress_line([rows[1]], rounds=32, elapsed_s=1)


def test_names_and_dates_stay_whole_on_a_screen_of_100_columns(tmp_path) -> None:
    keep(tmp_path / "node0", whole_run("000002", rounds=400))
    run = read_run(tmp_path / "node0" / "runs" / "000002.jsonl")
    reply = example_reply()
    reply.peers[0].address = "192.168.100.100:7401"
    reply.peers[0].sent_bytes = reply.peers[0].received_bytes = 987_654_321
    output = io.StringIO()
    console = Console(file=output, width=100, no_color=True)
    console.print(runs_table([run]), peers_table(reply.peers))
    text = output.getvalue()
    assert "…" not in text and max(map(len, text.splitlines())) <= 100
    for part in ("2026-11-30 ", "192.168.100.100:7401", "connected", "stopped", "987.7 MB", "█"):
        assert part in text, text


def test_what_the_model_has_learned_to_answer_is_seen() -> None:
    reply = example_reply()
    assert "sample questions" not in text_of(status_view(reply))
    said = {"question": "Where is\x1b[2J it?", "before": "I am an AI.", "now": "In the yard."}
    reply.examples.add(**said, wanted="It is in the yard.")
    text = text_of(status_view(reply))
    assert all(part in text for part in ("I am an AI.", "In the yard.", "It is in the yard."))
    assert "\x1b" not in text


def test_the_best_checkpoint_and_an_untrained_one_are_marked() -> None:
    rows = [example_checkpoint(1, tokens=0), example_checkpoint(2), example_checkpoint(3)]
    text = text_of(checkpoints_table(rows, total=3, best=2))
    assert "untrained" in row_of(text, "1 ") and "untrained" not in row_of(text, "2 ")
    assert "best" in row_of(text, "2 ") and "best" not in row_of(text, "3 ")


def test_a_mesh_without_a_model_shows_its_jobs_instead() -> None:
    asked = example_job("new", state="proposed", decision="undecided", detail="waiting for [b]")
    jobs = [asked, *(example_job(f"j{n}", {"loss": 0.5, "accuracy": 0.75}) for n in range(7))]
    text = text_of(status_view(without_model(), jobs))
    for absent in ("training", "parameters", "checkpoints", "deltas"):
        assert absent not in text
    assert "jobs (6 of 8)" in text and "waiting for your decision: new" in text
    assert "waiting for [b]" in row_of(text, "new")
    assert "accuracy 0.75, loss 0.5" in row_of(text, "j6")
    assert len(status_json(without_model(), jobs)["jobs"]) == 6
    assert "jobs" not in text_of(status_view(example_reply()))


def test_the_addresses_within_a_job_are_not_shown() -> None:
    reply = example_reply()
    reply.address = reply.peers[0].address = "abc234.job.invalid:1"
    reply.peers[0].last_error = f"no answer from {reply.address}"
    text = text_of(status_view(reply))
    assert "invalid" not in text and "via the mesh" in text and "no answer from its node" in text
