"""What a person reads of a run that ends."""

import pytest

from shoal.node.daemon.disclosed_status import disclosed_status
from shoal.node.settings.disclosures import Disclosed
from shoal.node.telemetry.learning_state import about, best_state, learning_state, metrics_state
from shoal.node.telemetry.loss_trend import RecentLosses
from shoal.node.telemetry.mesh_state import mesh_state
from shoal.node.telemetry.status_client import StatusReply
from shoal.training.privacy.settings import Privacy
from tests.node.fake_node import example_checkpoint, example_reply


def in_a_run(**of_run):
    reply = example_reply()
    reply.run.length, reply.run.tokens, reply.run.rounds = 1000, 400, 24
    reply.consensus.commit_seconds, reply.consensus.quorum = 5.0, 1
    for name, value in of_run.items():
        setattr(reply.run, name, value)
    return reply


def test_a_run_without_an_end_says_nothing_of_one() -> None:
    assert learning_state(example_reply()) == ""
    assert "done" not in mesh_state(example_reply()).sentence


def test_it_says_how_far_it_is_and_how_long_it_still_takes() -> None:
    reply = in_a_run(checkpoint_seconds=118.0, seconds_left=541.0)
    told = "round 18 of about 24, next checkpoint in about 2 minutes, done in about 9 minutes"
    assert learning_state(reply) == told
    assert told in mesh_state(reply).sentence
    assert learning_state(in_a_run()) == "round 18 of about 24", "nothing is invented"
    reply = in_a_run()
    reply.training.strategy, reply.training.mesh_rounds, reply.mesh_parameters.rounds = (
        "fedavg",
        1,
        3,
    )
    assert learning_state(reply) == "round 2 of 3"
    reply.mesh_parameters.rounds, reply.run.tokens, reply.run.length = 0, 30, 40
    assert learning_state(reply) == "round 2 (75% done)"


def test_the_end_is_no_fault_even_when_everybody_has_gone_home() -> None:
    reply = in_a_run(done=True)
    reply.gossip.pending_deltas = 0
    reply.consensus.commit_seconds = 1e5
    del reply.peers[:]
    reply.best_height = 2
    told = "training finished; checkpoint 2 is the best so far"
    assert mesh_state(reply) == (True, told, "good")


def test_a_newer_checkpoint_that_is_worse_is_called_so() -> None:
    reply = in_a_run()
    reply.checkpoints.append(example_checkpoint(3, held_out_loss=4.77))
    reply.best_height = 2
    assert best_state(reply).startswith("checkpoint 2 is the best so far; the model is overfitting")
    assert best_state(reply).endswith("rose from 2.600 to 4.770 at checkpoint 3")
    reply.run.stage_start = next(each.tokens for each in reply.checkpoints if each.height == 2)
    assert best_state(reply) == "checkpoint 2 is the best so far"
    reply.run.done = True
    assert "overfitting" in best_state(reply)
    reply.checkpoints.append(example_checkpoint(4, held_out_loss=2.5))
    assert best_state(reply) == "checkpoint 2 is the best so far"


def test_a_higher_loss_after_the_warmup_counts_as_overfitting_only_at_the_end() -> None:
    reply = in_a_run()
    del reply.checkpoints[:]
    reply.checkpoints.add(height=1, tokens=100, held_out_loss=1.0)
    reply.checkpoints.add(height=2, tokens=200, held_out_loss=2.0)
    reply.best_height, reply.mesh_parameters.warmup_local_steps = 1, 4
    assert "overfitting" not in best_state(reply)
    reply.run.done, reply.training.loss = True, 0.5
    assert "overfitting" in best_state(reply)


def test_a_checkpoint_without_any_learned_delta_is_the_model_as_it_was() -> None:
    reply = in_a_run()
    del reply.checkpoints[:]
    reply.checkpoints.append(example_checkpoint(1, tokens=0))
    assert "checkpoint 1 still has the initial weights" in mesh_state(reply).sentence


@pytest.mark.parametrize(
    ("seconds", "words"),
    [(3, "10 seconds"), (41, "40 seconds"), (55, "1 minute"), (541, "9 minutes"), (9e3, "2 hours")],
)
def test_estimates_are_no_more_exact_than_they_are(seconds, words) -> None:
    assert about(seconds) == words


def test_a_nodes_own_validation_metrics_name_their_checkpoint():
    reply = StatusReply()
    for name, value in {"accuracy": 0.8, "f1/fee": 0.75, "f1/refund": 0.5}.items():
        reply.training.metrics.add(name=f"held_out_{name}", value=value)
    reply.training.metrics_height = 0
    assert metrics_state(reply) == "validation before training: accuracy 0.8"
    reply.training.metrics_height = 3
    assert metrics_state(reply) == (
        "validation at checkpoint 3: accuracy 0.8; lowest F1: refund 0.500, fee 0.750"
    )


def test_a_programs_metrics_are_shown_and_what_it_does_not_measure():
    reply = StatusReply()
    assert metrics_state(reply) == ""
    reply.training.by_program = True
    reply.training.metrics.add(name="accuracy", value=0.91234)
    assert metrics_state(reply).startswith("accuracy 0.9123, no validation loss")
    reply.checkpoints.add(held_out_loss=0.5)
    assert metrics_state(reply) == "accuracy 0.9123"


@pytest.mark.parametrize(
    ("an_hour", "told"),
    [(-0.8, "1.22, down 0.1 in"), (0.8, "2.78, up 0.1 in"), (0.0, "2, steady for")],
)
def test_the_trend_is_of_the_last_ten_minutes_and_not_of_noise(an_hour, told):
    losses, reply = RecentLosses(), in_a_run()
    for second in range(3600):
        losses.add(second, 2 + an_hour * second / 3600 + 0.3 * (-1) ** second)
    trend = reply.training.trend
    trend.now, trend.earlier, trend.seconds = losses.trend()
    assert mesh_state(reply).sentence.startswith(f"training: loss {told} 10 minutes; round 18")
    assert "loss" not in mesh_state(disclosed_status(reply, Disclosed(Privacy()))).sentence


def test_a_slow_run_is_not_red_before_its_next_checkpoint_is_due():
    reply = in_a_run()
    for reply.consensus.commit_seconds, tone in ((150, "good"), (400, "bad")):
        assert mesh_state(reply).tone == tone
