"""Runs an app in the process of a test, with a clock that the test advances.

The worker, its calls and its commits are the real ones, over a cluster of one node in memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import itertools
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, final

from quorate import aio
from quorate.app import App, Component, Running
from quorate.app.calling.reference import Reference
from quorate.app.hosting.activation import Activation
from quorate.app.hosting.host import Host
from quorate.app.model.clock import Alarm, Clock, Duration, to_seconds
from quorate.app.model.resources import Provided
from quorate.errors import InvalidArgument, RequestTimeout

__all__ = ["AppRig", "ManualClock", "run_app"]

SETTLE_SECONDS: Final = 30.0
QUIET_TURNS: Final = 4
"""Work passes from one part of a worker to the next through callbacks, so one idle turn of the loop proves nothing."""
BUSY_TURNS: Final = 20
"""After this many turns, the work seems to wait for another thread."""


@dataclass(order=True)
class _Alarm:
    due: float
    number: int
    function: Callable[[], object] | None = field(compare=False)

    def cancel(self) -> None:
        self.function = None


@final
class ManualClock(Clock):
    """The clock of reminders, timers, messages, jobs and ``q.now()`` in a test. Only the test moves it."""

    def __init__(self, start: float, settle: Callable[[], Awaitable[None]]) -> None:
        self._now = start
        self._settle = settle
        self._alarms: list[_Alarm] = []
        self._numbers = itertools.count()

    def now(self) -> float:
        """Return the seconds since 1970."""
        return self._now

    def call_later(self, seconds: float, function: Callable[[], object]) -> Alarm:
        """Call a function when the clock has been advanced by this much."""
        if seconds <= 0:
            return asyncio.get_running_loop().call_soon(function)
        alarm = _Alarm(self._now + seconds, next(self._numbers), function)
        heapq.heappush(self._alarms, alarm)
        return alarm

    async def advance(self, duration: Duration) -> None:
        """Move the time forward. All that becomes due runs at its own time, in order, and ends before this returns."""
        until = self._now + to_seconds(duration, "duration")
        await self._settle()
        while self._alarms and self._alarms[0].due <= until:
            alarm = heapq.heappop(self._alarms)
            if alarm.function is not None:
                self._now = alarm.due
                alarm.function()
                await self._settle()
        self._now = until
        await self._settle()


@final
class AppRig:
    """An app under test, made by :func:`run_app`. ``clock`` is its :class:`ManualClock`.

    ``running`` is its worker, and ``client`` a client of its cluster.
    """

    def __init__(self, client: aio.Client, running: Running, start: float) -> None:
        self.client: Final = client
        self.running: Final = running
        self.clock: Final = ManualClock(start, self.settle)
        running.clock = self.clock
        self._uses: weakref.WeakKeyDictionary[Activation, tuple[float, float]] = weakref.WeakKeyDictionary()
        """The last use of each key, by the system's clock and by the test's."""

    @property
    def _host(self) -> Host:
        assert self.running.host is not None, "the worker has started"
        return self.running.host

    async def settle(self, timeout: Duration = SETTLE_SECONDS) -> None:
        """Wait until all calls, casts, messages, broadcasts, due reminders and due jobs have ended. Streams stay open.

        Raises RequestTimeout after ``timeout`` in real time.
        """
        deadline, quiet = time.monotonic() + to_seconds(timeout, "timeout"), 0
        for turn in itertools.count():
            work = self._find_work()
            quiet = 0 if work else quiet + 1
            if quiet == QUIET_TURNS:
                return
            if work and time.monotonic() > deadline:
                raise RequestTimeout(
                    f"the app has not settled, because {work} is still busy: let it end first; asyncio.sleep() does "
                    "not follow the test's clock"
                )
            await asyncio.sleep(0.001 if work and turn > BUSY_TURNS else 0)

    def _find_work(self) -> object:
        host, scheduler = self._host, self.running.scheduler
        if not host.courier.is_idle:
            return "a reminder or a message"
        if scheduler is not None and not scheduler.is_idle:
            return "a job"
        if not self.running.topics.is_idle:
            return "a subscription"
        if not (host._ending or any(host.active.values())):
            return None
        for activation in host.activations():
            self._passivate(activation)
            if activation._running or activation.has_waiting or activation._uncommitted or not activation.is_open:
                return activation
        return None

    def _passivate(self, activation: Activation) -> None:
        """Deactivate a key that has been idle by the test's clock, so that its timers end as they do in production."""
        definition, now = activation.owned.definition, self.clock.now()
        used_at, since = self._uses.get(activation, (None, now))
        if used_at != activation.used_at:
            self._uses[activation] = activation.used_at, now
            if since != now or used_at is None:
                self.clock.call_later(definition.passivate, lambda: None)  # the clock stops there, and settles
        elif now >= since + definition.passivate and not (definition.is_always_active or activation.is_busy):
            self._host._deactivate(activation, "idle")

    async def crash(self, component: Component[Any]) -> None:
        """Discard an instance as the death of its worker would: ``await rig.crash(Cart.at("anna"))``.

        Its running call is interrupted, and ``on_deactivate`` is not called. The next call or reminder activates the
        key from its stored state; a singleton or a daemon is activated at once.
        """
        reference: object = component
        if not isinstance(reference, Reference):
            raise InvalidArgument(f"cannot crash {component!r}: expected a reference, such as Cart.at('anna')")
        owned = self._host.owned.get((reference.definition.name, reference.slot))
        if owned is None or reference.key not in owned.activations:
            return
        activation = owned.activations[reference.key]
        self._host._deactivate(activation, "lost")
        activation._needs_hook, activation.state.refusal = False, activation.moved()
        activation.interrupt(activation.moved())
        await asyncio.wait([activation.ending])
        if owned.definition.is_always_active:
            self._host._keep_active(owned)

    async def _wait_for_slots(self) -> None:
        slots = sum(definition.declaration.slots for definition in self.running.app.definitions.values())
        watcher = self.running.watcher
        while min(len(self._host.owned), sum(map(len, watcher.table.claims.values()))) < slots:
            await watcher.change(0.01)


@contextlib.asynccontextmanager
async def run_app(
    app: App, *, provide: Provided | None = None, lifespan: bool | None = None, start: datetime | None = None
) -> AsyncIterator[AppRig]:
    """Run an app with empty state: ``async with run_app(app, provide={"pool": fake}) as rig``.

    * ``provide``: resources by name or by class, whose types are not checked; or a list, as for ``app.run()``.
    * ``lifespan``: whether the app's lifespans run. By default they do only without ``provide``, so that a test with
      fakes opens no real connection. Provided resources take precedence.
    * ``start``: the first time of the clock, with a time zone. By default the present.
    """
    if start is not None and (not isinstance(start, datetime) or start.tzinfo is None):
        raise InvalidArgument(f"invalid start={start!r}: expected a datetime with a time zone")
    labels = sorted({label for definition in app.definitions.values() for label in definition.where})
    async with aio.local() as client:
        # The long session survives a breakpoint. The store is named, because QUORATE_APP_STORE may be a real database.
        running = app.run(
            client, name="test", node="test", labels=labels, provide=provide or (), ttl=3600.0, store="cluster"
        )
        if not (provide is None if lifespan is None else lifespan):
            running.lifespans = []
        rig = AppRig(client, running, float(int(time.time())) if start is None else start.timestamp())
        async with running:
            await asyncio.wait_for(rig._wait_for_slots(), SETTLE_SECONDS)
            await rig.settle()
            yield rig
