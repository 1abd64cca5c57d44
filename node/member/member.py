"""A whole member as one state machine: `step(now, event)` returns effects (events.py).

It has no clock, no sockets, no files and no randomness of its own. `shoal run` drives it with real
ones (daemon/driver.py), and tests/simulation/members with simulated ones derived from a seed.
"""

import random
from collections import Counter
from collections.abc import Mapping

from shoal.consensus.attest import Attestor, AttestorConfig
from shoal.consensus.ledger.ledger import Ledger
from shoal.consensus.pbft.effects import Check, Propose, Received, Started, Submitted, TimerFired
from shoal.consensus.pbft.state import Config
from shoal.consensus.recall import Recall
from shoal.consensus.replica import Replica
from shoal.gossip.liveness import messages as probes
from shoal.gossip.liveness.detector import Detector
from shoal.gossip.liveness.detector_state import DetectorSettings
from shoal.gossip.relay.relay import Relay, RelaySettings
from shoal.gossip.relay.relay_events import LinkDown, LinkUp, Tick
from shoal.node.identity.identity import Identity, verify
from shoal.node.identity.signed_statements import statement_reader
from shoal.node.member.checkpointer import Checkpointer, deadline_s
from shoal.node.member.cut_history import CutHistory
from shoal.node.member.cut_trigger import watch_for_cuts
from shoal.node.member.events import Effect, Event, Finished, Recorded
from shoal.node.member.exchange import Exchange
from shoal.node.member.liveness import Liveness
from shoal.node.member.procedures import Procedures
from shoal.node.member.recalling import Recalling
from shoal.node.member.views import Model, Training
from shoal.node.member.voting import Voting, VotingEvent
from shoal.node.replication.archive import retention_of
from shoal.node.settings.node_settings import Settings


def restore_replica(
    settings: Settings, identity: Identity, first: Ledger, rows: Mapping[str, bytes]
) -> Replica:
    """Restore a member's replica of the ledger from its stored rows.

    The replica does not vote until other members have reported which of its votes they hold.
    """
    config = Config(
        me=identity.node_id,
        timeout_ms=int(settings.consensus.base_timeout_s * 1000),
        observes=True,
        read_statement=statement_reader(first.mesh_id),
    )
    return Replica.restore(config, first, rows, sign=identity.sign, verify=verify)


class Member:
    """Combines the relay, failure detector, replica and attestor."""

    def __init__(
        self,
        settings: Settings,
        identity: Identity,
        *,
        replica: Replica,
        rows: Mapping[str, bytes],
        boot: int,
        model: Model,
        training: Training,
        is_private: bool,
        rng: random.Random,
    ) -> None:
        """replica: restored from these rows. boot: how often this key has started."""
        me, gossip = identity.node_id, settings.gossip
        attempt_s = deadline_s(settings.consensus.candidate_timeout_s, model.schema.layout.total)
        attesting = AttestorConfig(
            validators=replica.validators, me=me, attempt_ms=int(attempt_s * 1000), observes=True
        )
        relaying = RelaySettings(
            summary_interval_s=gossip.summary_interval_s,
            fetch_timeout_s=gossip.fetch_timeout_s,
            fetch_parallel=gossip.fetch_parallel,
        )
        detector = Detector(
            me=me,
            mesh_id=model.mesh_id,
            incarnation=probes.first_incarnation(boot),
            settings=DetectorSettings(patience=gossip.patience),
            rng=rng,
            sign=identity.sign,
            verify=verify,
        )
        self._run = run = Procedures()
        self.replica = replica
        self.voting = Voting(
            replica, Attestor(attesting, rows, sign=identity.sign, verify=verify), rows
        )
        self.exchange = Exchange(run, Relay(model.index, relaying, rng), model, self._vote)
        self.liveness = Liveness(run, detector, self.voting, self.exchange.ask_others)
        self.cut_history = CutHistory(self.liveness.states)
        self._checkpointer = Checkpointer(
            run,
            me=me,
            model=model,
            voting=self.voting,
            exchange=self.exchange,
            retention=retention_of(settings),
            vote=self._vote,
        )
        memory = Recall(me, replica, rows, verify)
        self._duties = (
            Recalling(run, me, memory, replica, model, training, is_private, self._begin).watch(),
            self._checkpointer.follow(),
            watch_for_cuts(
                run,
                model=model,
                training=training,
                replica=replica,
                liveness=self.liveness,
                cut_history=self.cut_history,
                vote=self._vote,
            ),
        )

    def step(self, now: float, event: Event) -> list[Effect]:
        """Handle one event. Started comes first, and a Tick every TICK_S of the detector; `now` is
        in seconds and never decreases."""
        self._run.now = now
        match event:
            case Received() | TimerFired() | Submitted():
                self._vote(event)
            case probes.ProbeReceived():
                self.liveness.step(event)
            case Finished():
                self._run.finished(event)
            case Tick():
                self.liveness.follow_members()
                self.liveness.step(probes.Tick())
                self.exchange.step(event)
            case LinkUp() | LinkDown():
                self.liveness.follow_members()
                self.liveness.step(event)
                self.exchange.step(event)
                self._vote(event)
            case Recorded(height):
                self._checkpointer.recorded(height)
            case Started():
                self._vote(event)
                for duty in self._duties:
                    self._run.start(duty)
            case _:
                self.exchange.step(event)
        return self._run.drain()

    def refused(self) -> Counter[str]:
        """How many messages and deltas of peers were refused, by reason."""
        return self.voting.refused() + self.exchange.refused

    def _begin(self) -> None:
        self._vote(self.voting.begin())

    def _vote(self, event: VotingEvent) -> None:
        requests = []
        for effect in self.voting.step(self._run.now, event):
            if isinstance(effect, Propose):
                requests.append(self._checkpointer.propose(effect))
            elif isinstance(effect, Check):
                requests.append(self._checkpointer.check(effect.record))
            else:
                self._run.emit(effect)
        # Last, so that an immediate answer does not overtake the other effects.
        for request in requests:
            self._run.attempt(request)
