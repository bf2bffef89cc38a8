"""An activation: one instance of a component, from ``on_activate`` to ``on_deactivate``, and its failures."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import Any, Final, final

from quorate.app.common.durations import Duration, to_seconds
from quorate.app.core._core import InThisTask, new_message, set_collected
from quorate.app.core.records.failures import ActivationFailed, FailedInOutage
from quorate.app.model.component import Component
from quorate.app.runtime.environment import Environment
from quorate.app.runtime.invocation import Hold, Holder, InternalCall, Invocation, Refused
from quorate.app.runtime.mailbox import Mailbox
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.runtime.timers import Timer
from quorate.app.state.view import StateView
from quorate.client.callbacks import refuse_unfinished
from quorate.errors import (
    CallFailed,
    ConfigError,
    InvalidArgument,
    Moved,
    QuorateError,
    Rejected,
    RequestTimeout,
    Unreachable,
)

__all__ = ["Activation"]

ACTIVATE_SECONDS: Final = 30.0
DEACTIVATE_SECONDS: Final = 5.0
"""The time limits of the two hooks."""
RETRY_SECONDS: Final = 0.5
STARTING_SECONDS: Final = 1.0
"""How long a starting activation counts against the limit of concurrent starts."""
CANCEL_SECONDS: Final = 1.0
"""How long a hand-over waits for an interrupted call, and at least for ``on_deactivate``."""
NAME_MAX: Final = 100
"""The longest name of a reminder, in characters."""


@final
class Activation(Mailbox):
    """An active key. ``deactivate`` is called with a reason if it wants to end."""

    __slots__ = (
        "__weakref__", "_deactivate_for", "_needs_hook", "_timers", "activating", "ending", "key", "owned",
    )  # fmt: skip

    def __init__(
        self,
        environment: Environment,
        owned: OwnedSlot,
        key: bytes,
        component: Component[Any],
        deactivate: Callable[[Activation, str], None],
    ) -> None:
        state = StateView(owned.state.open(key, owned.describe(key)), owned.definition)
        Mailbox.__init__(self, environment, component, state)
        state.home = self
        component.epoch = owned.epoch + environment.epoch_offset
        component.state, component._activation = state, self
        self.owned = owned
        self.key = key
        self.ending: asyncio.Future[None] | None = None
        self._deactivate_for = deactivate
        self.activating: asyncio.Task[None] | None = None
        self._needs_hook = False
        self._timers: tuple[Timer, ...] = ()

    # Beginning

    def begin(self, limit: asyncio.Semaphore, predecessor: asyncio.Future[None] | None) -> None:
        """Activate the instance when the previous one has ended. ``limit`` bounds how many start at a time."""
        set_collected(self, False)
        cls = type(self.component)
        if predecessor is None and cls.__init__ is object.__init__ and cls.on_activate is Component.on_activate:
            self._needs_hook = self.is_open = True  # there is no code to run, and nothing waits yet
            if self._extensions.observers:
                self._extensions.count("activated", self.owned.definition.name)
            return
        self.activating = self.environment.tasks.start(self._activate(limit, predecessor))

    async def _activate(self, limit: asyncio.Semaphore, predecessor: asyncio.Future[None] | None) -> None:
        if predecessor is not None:
            await asyncio.wait([predecessor])
        await limit.acquire()
        with contextlib.ExitStack() as turn:  # an activation that hangs releases the limit early
            turn.callback(limit.release)
            turn.callback(self.environment.deadlines.remove, turn)
            self.environment.deadlines.add(time.monotonic() + STARTING_SECONDS, contextlib.ExitStack.close, turn)
            if not (self.has_waiting or self.owned.definition.is_always_active):
                self.fail()  # its calls were refused meanwhile
            if self.ending is None:
                hook = InternalCall("hook", "__init__", ACTIVATE_SECONDS, self._initialize)
                await self.run_now(hook)
                self._open(hook.name, hook.outcome.result())
        if self.ending is not None and self.waiting:  # casts wait for the end of an outage
            await asyncio.sleep(RETRY_SECONDS)
        self.activating = None

    def _initialize(self, hook: InternalCall, component: Component[Any], state: StateView) -> Awaitable[None]:
        refuse_unfinished(component.__init__(), "move the code to on_activate")  # type: ignore[misc]
        self.environment.problems.remove(self.owned, self.key, "__init__")
        hook.name, self._needs_hook = "on_activate", True
        return component.on_activate()

    def _open(self, hook: str, error: QuorateError | None) -> None:
        if self.owned.closing and self.ending is not None:
            self._needs_hook &= error is None
        elif error is None and self.ending is None:
            self.environment.problems.remove(self.owned, self.key, hook)
            self.owned.definition.extensions.count("activated", self.owned.definition.name)
            self.is_open = True
            self.wake()
        else:
            if error is None:
                error = Unreachable(f"{self} could not be activated: a write in on_activate has failed")
            elif not isinstance(error, CallFailed):
                text = f"it took longer than {ACTIVATE_SECONDS:g} s"
                error = CallFailed(f"{self} could not be activated: {text}", type="TimeoutError", text=text)
            self.environment.problems.add(self.owned, self.key, hook, error)
            if isinstance(error, FailedInOutage):
                error = Unreachable(str(error))  # callers retry this
            elif isinstance(error, CallFailed):
                error = ActivationFailed.from_hook(error)
            for invocation in self.take_waiting():
                if invocation.kind == "cast" and isinstance(error, Unreachable):
                    invocation.busy_seconds = 0.0
                    self.waiting.append(invocation)
                else:
                    invocation.fail(error)
            self.fail()

    def fail(self) -> None:
        """Have the instance replaced."""
        if self.ending is None:
            self._deactivate_for(self, "failed")

    def end_if_idle(self) -> bool:
        """Deactivate the key now, because it is not expected to be used again. Returns False if it is busy."""
        if self.ending is not None or self.is_busy:
            return False
        self._deactivate_for(self, "idle")
        return True

    # Running

    async def run_now(self, hook: Invocation) -> None:
        """Run a hook with a limit in the current task, while the key is not open."""
        hook.line = self.environment.capacity.line(self.state.definition.name, "", "activation")
        hook.task, hook.started_at = asyncio.current_task(), time.monotonic()
        self.environment.deadlines.add(hook.started_at + (hook.limit or 0.0), self._time_out, hook)
        await InThisTask(self, hook)

    def _explain(self, invocation: Invocation, raised: BaseException, may_repeat: bool) -> QuorateError | None:
        """Convert the exception of an invocation into the error for its caller."""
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
        self.environment.problems.count("interrupted", self.state.definition, repr(self), invocation.name, reason)
        text = f"{self}: {invocation.name}() was interrupted, because {reason}; it may have happened"
        invocation.fail(RequestTimeout(text))

    def interrupt(self, refusal: QuorateError) -> None:
        """Interrupt the running invocations, because the slot is gone. ``on_deactivate`` has a limit of its own."""
        for invocation in list(self._running):
            if invocation.name != "on_deactivate":
                self._interrupt(invocation, "its worker gave up the slot", refusal)

    async def drain(self) -> None:
        """End the streams of a key that is not open, and wait until its other code and its commits have ended."""
        for stream in list(self._streams):
            if stream.task is not None:
                stream.task.cancel()
            stream.fail(RequestTimeout(f"{self} was deactivated"))
        for call in (*self.waiting, *(self.messages or ())):
            if isinstance(call, InternalCall) and call.is_transaction:  # its holder waits for it
                call.fail(Moved(f"{self} is being deactivated"))
        while self._running or self._uncommitted:
            self._idle = asyncio.Event()
            await self._idle.wait()

    # For the component

    def every(self, seconds: Duration, function: Callable[[], Awaitable[None]]) -> Timer:
        """See :meth:`Component.every`."""
        timers = [timer for timer in self._timers if not timer.is_cancelled]
        names = {timer.name for timer in timers}
        timer = Timer(self, self.owned, to_seconds(seconds, "seconds"), function, names)
        self._timers = (*timers, timer)
        if self.ending is not None:
            timer.cancel()
        return timer

    async def remind(self, name: str, after: Duration | None, at: datetime | None) -> None:
        """See :meth:`Component.remind`."""
        self.state.attempted_writes += 1
        if not (definition := self.owned.definition).has_reminders:
            raise ConfigError(f"{definition.name} cannot be reminded: define `async def on_reminder(self, name)`")
        due = _due_time(self.environment.runtime.clock.now(), after, at)
        await self.state.set_reminder(_encode_name(name), due)

    async def forget(self, name: str) -> None:
        """See :meth:`Component.forget`."""
        self.state.attempted_writes += 1
        await self.state.set_reminder(_encode_name(name), None)

    def send(self, method: object, arguments: tuple[Any, ...], named: dict[str, Any]) -> Awaitable[None]:
        """See :meth:`Component.send`."""
        self.state.attempted_writes += 1
        if create := getattr(method, "__quorate_message__", None):  # the start of a workflow or a task
            return self.state.send(create(method.__self__, self.state, *arguments, **named))  # type: ignore[attr-defined]
        return self.state.send(new_message(self.state, method, arguments, named))

    # For background work

    def hold(self, holder: Holder) -> Hold:
        """Keep the key from becoming idle until :meth:`release_hold`. A deactivation tells the holder, and waits."""
        self._streams[hold := Hold(holder)] = None
        if self.ending is not None:
            hold.fail(Moved(f"{self} is being deactivated"))
        return hold

    def release_hold(self, hold: Hold) -> None:
        """End a hold."""
        del self._streams[hold]

    @property
    def streams(self) -> int:
        """The number of open streams and holds."""
        return len(self._streams)

    async def transact(
        self, name: str, limit: float, function: Callable[[], Awaitable[None]], *, lets_messages_pass: bool = False
    ) -> None:
        """Run a function in the key's turn, and wait until its writes have been committed together."""

        async def run(call: InternalCall, component: Component[Any], state: StateView) -> None:
            state.begin(call)
            try:
                await function()
                state.commit()
            except BaseException as error:
                state.abort()
                if isinstance(error, QuorateError):
                    raise Refused(error) from None
                raise

        if self.ending is not None:
            raise Moved(f"{self} is being deactivated")
        call = InternalCall("hook", name, limit, run)
        call.is_transaction = True
        (self.receive_behind_messages if lets_messages_pass else self.receive_own)(call)
        if (error := await call.outcome) is not None:
            raise error

    # Ending

    def end(self, reason: str, deadline: float | None = None) -> asyncio.Future[None]:
        """Start no more invocations, and deactivate the instance when the running ones have ended."""
        set_collected(self, True)
        self.is_open = False
        for timer in self._timers:
            timer.cancel()
        is_in_use = self._running or self._uncommitted or self._streams or self.activating or self.state.pending
        if is_in_use or self._has_hook or reason == "failed":  # a write may still need the key's state
            self.ending = self.environment.tasks.start(self._deactivate(reason, deadline))
        else:  # deactivate without an asyncio task, because a slot may have many thousands of such keys
            self._refuse_writes()
            self.state.key.close()
            self.ending = self.environment.tasks.done
        if self.activating is not None and self.owned.closing:
            self.interrupt(self.moved())
        return self.ending

    def moved(self) -> Moved:
        """Return the error for writes after the loss of the slot."""
        return Moved(f"{self} does not belong to this worker any more (epoch {self.owned.epoch}); nothing was written")

    @property
    def _has_hook(self) -> bool:
        return self._needs_hook and type(self.component).on_deactivate is not Component.on_deactivate

    async def _deactivate(self, reason: str, deadline: float | None) -> None:
        if self.activating is not None:
            await asyncio.wait([self.activating])
        await self.drain()
        if reason == "failed" and self.state.eraser is not None and self.state.refusal is None:
            reason = "erased"
        until = time.monotonic() + DEACTIVATE_SECONDS if deadline is None else deadline
        for hold in [stream for stream in self._streams if isinstance(stream, Hold)]:
            await hold.holder.finish(until)
        if self._has_hook:
            limit = max(until - time.monotonic(), CANCEL_SECONDS)
            await self.run_now(
                InternalCall("hook", "on_deactivate", limit, lambda *_: self.component.on_deactivate(reason, until))
            )
        self._refuse_writes()
        if self.state.pending is not None:  # the next instance must see this commit's outcome
            with contextlib.suppress(QuorateError):
                await self.state.pending.wait()
        self.state.key.close()

    def _refuse_writes(self) -> None:
        self.state.home = None  # leaves no cycle
        self.state.refusal = (
            self.moved()
            if self.owned.closing
            else Rejected(f"this instance of {self} has been deactivated, so its tasks may not write: call the key")
        )


def _due_time(now: float, after: Duration | None, at: datetime | None) -> float:
    """Return the time of a new reminder in seconds since 1970."""
    if (after is None) is (at is None):
        raise InvalidArgument("remind() takes one time: write after=SECONDS or at=DATETIME")
    if after is not None:
        return now + to_seconds(after, "after")
    if not isinstance(at, datetime) or at.tzinfo is None:
        raise InvalidArgument(f"invalid at={at!r}: expected a datetime with a time zone")
    return at.timestamp()


def _encode_name(name: str) -> bytes:
    """Return the name of a reminder's entry."""
    if isinstance(name, str) and 1 <= len(name) <= NAME_MAX:
        with contextlib.suppress(UnicodeError):
            return name.encode()
    raise InvalidArgument(f"invalid name of a reminder {name!r}: expected text of 1 to {NAME_MAX} characters")
