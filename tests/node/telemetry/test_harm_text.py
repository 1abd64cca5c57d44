"""What a status says when the model has become worse."""

from pathlib import Path

from shoal.node.daemon.until_done import run_summary
from shoal.node.telemetry.learning_state import collapsed, loss_warning, ruin
from shoal.node.telemetry.mesh_state import mesh_state
from shoal.node.telemetry.status_client import StatusReply


def finished(losses, *, best, training_loss, before=4.0):
    reply = StatusReply(best_height=best, run={"done": True, "length": 9, "loss_before": before})
    reply.training.loss = training_loss
    for height, loss in enumerate(losses, 1):
        reply.checkpoints.add(height=height, held_out_loss=loss, tokens=height, root=f"{height}")
    return reply


def test_a_rising_loss_is_overfitting_only_if_the_training_loss_is_low():
    assert "overfitting" in loss_warning(finished([1.0, 1.3], best=1, training_loss=0.1))
    assert "diverging" in loss_warning(finished([1.0, 1.3], best=1, training_loss=2.0))


def test_a_model_that_has_not_improved_is_no_success():
    reply = finished([4.2, 4.3], best=1, training_loss=4.0)
    assert "no better than the initial one" in next(run_summary(reply, Path("node")))
    assert mesh_state(reply).tone == "warn"


def test_a_ruined_model_is_a_failure_and_no_overfitting():
    reply = finished([0.98, 37.0], best=1, training_loss=0.0, before=0.69)
    summary = "\n".join(run_summary(reply, Path("node")))
    assert summary.startswith("Training failed") and "from 0.69 to 37" in summary
    assert "The model is in" not in summary and "overfitting" not in loss_warning(reply)
    assert mesh_state(reply).tone == "bad" and "training failed" in str(mesh_state(reply))


def test_a_good_earlier_checkpoint_is_a_result_unless_a_program_has_the_last_one():
    reply = finished([0.5, 37.0], best=1, training_loss=0.0, before=0.69)
    assert not ruin(reply)
    reply.training.by_program = True
    assert ruin(reply)


def test_a_run_whose_training_was_all_undone_has_failed():
    reply = finished([0.69], best=1, training_loss=0.0, before=0.69)
    reply.restore.collapse_objections = 3
    assert not ruin(reply)
    reply.restore.is_initial = True
    assert "all training was undone" in ruin(reply)


def test_only_the_loss_of_all_members_makes_a_run_fail():
    reply = finished([37.0], best=1, training_loss=0.0, before=0.69)
    reply.consensus.members = 4
    assert not ruin(reply)
    reply.run.mesh_loss_before, reply.checkpoints[0].mesh_loss = 0.69, 0.5
    assert not ruin(reply)
    reply.checkpoints[0].mesh_loss = 9.0
    assert ruin(reply)


def test_a_collapse_is_reported_even_if_the_newest_checkpoint_is_used():
    assert collapsed({1: 1.0, 2: 0.4, 3: 0.85, 4: 1.1, 5: 3.0, 6: 0.5}) == {4: 2, 5: 2}
    assert "diverging" in loss_warning(finished([0.4, 3.0], best=2, training_loss=0.1))


def test_checkpoints_before_a_restore_are_not_compared_with_later_ones():
    reply = finished([0.4, 0.3, 3.0], best=3, training_loss=3.0)
    reply.restore.number, reply.restore.height = 1, 3
    assert not loss_warning(reply)


def test_the_summary_names_a_suspended_member_and_what_is_left_to_do():
    reply = finished([1.0], best=1, training_loss=0.5)
    reply.harms.add(
        node_id="ab" * 32, name="clinic", suspended=True, objections=3, restore_height=7
    )
    assert "clinic is suspended" in mesh_state(reply).sentence
    assert "shoal restore node 7" in "\n".join(run_summary(reply, Path("node")))


def test_a_member_that_differs_is_named_without_an_accusation():
    reply = finished([1.0], best=1, training_loss=0.5)
    before = mesh_state(reply)
    difference = reply.differences.add(node_id="ab" * 32, name="clinic", reports=3)
    assert "is unknown" in "\n".join(run_summary(reply, Path("node")))
    difference.cost = 0.18
    summary = "\n".join(run_summary(reply, Path("node")))
    assert "clinic (abababab) differs" in summary and "18% lower" in summary
    assert mesh_state(reply) == before
