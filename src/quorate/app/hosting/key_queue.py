"""Where the invocations of one instance wait, and which of them are refused.

An invocation waits first for its key, and then in a line of ``capacity.py`` for the worker. A call that cannot finish
in time does not start: it is checked when it arrives, by a timer while it waits, and when its turn comes.
"""

from __future__ import annotations

import asyncio
import math
import time
from typing import Any, Final

from quorate.app.hosting.admission import FLOOD_SHARE, Flood
from quorate.app.hosting.capacity import Line
from quorate.app.hosting.facilities import Facilities
from quorate.app.hosting.invocation import Invocation
from quorate.app.model.component import Component
from quorate.app.model.context import MAYBE
from quorate.app.state.view import StateView
from quorate.errors import CallCycle, Overloaded, RequestTimeout

__all__ = ["MESSAGE_CREDIT_SECONDS", "MESSAGE_SHARE", "QUEUE_MAX", "KeyQueue"]

QUEUE_MAX: Final = 1000
"""A key takes no cast while this many invocations wait for it. The same bounds its messages and uncommitted calls."""
CALLS_MAX: Final = 10_000
"""A key takes no call while this many invocations wait for it."""
MARGIN_SECONDS: Final = 0.05
MARGIN_SHARE: Final = 0.1
"""The answer needs time to reach the caller. The smaller of these two is kept free for that."""
REVIEW_SECONDS: Final = 0.1
LONG_QUEUE: Final = 8
"""A queue of more than this many calls is checked at that interval, because estimates change."""
MESSAGE_SHARE: Final = 0.25
MESSAGE_CREDIT_SECONDS: Final = 0.1
"""While calls wait, messages get this part of the time that the calls take, and may save up this much."""
MESSAGE_WAIT_SECONDS: Final = 1.0
"""After this wait, a message that is owed its share overtakes earlier calls."""


class KeyQueue:
    """The invocations that wait for one instance. :class:`Turns` runs them."""

    __slots__ = (
        "_chain", "_extensions", "_flood", "_idle", "_line", "_longest", "_message_debt", "_queued_seconds",
        "_review_at", "_running", "_streams", "_thread_waiter", "_timer", "_uncommitted", "component", "facilities",
        "is_open", "messages", "state", "used_at", "waiting",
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
        self._thread_waiter: Invocation | None = None
        """The last invocation for which a thread of this component may be waiting."""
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
        line = self._line or queue[0].line
        return not line.is_limited or line.has_room()

    def running(self) -> list[Invocation]:
        """Return the calls, reads, reminders and timers that are running."""
        return [invocation for invocation in self._running if invocation.kind != "hook"]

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
        if invocation.chain:
            self._note_chain(invocation)
        if self._line is not None:
            self._line.join(self, len(self.waiting))
        elif len(queue) == 1:
            self.wake()

    def _note_chain(self, invocation: Invocation) -> None:
        """Prevent two ways in which a nested call could wait for its own caller."""
        if MAYBE + self._chain[0] in invocation.chain:
            seconds = (invocation.start_by - time.monotonic()) / 2
            self.facilities.tasks.loop.call_later(seconds, self._refuse_cycle, invocation, list(self._running))
        name = self.state.definition.name
        if any(link.removeprefix(MAYBE).partition(" ")[0] == name for link in invocation.chain):
            self._thread_waiter = invocation  # its callers may hold all threads, so this key does not wait for one
            if self._line is not None and self._line.threads is not None:
                self._leave_line()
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
        if self._line is not None and (queue := self._next_queue()) and queue[0].line is self._line:
            self._line.join(self, len(kept))
        else:  # the call for which it has waited may be gone
            self._leave_line()
            self.wake()

    def _refuse_cycle(self, invocation: Invocation, blockers: list[Invocation]) -> None:
        """A task of a call has called the same key, and that call is still running: it seems to wait for the task."""
        if invocation in self.waiting and any(blocker in self._running for blocker in blockers):
            self.waiting.remove(invocation)
            self._leave_line()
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
            if must_wait and not self._is_awaited_by_thread(line):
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
            if self._is_awaited_by_thread(queue[0].line):
                self.wake()
            else:
                self._join_line(queue[0])

    def _is_awaited_by_thread(self, line: Line) -> bool:
        if self._thread_waiter is not None and self._thread_waiter.is_answered:
            self._thread_waiter = None
        return self._thread_waiter is not None and line.threads is not None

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
        if self.messages:
            arrived_at = self.messages[0].arrived_at
            is_next = not queue or arrived_at <= max(queue[0].arrived_at, self.used_at - MESSAGE_WAIT_SECONDS)
            if is_next and (not queue or self._message_debt <= 0):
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
        """Return whether the running invocations and the pending commits allow this one to start."""
        raise NotImplementedError

    def _start(self, invocation: Invocation) -> None:
        raise NotImplementedError
