"""A whole member as one state machine: `step(now, event)` returns effects (events.py).

It has no clock, no sockets, no files and no randomness of its own. `shoal run` drives it with real
ones (daemon/driver.py), and tests/simulation/members with simulated ones derived from a seed.
"""

import math
import random
from collections import Counter
from collections.abc import Mapping
from functools import partial

from shoal.consensus.attest import Attestor, AttestorConfig
from shoal.consensus.ledger.ledger import Ledger
from shoal.consensus.pbft.effects import (
    Check,
    Linked,
    Propose,
    Received,
    Started,
    Submitted,
    TimerFired,
)
from shoal.consensus.pbft.state import Config
from shoal.consensus.recall import Recall
from shoal.consensus.replica import Replica
from shoal.gossip.liveness import messages as probes
from shoal.gossip.liveness.detector import Detector
from shoal.gossip.liveness.timeouts import TICK_S
from shoal.gossip.relay.relay import Relay, RelaySettings
from shoal.gossip.relay.relay_events import Announced, LinkDown, LinkUp, SummaryReceived, Tick
from shoal.node.identity.identity import Identity, verify
from shoal.node.identity.signed_statements import statement_reader
from shoal.node.member.checkpointer import Checkpointer, deadline_s
from shoal.node.member.closing import Closing
from shoal.node.member.cut_history import CutHistory
from shoal.node.member.cut_trigger import watch_for_cuts
from shoal.node.member.events import (
    Effect,
    Event,
    Finished,
    Receiving,
    Recorded,
    SendMessage,
    TickAt,
)
from shoal.node.member.exchange import Exchange, deltas_per_request
from shoal.node.member.liveness import Liveness
from shoal.node.member.neighbourhood import Neighbourhood
from shoal.node.member.procedures import Procedures
from shoal.node.member.recalling import Recalling
from shoal.node.member.slices import fetch_slices
from shoal.node.member.views import Model, Training
from shoal.node.member.voting import Voting, VotingEvent
from shoal.node.network.link_messages import StillReceiving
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
            is_lazy=model.rule.is_exact,
        )
        detector = Detector(
            me=me,
            mesh_id=model.mesh_id,
            incarnation=probes.first_incarnation(boot),
            patience=gossip.patience,
            rng=rng,
            sign=identity.sign,
            verify=verify,
        )
        self._run = run = Procedures()
        self.replica = replica
        self.voting = Voting(
            replica, Attestor(attesting, rows, sign=identity.sign, verify=verify), rows
        )
        per_request = partial(deltas_per_request, model)
        relay = Relay(model.index, relaying, rng, me=me, per_request=per_request)
        self.exchange = Exchange(run, relay, model, self._vote)
        self.liveness = Liveness(run, detector, self.exchange.ask_others)
        self._neighbourhood = Neighbourhood(
            run,
            settings,
            me,
            voting=self.voting,
            liveness=self.liveness,
            exchange=self.exchange,
            training=training,
        )
        self._ticked_at, self._tick_at = -math.inf, math.inf
        self.cut_history = CutHistory(self.liveness.states)
        closing = None
        if model.rule.is_exact:
            closing = Closing(run, model, training, replica, self.liveness, self.cut_history)
        self._closing = closing
        self._checkpointer = Checkpointer(
            run,
            me=me,
            model=model,
            voting=self.voting,
            exchange=self.exchange,
            retention=retention_of(settings),
            closing=closing,
            vote=self._vote,
        )
        memory = Recall(me, replica, rows, verify)
        self._duties = (
            Recalling(run, me, memory, replica, model, training, is_private, self._begin).watch(),
            self._checkpointer.follow(),
            closing.watch(self._vote)
            if closing
            else watch_for_cuts(
                run,
                me=me,
                model=model,
                training=training,
                replica=replica,
                liveness=self.liveness,
                cut_history=self.cut_history,
                vote=self._vote,
            ),
            *([fetch_slices(run, model.tally)] if model.rule.is_sliced else ()),
        )

    @property
    def neighbours(self) -> tuple[bytes, ...]:
        """The linked peers that this member gossips with: all of them in a small mesh."""
        return self.exchange.neighbours

    def step(self, now: float, event: Event) -> list[Effect]:
        """Handle one event. Started comes first; `now` is in seconds and never decreases."""
        self._run.now = now
        match event:
            case Finished():
                self._run.finished(event)
            case Received() | TimerFired() | Submitted():
                self._vote(event)
            case probes.ProbeReceived():
                self.liveness.step(event)
            case Announced(peer):
                self._neighbourhood.announced(peer)
                self.liveness.step(probes.Heard(peer))
                self.exchange.step(event)
            case SummaryReceived(peer, _, height):
                self.liveness.step(probes.Heard(peer))
                self.exchange.step(event)
                if height > self.replica.ledger.height:
                    self._vote(Linked(peer))
            case Tick():
                self._ticked_at, self._tick_at = now, math.inf
                self._neighbourhood.follow()
                self.liveness.step(probes.Tick())
                self.exchange.step(event)
            case LinkUp() | LinkDown():
                self.liveness.step(event)
                self.exchange.step(event)
                self._vote(event)
                self._neighbourhood.follow()
            case Receiving(is_own):
                self._receiving(is_own)
            case Recorded(height):
                self._checkpointer.recorded(height)
            case Started():
                self._vote(event)
                self._neighbourhood.follow()
                for duty in self._duties:
                    self._run.start(duty)
            case _:
                self.exchange.step(event)
        self._run.resume()
        self._request_tick()
        return self._run.drain()

    def _receiving(self, is_own: bool) -> None:
        """Only exact rounds wait for slow downloads, and all members must know of them."""
        if self._closing is not None:
            self._closing.data_flows()
            for peer in sorted(self.voting.linked) if is_own else ():
                self._run.emit(SendMessage(peer, StillReceiving()))

    def _request_tick(self) -> None:
        """Sleep until the next deadline of any part."""
        parts = (self._run, self.liveness, self.exchange, self._neighbourhood)
        due_at = max(min([part.due_at for part in parts]), self._ticked_at + TICK_S, self._run.now)
        # A tick that is due already must not be put off by the events that delay it.
        is_later = self._run.now < self._tick_at < due_at - TICK_S
        if due_at < self._tick_at - TICK_S / 10 or is_later:
            self._tick_at = due_at
            self._run.emit(TickAt(due_at))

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
