"""Decisions of several steps, written as generators that are resumed by events.

A procedure yields a call, or something to wait for. It has no clock and no I/O, and runs only
within `Member.step`: the same events always give the same effects.
"""

import math
from collections.abc import Callable, Generator
from typing import Any, NamedTuple

import structlog

from shoal.node.member.calls import Call
from shoal.node.member.events import Effect, Finished, Halt

log = structlog.get_logger()
type Procedure[T] = Generator[Any, Any, T]


class _Wait(NamedTuple):
    condition: Callable[[], bool]
    deadline: float


class Procedures:
    """State shared by the parts of a member: the time, this step's effects and waiting
    procedures."""

    def __init__(self) -> None:
        self.now = 0.0
        self._effects: list[Effect] = []
        self._working: dict[Call[Any], Procedure[None]] = {}
        self._waiting: dict[Procedure[None], _Wait] = {}

    def emit(self, effect: Effect) -> None:
        """Add an effect to those of this step."""
        self._effects.append(effect)

    def start(self, procedure: Procedure[None]) -> None:
        """Start a procedure whose errors stop the node."""
        self._resume(procedure, None)

    def attempt(self, procedure: Procedure[None]) -> None:
        """Start a procedure on behalf of a peer, which must not be able to stop the node."""

        def guarded() -> Procedure[None]:
            try:
                yield from procedure
            except Exception as error:
                log.error("consensus.call-failed", exc_info=error)

        self.start(guarded())

    def until(self, condition: Callable[[], bool], seconds: float = math.inf) -> Procedure[bool]:
        """Wait for a condition; returns whether it came true in time."""
        if not condition():
            yield _Wait(condition, self.now + seconds)
        return condition()

    def sleep(self, seconds: float) -> Procedure[bool]:
        """Wait for this long."""
        return self.until(lambda: False, seconds)

    @property
    def due_at(self) -> float:
        """When the next wait runs out."""
        return min((wait.deadline for wait in self._waiting.values()), default=math.inf)

    def finished(self, event: Finished) -> None:
        """Resume the procedure that requested a call."""
        self._resume(self._working.pop(event.call), event.result, event.error)

    def resume(self) -> None:
        """Resume the procedures whose wait is over."""
        for procedure, wait in [*self._waiting.items()]:
            if wait.deadline <= self.now or wait.condition():
                del self._waiting[procedure]
                self._resume(procedure, None)

    def drain(self) -> list[Effect]:
        """Return the effects of this step."""
        effects, self._effects = self._effects, []
        return effects

    def _resume(
        self, procedure: Procedure[None], result: object, error: Exception | None = None
    ) -> None:
        try:
            wanted = procedure.send(result) if error is None else procedure.throw(error)
        except StopIteration:
            return
        except Exception as fatal:
            self.emit(Halt(fatal))
            return
        if isinstance(wanted, _Wait):
            self._waiting[procedure] = wanted
        else:
            self._working[wanted] = procedure
            self.emit(wanted)
