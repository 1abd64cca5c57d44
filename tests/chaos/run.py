"""One chaos run from an empty directory to a judged report."""

import asyncio
import shutil
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from shoal.node.common.errors import UserError
from shoal.node.common.free_ports import free_ports
from tests.chaos import netns
from tests.chaos.audit import Findings, audit
from tests.chaos.cluster import LOCAL_STEPS, Cluster, found_nodes, node_id_of
from tests.chaos.inject import Happening, Injector
from tests.chaos.network import Network
from tests.chaos.observer import Observer
from tests.chaos.proxy import ProxyNetwork
from tests.chaos.resumption import resumed_after
from tests.chaos.schedule import REPLACED_S, Fault, draw_schedule
from tests.support.processes import SHOAL, SLOW, SLOW_STEPS

MARKER = "chaos.marker"
START_SECONDS = 180.0
# A mesh that is not back after so long never will be; the limit that is judged is shorter.
GIVE_UP_SECONDS = 180.0
POLL_S = 0.1


@dataclass(frozen=True, slots=True)
class Plan:
    """What was asked for."""

    directory: Path
    nodes: int = 4
    seconds: float = 600.0
    seed: int = 1
    # What is judged: how soon commits must resume and all be back, and how often something new must
    # go wrong.
    recovery_s: float = 30.0
    gap_s: float = 10.0
    # How soon a new node must vote in the place of one that lost the record of its votes.
    replaced_s: float = REPLACED_S
    # Behind proxies: steps of training sleep, and leave the processor to other tests.
    gives_way: bool = False


@dataclass
class Outcome:
    """What happened."""

    plan: Plan
    network: str = ""
    faults: list[Fault] = field(default_factory=list)
    happenings: list[Happening] = field(default_factory=list)
    first_height: int = 0
    last_height: int = 0
    silence_s: float = 0.0
    # The longest time until the next commit, by the kind of the fault before it.
    resumed_s: dict[str, float] = field(default_factory=dict)
    lost: list[str] = field(default_factory=list)
    # Seconds from the end of the last fault; None for a node that did not come back.
    recovery_s: list[float | None] = field(default_factory=list)
    common_height: int = 0
    views: int = 0
    starts: list[int] = field(default_factory=list)
    complaints: dict[str, int] = field(default_factory=dict)
    findings: Findings | None = None
    problems: list[str] = field(default_factory=list)


async def run_chaos(
    plan: Plan, spaces: netns.Spaces | None, say: Callable[[str], None] = lambda line: None
) -> Outcome:
    """Run it; `spaces` are the network namespaces to use, None means proxies on loopback."""
    claim(plan.directory)
    outcome = Outcome(plan)
    make = _proxied(plan) if spaces is None else _in_namespaces(plan, spaces)
    async with make as (cluster, network):
        outcome.network = "proxies" if spaces is None else "namespaces"
        observer = Observer(cluster.directories)
        watching = asyncio.create_task(observer.run(), name="observer")
        try:
            for index in range(plan.nodes):
                cluster.start(index)
            say("waiting for the first checkpoint")
            if await _started(cluster, observer, outcome):
                await _suffer(plan, cluster, network, observer, outcome, say)
        finally:
            watching.cancel()
            with suppress(asyncio.CancelledError):
                await watching
            outcome.problems += await cluster.stop()
    outcome.problems += observer.problems
    outcome.starts, outcome.complaints = cluster.starts, cluster.complaints()
    say("auditing the captures")
    outcome.findings = await asyncio.to_thread(audit, cluster.ever, cluster.forgetful)
    outcome.problems += outcome.findings.all_problems()
    return outcome


def claim(directory: Path) -> None:
    """Make it an empty directory; raises UserError when it holds something else than a run."""
    if directory.exists():
        if any(directory.iterdir()) and not (directory / MARKER).is_file():
            raise UserError(f"{directory} holds something else; name another directory")
        shutil.rmtree(directory)
    directory.mkdir(parents=True)
    (directory / MARKER).touch()


@asynccontextmanager
async def _proxied(plan: Plan) -> AsyncIterator[tuple[Cluster, Network]]:
    ports = free_ports(2 * plan.nodes)
    fronts, behind = ports[: plan.nodes], ports[plan.nodes :]
    directories = await asyncio.to_thread(
        found_nodes,
        plan.directory,
        host="127.0.0.1",
        ports=fronts,
        listen=[f"127.0.0.1:{port}" for port in behind],
        steps=SLOW_STEPS if plan.gives_way else LOCAL_STEPS,
    )
    cluster = Cluster(directories, program=SLOW if plan.gives_way else SHOAL)
    network = ProxyNetwork(plan.seed, cluster.pids)
    await network.start(fronts, behind)
    try:
        yield cluster, network
    finally:
        await network.close()


@asynccontextmanager
async def _in_namespaces(
    plan: Plan, spaces: netns.Spaces
) -> AsyncIterator[tuple[Cluster, Network]]:
    directories = await asyncio.to_thread(
        found_nodes,
        plan.directory,
        host=netns.HOST_TEMPLATE,
        ports=[netns.PORT] * plan.nodes,
    )
    cluster = Cluster(directories, prefix=spaces.inside)
    network = netns.NamespaceNetwork(spaces)
    try:
        yield cluster, network
    finally:
        await network.close()


async def _started(cluster: Cluster, observer: Observer, outcome: Outcome) -> bool:
    """Wait until all are linked and have committed once; False when that does not happen."""
    nodes = range(len(cluster.directories))
    deadline = time.monotonic() + START_SECONDS
    while not all(observer.is_whole(index, above=0) for index in nodes):
        outcome.problems += list(cluster.deaths())
        if time.monotonic() > deadline:
            outcome.problems.append(f"no healthy mesh within {START_SECONDS:.0f} s")
        if outcome.problems:
            return False
        await asyncio.sleep(POLL_S)
    return True


async def _suffer(
    plan: Plan,
    cluster: Cluster,
    network: Network,
    observer: Observer,
    outcome: Outcome,
    say: Callable[[str], None],
) -> None:
    """Inject every fault, then measure how long each node takes to come back."""
    faults = draw_schedule(
        plan.seed,
        nodes=plan.nodes,
        seconds=plan.seconds,
        kinds=network.kinds,
        replaced_s=plan.replaced_s,
    )
    injector = Injector(cluster, network, observer, say)
    began, outcome.faults, outcome.first_height = time.monotonic(), faults, observer.height
    injecting = asyncio.create_task(injector.run(faults), name="faults")
    while not injecting.done():
        outcome.problems += list(cluster.deaths())
        if outcome.problems or injector.lost:
            injecting.cancel()
        await asyncio.wait((injecting,), timeout=POLL_S)
    outcome.happenings, outcome.lost = injector.happenings, injector.lost
    if not injecting.cancelled():
        injecting.result()
        say("all faults are over")
        await _recover(plan, cluster, observer, outcome)
    outcome.last_height = observer.height
    outcome.silence_s = observer.longest_silence(began, time.monotonic())
    outcome.resumed_s = resumed_after(
        outcome.happenings, observer.commits.values(), plan.nodes, time.monotonic()
    )
    # Only those whose directory had forgotten their votes may be put out, and only by people.
    replaced = {node_id_of(original) for _, original in cluster.forgetful}
    outcome.lost += [
        f"{member[:8]} was evicted: {why}"
        for member, why in sorted(observer.evicted().items())
        if why != "people" or member not in replaced
    ]
    outcome.views = max((s.reply.consensus.view for s in observer.sights if s.reply), default=0)


async def _recover(plan: Plan, cluster: Cluster, observer: Observer, outcome: Outcome) -> None:
    ended, above = time.monotonic(), observer.height
    back: list[float | None] = [None] * plan.nodes
    while time.monotonic() - ended < GIVE_UP_SECONDS and not list(cluster.deaths()):
        for index in range(plan.nodes):
            if back[index] is None and observer.is_whole(index, above=above):
                back[index] = time.monotonic() - ended
        outcome.common_height = observer.common_root(above=above)
        if outcome.common_height and None not in back:
            break
        await asyncio.sleep(POLL_S)
    outcome.recovery_s = back
    for index, seconds in enumerate(back):
        if seconds is None or seconds > plan.recovery_s:
            took = "not at all" if seconds is None else f"after {seconds:.1f} s"
            line = f"{cluster.name(index)} was back {took}, not within {plan.recovery_s:.0f} s"
            (outcome.lost if seconds is None else outcome.problems).append(line)
    if not outcome.common_height:
        outcome.problems.append(f"no height above {above} at which all anchors are equal")


def summary(outcome: Outcome) -> dict[str, Any]:
    """The whole outcome as plain values."""
    kinds: dict[str, int] = {}
    for happening in outcome.happenings:
        kind = happening.fault.kind
        kinds[kind] = kinds.get(kind, 0) + 1
    gaps = [later.began - sooner.began for sooner, later in pairwise(outcome.happenings)]
    return {
        "nodes": outcome.plan.nodes,
        "seconds": outcome.plan.seconds,
        "seed": outcome.plan.seed,
        "network": outcome.network,
        "faults": dict(sorted(kinds.items())),
        "longest_seconds_between_faults": round(max(gaps, default=0.0), 2),
        "commits": outcome.last_height - outcome.first_height,
        "longest_seconds_without_commit": round(outcome.silence_s, 1),
        "longest_seconds_until_commits_resumed": {
            kind: round(seconds, 1) for kind, seconds in sorted(outcome.resumed_s.items())
        },
        "members_lost": len(outcome.lost),
        "recovery_limit_seconds": outcome.plan.recovery_s,
        "recovery_seconds": [s and round(s, 1) for s in outcome.recovery_s],
        "common_height": outcome.common_height,
        "highest_view": outcome.views,
        "starts": outcome.starts,
        "errors_logged": outcome.complaints,
        "audit": outcome.findings.summary() if outcome.findings else {},
        "schedule": [str(fault) for fault in outcome.faults],
        "problems": judge(outcome, gaps),
    }


def judge(outcome: Outcome, gaps: list[float]) -> list[str]:
    """One line for each requirement that was not met."""
    problems = list(dict.fromkeys([*outcome.problems, *outcome.lost]))
    limit_s = outcome.plan.recovery_s
    problems += [
        f"commits resumed {seconds:.1f} s after a {kind}, not within {limit_s:.0f} s"
        for kind, seconds in sorted(outcome.resumed_s.items())
        if seconds > limit_s
    ]
    if max(gaps, default=0.0) > outcome.plan.gap_s:
        problems.append(f"{max(gaps):.1f} s passed without a new fault")
    if outcome.last_height <= outcome.first_height:
        problems.append("nothing was committed while there were faults")
    if outcome.complaints:
        problems.append(f"the nodes logged errors: {outcome.complaints}")
    return problems
