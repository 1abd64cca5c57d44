"""With CPU costs, a mesh recovers from overload, and a member sends no more in a large one."""

import pytest

from tests.simulation.members.costs import Processor
from tests.simulation.members.load import VALIDATORS, LoadedMesh
from tests.simulation.members.scale import measure
from tests.simulation.members.sharing import shared_results
from tests.simulation.members.virtual_time import Time, VirtualLoop

pytestmark = pytest.mark.slow


def test_busy_processes_take_turns_and_keep_their_order():
    time, processor, ran = Time(), Processor(1), []
    one, other = (VirtualLoop(time, processor=processor) for _ in range(2))

    def work(loop, name):
        ran.append((name, time.now))
        loop.spend(1.0)

    one.call_soon(work, one, "first")
    other.call_soon(work, other, "neighbour")
    one.call_later(0.2, work, one, "message")
    one.call_later(0.5, work, one, "timer")
    one.call_later(0.7, work, one, "last")
    other.call_later(2.5, setattr, processor, "speed", 0.5)
    time.run_until(lambda: len(ran) == 5)
    assert ran == [("first", 0), ("neighbour", 0), ("message", 1), ("timer", 3), ("last", 5)]
    assert one.spent_s == pytest.approx(4.0)


def test_an_overloaded_mesh_recovers():
    """Without a limit on indirect probes and news, these keep both cores busy for ever."""
    plan = {"shared_cores": 2, "rounds_per_checkpoint": 2}
    with shared_results(), LoadedMesh(14, seed=1, **plan) as mesh:
        mesh.run(21)  # The first round costs less than later ones.
        before = mesh.watch(30)
        assert before.checkpoints and not before.deaths
        mesh.set_speed(0.12)
        # Slowness alone causes few suspicions, which are what could keep the mesh busy.
        for machine in mesh.initial_members[-4:]:
            mesh.stall(machine, 30.0)
        during = mesh.watch(60)
        assert during.suspicions and not during.checkpoints, "the overload is real"
        mesh.set_speed(1.0)
        assert mesh.watch(30).checkpoints
        after = mesh.watch(25)
        assert after.checkpoints and not after.suspicions and not after.deaths
        assert not any(each.member.liveness.dead for each in mesh.processes())
        assert after.member.cpu < 1.2 * before.member.cpu


def test_control_messages_do_not_grow_with_the_mesh():
    small, paced, large = runs = [measure(size) for size in (16, 20, 64)]
    assert not any(each.suspicions or each.deaths for each in runs)
    assert large.member.sent.total() <= small.member.sent.total()
    assert large.member.sent.total() <= 1.5 * paced.member.sent.total()


def test_slow_validators_of_a_large_mesh_keep_their_leader():
    with shared_results(), LoadedMesh(48, seed=1, rounds_per_checkpoint=2) as mesh:
        mesh.run(15)
        leader = min(mesh.initial_members[:VALIDATORS], key=lambda each: each.id)
        for _ in range(16):
            mesh.stall(leader, 4.0)
            mesh.run(4.7)
        assert mesh.auditor.height >= 2
        assert {each.member.replica.inspect().view for each in mesh.processes()} == {0}
