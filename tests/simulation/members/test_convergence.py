"""Members with few links to each other, and those bad, end up with the same model."""

import random
from collections import Counter
from itertools import permutations

import pytest

from tests.simulation.members.mesh import Mesh
from tests.simulation.members.plan import Plan
from tests.simulation.members.schedule import IMPATIENT

pytestmark = pytest.mark.slow


def ring(chance, machines):
    return {frozenset((each, machines[place - 1])) for place, each in enumerate(machines)}


def tree_and_more(chance, machines):
    tree = [(each, chance.choice(machines[:place])) for place, each in enumerate(machines) if place]
    more = [chance.sample(machines, 2) for _ in machines[1::2]]
    return set(map(frozenset, tree + more))


def until(mesh, holds):
    deadline = mesh.time.now + 120
    while len(mesh.processes()) < len(mesh.machines) or not holds():
        assert mesh.time.now < deadline
        mesh.run(0.5)


@pytest.mark.parametrize("graph", [ring, tree_and_more])
@pytest.mark.parametrize("seed", range(4))
def test_deltas_reach_everybody_through_others(seed, graph):
    chance = random.Random(seed)
    faults = {"loss": 0.3, "duplication": 0.3, "delay_s": 0.4, "silent_s": 0.5}
    with Mesh(Plan(seed=seed, initial_members=chance.randint(5, 7), **faults), IMPATIENT) as mesh:
        until(mesh, lambda: all(each.publisher.certain.is_set() for each in mesh.processes()))
        lines = graph(chance, mesh.initial_members)
        for one, other in permutations(mesh.initial_members, 2):
            if {one, other} not in lines:
                mesh.network.block([one], [other])
        mesh.run(4)
        mesh.crash(chance.choice(mesh.initial_members))
        mesh.run(2)
        mesh.trains = False

        def states():
            return Counter((each.model.height, each.model.live.root()) for each in mesh.processes())

        until(mesh, lambda: len(states()) == 1)
        assert mesh.processes()[0].model.live.root() != mesh.auditor.outcomes[0].root
        # Cuts then have just what each has added up by itself.
        mesh.network.heal()
        mesh.is_calm = True
        until(mesh, lambda: not any(each.model.index.pending() for each in mesh.processes()))
        newest = mesh.auditor.height
        until(mesh, lambda: [*states()] == [(newest, mesh.auditor.outcomes[newest].root)])
        for each in mesh.processes():
            mesh.auditor.account_for_deltas(each)
        mesh.run(0)
