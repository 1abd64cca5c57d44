"""An event loop for each simulated process, all on one heap of virtual time.

So the node's own coroutines run unchanged, and a seed decides how long each thread takes.
"""

import asyncio
import contextvars
import heapq
import itertools
from collections import deque


class Call:
    """Something that is to happen, unless it is cancelled."""

    __slots__ = ("arguments", "callback", "context", "loop")

    def __init__(self, loop, callback, arguments, context):
        self.loop, self.callback, self.arguments, self.context = loop, callback, arguments, context

    def cancel(self):
        self.callback = None


class Time:
    """The true time, which no member knows."""

    def __init__(self):
        self.now = 0.0
        self.errors = []
        self._heap, self._order = [], itertools.count()

    def at(self, when, call):
        heapq.heappush(self._heap, (max(when, self.now), next(self._order), call))
        return call

    def run_until(self, is_over):
        try:
            while not is_over():
                self.now, _, call = heapq.heappop(self._heap)
                if call.callback is None:
                    continue
                if call.loop.asleep_until > self.now:
                    self.at(call.loop.asleep_until, call)
                    continue
                asyncio._set_running_loop(call.loop)
                if call.loop.processor:
                    call.loop.run_or_queue(call)
                else:
                    call.context.run(call.callback, *call.arguments)
        finally:
            asyncio._set_running_loop(None)


class VirtualLoop(asyncio.AbstractEventLoop):
    """rate, offset: of its clock. work_s: draws how long a thread takes. processor: runs what
    its callbacks `spend`; without one they take no time."""

    def __init__(self, time, *, rate=1.0, offset=0.0, work_s=None, processor=None):
        self._time, self._rate, self._offset, self._work_s = time, rate, offset, work_s
        self.asleep_until = 0.0
        self.tasks = {}
        self._context = contextvars.Context()
        self._free_at = {}
        self.processor, self.spent_s = processor, 0.0
        self._owed_s = self._busy_until = 0.0
        self._is_queueing = False
        # The calls that became due while it was busy, and the call that goes on with them.
        self._ready, self._next = deque(), Call(self, self.run_or_queue, (), self._context)

    def spend(self, seconds):
        """Charge CPU time to the running callback; the next one waits until that is paid."""
        self._owed_s += seconds

    def run_or_queue(self, call):
        """Run a call that is due, after all earlier ones."""
        if call is not self._next:
            self._ready.append(call)
            if self._is_queueing:
                return
        self._is_queueing, now = True, self._time.now
        while self._ready and self._busy_until <= now:
            call = self._ready.popleft()
            if call.callback is not None:
                call.context.run(call.callback, *call.arguments)
            if self._owed_s:
                self._busy_until = self.processor.run(now, self._owed_s)
                self.spent_s, self._owed_s = self.spent_s + self._owed_s, 0.0
        if self._ready:
            self._time.at(self._busy_until, self._next)
        else:
            self._is_queueing = False

    def time(self):
        return self._offset + self._rate * self._time.now

    def call_soon(self, callback, *arguments, context=None):
        call = Call(self, callback, arguments, self._context if context is None else context)
        if self._is_queueing:
            self._ready.append(call)
            return call
        return self._time.at(self._time.now, call)

    def call_at(self, when, callback, *arguments, context=None):
        return self.call_later(when - self.time(), callback, *arguments, context=context)

    def call_later(self, delay, callback, *arguments, context=None):
        call = Call(self, callback, arguments, self._context if context is None else context)
        return self._time.at(self._time.now + delay / self._rate, call)

    def create_future(self):
        return asyncio.Future(loop=self)

    def create_task(self, coroutine, **options):
        task = asyncio.Task(coroutine, loop=self, **options)
        self.tasks[task] = None
        task.add_done_callback(self.tasks.pop)
        return task

    def run_in_executor(self, executor, work, *arguments):
        return self.in_turn(executor or object(), self._work_s(), lambda: work(*arguments))

    def in_turn(self, thread, seconds, work):
        """Do something after all that this thread was given before; returns a future."""
        future = self.create_future()

        def finish():
            if future.cancelled():
                return
            try:
                result = work()
            except Exception as error:
                future.set_exception(error)
            else:
                if not future.cancelled():
                    future.set_result(result)

        self._free_at[thread] = max(self.time(), self._free_at.get(thread, 0)) + seconds
        self.call_at(self._free_at[thread], finish)
        return future

    def get_debug(self):
        return False

    def call_exception_handler(self, context):
        self._time.errors.append(context.get("exception") or AssertionError(context["message"]))
