"""Which jobs run again without a site, from which weights, and what is said about that site."""

import numpy as np
import pytest
import torch
from safetensors.numpy import save_file

import shoal
from shoal.jobs.core.records import End, Stop
from shoal.jobs.core.site import Attendance
from shoal.jobs.kinds.model.outcome import _dropout_notes
from shoal.jobs.kinds.model.rebasing import Misfit, rebased
from shoal.jobs.models.lineage import inheritance_text
from shoal.jobs.models.repetitions import plan_for
from shoal.node.storage.genesis import load_genesis
from shoal.training.tasks.label_rows import with_rows_for
from tests.jobs.made_up import IDS, NAMES, after, started


def job_of(name, sites, parent=None, **changes):
    asked = {IDS[each]: NAMES[each] for each in sites}
    return started(
        *sites, name=name, sites=asked, minimum=1, parent=parent and parent.id, **changes
    )


def finished(job):
    return after(job, 0, End(outcome="finished"))


def plan(jobs, tip, *without, departed=()):
    return plan_for({each.id: each for each in jobs}, tip, [IDS[it] for it in without], departed)


@pytest.fixture
def history():
    first = job_of("first", [0, 1])
    second = job_of("second", [0, 1, 2], first)
    return [first, second, job_of("third", [0, 1, 3], second)]


def test_every_job_from_the_first_with_the_site_runs_again_on_the_one_before(history):
    first, second, third = history
    found = plan(history, third, 2)
    assert [(it.job, it.has_new_start) for it in found.stages] == [(second, False), (third, True)]
    again = finished(job_of("a", [0, 1], first, replaces=second.id))
    on_old_parent = finished(job_of("b", [0, 1, 3], second, replaces=third.id))
    found = plan([*history, again, on_old_parent], third, 2)
    assert [(it.job, it.start, it.again) for it in found.open] == [(third, again, None)]
    last = finished(job_of("c", [0, 1, 3], again, replaces=third.id))
    assert plan([*history, again, last], third, 2).result == last
    # These repetitions hold the data of a site that withdraws as well.
    assert plan([*history, again, last], third, 1, 2).open[0].job == first


@pytest.mark.parametrize(
    ("sites", "changes"),
    [([0, 1, 2], {}), ([0], {}), ([0, 1, 4], {}), ([0, 1], {"hyperparameters": {"rate": 9}})],
)
def test_a_job_with_other_sites_or_settings_is_no_repetition(history, sites, changes):
    first, second, _ = history
    claim = finished(job_of("a", sites, first, replaces=second.id, **changes))
    assert plan([*history, claim], second, 2).result is None


def test_a_repetition_that_has_stopped_is_an_attempt_but_no_result(history):
    first, second, _ = history
    failed = after(job_of("a", [0, 1], first, replaces=second.id), 0, Stop())
    (stage,) = plan([*history, failed], second, 2).open
    assert (stage.attempts, stage.again) == ([failed], None)


def test_a_job_without_remaining_sites_drops_out():
    first = job_of("first", [0, 1])
    alone = job_of("alone", [0], first)
    root = job_of("root", [0])
    child = job_of("child", [0, 1], root)
    jobs = [first, alone, root, child]
    assert [each.job for each in plan(jobs, alone, 0).stages] == [first]
    assert "no remaining site has trained job root" in plan(jobs, child, 0).obstacle


def test_secure_aggregation_is_lost_with_the_third_site():
    job = job_of("first", [0, 1, 2, 3], is_secure=True)
    assert not plan([job], job, 3).stages[0].loses_masks
    assert plan([job], job, 3, departed=[IDS[2]]).stages[0].loses_masks


def test_a_site_is_not_called_absent_while_an_ancestor_holds_it(history):
    jobs, (_, second, third) = {each.id: each for each in history}, history
    assert f"what site2 ({IDS[2][:8]}) contributed to job second" in inheritance_text(jobs, third)
    assert not inheritance_text(jobs, second)
    idle = Attendance({IDS[0]: 3, IDS[1]: 0, IDS[3]: 0}, [IDS[1], IDS[3]])
    earlier, new = _dropout_notes(jobs, third, idle)
    assert "still holds its updates from job first" in earlier and "none of its updates" in new


@pytest.mark.parametrize("strategy", ["fedadam", "delta-log"])
def test_new_initial_weights_are_those_that_the_new_parent_would_have_given(tmp_path, strategy):
    def genesis_of(name, weights):
        (node,) = shoal.create_mesh(tmp_path / name, weights, host="127.0.0.1", strategy=strategy)
        return load_genesis(node / "genesis")

    old = {"w": np.full((2, 3), 0.5, np.float32), "steps": np.arange(3)}
    new = {"w": np.arange(6, dtype=np.float32).reshape(2, 3), "steps": np.arange(3) + 1}
    (genesis, *_), (parent, expected, _) = genesis_of("old", old), genesis_of("new", new)
    save_file(new, tmp_path / "model.safetensors")
    assert rebased(genesis, parent, tmp_path).root() == expected.root()
    save_file(new | {"w": new["w"][:1]}, tmp_path / "model.safetensors")
    with pytest.raises(Misfit, match="another shape"):
        rebased(genesis, parent, tmp_path)


def test_rows_follow_their_labels_and_a_new_one_has_the_usual_length():
    rows = torch.tensor([[3.0, 0.0], [0.0, 5.0]])
    found = with_rows_for(["b", "new", "a"], ["a", "b"], rows)
    assert torch.equal(found[[2, 0]], rows) and float(found[1].norm()) == pytest.approx(4)
    assert with_rows_for(["a", "b", "new"], ["a", "b"], torch.tensor([1.0, 3])).tolist() == [
        1,
        3,
        2,
    ]
