"""The life of a call: when the invocations of one instance run, what interrupts them, and when they are answered.

::

    waiting ──▶ running ──▶ waiting for its commit ──▶ answered
       └───────────┴─────────── refused, or interrupted ──┘

Invocations start in the order of their arrival. A call runs alone, reads run beside reads, and streams beside anything.
An interrupted invocation is answered at once, but the key stays busy until its code has ended. Every invocation that
starts passes through :meth:`Turns._run`, which nothing can skip or leave early.
"""

from __future__ import annotations

import asyncio
import functools
import time
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final

from quorate.app.hosting.invocation import Invocation, Refused
from quorate.app.hosting.problems import Problems
from quorate.app.hosting.tasks import Tasks
from quorate.app.model.component import Component
from quorate.app.model.context import MAYBE, Runtime, current
from quorate.app.model.extensions import CallInfo
from quorate.app.model.headers import current_headers
from quorate.app.state.view import StateView
from quorate.app.transport.deadlines import Deadlines
from quorate.errors import CallCycle, Overloaded, QuorateError, Rejected, RequestTimeout, Unreachable

__all__ = ["Facilities", "Turns"]

QUEUE_MAX: Final = 1000
"""The most invocations that wait for one key, and the most answers that wait for its commits."""


@dataclass(frozen=True, slots=True)
class Facilities:
    """What a worker needs to run user code."""

    runtime: Runtime
    tasks: Tasks
    deadlines: Deadlines
    problems: Problems


class Turns:
    """The invocations of one instance."""

    __slots__ = (
        "_chain", "_extensions", "_idle", "_running", "_streams", "_uncommitted", "component", "facilities", "is_open",
        "state", "used_at", "waiting",
    )  # fmt: skip

    def __init__(self, facilities: Facilities, component: Component[Any], state: StateView) -> None:
        self.facilities = facilities
        self.component = component
        self.state = state
        self.is_open = False
        """Whether waiting invocations may start."""
        self.used_at = time.monotonic()
        self.waiting: list[Invocation] = []  # there are many instances, and an empty list is smaller than a deque
        self._running: list[Invocation] = []
        self._streams: dict[Invocation, None] = {}
        self._uncommitted = 0
        self._idle: asyncio.Event | None = None
        self._chain = (state.key.shown,)
        self._extensions = state.definition.extensions

    def __repr__(self) -> str:
        return self._chain[0]

    @property
    def is_busy(self) -> bool:
        """Whether an invocation runs or waits."""
        return bool(self._running or self.waiting or self._streams or self._uncommitted or not self.is_open)

    def running(self) -> list[Invocation]:
        """Return the calls, reads, reminders and timers that are running."""
        return [invocation for invocation in self._running if invocation.kind != "hook"]

    # Waiting

    def receive(self, invocation: Invocation, eager: bool = False) -> None:
        """Run an invocation in its turn. With ``eager`` that may be at once, so no task may be running.

        Raises Overloaded if too many wait.
        """
        is_free = eager and self.is_open and not (self._running or self.waiting)
        if is_free and (not self._uncommitted or self._may_start(invocation)):
            self._start(invocation)
            return
        if len(self.waiting) >= QUEUE_MAX:
            self.waiting = [waiting for waiting in self.waiting if self._is_wanted(waiting)]
        if len(self.waiting) >= QUEUE_MAX:
            self._extensions.count("overloaded", self.state.definition.name)
            raise Overloaded(f"{QUEUE_MAX} calls wait for {self} already; send fewer at a time, or use more keys")
        self.waiting.append(invocation)
        if invocation.chain and MAYBE + self._chain[0] in invocation.chain:
            seconds = (invocation.start_by - time.monotonic()) / 2
            self.facilities.tasks.loop.call_later(seconds, self._refuse_cycle, invocation, list(self._running))
        if len(self.waiting) == 1:
            self.wake()

    def _refuse_cycle(self, invocation: Invocation, blockers: list[Invocation]) -> None:
        """A task of a call has called the same key, and that call is still running: it seems to wait for the task."""
        if invocation in self.waiting and any(blocker in self._running for blocker in blockers):
            self.waiting.remove(invocation)
            chain = " → ".join(link.removeprefix(MAYBE) for link in invocation.chain + self._chain)
            invocation.fail(
                CallCycle(f"{invocation.name}() would wait for itself: {chain}. Pass the value on, or make it a @cast")
            )
            self.wake()

    def _is_wanted(self, invocation: Invocation) -> bool:
        if invocation.start_by <= time.monotonic():
            self._extensions.count("expired", self.state.definition.name)
            invocation.fail(RequestTimeout(f"{self}: {invocation.name}() waited for its turn until the deadline"))
        return not invocation.is_answered

    def take_waiting(self) -> list[Invocation]:
        """Remove and return the invocations that have not started."""
        waiting, self.waiting = self.waiting, []
        return [invocation for invocation in waiting if self._is_wanted(invocation)]

    def wake(self) -> None:
        """Go on with whatever has waited for the key."""
        if self.waiting and self.is_open:
            self.facilities.tasks.loop.call_soon(self._start_waiting)
        if self._idle is not None:
            self._idle.set()

    def _start_waiting(self) -> None:
        for _ in range(len(self.waiting)):  # a key that keeps casting to itself must not hold up the event loop
            if not (self.waiting and self.is_open and self._may_start(self.waiting[0])):
                return
            invocation = self.waiting.pop(0)
            if self._is_wanted(invocation):
                self._start(invocation)
        self.wake()

    def _may_start(self, invocation: Invocation) -> bool:
        if invocation.is_stream:
            return True
        if self._running and not (invocation.is_read and self._running[0].is_read):
            return False
        if not self._uncommitted:
            return True
        can_build_on_them = self.state.definition.pipeline and (invocation.is_transaction or invocation.is_read)
        return can_build_on_them and self._uncommitted < QUEUE_MAX

    # Running

    def _start(self, invocation: Invocation) -> None:
        task = invocation.task = self.facilities.tasks.start_now(self._run(invocation))
        if task is not None and invocation.deadline is not None:
            self.facilities.deadlines.add(invocation.deadline, self._time_out, invocation)

    async def run_now(self, hook: Invocation) -> None:
        """Run a hook with a limit in the current task, while the key is not open."""
        hook.task = asyncio.current_task()
        self.facilities.deadlines.add(time.monotonic() + (hook.limit or 0.0), self._time_out, hook)
        await self._run(hook)

    async def _run(self, invocation: Invocation) -> None:
        state, extensions = self.state, self._extensions
        invocation.runtime = self.facilities.runtime
        invocation.started_at = time.monotonic()
        if invocation.is_stream:
            self._streams[invocation] = None
        else:
            self._running.append(invocation)
            invocation.chain += self._chain
            invocation.deadline = (
                invocation.start_by if invocation.limit is None else time.monotonic() + invocation.limit
            )
        sees_pending = invocation.is_transaction or (self._uncommitted and invocation.is_read)
        if sees_pending:
            invocation.barrier = state.wait_until_durable
        failures = state.key.failures
        current.set(invocation)
        if invocation.headers:
            current_headers.set(invocation.headers)
        result = None
        error: QuorateError | None = None
        try:
            if extensions.middleware or extensions.observers:
                self._describe(invocation)
            result = await invocation.run(self.component, state)
            if sees_pending:
                result = invocation.seal(result)
            else:
                invocation.end(result)
        except BaseException as raised:
            if current.get() is not invocation:  # the garbage collector closes the coroutine
                raise
            may_repeat = (invocation.is_transaction or invocation.is_read) and not invocation.has_written
            self._release(invocation)
            if sees_pending and may_repeat and state.key.failures != failures and isinstance(raised, QuorateError):
                error = state.key.discarded()  # it built on a failed commit, which is no fault of its code
            else:
                error = self._explain(invocation, raised, may_repeat)
        else:
            self._release(invocation)
        if not sees_pending:
            if error is not None:
                invocation.fail(error)
        elif state.key.failures != failures and not (invocation.is_transaction and invocation.has_written):
            invocation.fail(state.key.discarded())
        elif state.pending is None:
            invocation.end(result, error)
        else:
            self._uncommitted += 1
            has_written = invocation.has_written
            state.pending.callbacks.append(functools.partial(self._committed, invocation, has_written, result, error))

    def _describe(self, invocation: Invocation) -> None:
        if invocation.kind != "hook":
            headers = MappingProxyType(invocation.headers or {})
            component = self.state.definition.name
            info = CallInfo(invocation.kind, component, self.component.key, invocation.name, headers)
            invocation.observers = self._extensions.observe(info)
            if self._extensions.middleware:
                invocation.info = info

    def _explain(self, invocation: Invocation, raised: BaseException, may_repeat: bool) -> QuorateError | None:
        """Return the error for what an invocation has raised."""
        if isinstance(raised, Refused):
            return raised.error
        if may_repeat and isinstance(raised, QuorateError) and raised in self.state.key.slot.storage.outages:
            return Unreachable(f"{self}: {invocation.name}() could not read its state: {raised}")  # callers try again
        if isinstance(raised, asyncio.CancelledError):
            if invocation.has_written:  # as after an interruption
                self.state.mark_stale()
            if invocation.is_answered:
                return None
        where = f"{self}: {invocation.name}()"
        if invocation.name in ("__init__", "on_activate"):
            where = f"{self} could not be activated: {invocation.name}"
        has_caller = invocation.kind in ("call", "read", "stream") or invocation.name == "on_activate"
        return self._extensions.exceptions.capture(raised, where, has_caller=has_caller)

    def _release(self, invocation: Invocation) -> None:
        """The code of an invocation has ended. What it leaves behind shares nothing with it any more."""
        invocation.deadline = invocation.call_id = invocation.barrier = None
        invocation.chain, invocation.is_read = (), False
        if invocation.is_stream:
            del self._streams[invocation]
        else:
            self._running.remove(invocation)
        if invocation.kind != "timer":  # a timer does not keep an idle key active
            self.used_at = time.monotonic()
        if invocation.task is not None:  # otherwise it ended in its first step, and nothing has waited for it
            invocation.task = None
            self.facilities.deadlines.remove(invocation)
            self.wake()

    def _committed(
        self,
        invocation: Invocation,
        has_written: bool,
        result: Any,
        error: QuorateError | None,
        failure: QuorateError | None,
    ) -> None:
        """The last commit that an invocation has seen or made has ended."""
        self._uncommitted -= 1
        if failure is None:
            invocation.end(result, error)
        else:
            invocation.fail(failure if has_written else self.state.key.discarded())
        self.wake()

    # Interrupting

    def _time_out(self, invocation: Invocation) -> None:
        limit = "its caller's deadline" if invocation.limit is None else f"its limit of {invocation.limit:.3g} s"
        refusal = Rejected(f"{self}: {invocation.name}() ran past {limit}, so its further writes are refused")
        self._interrupt(invocation, f"it ran past {limit}", refusal)

    def _interrupt(self, invocation: Invocation, reason: str, refusal: QuorateError) -> None:
        invocation.refusal = refusal
        if invocation.task is None or invocation.is_answered:
            return
        invocation.task.cancel()
        if invocation.has_written:  # the code that would update the attributes may not run
            self.state.mark_stale()
        self.facilities.problems.count("interrupted", self.state.definition, repr(self), invocation.name, reason)
        text = f"{self}: {invocation.name}() was interrupted, because {reason}; it may have happened"
        invocation.fail(RequestTimeout(text))

    def interrupt(self, refusal: QuorateError) -> None:
        """Interrupt what is running, because the slot is gone. ``on_deactivate`` has a limit of its own."""
        for invocation in list(self._running):
            if invocation.name != "on_deactivate":
                self._interrupt(invocation, "its worker gave the slot up", refusal)

    async def drain(self) -> None:
        """End the streams of a key that is not open, and wait until its other code and its commits have ended."""
        for stream in list(self._streams):
            if stream.task is not None:
                stream.task.cancel()
            stream.fail(RequestTimeout(f"{self} was deactivated"))
        while self._running or self._uncommitted:
            self._idle = asyncio.Event()
            await self._idle.wait()
