"""Decides which chunk to request from which holder; pure, without I/O.

Holders get a new request whenever they deliver, so fast ones deliver more. Rare chunks go first. A
holder that stalls or fails gets fewer requests at a time and a pause that doubles, and its chunks
are requested from others; one that sends wrong data is not asked again. When no chunks are left to
request, idle holders are also asked for chunks that are overdue elsewhere, so that the slowest
holder does not determine the total time.

Time is an argument, in seconds that never decrease; there is no randomness.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from shoal.node.network.pace import TRICKLE_BYTES_PER_S


@dataclass(frozen=True, slots=True)
class FetchSettings:
    """Limits and timeouts of a fetch.

    parallel: concurrent requests per holder; total: of all holders, 1 MiB of memory each; stall_s:
    seconds before an unanswered request goes to another holder (doubled each time the holder
    stalls, up to stall_max_s, to allow for slow links); backoff_s, backoff_max_s: pause after a
    failure, doubling; failures_max: failures in a row, without a delivery, before a holder is
    dropped; patience: an idle holder takes over a chunk after this multiple of its own mean
    delivery time.
    """

    parallel: int = 4
    total: int = 16
    stall_s: float = 10.0
    stall_max_s: float = 120.0
    backoff_s: float = 0.25
    backoff_max_s: float = 8.0
    failures_max: int = 5
    patience: float = 3.0


class Ask(NamedTuple):
    """Ask `holder` for `address`."""

    holder: str
    address: bytes


@dataclass(slots=True)
class _Holder:
    has: set[bytes]
    window: int
    stall_s: float
    # address -> (time of the request, time at which it counts as stalled)
    flights: dict[bytes, tuple[float, float]] = field(default_factory=dict)
    failures: int = 0
    resume_at: float = 0.0
    # Running mean of the delivery time; None before the first.
    mean_s: float | None = None
    gone: str = ""


class FetchPlan:
    """The state of one fetch: missing chunks, their holders, requests in flight."""

    def __init__(self, missing: Iterable[bytes], settings: FetchSettings) -> None:
        """missing: the addresses to fetch, in order of priority."""
        self._missing = {address: place for place, address in enumerate(dict.fromkeys(missing))}
        self._settings = settings
        self._holders: dict[str, _Holder] = {}
        self._copies: dict[bytes, int] = dict.fromkeys(self._missing, 0)

    @property
    def done(self) -> bool:
        """Whether everything has arrived."""
        return not self._missing

    @property
    def missing(self) -> int:
        """Number of chunks that have not arrived."""
        return len(self._missing)

    def gone(self) -> dict[str, str]:
        """Holders that are no longer asked, and why."""
        return {name: holder.gone for name, holder in self._holders.items() if holder.gone}

    def holder(self, name: str, has: Collection[bytes]) -> None:
        """Register the chunks that a holder has; ignores those that are not needed."""
        known = self._holders.get(name)
        if known is None:
            settings = self._settings
            known = _Holder(set(), settings.parallel, settings.stall_s)
            self._holders[name] = known
        if known.gone:
            return
        for address in self._missing.keys() & set(has):
            if address not in known.has:
                known.has.add(address)
                self._copies[address] += 1

    def asks(self, now: float) -> list[Ask]:
        """Return the requests to send now; each counts as in flight from here on."""
        found: list[Ask] = []
        # Round robin, so that the first holder does not get all requests.
        flying = sum(len(holder.flights) for holder in self._holders.values())
        while flying + len(found) < self._settings.total:
            ready = sorted(
                (len(holder.flights), name)
                for name, holder in self._holders.items()
                if self._may_ask(holder, now)
            )
            for _, name in ready:
                address = self._choose(self._holders[name], now)
                if address is not None:
                    holder = self._holders[name]
                    holder.flights[address] = (now, now + holder.stall_s)
                    found.append(Ask(name, address))
                    break
            else:
                break
        return found

    def _may_ask(self, holder: _Holder, now: float) -> bool:
        return not holder.gone and holder.resume_at <= now and len(holder.flights) < holder.window

    def _choose(self, holder: _Holder, now: float) -> bytes | None:
        flying = self._flying()
        free = [address for address in holder.has if address not in flying]
        if free:
            return min(free, key=lambda each: (self._copies[each], self._missing[each]))
        return next((each for each, at in self._late(holder, flying) if at <= now), None)

    def _late(self, holder: _Holder, flying: dict[bytes, int]) -> list[tuple[bytes, float]]:
        """Overdue chunks that an idle holder can take over, and when; two requests each at most."""
        if holder.gone or holder.flights or holder.failures or holder.mean_s is None:
            return []
        wait_s = self._settings.patience * holder.mean_s
        late = [(each, self._asked_at(each) + wait_s) for each in holder.has if flying[each] == 1]
        return sorted(late, key=lambda entry: (entry[1], self._missing[entry[0]]))

    def _flying(self) -> dict[bytes, int]:
        counts: dict[bytes, int] = {}
        for holder in self._holders.values():
            for address in holder.flights:
                counts[address] = counts.get(address, 0) + 1
        return counts

    def _asked_at(self, address: bytes) -> float:
        return min(
            holder.flights[address][0]
            for holder in self._holders.values()
            if address in holder.flights
        )

    def advanced(self, name: str, address: bytes, size: int, now: float) -> None:
        """Another `size` bytes of a chunk have arrived, which earn its request more time."""
        flights = self._holders[name].flights
        if address in flights:
            asked_at, stalls_at = flights[address]
            earned_at = stalls_at + size / TRICKLE_BYTES_PER_S
            flights[address] = asked_at, min(earned_at, now + self._settings.stall_max_s)

    def arrived(self, name: str, address: bytes, now: float) -> list[Ask]:
        """A chunk is stored; returns other requests for it, which can be cancelled."""
        holder = self._holders[name]
        flight = holder.flights.pop(address, None)
        if flight is not None:
            took_s = now - flight[0]
            before_s = took_s if holder.mean_s is None else holder.mean_s
            holder.mean_s = 0.75 * before_s + 0.25 * took_s
        holder.failures, holder.resume_at = 0, 0.0
        holder.window = min(self._settings.parallel, holder.window + 1)
        self._missing.pop(address, None)
        self._copies.pop(address, None)
        needless = []
        for other_name, other in self._holders.items():
            other.has.discard(address)
            if other.flights.pop(address, None) is not None:
                needless.append(Ask(other_name, address))
        return needless

    def failed(self, name: str, address: bytes, now: float, why: str) -> None:
        """A request failed, though the holder may have the chunk."""
        holder = self._holders[name]
        if holder.flights.pop(address, None) is None:
            return
        settings = self._settings
        # Requests that fail together count as one failure, covered by the pause after the first.
        if holder.resume_at > now:
            return
        holder.failures += 1
        holder.window = max(1, holder.window // 2)
        pause_s = settings.backoff_s * 2.0 ** (holder.failures - 1)
        holder.resume_at = now + min(pause_s, settings.backoff_max_s)
        if holder.failures >= settings.failures_max:
            self._give_up(holder, f"{why} ({holder.failures} times)")

    def lacks(self, name: str, address: bytes) -> None:
        """The holder answered that it does not have the chunk."""
        holder = self._holders[name]
        holder.flights.pop(address, None)
        if address in holder.has:
            holder.has.remove(address)
            self._copies[address] -= 1

    def sent_invalid(self, name: str, why: str) -> list[Ask]:
        """The holder sent invalid data and is not asked again; returns its requests to cancel."""
        holder = self._holders[name]
        owed = [Ask(name, address) for address in holder.flights]
        self._give_up(holder, why)
        return owed

    def _give_up(self, holder: _Holder, why: str) -> None:
        holder.gone = why
        holder.flights.clear()
        for address in holder.has:
            self._copies[address] -= 1
        holder.has.clear()

    def stalled(self, now: float) -> list[Ask]:
        """Return requests that have timed out, to cancel; others are asked for their chunks."""
        late = [
            Ask(name, address)
            for name, holder in self._holders.items()
            for address, (_, stalls_at) in holder.flights.items()
            if stalls_at <= now
        ]
        for name in {ask.holder for ask in late}:
            holder = self._holders[name]
            holder.stall_s = min(2 * holder.stall_s, self._settings.stall_max_s)
        for name, address in late:
            self.failed(name, address, now, "no answer in time")
        return late

    def nobody_has(self) -> bytes | None:
        """A missing chunk that no remaining holder has; None if there is none."""
        return next((each for each in self._missing if self._copies[each] == 0), None)

    def forget(self, address: bytes) -> None:
        """Drop a chunk that nobody has."""
        self._missing.pop(address)
        self._copies.pop(address)

    def wake_at(self, now: float) -> float | None:
        """The next time at which something changes by itself: a request stalls, a pause ends, or an
        idle holder may take over a chunk. None: never."""
        flying = self._flying()
        times = [stalls for h in self._holders.values() for _, stalls in h.flights.values()]
        for holder in self._holders.values():
            if holder.has and holder.resume_at > now:
                times.append(holder.resume_at)
            elif all(address in flying for address in holder.has):
                times += [at for _, at in self._late(holder, flying)[:1]]
        return min(times, default=None)
