"""The life of a call: when the invocations of one instance run, what interrupts them, and when they are answered.

::

    waiting ──▶ running ──▶ waiting for its commit ──▶ answered
       └───────────┴─────────── refused, or interrupted ──┘

Invocations start in the order of their arrival. A call runs alone, reads run beside reads, and streams beside anything.
An interrupted invocation is answered at once, but the key stays busy until its code has ended. Every invocation that
starts passes through :meth:`Turns._run`, which nothing can skip or leave early.
``key_queue.py`` has the waiting.
"""

from __future__ import annotations

import asyncio
import functools
import math
import time
from types import MappingProxyType
from typing import Any, Final

from quorate.app.hosting.capacity import RESUMED_SECONDS_MIN, THREADS, TICK_SECONDS
from quorate.app.hosting.invocation import Invocation, Refused
from quorate.app.hosting.key_queue import MESSAGE_CREDIT_SECONDS, MESSAGE_SHARE, QUEUE_MAX, KeyQueue
from quorate.app.model.context import current
from quorate.app.model.extensions import CallInfo
from quorate.app.model.headers import current_headers
from quorate.errors import QuorateError, Rejected, RequestTimeout, Unreachable

__all__ = ["Turns"]

COMMITS_MAX: Final = 3
"""A pipelined key starts nothing while it has this many commits: one in flight, a full one, and the next."""


class Turns(KeyQueue):
    """The invocations of one instance."""

    __slots__ = ()

    def _may_start(self, invocation: Invocation) -> bool:
        if invocation.is_stream:
            return True
        if self._running and not (invocation.is_read and self._running[0].is_read):
            return False
        if not self._uncommitted:
            return True
        can_build_on_them = self.state.definition.pipeline and (invocation.is_transaction or invocation.is_read)
        return can_build_on_them and self._uncommitted < QUEUE_MAX and len(self.state.key.queue) < COMMITS_MAX

    # Running

    def _start(self, invocation: Invocation) -> None:
        line = invocation.line
        if line.threads is not None:
            line.threads.busy += 1
        started_at = invocation.started_at = time.monotonic()
        task = invocation.task = self.facilities.tasks.start_now(self._run(invocation), invocation)
        capacity = line.capacity
        spent = capacity.spent = capacity.spent + (time.monotonic() - started_at if task else invocation.busy_seconds)
        if spent > TICK_SECONDS:
            capacity.check_slice()
        if task is not None and invocation.deadline is not None:
            self.facilities.deadlines.add(invocation.deadline, self._time_out, invocation)
            if line.durations.resumed > RESUMED_SECONDS_MIN:
                invocation.claimed_seconds = min(line.durations.resumed, self._longest or math.inf)
                line.claim_loop(started_at, invocation.claimed_seconds)

    async def run_now(self, hook: Invocation) -> None:
        """Run a hook with a limit in the current task, while the key is not open."""
        hook.line = self.facilities.capacity.line(self.state.definition.name, "", "activation")
        hook.task, hook.started_at = asyncio.current_task(), time.monotonic()
        self.facilities.deadlines.add(hook.started_at + (hook.limit or 0.0), self._time_out, hook)
        await self._run(hook)

    async def _run(self, invocation: Invocation) -> None:
        state, extensions = self.state, self._extensions
        invocation.runtime = self.facilities.runtime
        if invocation.is_stream:
            self._streams[invocation] = None
        else:
            self._running.append(invocation)
            invocation.chain += self._chain
            invocation.deadline = (
                invocation.start_by if invocation.limit is None else invocation.started_at + invocation.limit
            )
        sees_pending = invocation.is_transaction or (self._uncommitted and invocation.is_read)
        if sees_pending:
            invocation.barrier = state.wait_until_durable
        failures, was_interrupted = state.key.failures, False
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
            was_interrupted = invocation.is_answered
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
            return
        seconds, durations = invocation.busy_seconds, invocation.line.durations
        if seconds > (durations.total if was_interrupted else durations.negligible) and not invocation.is_stream:
            self._measure(invocation, seconds, seconds)  # an interrupted one would have taken longer

    def _measure(self, invocation: Invocation, busy: float, total: float) -> None:
        if invocation.kind == "hook":
            return
        line = invocation.line
        line.durations.add(busy, total, invocation.resumed_seconds, invocation.started_at + total)
        self._longest = total if total > self._longest else 0.9 * self._longest + 0.1 * total
        if invocation.has_written and line.store is None and self.state.definition.state == "store":
            line.store, line.is_limited = self.state.key.slot.storage.window, True
        if self.messages is not None:
            if invocation.kind == "message":
                self._message_debt = min(self._message_debt, 0.0) + busy
            else:
                self._message_debt = max(self._message_debt - busy * MESSAGE_SHARE, -MESSAGE_CREDIT_SECONDS)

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
        now = time.monotonic()
        invocation.busy_seconds = now - invocation.started_at
        if invocation.kind != "timer":  # a timer does not keep an idle key active
            self.used_at = now
        if (threads := invocation.line.threads) is not None:
            threads.busy -= 1
            if threads.busy == THREADS - 1:
                self.facilities.capacity.wake()
        if invocation.task is not None:  # otherwise it ended in its first step, and nothing has waited for it
            invocation.resumed_seconds += now - invocation.resumed_at
            if invocation.claimed_seconds > invocation.resumed_seconds:
                invocation.line.return_loop(invocation.claimed_seconds - invocation.resumed_seconds)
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
        total = time.monotonic() - invocation.started_at
        self._measure(invocation, invocation.busy_seconds if self.state.definition.pipeline else total, total)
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
