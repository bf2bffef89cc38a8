"""The life of a call: when the invocations of one instance run, what interrupts them, and when they are answered.

::

    waiting ──▶ running ──▶ waiting for its commit ──▶ answered
       └───────────┴─────────── refused, or interrupted ──┘

Invocations start in the order of their arrival. A call runs alone, reads run beside reads, and streams beside anything.
An interrupted invocation is answered at once, but the key stays busy until its code has ended. Every invocation that
starts passes through :meth:`Turns._run`, which nothing can skip or leave early.

An invocation waits first for its key, and then in a line of ``capacity.py`` for the worker. A call that cannot finish
in time does not start: it is checked when it arrives, by a timer while it waits, and when its turn comes.
"""

from __future__ import annotations

import asyncio
import functools
import math
import time
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Final

from quorate.app.hosting.admission import FLOOD_SHARE, Flood
from quorate.app.hosting.capacity import RESUMED_SECONDS_MIN, THREADS, TICK_SECONDS, Capacity, Line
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

__all__ = ["QUEUE_MAX", "Facilities", "Turns"]

QUEUE_MAX: Final = 1000
"""A key takes no cast while this many invocations wait for it. The same bounds its messages and uncommitted calls."""
CALLS_MAX: Final = 10_000
"""A key takes no call while this many invocations wait for it."""
COMMITS_MAX: Final = 3
"""A pipelined key starts nothing while it has this many commits: one in flight, a full one, and the next."""
MARGIN_SECONDS: Final = 0.05
MARGIN_SHARE: Final = 0.1
"""The answer needs time to reach the caller. The smaller of these two is kept free for that."""
REVIEW_SECONDS: Final = 0.1
LONG_QUEUE: Final = 8
"""A queue of more than this many calls is checked at that interval, because estimates change."""
MESSAGE_SHARE: Final = 0.25
MESSAGE_CREDIT_SECONDS: Final = 0.1
"""While calls wait, messages get this part of the time that the calls take, and may save up this much."""


@dataclass(frozen=True, slots=True)
class Facilities:
    """What a worker needs to run user code."""

    runtime: Runtime
    tasks: Tasks
    deadlines: Deadlines
    problems: Problems
    capacity: Capacity = field(default_factory=Capacity)
    used: dict[Any, None] | None = None
    """In a test, the instances that were created or invoked. Only these can be busy, so it need not check the rest."""


class Turns:
    """The invocations of one instance."""

    __slots__ = (
        "_chain", "_extensions", "_flood", "_idle", "_line", "_longest", "_message_debt", "_queued_seconds",
        "_review_at", "_running", "_streams", "_timer", "_uncommitted", "component", "facilities", "is_open",
        "messages", "state", "used_at", "waiting",
    )  # fmt: skip

    def __init__(self, facilities: Facilities, component: Component[Any], state: StateView) -> None:
        self.facilities = facilities
        self.component = component
        self.state = state
        self.is_open = False
        """Whether waiting invocations may start."""
        self.used_at = time.monotonic()
        self.waiting: list[Invocation] = []  # there are many instances, and an empty list is smaller than a deque
        self.messages: list[Invocation] | None = None
        """Those that wait. Calls overtake them once they have had their share."""
        self._message_debt = 0.0
        self._line: Line | None = None
        """The line in which this key waits for the worker."""
        self._queued_seconds = 0.0
        """How long the waiting invocations are expected to keep the key busy."""
        self._longest = 0.0
        """The longest recent invocation. It caps the estimates of methods, which may stem from other, slower keys."""
        self._flood: Flood | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._review_at = math.inf
        self._running: list[Invocation] = []
        self._streams: dict[Invocation, None] = {}
        self._uncommitted = 0
        self._idle: asyncio.Event | None = None
        self._chain = (state.key.shown,)
        self._extensions = state.definition.extensions
        if facilities.used is not None:
            facilities.used[self] = None

    def __repr__(self) -> str:
        return self._chain[0]

    @property
    def is_busy(self) -> bool:
        """Whether an invocation runs or waits."""
        return bool(self._running or self.has_waiting or self._streams or self._uncommitted or not self.is_open)

    @property
    def has_waiting(self) -> bool:
        """Whether an invocation waits."""
        return bool(self.waiting or self.messages)

    @property
    def is_crowded(self) -> bool:
        """Whether many invocations wait only because the slice of the event loop is used up."""
        if 2 * len(self.waiting) < QUEUE_MAX or not (queue := self._next_queue()):
            return False
        return not queue[0].line.is_limited or queue[0].line.has_room()

    def running(self) -> list[Invocation]:
        """Return the calls, reads, reminders and timers that are running."""
        return [invocation for invocation in self._running if invocation.kind != "hook"]

    # Waiting

    def receive(self, invocation: Invocation, eager: bool = False) -> None:
        """Run an invocation in its turn. With ``eager`` that may be at once, so no task may be running.

        Raises Overloaded if it cannot finish in time, or if too many wait.
        """
        if self.facilities.used is not None:
            self.facilities.used[self] = None
        line = invocation.line
        is_prompt = (
            self.is_open
            and not (self._running or self.waiting or self.messages or invocation.is_late)
            and not (line.keys or line.capacity.is_full or (line.is_limited and not line.has_room()))
            and (not self._uncommitted or self._may_start(invocation))
        )
        if is_prompt and eager:
            self._start(invocation)
            return
        invocation.is_prompt, invocation.busy_seconds, queue = is_prompt, 0.0, self.waiting
        if not is_prompt and not (
            line.durations.negligible  # the usual case on a hot key, for which there is nothing to estimate
            and not (line.pace or self._queued_seconds)
            and len(queue) < QUEUE_MAX
            and self._review_at <= invocation.arrived_at + invocation.timeout * FLOOD_SHARE
        ):
            self._admit(invocation)
        if invocation.kind == "message":
            queue = self.messages = self.messages or []
        queue.append(invocation)
        if invocation.chain and MAYBE + self._chain[0] in invocation.chain:
            seconds = (invocation.start_by - time.monotonic()) / 2
            self.facilities.tasks.loop.call_later(seconds, self._refuse_cycle, invocation, list(self._running))
        if self._line is not None:
            self._line.join(self, len(self.waiting))
        elif len(queue) == 1:
            self.wake()

    def receive_own(self, work: Invocation) -> None:
        """Run a reminder, a timer or the step of a job in its turn. A key has few of them, so none is refused."""
        work.line = self.facilities.capacity.line(self.state.definition.name, "", work.kind)
        work.arrived_at = time.monotonic()
        self.receive(work)

    def _admit(self, invocation: Invocation) -> None:
        kind, line, ahead = invocation.kind, invocation.line, len(self.waiting)
        if kind == "message":
            self._check_length(len(self.messages or ()), QUEUE_MAX)
            self._review_by(invocation.start_by)
            return
        if ahead >= QUEUE_MAX and (kind == "cast" or invocation.timeout):
            self._check_length(ahead, CALLS_MAX if invocation.timeout else QUEUE_MAX)
        if invocation.timeout:
            now = time.monotonic()
            latest = self._latest_start(invocation, now)
            if now + max(self._queued_seconds, line.pace and line.expected_wait(ahead)) > latest:
                raise self._overloaded(invocation, now)
            if ahead >= LONG_QUEUE:
                latest = min(latest, now + REVIEW_SECONDS)
            self._review_by(min(latest, invocation.arrived_at + invocation.timeout * FLOOD_SHARE))
        if line.durations.busy and not invocation.is_read:  # reads overlap
            invocation.busy_seconds = min(line.durations.busy, self._longest)
            self._queued_seconds += invocation.busy_seconds

    def _check_length(self, length: int, limit: int) -> None:
        if length >= limit:
            self._extensions.count("overloaded", self.state.definition.name)
            raise Overloaded(f"{limit} calls wait for {self} already; send fewer at a time, or use more keys")

    def _latest_start(self, call: Invocation, now: float) -> float:
        """Return the last moment at which a call is worth starting."""
        timeout, line = call.timeout, call.line
        latest = call.start_by - min(MARGIN_SECONDS, timeout * MARGIN_SHARE)
        if call.limit is None:  # a method with a limit of its own goes on after its caller's deadline
            if self._longest or not (line.keys or call.is_late):
                latest -= min(line.durations.total, self._longest)
            else:
                latest -= line.durations.total
        if (self._flood is not None and self._flood.limits(now, timeout)) or (
            line.flood.is_possible and self._waits_for_worker(line) and line.flood.limits(now, timeout)
        ):
            return min(latest, call.arrived_at + timeout * FLOOD_SHARE)
        return latest

    def _waits_for_worker(self, line: Line) -> bool:
        """Return whether the calls of other keys hold this key up more than its own do."""
        if self._line is None and (self._running or self._uncommitted):
            return False
        return not self.is_open or len(line.keys) >= max(len(self.waiting), 1)  # activations take turns too

    def _overloaded(self, call: Invocation, now: float) -> Overloaded:
        """Count the refusal of a call, and return its error."""
        is_workers = call.is_late or self._waits_for_worker(call.line)
        if not (self.is_open or call.line.keys):
            reason = "the key is being activated or deactivated; see `quorate app status` if that lasts"
        elif is_workers or (self._line is not None and self._line.is_limited):
            reason = (self._line or call.line).bottleneck
        else:
            reason = "the key is busy with earlier calls; try again later, use more keys, or pass a longer timeout="
        if call.timeout:
            if is_workers:
                flood = call.line.flood
            else:
                flood = self._flood = self._flood or Flood()
            flood.add_refusal(now, call.arrived_at, call.timeout)
        self._extensions.count("overloaded", self.state.definition.name)
        return call.overloaded(self, reason)

    def _review_by(self, at: float) -> None:
        if at < self._review_at:
            if self._timer is not None:
                self._timer.cancel()
            self._review_at = at
            self._timer = self.facilities.tasks.loop.call_later(at - time.monotonic(), self._review)

    def _review(self) -> None:
        """Refuse the waiting calls that cannot finish in time any more."""
        self._timer, self._review_at = None, math.inf
        now, at, ahead = time.monotonic(), math.inf, 0.0
        pause = len(self.waiting) * 2e-5  # so that the reviews of a long queue take a small part of the time
        kept = []
        for call in self.waiting:
            if call.timeout and call.start_by and not call.is_prompt:
                latest = self._latest_start(call, now)
                if now + max(ahead, pause) >= latest:
                    call.fail(self._overloaded(call, now))
                    continue
                flood_at = call.arrived_at + call.timeout * FLOOD_SHARE
                at = min(at, latest, flood_at if flood_at > now else latest)
            if self._is_wanted(call, now):
                kept.append(call)
                call.busy_seconds = 0.0 if call.is_read else min(call.line.durations.busy, self._longest)
                ahead += call.busy_seconds
        self.waiting, self._queued_seconds = kept, ahead
        if len(kept) > LONG_QUEUE and at < math.inf:
            at = max(min(at, now + REVIEW_SECONDS), now + pause)
        if self.messages:
            self.messages = [message for message in self.messages if self._is_wanted(message, now)]
            at = min([at, *(message.start_by for message in self.messages)])
        self._review_by(at)
        if self._line is None:
            self.wake()
        elif self.has_waiting:
            self._line.join(self, len(kept))
        else:
            self._leave_line()

    def _refuse_cycle(self, invocation: Invocation, blockers: list[Invocation]) -> None:
        """A task of a call has called the same key, and that call is still running: it seems to wait for the task."""
        if invocation in self.waiting and any(blocker in self._running for blocker in blockers):
            self.waiting.remove(invocation)
            chain = " → ".join(link.removeprefix(MAYBE) for link in invocation.chain + self._chain)
            invocation.fail(
                CallCycle(f"{invocation.name}() would wait for itself: {chain}. Pass the value on, or make it a @cast")
            )
            self.wake()

    def _is_wanted(self, invocation: Invocation, now: float) -> bool:
        if not invocation.start_by:
            self._extensions.count("expired", self.state.definition.name)
            invocation.fail(RequestTimeout(f"{self}: the caller of {invocation.name}() does not wait any more"))
        elif invocation.start_by <= now and not invocation.is_answered:
            invocation.fail(self._overloaded(invocation, now))
        return not invocation.is_answered

    def take_waiting(self) -> list[Invocation]:
        """Remove and return the invocations that have not started."""
        waiting, now = [*self.waiting, *(self.messages or ())], time.monotonic()
        self._leave_line()
        if self._timer is not None:
            self._timer.cancel()
        self.waiting, self.messages = [], None
        self._queued_seconds, self._timer, self._review_at = 0.0, None, math.inf
        return [invocation for invocation in waiting if self._is_wanted(invocation, now)]

    def wake(self) -> None:
        """Go on with whatever has waited for the key."""
        if (self.waiting or self.messages) and self.is_open:
            self.facilities.tasks.loop.call_soon(self._start_waiting)
        if self._idle is not None:
            self._idle.set()

    def _start_waiting(self) -> None:
        # The slice ends this loop, also for a key that keeps casting to itself.
        while self._line is None and (self.waiting or self.messages) and (queue := self._next_queue()):
            invocation = queue[0]
            line = invocation.line
            must_wait = line.keys or line.capacity.is_full or (line.is_limited and not line.has_room())
            if must_wait and not self._is_called_by_thread(invocation):
                self._join_line(invocation)
            elif self._pop(queue):
                self._start(invocation)

    def take_turn(self, line: Line) -> None:
        """Start the invocation for which this key has waited in a line."""
        queue = self._next_queue()
        invocation = queue[0] if queue else None
        may_start = queue is not None and queue[0].line is line and self._pop(queue)
        self._leave_line()
        if may_start and invocation is not None:
            line.count_turn(time.monotonic())
            self._start(invocation)
        if queue := self._next_queue():
            self._join_line(queue[0])

    def _is_called_by_thread(self, invocation: Invocation) -> bool:
        """Return whether an invocation needs a thread of a component whose threads may all be waiting for it."""
        name = self.state.definition.name
        links = (link.removeprefix(MAYBE).partition(" ")[0] for link in invocation.chain)
        return invocation.line.threads is not None and name in links

    def _join_line(self, invocation: Invocation) -> None:
        self._line = invocation.line
        self._line.join(self, len(self.waiting))
        if invocation.is_prompt:
            invocation.is_prompt = False
            if invocation.timeout:
                self._review_by(invocation.arrived_at + invocation.timeout * FLOOD_SHARE)

    def _leave_line(self) -> None:
        if self._line is not None:
            self._line.leave(self)
            self._line = None

    def _next_queue(self) -> list[Invocation] | None:
        """Return the queue whose first invocation is next, if the key is ready for it."""
        queue = self.waiting
        if self.messages and (
            not queue or (self._message_debt <= 0 and self.messages[0].arrived_at <= queue[0].arrived_at)
        ):
            queue = self.messages
        if not (queue and self.is_open):
            return None
        return queue if not (self._running or self._uncommitted) or self._may_start(queue[0]) else None

    def _pop(self, queue: list[Invocation]) -> bool:
        """Remove the first invocation of a queue, and return whether it should start. Otherwise it is answered."""
        invocation, now = queue[0], time.monotonic()
        # How much of its timeout it will have used when it ends.
        needed = now + invocation.line.durations.total - invocation.start_by + invocation.timeout
        if needed > invocation.timeout * FLOOD_SHARE:  # otherwise no rule can refuse it
            is_estimated = invocation.timeout and invocation.start_by and not invocation.is_prompt
            if is_estimated and now > self._latest_start(invocation, now):
                invocation.fail(self._overloaded(invocation, now))
            self._is_wanted(invocation, now)
        del queue[0]
        if self._queued_seconds:
            self._queued_seconds = self._queued_seconds - invocation.busy_seconds if self.waiting else 0.0
        return not invocation.is_answered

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
                line.claim_loop(started_at)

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
