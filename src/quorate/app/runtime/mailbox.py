"""Decides which of an instance's waiting invocations to refuse. ``core/worker/turns.pxi`` starts the others.

An invocation waits first for its key, and then in a :class:`Line` for the worker. A call that cannot finish in time
does not start: it is checked when it arrives, by a timer while it waits, and when its turn comes.
"""

from __future__ import annotations

import math
import time
from typing import Any, Final

from quorate.app.core._core import QUEUE_MAX, BaseActivation, Line
from quorate.app.core.flood import FLOOD_SHARE, Flood
from quorate.app.model.component import Component
from quorate.app.model.context import MAYBE_WAITING
from quorate.app.model.extensions import Extensions
from quorate.app.runtime.environment import Environment
from quorate.app.runtime.invocation import Invocation
from quorate.app.state.view import StateView
from quorate.errors import CallCycle, Overloaded, RequestTimeout

__all__ = ["Mailbox"]

CALLS_MAX: Final = 10_000
"""A key refuses calls or messages while this many of them wait for it. For casts, the limit is QUEUE_MAX."""
MARGIN_SECONDS: Final = 0.05
MARGIN_SHARE: Final = 0.1
"""The answer needs time to reach the caller. The smaller of these two margins is reserved for that."""
REVIEW_SECONDS: Final = 0.1
LONG_QUEUE: Final = 8
"""A queue of more than this many calls is checked every ``REVIEW_SECONDS``, because estimates change."""
MESSAGES_AHEAD_MAX: Final = 32
"""How many messages :meth:`Mailbox.receive_behind_messages` lets go first. Each takes a commit."""


class Mailbox(BaseActivation):
    """The invocations that wait for one instance."""

    __slots__ = ()

    environment: Environment
    component: Component[Any]
    state: StateView
    waiting: list[Invocation]
    messages: list[Invocation] | None
    _running: list[Invocation]
    _streams: dict[Invocation, None]
    _thread_waiter: Invocation | None
    _extensions: Extensions

    def __repr__(self) -> str:
        return self._chain[0]

    @property
    def is_busy(self) -> bool:
        """Whether an invocation runs or waits."""
        return bool(
            self._running or self.waiting or self.messages or self._streams or self._uncommitted or not self.is_open
        )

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

    def _note_chain(self, invocation: Invocation) -> None:
        """Prevent two ways in which a nested call could wait for its own caller."""
        if MAYBE_WAITING + self._chain[0] in invocation.chain:
            # The method might not be waiting for the task that made this call, so it gets half of the time to end.
            seconds = (invocation.start_by - time.monotonic()) / 2
            self.environment.tasks.loop.call_later(seconds, self._refuse_cycle, invocation, list(self._running))
        name = self.state.definition.name
        if any(link.removeprefix(MAYBE_WAITING).partition(" ")[0] == name for link in invocation.chain):
            self._thread_waiter = invocation  # its callers may hold all threads, so this key does not wait for one
            if self._line is not None and self._line.threads is not None:
                self._leave_line()
                self.wake()

    def receive_own(self, work: Invocation) -> None:
        """Run a reminder, a timer or the step of a job in its turn. A key has few of them, so none is refused."""
        work.line = self.environment.capacity.line(self.state.definition.name, "", work.kind)
        work.arrived_at = time.monotonic()
        self.receive(work)

    def receive_behind_messages(self, work: Invocation) -> None:
        """Like :meth:`receive_own`, but let the first waiting messages go ahead, so that the work sees them all."""
        if self.messages:
            work.line = self.environment.capacity.line(self.state.definition.name, "", work.kind)
            work.arrived_at = time.monotonic()
            self.messages.insert(MESSAGES_AHEAD_MAX, work)
        else:
            self.receive_own(work)

    def _admit(self, invocation: Invocation) -> None:
        kind, line, ahead = invocation.kind, invocation.line, len(self.waiting)
        if kind == "message":
            self._check_length(len(self.messages or ()), CALLS_MAX)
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
        if call.limit is None:  # a method with a limit of its own runs past its caller's deadline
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
        """Return whether the calls of other keys delay this key more than its own calls do."""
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
            self._timer = self.environment.tasks.loop.call_later(at - time.monotonic(), self._review)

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
        self.waiting[:], self._queued_seconds = kept, ahead  # the collector would track a new list
        if len(kept) > LONG_QUEUE and at < math.inf:
            at = max(min(at, now + REVIEW_SECONDS), now + pause)
        if self.messages:
            self.messages = [message for message in self.messages if self._is_wanted(message, now)]
            at = min([at, *(message.start_by for message in self.messages)])
        self._review_by(at)
        if self._line is not None and (queue := self._next_queue()) and queue[0].line is self._line:
            self._line.join(self, len(kept))
        else:  # the call for which the key joined the line may be gone
            self._leave_line()
            self.wake()

    def _refuse_cycle(self, invocation: Invocation, blockers: list[Invocation]) -> None:
        """Refuse a task's call to its own key if the call that started the task still runs and may be awaiting it."""
        if invocation in self.waiting and any(blocker in self._running for blocker in blockers):
            self.waiting.remove(invocation)
            self._leave_line()
            chain = " → ".join(link.removeprefix(MAYBE_WAITING) for link in invocation.chain + self._chain)
            invocation.fail(
                CallCycle(f"{invocation.name}() would wait for itself: {chain}. Pass the value on, or make it a @cast")
            )
            self.wake()

    def _is_wanted(self, invocation: Invocation, now: float) -> bool:
        if not invocation.start_by:
            self._extensions.count("expired", self.state.definition.name)
            invocation.fail(RequestTimeout(f"{self}: the caller of {invocation.name}() is no longer waiting"))
        elif invocation.start_by <= now and not invocation.is_answered:
            invocation.fail(self._overloaded(invocation, now))
        return not invocation.is_answered

    def take_waiting(self) -> list[Invocation]:
        """Remove and return the invocations that have not started."""
        if not (self.waiting or self.messages or self._line or self._timer):
            return []
        waiting, now = [*self.waiting, *(self.messages or ())], time.monotonic()
        self._leave_line()
        if self._timer is not None:
            self._timer.cancel()
        self.waiting, self.messages = [], None
        self._queued_seconds, self._timer, self._review_at = 0.0, None, math.inf
        return [invocation for invocation in waiting if self._is_wanted(invocation, now)]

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

    def _check_turn(self, invocation: Invocation, now: float) -> None:
        """Refuse an invocation whose turn has come too late."""
        is_estimated = invocation.timeout and invocation.start_by and not invocation.is_prompt
        if is_estimated and now > self._latest_start(invocation, now):
            invocation.fail(self._overloaded(invocation, now))
        self._is_wanted(invocation, now)
