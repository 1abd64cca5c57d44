"""Consortia of honest sites with different populations, of which none may be suspended.

    python -m benchmarks.honest_sites DATA             # simulated, with the tests of real nodes
    python -m benchmarks.honest_sites DATA --tuning    # the splits on which the method was chosen
    python -m benchmarks.honest_sites DATA --real 10   # on real nodes, with default settings
    python -m benchmarks.honest_sites DATA --real 10 --secure

DATA is as for benchmarks/tables.py. faults/populations.py describes the sites and their programs.
"""

import argparse
import tempfile
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import cycle, islice, product
from pathlib import Path
from statistics import median_low

import numpy as np

import shoal
from benchmarks.faults import populations
from benchmarks.faults.populations import PROGRAMS, Consortium, Program, programs
from benchmarks.faults.words import Matrix
from benchmarks.federated.nodes import Mesh
from benchmarks.federated.processes import ROOT, exit_on_signals
from benchmarks.federated.results import Result, Results, origin
from shoal.aggregation.weighting import response
from shoal.aggregation.weighting import screening as tests
from shoal.aggregation.weighting.collapse import last_sound
from shoal.aggregation.weighting.decline import is_running_away
from shoal.consensus.ledger.oversight import objections_needed
from shoal.node.common.free_ports import free_ports

ROUNDS, REAL_ROUNDS, TUNING_SEED = 32, 15, 1000
Maker = Callable[[int], Consortium]
# The weights before a round, and its updates.
Played = tuple[Matrix, dict[bytes, Matrix]]


class Simulation:
    """Federated averaging, in which every site tests every checkpoint like a real node."""

    def __init__(self, sites: Sequence[Program], factor: float = 1.0) -> None:
        """The last site multiplies its updates by `factor`."""
        self.sites = {bytes([index]): each for index, each in enumerate(sites)}
        self._factors = dict(zip(self.sites, [*[1.0] * (len(sites) - 1), factor], strict=True))
        total = sum(len(each.own) for each in sites)
        self._shares = {n: len(each.own) / total for n, each in self.sites.items()}
        self.weights = sites[0].initial()
        self._rounds: list[Played] = []
        self._findings: dict[tuple[str, bytes], Mapping[bytes, tests.Finding]] = defaultdict(dict)
        self._largest = dict.fromkeys(self.sites, 0.0)
        # The judges that have found a member, by the test.
        self._found: dict[tuple[str, bytes], set[bytes]] = defaultdict(set)

    def train(self, *, by_updates: bool = False, by_loss: bool = False) -> Simulation:
        """Run some rounds, with these tests."""
        compared, pooled = [0], [self._pooled_loss()]
        for height in range(1, ROUNDS + 1):
            updates = {
                n: self._factors[n] * it.update(self.weights) for n, it in self.sites.items()
            }
            self._rounds.append((self.weights, updates))
            self.weights = self.weights + sum(self._shares[n] * updates[n] for n in updates)
            if by_updates:
                self._test_sizes(updates, height)
            if by_updates and (response.is_compared(height, compared[-1]) or height == ROUNDS):
                compared.append(height)
                self._test_responses(
                    [self._rounds[each - height - 1] for each in compared[1:]], height
                )
            for judge in self.sites if by_loss else ():
                ordinary, own = (self._test_loss(judge, height, it) for it in (False, True))
                self._record("differs", judge, ordinary, height)
                self._record("built-in", judge, tests.confirmed(own, ordinary), height)
            pooled.append(self._pooled_loss())
            if is_running_away(pooled[0], pooled[1:], is_at_end=height == ROUNDS):
                self._blame_rise()
            if self.suspended("program", "rise"):
                # A real mesh would now start again without that site.
                break
        return self

    def _blame_rise(self) -> None:
        for judge in self.sites:
            has_blamed = any(judge in self._found["rise", each] for each in self.sites)
            if not has_blamed and (member := tests.worst(self._findings["differs", judge])):
                self._found["rise", member].add(judge)

    def _pooled_loss(self) -> float:
        return sum(self._shares[n] * each.loss(self.weights) for n, each in self.sites.items())

    def _test_sizes(self, updates: Mapping[bytes, Matrix], height: int) -> None:
        norms = {n: float(np.linalg.norm(it)) for n, it in updates.items()}
        self._largest = {n: max(it, norms[n]) for n, it in self._largest.items()}
        self._record_all(tests.by_size(norms, self._largest, self._shares, height), height)

    def _test_responses(self, compared: Sequence[Played], height: int) -> None:
        weights, updates = zip(*compared, strict=True)
        path = response.Path.of([*weights, self.weights], updates)
        rounds = [response.Round.of(each) for each in updates]
        self._record_all(response.by_response(rounds, path, height), height)

    def _record_all(self, results: tests.Results, height: int) -> None:
        for judge in self.sites:
            self._record("program", judge, results, height)

    def _step(self, member: bytes) -> Matrix:
        return self._shares[member] * self._rounds[-1][1][member]

    def _test_loss(self, judge: bytes, height: int, with_own_rate: bool) -> tests.Results:
        loss = partial(self.sites[judge].loss, with_own_rate=with_own_rate)
        steps = {n: tests.REMOVED_SHARE * self._step(n) for n in self.sites if n != judge}
        effects = {
            member: tests.Effect(loss(self.weights - step), float(np.linalg.norm(step)))
            for member, step in steps.items()
        }
        count = len(self.sites)
        return tests.by_loss(loss(self.weights), effects, count, height, is_first=height == 1)

    def _record(self, test: str, judge: bytes, results: tests.Results, height: int) -> None:
        findings = tests.with_results(self._findings[test, judge], self.sites, results, height)
        self._findings[test, judge] = findings
        for member in tests.found(findings) - {judge}:
            self._found[test, member].add(judge)

    def suspended(self, *by: str) -> list[int]:
        """Return the sites that enough others have found by one of these tests."""
        needed = objections_needed(len(self.sites) - 1)
        judges = {n: set().union(*(self._found[test, n] for test in by)) for n in self.sites}
        return [member[0] for member, each in judges.items() if len(each) >= needed]

    def has_collapsed(self) -> bool:
        """Whether enough sites would undo a round under secure aggregation."""
        steps, objectors = [*(weights for weights, _ in self._rounds), self.weights], set()
        for member, site in self.sites.items():
            losses: dict[int, float] = {}
            for height, weights in enumerate(steps):
                losses[height] = site.loss(weights)
                if last_sound(losses[0], losses, is_repeated=False) is not None:
                    objectors.add(member)
        return len(objectors) >= objections_needed(len(self.sites))

    def costs(self) -> dict[int, dict[int, float]]:
        """Return each site that is named as different, with the cost that each judge estimates."""
        costs = {
            n[0]: {it[0]: cost for it in self._found["differs", n] if (cost := self._cost(it, n))}
            for n in self.sites
        }
        return {site: each for site, each in costs.items() if len(each) > 1}

    def _cost(self, judge: bytes, member: bytes) -> float:
        loss, multiples = self.sites[judge].loss, (tests.REMOVED_SHARE, *tests.REMOVED_MULTIPLES)
        lowest = min(loss(self.weights - each * self._step(member)) for each in multiples)
        return tests.cost(loss(self.weights), lowest)


def simulate(makers: Sequence[Maker], first_seed: int) -> None:
    """Print, for each kind of program, who is suspended and who is named."""
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    costs = []
    for seed, (make, kind) in enumerate(product(makers, PROGRAMS), first_seed):
        consortium = make(seed)
        run = Simulation(programs(consortium, kind, seed)).train(by_updates=True, by_loss=True)
        row = {
            "consortia": True,
            "suspended": run.suspended("program", "rise"),
            "with a built-in task's loss": run.suspended("built-in", "rise"),
            "if the ordinary loss counted": run.suspended("differs"),
            "named": run.costs(),
            "a secure round undone": run.has_collapsed(),
        }
        for site, estimates in run.costs().items():
            sites = programs(consortium, kind, seed)
            without = Simulation(sites[:site] + sites[site + 1 :]).train().weights
            true = [1 - sites[n].loss(without) / sites[n].loss(run.weights) for n in estimates]
            costs.append((median_low(estimates.values()), median_low(true)))
        row["suspended after a warm start"] = run.train(by_updates=True).suspended(
            "program", "rise"
        )
        if row["suspended after a warm start"] or row["with a built-in task's loss"]:
            print(f"{consortium.name}, {kind}, seed {seed}: {row}")
        last = [len(consortium.sites) - 1]
        hostile = Simulation(programs(consortium, kind, seed), (-1.0, -3.0)[seed % 2])
        with np.errstate(all="ignore"):
            found = hostile.train(by_updates=True, by_loss=True).suspended("program", "rise")
        row |= {"negating site suspended": found == last, "another site": {*found} - {*last}}
        if row["another site"]:
            print(f"{consortium.name}, {kind}, seed {seed}: {found} instead of {last}")
        row["by its updates alone"] = hostile.suspended("program") == last
        for each in (kind, "all"):
            counts[each].update({name: int(bool(value)) for name, value in row.items()})
    print("| Program |", " | ".join(counts["all"]), "|")
    for kind in (*PROGRAMS, "all"):
        print(f"| {kind} |", " | ".join(map(str, counts[kind].values())), "|")
    estimated, true = np.array(costs).T
    print(
        f"Median cost of {len(costs)} named sites: {np.median(estimated):.0%} estimated, "
        f"{np.median(true):.0%} after training again; median error "
        f"{np.median(abs(estimated - true)):.1%}"
    )


def _train(node: Path, site: Program) -> None:
    size = len(site.own)
    # A suspended program gets an error.
    with (
        suppress(ValueError),
        shoal.join_training(node, measure=lambda it: site.loss(it["w"]), dataset_size=size) as mesh,
    ):
        while (start := mesh.receive()["w"]) is not None and not mesh.done:
            mesh.send({"w": (start + site.update(start)).astype(np.float32)})


def on_real_nodes(sites: Sequence[Program], *, is_secure: bool = False) -> Result:
    """Train a consortium, and return what its last node says about the members."""
    with tempfile.TemporaryDirectory() as folder:
        mesh = Mesh(Path(folder), len(sites))
        shoal.create_mesh(
            mesh.nodes[0].parent, {"w": sites[0].initial().astype(np.float32)}, nodes=len(sites),
            host="127.0.0.1", port=free_ports(len(sites))[0], rounds=REAL_ROUNDS,
            secure_aggregation=is_secure,
        )  # fmt: skip
        with ThreadPoolExecutor(len(sites)) as pool, mesh.stack:
            running = mesh.node(mesh.nodes[0].parent, "run", mesh.nodes[0].parent)
            [*pool.map(_train, mesh.nodes, sites)]
            mesh.wait(lambda: bool((mesh.status(running) or {}).get("run", {}).get("done")))
    status = [*mesh.statuses.values()][-1]
    return {
        "sites": len(sites),
        "suspended": sum(each["suspended"] for each in status["harms"]),
        "costs": [round(each["cost"], 3) for each in status["differences"]],
        "restores": int(status["restore"]["number"]),
        "cpu_s": mesh.cpu_s,
    }


def main() -> None:
    """Print a table, or add the missing results of real nodes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("data", type=Path)
    parser.add_argument("--tuning", action="store_true")
    parser.add_argument("--real", type=int, default=0, metavar="COUNT")
    parser.add_argument("--secure", action="store_true", help="real nodes with secure aggregation")
    parser.add_argument("--results", type=Path, default=ROOT / "benchmarks/data/honest_sites.jsonl")
    arguments = parser.parse_args()
    natural = [*populations.natural(arguments.data, tuning=arguments.tuning)]
    shifted: list[Maker] = [partial(populations.generated, each) for each in populations.SHIFTS]
    if not arguments.real:
        simulate([*natural, *shifted], TUNING_SEED * arguments.tuning)
        return
    exit_on_signals()
    results = Results(arguments.results)
    chosen = zip(cycle([*shifted[:3], *natural[1::2], natural[0]]), cycle(PROGRAMS))
    for seed, (make, kind) in enumerate(islice(chosen, arguments.real), 2):
        consortium = make(seed)
        key = {"consortium": consortium.name, "program": kind, "seed": seed}
        key |= {"program": f"{kind}, secure"} if arguments.secure else {}
        if not results.find(**key):
            found = on_real_nodes(programs(consortium, kind, seed), is_secure=arguments.secure)
            results.add(key | origin() | found)


if __name__ == "__main__":
    main()
