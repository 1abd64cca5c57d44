"""Carries out the effects of all processes in order, and injects faults.

This is the simulator's counterpart of the daemon: Persist goes to the disk and is durable before
the next effect, messages go to the network, timers to the clockwork. During the chaos a process
may die before any effect, in the middle of a transaction, or because its disk refused one.
"""

import random
from collections import Counter
from collections.abc import Callable
from typing import Any

from shoal.consensus.ledger.records import Checkpoint
from shoal.consensus.pbft.effects import (
    Broadcast,
    CancelTimer,
    CandidateReady,
    Check,
    Checked,
    CutDue,
    Decided,
    Effect,
    EpochStarted,
    Evidence,
    Persist,
    Propose,
    Restored,
    Send,
    SetTimer,
    Submit,
)
from shoal.consensus.pbft.messages import CommitProof, encode
from tests.simulation.adversary import Attacker
from tests.simulation.clock import Clock
from tests.simulation.clockwork import Clockwork
from tests.simulation.cluster import Cluster
from tests.simulation.disk import DamagedRows, Disk, DiskError
from tests.simulation.invariants import Checker
from tests.simulation.network import Network
from tests.simulation.node import SimulatedNode
from tests.simulation.plan import Plan
from tests.simulation.replica_state import WATCHED
from tests.simulation.wire import SIGNED_ONCE

# In the trace these stand for a timer and a crash, in the place of a message's source.
TIMER, CRASH = 254, 255
# In the place of a message's kind: what a starting node asks, and the answer.
RECALL = 253
ASK_AGAIN_MS = 1_000


class Driver:
    """All processes of one cluster. Processes 0 to n - 1 are the members'; then come twins."""

    def __init__(
        self,
        plan: Plan,
        cluster: Cluster,
        *,
        rng: random.Random,
        work: Clockwork,
        network: Network,
        checker: Checker,
        attackers: dict[int, Attacker],
    ) -> None:
        self.plan = plan
        self.cluster = cluster
        self.rng = rng
        self.work = work
        self.network = network
        self.checker = checker
        self.attackers = attackers
        self.chaos = True
        # Whether nodes propose checkpoints and check those of others.
        self.trains = True
        # Whether any ledger has changed since this was last set to False.
        self.moved = True
        self.counts: Counter[str] = Counter()
        self._keys = cluster.keys
        self._timers: dict[tuple[int, str, str], int] = {}
        self.nodes = [self._make_node(index, index) for index in range(plan.nodes)]
        # A validator with a twin has two processes, and each peer talks to one of them.
        self._twins: dict[int, int] = {}
        self._halves: dict[int, tuple[int, ...]] = {}
        for index, behaviour in zip(cluster.attackers, plan.byzantine, strict=True):
            if behaviour == "twins":
                self._twins[index] = len(self.nodes)
                self.nodes.append(self._make_node(index, len(self.nodes)))
        self.divide_twins()

    def _make_node(self, index: int, process: int) -> SimulatedNode:
        honest = index not in self.attackers
        disk = Disk(
            self.rng,
            error_rate=self.plan.disk_error_rate,
            planted=self.plan.planted if honest else (),
        )
        return SimulatedNode(
            index,
            process,
            self.cluster.identities[index],
            self.cluster.genesis,
            verify=self.cluster.verify,
            disk=disk,
            clock=Clock(self.rng, self.plan.clock_drift_ppm),
        )

    def divide_twins(self) -> None:
        """Assign the peers at random to the two processes of each twin."""
        for index, twin in sorted(self._twins.items()):
            self._halves[index] = tuple(
                self.rng.choice((index, twin)) for _ in range(self.plan.nodes)
            )

    # Processes.

    def boot(self, node: SimulatedNode) -> None:
        """Start the process; a node with damaged rows is buried instead, and never runs again."""
        if node.buried:
            return
        self._timers = {key: at for key, at in self._timers.items() if key[0] != node.process}
        honest = node.index not in self.attackers
        if honest:
            self.checker.on_started(node.index, node.applied)
        try:
            steps = node.boot(self.work.now_ms, observes=honest and self.plan.recalls)
        except DamagedRows:
            self._bury(node)
            return
        self.moved = True
        self.checker.require(not node.disk.rotted, "a node runs on damaged rows")
        for machine, effects in steps:
            if node.alive:
                self.carry_out(node, machine, effects)
        self._think(node)
        self._connect(node)
        self._ask(node, node.incarnation)

    def _bury(self, node: SimulatedNode) -> None:
        node.buried = True
        self.counts["buried"] += 1

    def _connect(self, node: SimulatedNode) -> None:
        """Bring up the links of a process one by one, and notify both ends."""
        for peer in self.nodes:
            if peer.index != node.index and peer.alive:
                at_ms = self.work.now_ms + self.rng.randint(1, 200)
                self.work.at(at_ms, self._link, node, peer)
                self.work.at(at_ms, self._link, peer, node)

    def _link(self, node: SimulatedNode, peer: SimulatedNode) -> None:
        if node.alive and peer.alive:
            self.carry_out(node, *node.link(self.work.now_ms, self._keys[peer.index]))

    def crash(self, node: SimulatedNode) -> None:
        self.counts["crashes"] += 1
        self.work.note(CRASH, node.process, b"")
        node.crash()

    def _die(self, node: SimulatedNode) -> None:
        self.crash(node)
        self.revive_later(node)

    def revive_later(self, node: SimulatedNode) -> None:
        self.work.at(self.work.now_ms + self.rng.randint(50, 5_000), self._revive, node)

    def _revive(self, node: SimulatedNode) -> None:
        if self.chaos and not node.alive:
            self.boot(node)

    def submit(self, node: SimulatedNode, operation: bytes) -> None:
        if node.alive:
            self.carry_out(node, *node.submit(self.work.now_ms, operation))

    def _think(self, node: SimulatedNode) -> None:
        """Schedule the time at which the trainer has enough deltas for the next cut."""
        if node.replica is not None:
            due = CutDue(node.replica.ledger.height + 1)
            self._later(node, self.rng.randint(200, 3_000), due)

    def _later(
        self, node: SimulatedNode, pause: int, event: CutDue | CandidateReady | Checked
    ) -> None:
        """Send an event to the node's attestor after a pause, unless it has crashed by then."""
        self.work.at(self.work.now_ms + pause, self._tell, node, node.incarnation, event)

    def _tell(
        self, node: SimulatedNode, incarnation: int, event: CutDue | CandidateReady | Checked
    ) -> None:
        if node.alive and node.incarnation == incarnation:
            self.carry_out(node, *node.attest(self.work.now_ms, event))

    # What others remember of a node that starts.

    def _ask(self, node: SimulatedNode, incarnation: int) -> None:
        """Ask all others what they hold from this node, again and again until it may vote."""
        if node.recall is None or node.incarnation != incarnation:
            return
        self._decide(node)
        for peer in self.nodes:
            if peer.index != node.index:
                self._carry(node, peer, self._answer, node, incarnation, peer)
        self.work.at(self.work.now_ms + ASK_AGAIN_MS, self._ask, node, incarnation)

    def _carry(
        self, source: SimulatedNode, target: SimulatedNode, act: Callable[..., None], *values: Any
    ) -> None:
        """A question or an answer on its way, which may be lost like any other message."""
        for due in self.network.arrivals(self.work.now_ms, source.index, target.index, RECALL):
            self.work.at(due, act, *values)

    def _answer(self, node: SimulatedNode, incarnation: int, peer: SimulatedNode) -> None:
        if peer.alive:
            me = node.identity.public
            held = peer.heard.of(me)
            if peer.index in self.attackers:
                # It keeps quiet about them, and holds against the node what others have signed.
                held = tuple(vote for key in self._keys if key != me for vote in peer.heard.of(key))
            self._carry(peer, node, self._learn, node, incarnation, peer, held)

    def _learn(
        self, node: SimulatedNode, incarnation: int, peer: SimulatedNode, held: tuple[bytes, ...]
    ) -> None:
        if node.recall is None or node.incarnation != incarnation:
            return
        if node.recall.knows(held):
            node.recall.answered(peer.identity.public)
            self._decide(node)
            return
        self.checker.require(node.index in self.checker.forgetful, "a node forgot nothing")
        self.counts["recalled"] += 1
        self.crash(node)
        self._bury(node)

    def _decide(self, node: SimulatedNode) -> None:
        """Let a node vote once it is certain that it forgot nothing."""
        assert node.recall is not None and node.replica is not None
        if not node.recall.is_complete(node.replica.validators):
            return
        self.checker.on_started(node.index, node.applied)
        try:
            steps = node.begin_voting(self.work.now_ms)
        except DamagedRows:
            self.crash(node)
            self._bury(node)
            return
        for machine, effects in steps:
            if node.alive:
                self.carry_out(node, machine, effects)
        self._think(node)

    # Effects.

    def carry_out(self, node: SimulatedNode, machine: str, effects: list[Effect]) -> None:
        """Apply the effects in order; during the chaos the process may die before any of them."""
        end = len(effects)
        dies = (
            self.chaos
            and self.plan.crash_rate > 0
            and effects
            and self.rng.random() < self.plan.crash_rate
        )
        if dies:
            # A crash is most likely in the middle of the transaction, which comes first.
            end = 0 if self.rng.random() < 0.3 else self.rng.randint(0, len(effects))
        for effect in effects[:end]:
            try:
                self._apply(node, machine, effect)
            except DiskError:
                self.counts["disk errors"] += 1
                self._die(node)
            if not node.alive:
                return
        if dies:
            cut = effects[end] if end < len(effects) else None
            if isinstance(cut, Persist):
                self.counts["interrupted"] += 1
                node.disk.interrupted(cut.rows)
            self._die(node)
        elif node.replica is not None and node.index not in self.checker.unjudged:
            self.checker.after_step(node.index, node.replica)

    def _apply(self, node: SimulatedNode, machine: str, effect: Effect) -> None:
        match effect:
            case Persist(rows):
                node.disk.commit((*rows, *node.heard.unwritten().items()))
            case Broadcast(data):
                self._note(node, data)
                self._broadcast(node, data)
            case Send(to, data):
                self._note(node, data)
                self._transmit(node, self._keys.index(to), data)
            case SetTimer(name, at_ms):
                self._set_timer(node, machine, name, at_ms)
            case CancelTimer(name):
                self._timers.pop((node.process, machine, name), None)
            case Evidence():
                self.counts["evidence"] += 1
                if node.index not in self.attackers:
                    self.checker.on_evidence(effect)
            case Decided() | Restored():
                self._decided(node, effect)
            case EpochStarted():
                self._on_epoch(node, effect)
            case Submit(operation):
                self.carry_out(node, *node.submit(self.work.now_ms, operation))
            case Propose() | Check() if not self.trains:
                pass
            case Propose():
                ready = CandidateReady(node.build_record(effect))
                self._later(node, self.rng.randint(1, 800), ready)
            case Check(record):
                answer = Checked(record.digest, node.is_right(record))
                self._later(node, self.rng.randint(1, 800), answer)

    def _note(self, node: SimulatedNode, data: bytes) -> None:
        if node.index not in self.attackers and data[0] in SIGNED_ONCE:
            self.checker.on_send(node.index, data, node.disk.rows)

    def _decided(self, node: SimulatedNode, effect: Decided | Restored) -> None:
        self.moved = True
        if node.index not in self.attackers:
            if isinstance(effect, Restored):
                self.counts["restored"] += 1
                self.checker.on_restored(node.index, effect)
            else:
                self.checker.on_decided(node.index, effect)
                if isinstance(effect.operation, Checkpoint):
                    right = node.is_right(effect.operation.record)
                    self.checker.require(right, "a wrong root was certified")
        if isinstance(effect, Decided):
            self._tell_followers(node, effect)
        committed = node.applied_checkpoint(effect)
        if committed is not None:
            self.carry_out(node, *node.attest(self.work.now_ms, committed))
            self._think(node)

    def _tell_followers(self, node: SimulatedNode, decided: Decided) -> None:
        """Send commit proofs to the members that do not vote."""
        proof = b""
        for target in range(self.plan.nodes):
            if target != node.index and target not in node.others:
                proof = proof or encode(CommitProof(decided.operation_bytes, decided.certificate))
                self._transmit(node, target, proof)

    def _on_epoch(self, node: SimulatedNode, started: EpochStarted) -> None:
        assert node.replica is not None
        validators = started.validators
        chain = node.replica.epochs
        for number in range(self.checker.book.last + 1, validators.epoch + 1):
            self.checker.on_link(number, chain.link(number).to_bytes())
        link = chain.link(validators.epoch).to_bytes() if validators.epoch else None
        honest = node.index not in self.attackers
        # While it only observes, its votes stay on the disk, for comparison.
        votes = honest and node.recall is None
        self.checker.on_epoch(node.index, started, link, node.disk.rows, honest=votes)
        self.counts["epochs"] += honest and validators.epoch > node.epoch
        node.epoch = validators.epoch
        others = set(validators.keys) - {node.identity.public}
        node.others = tuple(i for i, key in enumerate(self._keys) if key in others)
        self.carry_out(node, *node.attest(self.work.now_ms, started))
        self._think(node)

    # Timers, each on its own node's clock.

    def _set_timer(self, node: SimulatedNode, machine: str, name: str, local_ms: int) -> None:
        self._timers[node.process, machine, name] = local_ms
        due = node.clock.when(local_ms, self.work.now_ms)
        self.work.at(due, self._fire, node, machine, name, local_ms)

    def _fire(self, node: SimulatedNode, machine: str, name: str, local_ms: int) -> None:
        key = (node.process, machine, name)
        if self._timers.get(key) != local_ms or not node.alive:
            return
        now_ms = self.work.now_ms
        if node.clock.read(now_ms) < local_ms:
            self.work.at(
                node.clock.when(local_ms, now_ms), self._fire, node, machine, name, local_ms
            )
            return
        del self._timers[key]
        self.work.note(TIMER, node.process, name.encode())
        self.carry_out(node, *node.fire(now_ms, machine, name))

    def disturb_clock(self, node: SimulatedNode) -> None:
        """Set the clock ahead, or let it stand still for a while."""
        now_ms = self.work.now_ms
        if self.rng.random() < 0.5:
            self.counts["clock jumps"] += 1
            node.clock.jump(now_ms, self.rng.randint(100, 30_000))
        else:
            self.counts["clock stalls"] += 1
            node.clock.stall(now_ms, self.rng.randint(100, 5_000))
        for (process, machine, name), local_ms in sorted(self._timers.items()):
            if process == node.process:
                due = node.clock.when(local_ms, now_ms)
                self.work.at(due, self._fire, node, machine, name, local_ms)

    # Messages.

    def _broadcast(self, node: SimulatedNode, data: bytes) -> None:
        source = node.index
        send = self._transmit if source in self.attackers else self._route
        for target in node.others:
            send(node, target, data)

    def _transmit(self, node: SimulatedNode, target: int, data: bytes) -> None:
        attacker = self.attackers.get(node.index)
        if attacker is None:
            self._route(node, target, data)
            return
        halves = self._halves.get(node.index)
        if halves is not None and halves[target] != node.process:
            return
        for delay, copy in attacker.outgoing(target, data):
            self._route(node, target, copy, delay)

    def _route(self, node: SimulatedNode, target: int, data: bytes, delay: int = 0) -> None:
        """Schedule the delivery of each copy that will arrive."""
        source = node.index
        process = self._halves[target][source] if target in self._halves else target
        for due in self.network.arrivals(self.work.now_ms + delay, source, target, data[0]):
            self.work.at(due, self._deliver, source, self.nodes[process], data)

    def _deliver(self, source: int, node: SimulatedNode, data: bytes) -> None:
        replica = node.replica
        if replica is None:
            return
        attacker = self.attackers.get(node.index)
        if attacker is not None and not attacker.incoming(data):
            return
        self.work.note(source, node.process, data)
        machine, effects = node.receive(self.work.now_ms, self._keys[source], data)
        if attacker is None and data[0] in WATCHED:
            self.checker.after_message(node.index, data, replica)
        if effects:
            # A step without effects only changes what is stored from others. If that exceeds a
            # limit, it still does so at the next step with effects.
            self.carry_out(node, machine, effects)
