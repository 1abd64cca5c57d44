"""The benchmark of many members: its arithmetic, and one short run with real daemons."""

import json
import os
import signal
import subprocess
import sys
from datetime import UTC, datetime

import psutil
import pytest

from benchmarks.federated.processes import ROOT
from benchmarks.federated.results import Results
from benchmarks.members.__main__ import SCENARIOS, parse_phases
from benchmarks.members.history import History
from benchmarks.members.table import table


def history_of(*events):
    history = History()
    for time, node, event, fields in events:
        stamp = datetime.fromtimestamp(time, UTC).isoformat()
        history.add(node, json.dumps({"event": event, "timestamp": stamp, **fields}).encode())
    return history


def commit(time, node, height, root="aa"):
    return time, node, "checkpoint.committed", {"height": height, "root": root, "deltas": 2}


def test_a_checkpoint_counts_once_and_a_stall_at_either_end_is_a_gap():
    history = history_of(commit(12, "b", 1), commit(10, "a", 1), commit(40, "a", 2))
    for line in (b"ready: plain text", b"[1]", b"\xff"):
        history.add("a", line)
    assert [each.time for each in history.commits()] == [10, 40]
    assert history.longest_gap(35, 45) == 30
    assert history.longest_gap(35, 100) == 60
    assert history.first("checkpoint.committed", 2) == {"a": 40}


def test_one_member_with_another_root_is_noticed():
    agreed = [commit(10, "a", 1), commit(11, "b", 1), commit(20, "a", 2, "bb")]
    assert history_of(*agreed).has_equal_roots()
    assert not history_of(*agreed, commit(21, "c", 1, "cc")).has_equal_roots()
    assert not history_of(*agreed, (21, "c", "checkpoint.diverged", {})).has_equal_roots()


def test_deltas_are_counted_over_whole_intervals():
    rounds = [(time, "a", "round.published", {"bytes": 9}) for time in (5, 11, 12, 13, 25)]
    expired = (19, "a", "round.expired", {"rounds": [2]})
    history = history_of(commit(10, "a", 1), *rounds, expired, commit(20, "a", 2))
    assert history.deltas(0, 30) == {"published": 3, "committed": 2, "expired": 1}


def test_a_verdict_is_false_only_while_its_peer_runs():
    verdicts = [(time, node, "peer.dead", {"peer": "0c"}) for time, node in [(5, "a"), (14, "b")]]
    history = history_of((1, "c", "node.starting", {"id": "0c"}), *verdicts)
    history.ended["c"] = 10
    assert history.false_alarms("peer.dead", 0, 20) == 1
    assert history.detection_times(["c"]) == {"c": [4]}


def test_scenarios_expand_and_mistakes_are_refused():
    assert parse_phases(["starvation", "round=0.5"])[-2:] == [("starve", 5), ("round", 0.5)]
    assert all(parse_phases([name]) for name in SCENARIOS)
    for word in ("grow", "grow=many", "round=0", "start=1"):
        with pytest.raises(ValueError, match=word):
            parse_phases([word])


@pytest.mark.skipif(sys.platform != "linux", reason="the benchmark needs Linux")
@pytest.mark.slow
def test_a_real_mesh_is_measured_and_a_signal_ends_all_its_processes(tmp_path):
    results = Results(tmp_path / "results.jsonl")
    options = ["--round=1", "--period=1", f"--results={results.path}", f"--work={tmp_path}"]
    phases = ["grow=5", "measure=3", "churn=1", "hold"]
    command = [sys.executable, "-m", "benchmarks.members", "run", *phases, *options]
    with subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE, text=True) as benchmark:
        try:
            assert any(" validator " in line for line in benchmark.stderr)
            processes = psutil.Process(benchmark.pid).children(recursive=True)
        finally:
            os.kill(benchmark.pid, signal.SIGTERM)
            benchmark.communicate()
    assert len(processes) >= 5
    running = psutil.wait_procs(processes, timeout=5)[1]
    assert not [each for each in running if each.status() != psutil.STATUS_ZOMBIE]
    grown, measured, churned = results.find()
    assert (grown["joined"], churned["killed"], churned["joined"]) == (1, 1, 1)
    assert (measured["members"], measured["equal_roots"], measured["exited"]) == (5, True, {})
    assert measured["member"]["rss_mib"]["max"] > 10
    assert measured["validator"]["sent_per_s"]["median"] > 0
    assert "| 5 | 1 | validator |" in table(results)
