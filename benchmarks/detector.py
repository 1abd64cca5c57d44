"""Detection time and false positives of the failure detector. Prints JSON lines.

    python -m benchmarks.detector deaths      whole members on a simulated network, up to 60
    python -m benchmarks.detector troubles    the same, with disturbances but no failures
    python -m benchmarks.detector real        four real processes on this machine: repeated kill -9
                                              and SIGSTOP, then five minutes with one event loop
                                              blocked for 2 s every 10 s

A failure is detected when another member declares the node dead, not when it first suspects it. The
simulation counts all observers, with and without a link to the failed node. Real times are taken
from the logs.
"""

import argparse
import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from shoal.gossip.liveness.messages import State
from shoal.gossip.relay.topology import is_large
from tests.simulation.members.verdicts import LAN, IdleMesh
from tests.support.watching import WatchedMesh

SIZES = (4, 16, 60)
# Fields of a simulated mesh's plan.
Links = dict[str, float]
WAN = {"loss": 0.02, "least_delay_s": 0.02, "delay_s": 0.15}
STALL_S, STALL_EVERY_S = 2.0, 10.0
SETTLING_S, COUNTED_S = 10, 10


def spread(times: list[float]) -> dict[str, float]:
    """Median, 95th percentile and maximum, in seconds."""
    if not times:
        return {}
    high = quantiles(times, n=20, method="inclusive")[-1] if len(times) > 1 else times[0]
    return {
        "p50_s": round(median(times), 2),
        "p95_s": round(high, 2),
        "max_s": round(max(times), 2),
    }


def deaths(size: int, how: str, links: Links, seeds: int) -> dict[str, Any]:
    """Fail one member, and measure how long each of the others takes to detect it."""
    times: list[float] = []
    missed = false = 0
    rate = 0.0
    for seed in range(seeds):
        with IdleMesh(size, seed, links=links) as mesh:
            # Every new link is probed, which is not representative of the steady state.
            mesh.run(SETTLING_S)
            mesh.counts.clear()
            mesh.run(COUNTED_S)
            # In large meshes the first members are validators, to which all are connected; the last
            # are not.
            victim = mesh.initial_members[seed % size if seed % 2 else -1 - seed % size]
            since = mesh.time.now
            rate += mesh.counts["messages of detectors"] / COUNTED_S / size / seeds
            false += len(mesh.false_deaths())
            mesh.lines.clear()
            if how == "kill":
                mesh.kill(victim)
            else:
                mesh.network.cut_off([victim])
            mesh.run(45 if is_large(size) else 15)
            found = mesh.took_for_dead(victim)
            times += [at - since for at in found.values()]
            missed += size - 1 - len(found)
            false += sum(victim not in (each.subject, each.judge) for each in mesh.false_deaths())
    return {"messages_per_s": round(rate, 1), **spread(times), "missed": missed, "false": false}


def _stall_one(mesh: IdleMesh) -> None:
    mesh.stall_often(mesh.initial_members[1], seconds=STALL_S, every_s=STALL_EVERY_S)


def _stall_all(mesh: IdleMesh) -> None:
    for each in mesh.initial_members:
        mesh.stall_often(each, seconds=STALL_S, every_s=STALL_EVERY_S)


def _accuse_falsely(mesh: IdleMesh) -> None:
    for each in mesh.initial_members[: (len(mesh.initial_members) - 1) // 3]:
        each.odd = "slanders"


def _one_way(mesh: IdleMesh) -> None:
    mesh.network.block(mesh.initial_members[:1], mesh.initial_members[1:2])
    mesh.network.block(mesh.initial_members[2:3], mesh.initial_members[3:4])


SLOW = {"least_delay_s": 0.01, "delay_s": 0.15}
TROUBLES: dict[str, tuple[Links, tuple[Callable[[IdleMesh], None], ...]]] = {
    "quiet": (LAN, ()),
    "one stalls 2 s every 10 s": (LAN, (_stall_one,)),
    "all stall 2 s every 10 s": (LAN, (_stall_all,)),
    "f Byzantine nodes accuse everybody": (LAN, (_accuse_falsely,)),
    "two links broken one way": (LAN, (_one_way,)),
    "Byzantine nodes, a stalling node, broken links": (
        LAN,
        (_accuse_falsely, _stall_one, _one_way),
    ),
    "10 % loss, 20 to 300 ms": (SLOW | {"loss": 0.1}, ()),
    "20 % loss, 20 to 300 ms": (SLOW | {"loss": 0.2}, ()),
}


def life(size: int, name: str, seconds: float, seeds: int) -> dict[str, Any]:
    """Without any failure, count how often a member is suspected and declared dead."""
    links, troubles = TROUBLES[name]
    suspicions = false = 0
    for seed in range(seeds):
        with IdleMesh(size, seed, links=links) as mesh:
            mesh.run(8)
            mesh.lines.clear()
            for trouble in troubles:
                trouble(mesh)
            mesh.run(seconds)
            suspicions += sum(each.state is State.SUSPECT for each in mesh.verdicts())
            false += len(mesh.false_deaths())
    return {
        "hours": round(size * seconds * seeds / 3600, 1),
        "suspicions": suspicions,
        "false": false,
    }


def all_deaths(seeds: int) -> Iterator[dict[str, Any]]:
    """Every size and kind of death."""
    for where, links in (("lan", LAN), ("wan", WAN)):
        for size in SIZES:
            runs = seeds if size < 60 else max(1, seeds // 4)
            for how in ("kill", "cut_off"):
                yield {"net": where, "n": size, "how": how, **deaths(size, how, links, runs)}


def all_troubles(seeds: int) -> Iterator[dict[str, Any]]:
    """Every kind of trouble."""
    for name in TROUBLES:
        for size in (4, 10):
            yield {"trouble": name, "n": size, **life(size, name, 120, seeds)}


def real(repeats: int, stall_s: float, *, train: bool) -> Iterator[dict[str, Any]]:
    """Measure four real processes under this machine's current load.

    Under `nice -n 19`, training cannot run at a lower priority than the nodes, so disable it then.
    """
    extra = () if train else ("train.enabled=false",)
    with tempfile.TemporaryDirectory() as directory:
        mesh = WatchedMesh(Path(directory) / "mesh", extra=extra)
        try:
            mesh.settle()
            silent: list[float] = []
            killed: list[float] = []
            for _ in range(repeats):
                silent += mesh.freeze()
                mesh.settle()
                killed += mesh.kill()
                mesh.restart()
            expected = len(silent) + len(killed)
            for how, times in (("SIGSTOP", silent), ("kill -9", killed)):
                yield {"how": how, "n": 4, "samples": len(times), **spread(times), **_machine()}
            yield {"how": "deaths beyond those", "count": mesh.deaths() - expected}
        finally:
            mesh.close()
    if not stall_s:
        return
    with tempfile.TemporaryDirectory() as directory:
        mesh = WatchedMesh(Path(directory) / "mesh", stall=(STALL_S, STALL_EVERY_S), extra=extra)
        try:
            end = time.monotonic() + stall_s
            loads = []
            while time.monotonic() < end:
                time.sleep(min(10.0, max(0.1, end - time.monotonic())))
                loads.append(os.getloadavg()[0])
            yield {
                "how": f"event loop of one of 4 blocked {STALL_S:g} s every {STALL_EVERY_S:g} s",
                "seconds": stall_s,
                "suspicions": mesh.suspicions(),
                "false_deaths": mesh.deaths(),
                "load_max": round(max(loads), 1),
            }
        finally:
            mesh.close()


def _machine() -> dict[str, Any]:
    return {"cpus": os.cpu_count(), "load": round(os.getloadavg()[0], 1)}


def main() -> None:
    """Print one JSON object a line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=("deaths", "troubles", "real"))
    parser.add_argument("--seeds", type=int, default=8)
    parser.add_argument("--repeats", type=int, default=7)
    parser.add_argument("--stall-seconds", type=float, default=300.0)
    parser.add_argument(
        "--no-training", action="store_true", help="disable training in the `real` meshes"
    )
    args = parser.parse_args()
    if args.what == "real":
        found = real(args.repeats, args.stall_seconds, train=not args.no_training)
    else:
        found = (all_deaths if args.what == "deaths" else all_troubles)(args.seeds)
    for line in found:
        print(json.dumps(line), flush=True)


if __name__ == "__main__":
    main()
