"""The simulated network: which peer receives which messages, and which are lost.

    everybody    relayed and repaired: a lost message is requested again in the next round
    agreed       lost for all members or for none; if the strategy can still use a lost message,
                 it is sent again in the next round
    neighbours   lost for each receiver independently, permanently unless the strategy repairs it
    partner      the same, for the partner of the round

Lost messages count as sent bytes too.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

import numpy as np

from shoal.simulator.strategies.mixing import Row
from shoal.simulator.strategies.strategy import AnyStrategy, Dense, Reach

States = dict[bytes, Any]


@runtime_checkable
class Repairing(Protocol):
    """A strategy whose members ask neighbours for missed messages (`wanted` in their state)."""

    def answer(self, state: Any, after: int | None) -> Sequence[Any]:
        """What a member sends a neighbour that has its messages up to number `after`."""
        ...

    def repair(self, state: Any, messages: Sequence[Any]) -> Any:
        """The state after receiving such an answer."""
        ...


Outgoing = Mapping[bytes, Any]


class Post:
    """Delivers the messages of each round. `drop` is the fraction of transmissions lost."""

    def __init__(self, strategy: AnyStrategy, drop: float, rng: np.random.Generator) -> None:
        self._strategy = strategy
        self._drop = drop
        self._rng = rng
        self._late: defaultdict[bytes, list[Any]] = defaultdict(list)
        self._waiting: list[Any] = []
        self.bytes_sent = 0

    def deliver(self, states: States, outgoing: Outgoing, rows: Mapping[bytes, Row]) -> None:
        """Deliver a round's messages to the members present. `outgoing` is keyed by sender."""
        if self._strategy.reach is Reach.EVERYBODY:
            self._to_everybody(states, outgoing)
        elif self._strategy.reach is Reach.AGREED:
            self._to_an_agreed_set(states, outgoing)
        else:
            self._to_those_linked(states, outgoing, rows)

    def catch_up(self, states: States) -> None:
        """Deliver all late messages, as before a cut; absent members get nothing."""
        for me in states:
            if late := self._late.pop(me, []):
                self._count(late)
                states[me] = self._strategy.receive(states[me], late, {})
        self._late.clear()

    def bring(self, messages: Sequence[Any], receivers: int) -> None:
        """Count the bytes of sending each message to `receivers` peers until it arrives."""
        for message in messages:
            tries = (
                self._rng.geometric(1 - self._drop, receivers).sum() if self._drop else receivers
            )
            self._count([message], times=int(tries))

    def _to_everybody(self, states: States, outgoing: Outgoing) -> None:
        fresh = list(outgoing.values())
        for me in states:
            others = [message for message in fresh if message.sender != me]
            incoming = self._late.pop(me, []) + others
            arrived = self._arrivals(incoming)
            lost = [m for m, here in zip(incoming, arrived, strict=True) if not here]
            if lost:
                self._late[me] = lost
            received = [m for m, here in zip(incoming, arrived, strict=True) if here]
            own = [outgoing[me]] if me in outgoing else []
            states[me] = self._strategy.receive(states[me], own + received, {})

    def _to_an_agreed_set(self, states: States, outgoing: Outgoing) -> None:
        incoming = [*self._waiting, *outgoing.values()]
        received = self._surviving(incoming)
        # The dense vectors of a round can be summed on their way.
        reduced = any(isinstance(message, Dense) for message in incoming)
        # A ring all-reduce sends each vector twice; a log sends each message to all others.
        self._count(received, times=1 if reduced else len(states) - 2)
        # An outer gradient is only useful in its round; a delta counts as much in the next one.
        self._waiting = [] if reduced else [m for m in incoming if m not in received]
        for me in states:
            states[me] = self._strategy.receive(states[me], received, {})

    def _to_those_linked(
        self, states: States, outgoing: Outgoing, rows: Mapping[bytes, Row]
    ) -> None:
        if isinstance(self._strategy, Repairing):
            self._repair(self._strategy, states)
        for me in states:
            row = rows.get(me, {})
            received = self._surviving([outgoing[other] for other in row if other in outgoing])
            states[me] = self._strategy.receive(states[me], received, row)

    def _repair(self, strategy: Repairing, states: States) -> None:
        """Answer the members that noticed a gap in the last round, before new messages arrive."""
        for me in states:
            for other, after in states[me].wanted.items():
                if other in states:
                    answers = self._surviving(strategy.answer(states[other], after))
                    states[me] = strategy.repair(states[me], answers)

    def _surviving(self, messages: Sequence[Any]) -> list[Any]:
        arrived = self._arrivals(messages)
        return [m for m, here in zip(messages, arrived, strict=True) if here]

    def _arrivals(self, messages: Sequence[Any]) -> Sequence[bool]:
        self._count(messages)
        if self._drop == 0.0:
            return [True] * len(messages)
        arrived: list[bool] = (self._rng.random(len(messages)) >= self._drop).tolist()
        return arrived

    def _count(self, messages: Iterable[Any], times: int = 1) -> None:
        self.bytes_sent += times * sum(message.size_bytes for message in messages)


def spread_rounds(
    links: Mapping[bytes, Sequence[bytes]], drop: float, chance: Callable[[], float]
) -> int:
    """Return the number of gossip rounds until a message from the first peer reaches all others.

    `drop` is the fraction of messages lost on each link.
    """
    reached = {min(links)}
    rounds = 0
    while len(reached) < len(links):
        notified = {other for me in reached for other in links[me] if chance() >= drop}
        reached |= notified
        rounds += 1
    return rounds
