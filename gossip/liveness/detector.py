"""The failure detector: SWIM with Lifeguard, for members that know each other and keep links.

A node probes a member several times per interval (probes.py). A member that answers neither it nor
its relays becomes suspect. The suspicion is signed and piggybacked on other messages
(dissemination.py). It ends when the subject proves that it is alive, or in a verdict
(suspicion.py). Each node reaches its own verdict: no message says "dead", so no node can declare a
member dead for others.

A closed link is a fast hint, since the kernel of a killed process closes its connections at once.
It makes the node probe sooner and wait less, but proves nothing by itself. Deadlines are learned,
and time during which this process itself was stalled never counts against others (timeouts.py).

Consensus never uses the result, so safety does not depend on it. `step(now, event)` returns
effects, to be carried out in order; the detector has no clock, I/O or randomness of its own. Its
memory is bounded by the member list.
"""

import random
from typing import TypeAlias

from shoal.gossip.liveness.detector_state import DetectorSettings, DetectorState, Effect
from shoal.gossip.liveness.dissemination import Dissemination
from shoal.gossip.liveness.messages import (
    Members,
    Opinion,
    ProbeReceived,
    Sign,
    State,
    Tick,
    Verify,
)
from shoal.gossip.liveness.probes import Probes
from shoal.gossip.liveness.suspicion import MemberState
from shoal.gossip.liveness.timeouts import RoundTrips
from shoal.gossip.relay.relay_events import LinkDown, LinkUp

TICK_S = 0.1

Event: TypeAlias = Members | LinkUp | LinkDown | ProbeReceived | Tick


class Detector:
    """One node's failure detector."""

    def __init__(
        self,
        *,
        me: bytes,
        mesh_id: bytes,
        incarnation: int,
        settings: DetectorSettings,
        rng: random.Random,
        sign: Sign,
        verify: Verify,
    ) -> None:
        """`incarnation` is above all that this key ever used (messages.first_incarnation)."""
        self._state = DetectorState(me, mesh_id, settings, rng, sign, verify)
        self._probes = Probes(self._state)
        self._dissemination = Dissemination(self._state, incarnation, self._probes.probe)
        self._probes.dissemination = self._dissemination

    @property
    def health_factor(self) -> int:
        """The multiplier for this node's deadlines, from 1 (healthy) to 9 (often late itself)."""
        return self._state.health.factor

    def state(self, member: bytes) -> State:
        """This node's verdict on `member`; ALIVE for a non-member, which is not probed."""
        case = self._state.cases.get(member)
        return State.ALIVE if case is None else case.state

    def opinions(self) -> dict[bytes, Opinion]:
        """This node's verdict on every other member, with its reasons, as of the last step."""
        state, found = self._state, {}
        for member, case in sorted(state.cases.items()):
            others, reached = state.others(case)
            found[member] = case.opinion(
                state.awake, others=others, patience=state.settings.patience, reached=reached
            )
        return found

    def step(self, now: float, event: Event) -> list[Effect]:
        """Handle one event; `now` in seconds never decreases. A Tick is due every TICK_S."""
        state = self._state
        state.now = now
        if state.clock.advance(now) > 0:
            state.health.worse()
        match event:
            case Members(everybody, hubs):
                self._set_members(everybody, hubs)
            case LinkUp(peer) if peer in state.cases:
                state.linked.add(peer)
                state.prove_alive(state.cases[peer])
                self._dissemination.greet(peer)
            case LinkDown(peer) if peer in state.linked:
                state.linked.remove(peer)
                state.cases[peer].link_ended(state.awake)
                self._probes.probe(state.cases[peer])
            case ProbeReceived(peer, message) if peer in state.linked:
                self._dissemination.receive(message.rumours)
                self._probes.receive(peer, message)
            case Tick():
                self._dissemination.tick()
                self._probes.tick()
                state.touched.update(m for m, case in state.cases.items() if case.is_open)
        state.judge(state.touched)
        state.touched.clear()
        self._dissemination.flush()
        effects, state.effects = state.effects, []
        return effects

    def _set_members(self, everybody: frozenset[bytes], hubs: frozenset[bytes]) -> None:
        state = self._state
        state.hubs = hubs
        others = everybody - {state.me}
        for member in state.cases.keys() - others:
            state.alive.discard(member)
            state.linked.discard(member)
            del state.cases[member]
        for member in sorted(others - state.cases.keys()):
            trips = RoundTrips(elsewhere=state.round_trips)
            state.cases[member] = MemberState(member, state.awake, round_trips=trips)
