"""An activation: one active key with its component, the calls that wait for it, and the rules for running them.

Calls of a key run one at a time, in the order of their arrival. Reads may run at the same time as other reads, but not
during a call. Streams may run at any time, because they may stay open for hours.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final, Protocol, final

from quorate.app.model.component import Component
from quorate.app.model.context import Context, current
from quorate.app.transport.waiting import wait_for
from quorate.errors import CallFailed, Moved, Overloaded, QuorateError, RequestTimeout

if TYPE_CHECKING:
    from quorate.app.running import Running

__all__ = ["Activation", "Invocation", "Timer"]

QUEUE_MAX: Final = 1000
"""Highest number of calls that wait for one key."""
ACTIVATE_SECONDS: Final = 30.0
"""Time limit of ``on_activate``."""
TURN_SECONDS: Final = 1.0
"""How long an activation keeps others waiting if too many start at a time."""
CANCEL_SECONDS: Final = 1.0
"""How long a cancelled call may take to end."""

_log = logging.getLogger("quorate.app")


class Invocation(Protocol):
    """A unit of work in an activation, which runs when the rules allow it: a call, a read, a stream, a timer or a
    reminder."""

    deadline: float
    task: asyncio.Task[None] | None

    @property
    def name(self) -> str:
        """Name of the method, for messages."""

    @property
    def chain(self) -> tuple[str, ...]:
        """The components whose calls led to this invocation; see :class:`Context`."""

    @property
    def is_read(self) -> bool:
        """Whether the invocation may run at the same time as reads."""

    @property
    def is_stream(self) -> bool:
        """Whether the invocation may run at any time."""

    def start(self, component: Component[Any]) -> Coroutine[Any, Any, Any] | None:
        """Return the coroutine to await, or None if the invocation has failed already and has answered its caller."""

    def done(self, result: Any) -> None:
        """Answer the caller with the result."""

    def fail(self, error: QuorateError) -> None:
        """Answer the caller with an error."""


def _cancel(invocation: Invocation) -> None:
    if invocation.task is not None:
        invocation.task.cancel()


@final
class Activation:
    """An active key. It belongs to the event loop.

    ``ended`` is called if the activation failed, or if the outcome of a write is unknown: the next call then needs a
    new activation.
    """

    __slots__ = (
        "_activating", "_call_is_running", "_chain", "_deactivating", "_idle", "_limit", "_running", "_shown",
        "_streams", "_timers", "_waiting", "closing", "component", "ended", "is_counted", "key", "running", "used_at",
    )  # fmt: skip

    def __init__(
        self,
        running: Running,
        shown: str,
        key: bytes,
        component: Component[Any],
        limit: asyncio.Semaphore,
        ended: Callable[[Activation], None],
    ) -> None:
        self.running = running
        self.key = key
        self.component = component
        self.ended = ended
        self.used_at = time.monotonic()
        self._shown = shown
        self._chain = (shown,)
        # Most of these containers stay empty, and there are many activations. Empty lists and dicts are the smallest.
        self._waiting: list[Invocation] = []
        self._running: dict[Invocation, None] = {}
        self._streams: set[Invocation] | None = None
        self._timers: set[Timer] | None = None
        self._call_is_running = False
        self.closing = False
        """Whether no further invocation starts."""
        self.is_counted = True
        """Whether the activation still counts towards ``max_active``."""
        self._idle: asyncio.Future[None] | None = None
        self._limit: asyncio.Semaphore | None = None
        """Counts this activation as one that starts now."""
        self._deactivating: asyncio.Task[None] | None = None
        self._activating: asyncio.Task[None] | None = asyncio.get_running_loop().create_task(self._activate(limit))

    @property
    def busy(self) -> bool:
        """Whether an invocation runs or waits."""
        return bool(self._running or self._waiting or self._streams or self._activating is not None)

    async def _activate(self, limit: asyncio.Semaphore) -> None:
        """Activate the component. ``limit`` bounds how many activations start at a time, for example after the loss of
        a worker."""
        await limit.acquire()
        self._limit = limit
        now = time.monotonic()
        self.running.deadlines.add(now + TURN_SECONDS, Activation._end_turn, self)
        current.set(Context(self.running, now + ACTIVATE_SECONDS, self._chain))
        try:
            await wait_for(self.component.on_activate(), ACTIVATE_SECONDS)
        except Exception as error:
            name, text = type(error).__name__, str(error)
            _log.warning("%s could not be activated: %s: %s", self, name, text, exc_info=error)
            if isinstance(error, asyncio.TimeoutError):
                text = f"it took longer than {ACTIVATE_SECONDS:g} s"
            self.running.problems.add(self.component._owned, self.key, "on_activate", f"{name}: {text}")
            self.closing = True
            self._activating = None
            self.refuse(
                CallFailed(
                    f"{self} could not be activated: on_activate raised {name}: {text}", type=name, text=str(error)
                )
            )
            self.ended(self)
            return
        finally:
            self.running.deadlines.remove(self)
            self._end_turn()
        self.running.problems.remove(self.component._owned, self.key, "on_activate")
        self._activating = None
        self.running.task_pool.loop.call_soon(self._start_next)

    def _end_turn(self) -> None:
        """Let another activation start. One that hangs does so after TURN_SECONDS, and holds up no others."""
        limit, self._limit = self._limit, None
        if limit is not None:
            limit.release()

    def receive(self, invocation: Invocation, *, eager: bool = False) -> None:
        """Run an invocation as soon as the rules allow it. Raises Overloaded if too many invocations wait.

        ``eager``: the first step may run during this call. Only allowed if the caller is not a task itself: see
        :mod:`quorate.app.hosting.task_pool`.
        """
        is_free = not (self._running or self._waiting or self._activating is not None or self.closing)
        if eager and is_free:
            self._start(invocation)
            return
        if len(self._waiting) >= QUEUE_MAX:
            raise Overloaded(f"{QUEUE_MAX} calls wait for {self} already; send fewer at a time, or use more keys")
        self._waiting.append(invocation)
        if self._activating is None and not self.closing:  # otherwise _activate() or the next activation starts it
            self.running.task_pool.loop.call_soon(self._start_next)

    def _may_run(self, invocation: Invocation) -> bool:
        return not self._running or invocation.is_stream or (invocation.is_read and not self._call_is_running)

    def _start_next(self) -> None:
        """Start the waiting invocations that may run now."""
        while self._waiting and not self.closing and self._may_run(self._waiting[0]):
            invocation = self._waiting.pop(0)
            if invocation.deadline > time.monotonic():
                self._start(invocation)
            else:
                invocation.fail(RequestTimeout(f"{self}: {invocation.name}() waited for its turn until the deadline"))

    def _start(self, invocation: Invocation) -> None:
        if invocation.is_stream:
            self._streams = self._streams or set()
            self._streams.add(invocation)
        else:
            self._call_is_running = not invocation.is_read
            self._running[invocation] = None
        if not self.running.task_pool.start(self._run, invocation) and not invocation.is_stream:
            self.running.deadlines.add(invocation.deadline, _cancel, invocation)

    async def _run(self, invocation: Invocation) -> None:
        current.set(
            Context(self.running, None if invocation.is_stream else invocation.deadline, invocation.chain + self._chain)
        )
        try:
            coroutine = invocation.start(self.component)
            if coroutine is not None:
                invocation.done(await coroutine)
        except asyncio.CancelledError:
            invocation.fail(
                RequestTimeout(f"{self}: {invocation.name}() was cancelled before it returned; it may have happened")
            )
        except Exception as error:
            name = type(error).__name__
            _log.warning("%s: %s() raised %s: %s", self, invocation.name, name, error, exc_info=error)
            invocation.fail(
                CallFailed(f"{self}: {invocation.name}() raised {name}: {error}", type=name, text=str(error))
            )
        finally:
            if invocation.task is not None:
                invocation.task = None  # the pooled task may run another invocation now
                self.running.deadlines.remove(invocation)
            if type(invocation) is not Timer:  # a timer does not keep an idle key active
                self.used_at = time.monotonic()
            if invocation.is_stream and self._streams is not None:
                self._streams.discard(invocation)
            else:
                self._running.pop(invocation, None)
                self._call_is_running = False
            if self.component.state.in_doubt and not self.closing:
                self.closing = True
                self.ended(self)
            if self._waiting:
                self.running.task_pool.loop.call_soon(self._start_next)
            if self._idle is not None and not self._running and not self._idle.done():
                self._idle.set_result(None)

    def refuse(self, error: QuorateError) -> None:
        """Fail all waiting invocations with an error."""
        waiting, self._waiting = self._waiting, []
        for invocation in waiting:
            invocation.fail(error)

    def take_waiting(self) -> list[Invocation]:
        """Remove and return the invocations that still wait, for the next activation."""
        waiting, self._waiting = self._waiting, []
        return waiting

    def every(self, seconds: float, function: Callable[[], Coroutine[Any, Any, None]]) -> Timer:
        """Start a timer; see :meth:`Component.every`."""
        self._timers = {timer for timer in self._timers or () if not timer._cancelled}
        names = {timer.name for timer in self._timers}
        timer = Timer(self, seconds, function)
        name, number = timer.name, 1
        while timer.name in names:  # problems are kept by name
            number += 1
            timer.name = f"{name} #{number}"
        self._timers.add(timer)
        return timer

    async def end(self, reason: str, deadline: float) -> None:
        """Deactivate the component. Running calls may finish until the deadline and are cancelled then. Can be called
        repeatedly."""
        if self._deactivating is None:
            self._deactivating = asyncio.get_running_loop().create_task(self._deactivate(reason, deadline))
        await asyncio.shield(self._deactivating)

    async def _deactivate(self, reason: str, deadline: float) -> None:
        self.closing = True
        is_activated = self._activating is None
        if self._activating is not None:
            self._activating.cancel()
        for timer in self._timers or ():
            timer.cancel()
        if reason not in ("idle", "failed"):
            self.refuse(Moved(f"{self} is being handed over to another worker"))
        for invocation in list(self._streams or ()):
            if invocation.task is not None:
                invocation.task.cancel()
        if self._running:
            for patience in (deadline - time.monotonic(), CANCEL_SECONDS):
                self._idle = asyncio.get_running_loop().create_future()
                done, _ = await asyncio.wait([self._idle], timeout=max(patience, 0.0))
                if done:
                    break
                for invocation in list(self._running):
                    if invocation.task is not None:
                        invocation.task.cancel()
        if not is_activated:
            return
        current.set(Context(self.running, deadline, self._chain))
        try:
            limit = max(deadline - time.monotonic(), CANCEL_SECONDS)
            await wait_for(self.component.on_deactivate(reason, deadline), limit)
        except Exception as error:
            _log.warning("%s: on_deactivate raised %s: %s", self, type(error).__name__, error, exc_info=error)

    def __repr__(self) -> str:
        return self._shown


@final
class Timer:
    """A function that an activation calls at a fixed interval, as an invocation. It ends with the activation."""

    is_read = False
    is_stream = False
    chain: tuple[str, ...] = ()

    def __init__(
        self, activation: Activation, seconds: float, function: Callable[[], Coroutine[Any, Any, None]]
    ) -> None:
        self.name = getattr(function, "__name__", "timer")
        self.deadline = 0.0
        self.task: asyncio.Task[None] | None = None
        self._activation = activation
        self._seconds = seconds
        self._function = function
        self._handle: asyncio.TimerHandle | None = None
        self._cancelled = False
        self._schedule()

    def _schedule(self) -> None:
        if not self._cancelled:
            self._handle = asyncio.get_running_loop().call_later(self._seconds, self._run_now)

    def _run_now(self) -> None:
        self.deadline = time.monotonic() + ACTIVATE_SECONDS
        try:
            self._activation.receive(self)
        except Overloaded:
            self._schedule()  # skip this time

    def start(self, component: Component[Any]) -> Coroutine[Any, Any, None]:
        """See :class:`Invocation`."""
        return self._function()

    def done(self, result: None) -> None:
        """See :class:`Invocation`. The next interval begins after the function has returned, so calls never pile up."""
        self._forget_problem()
        self._schedule()

    def fail(self, error: QuorateError) -> None:
        """See :class:`Invocation`. The error has been logged, and the next call may succeed."""
        if not self._cancelled:
            self._activation.running.problems.add(
                self._activation.component._owned, self._activation.key, self.name, error,
                retry_at=time.time() + self._seconds,
            )  # fmt: skip
        self._schedule()

    def cancel(self) -> None:
        """Stop the timer."""
        self._cancelled = True
        self._forget_problem()
        if self._handle is not None:
            self._handle.cancel()

    def _forget_problem(self) -> None:
        activation = self._activation
        activation.running.problems.remove(activation.component._owned, activation.key, self.name)
