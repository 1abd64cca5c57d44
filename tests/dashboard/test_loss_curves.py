"""The dashboard's curves reach back over all runs, however long, and mix up no meshes."""

from itertools import pairwise
from pathlib import Path

from shoal.dashboard.loss_curves import (
    POINTS_MAX,
    SHARED,
    LossCurves,
    Point,
    other_run,
    recorded_losses,
)
from shoal.dashboard.mesh_poller import MeshWatch, Target
from tests.node.event_loop import played_plainly
from tests.node.example_runs import keep, whole_run


def test_a_curve_of_months_keeps_its_shape_in_few_points() -> None:
    curves = LossCurves()
    for number in range(1, 100_001):
        assert curves.add(Point("node", number, 1 / number))
    numbers = [point.round for point in curves]
    assert len(numbers) <= POINTS_MAX
    assert numbers[0] == 1 and numbers[-100:] == list(range(99_901, 100_001))
    assert max(b - a for a, b in pairwise(numbers)) < 1000, "no part is forgotten"
    assert not curves.add(Point("node", 100_000, 1 / 100_000)), "it is known already"


def nodes_of_two_meshes(parent: Path) -> list[Path]:
    """Two nodes of a mesh, the first with two runs, and one of another mesh."""
    nodes = [parent / name for name in ("node0", "node1", "other")]
    for node in nodes:
        node.mkdir()
        (node / "node.toml").touch()
    keep(nodes[0], whole_run(rounds=4))
    keep(nodes[0], whole_run("000002", rounds=8))
    keep(nodes[1], whole_run(node_id="bb" * 32, rounds=5))
    keep(nodes[2], whole_run(node_id="cc" * 32, mesh_id="dd" * 32))
    return nodes


def test_all_runs_of_the_mesh_on_this_disk_are_told(tmp_path: Path) -> None:
    first, second, _ = nodes_of_two_meshes(tmp_path)
    points = {point[:3] for point in recorded_losses(first)}
    assert {(name, number) for name, number, _ in points} == {
        *(("ab" * 32, number) for number in range(1, 9)),
        *(("bb" * 32, number) for number in range(1, 6)),
        (SHARED, 4),
        (SHARED, 8),
    }
    assert ("ab" * 32, 1, 5.0) in points and (SHARED, 8, 2.0) in points
    assert set(recorded_losses(second)) == set(recorded_losses(first))
    assert {point[:2] for point in other_run(first)} == {(f"run:{first}", n) for n in (4, 8)}
    assert not list(recorded_losses(tmp_path)), "a directory without runs has no past"


@played_plainly
async def test_a_reader_who_comes_after_the_night_sees_it(tmp_path: Path) -> None:
    first, *_ = nodes_of_two_meshes(tmp_path)
    watch = MeshWatch(Target("127.0.0.1:1", records=first), wall_clock=lambda: 1e9)
    await watch._load_recorded(first)
    told = [entry["loss"] for entry in watch.past() if "loss" in entry]
    assert ("ab" * 32, 1, 5.0) in told and len(told) == 15
    # A reader who is there already hears of it too, and once.
    assert [tuple(entry["loss"]) for entry in watch.journal.since(0)] == told
    await watch._load_recorded(first)
    assert watch.journal.count == len(told)
