"""Runs an app in the process of a test, with a clock that the test advances.

The workers, their calls and their commits are the real ones, over a cluster of one node in memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import heapq
import itertools
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, TypeAlias, final

from quorate import aio
from quorate._switches import check_switch
from quorate.app import App, Component, Running, TaskHandle, WorkflowHandle
from quorate.app.calling.reference import Reference
from quorate.app.common.durations import Duration, to_seconds
from quorate.app.model.clock import Alarm, Clock, use_outside
from quorate.app.model.resources import Provided
from quorate.app.running import rigs
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.host import Host
from quorate.app.state.store import StateStore
from quorate.app.workflows.operations.control import export_journal
from quorate.client.urls import is_postgres
from quorate.errors import ConfigError, InvalidArgument, RequestTimeout, Unreachable
from quorate.testing._app_workers import (
    count_task_changes,
    crash_instance,
    drain_outboxes,
    empty_store,
    find_work,
    flush_connections,
    is_placed,
    kill_worker,
    let_tasks_catch_up,
    unplaced_components,
)
from quorate.testing._task_attempts import TaskAttempt, find_attempts

__all__ = ["AppRig", "ManualClock", "run_app"]

AnyHandle: TypeAlias = WorkflowHandle[Any, Any] | TaskHandle[Any, Any]

SETTLE_SECONDS: Final = 30.0
COMPONENT_SECONDS: Final = 0.2
"""The extra time that each component allows for the start of a worker."""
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
    """The clock of reminders, timers, messages, jobs, workflows and ``q.now()`` in a test. Only the test moves it."""

    is_manual, can_jump = True, False

    def __init__(self, start: float, settle: Callable[[], Awaitable[None]]) -> None:
        self._now = start
        self._settle = settle
        self._alarms: list[_Alarm] = []
        self._numbers = itertools.count()

    def now(self) -> float:
        """Return the seconds since 1970."""
        return self._now

    def call_later(self, seconds: float, function: Callable[[], object]) -> Alarm:
        """Call ``function`` when the clock has been advanced by ``seconds``."""
        if seconds <= 0:
            return asyncio.get_running_loop().call_soon(function)
        alarm = _Alarm(self._now + seconds, next(self._numbers), function)
        heapq.heappush(self._alarms, alarm)
        return alarm

    async def advance(self, duration: Duration) -> None:
        """Move the time forward by ``duration``: ``await rig.clock.advance(timedelta(days=1))``.

        All that becomes due runs at its own time, in order, and ends before this returns. Raises InvalidArgument for an
        invalid duration, and RequestTimeout if the app does not settle.
        """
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

    ``workers`` are its live workers, ``running`` is the newest of them, and ``client`` a client of its cluster.
    ``store`` is the store that the workers were given.
    """

    running: Running

    def __init__(
        self,
        app: App,
        client: aio.Client,
        outside: Running | None,
        store: str | StateStore,
        run: Callable[[App, str], Running],
        start: float,
        replays: bool = False,
    ) -> None:
        self.client: Final = client
        self.store: Final = store
        self.workers: Final[list[Running]] = []
        self.clock: Final = ManualClock(start, self.settle)
        self._test_connection = outside
        """With ``workers=``, the test's own connection to the app. Its calls and references outlive any worker."""
        self._app = app
        """The app that the next worker to start will run."""
        self._create_worker = run
        self._always_replays = replays
        self._watch_engines: Callable[[Running], None] | None = None
        """Lets :func:`explore` hook into a new worker before it executes anything."""
        self._faults: set[asyncio.Task[Any]] = set()
        """The faults that :func:`explore` is injecting."""
        self._numbers = itertools.count(1)
        self._maybe_busy_keys: dict[Activation, None] = {}
        """The keys that may be busy. Workers and alarms add them, and they are removed when they are found idle."""
        self._streaming_keys: dict[Activation, None] = {}
        """The keys with open streams. The end of a stream is a use of its key."""
        self._keys_awaiting_permits: dict[Activation, None] = {}
        """The keys whose calls wait in ``acquire()``, which may need the clock to advance."""
        self._has_worked = False
        self._last_uses: weakref.WeakKeyDictionary[Activation, tuple[float, float]] = weakref.WeakKeyDictionary()
        """The last use of each key, by the system's clock and by the test's."""
        self._has_alarm: weakref.WeakSet[Activation] = weakref.WeakSet()

    @property
    def _callers(self) -> list[Running]:
        return self.workers if self._test_connection is None else [self._test_connection, *self.workers]

    @property
    def _start_seconds(self) -> float:
        """How long the placement of all slots may take, and then the first build of all indexes."""
        return SETTLE_SECONDS + COMPONENT_SECONDS * len(self._app.definitions)

    # Waiting

    async def settle(self, timeout: Duration = SETTLE_SECONDS) -> None:
        """Wait until all calls, casts, messages, broadcasts, steps, due reminders and due jobs have ended.

        That includes the committed rows of an outbox that can be delivered. Streams stay open. Raises RequestTimeout
        after ``timeout`` in real time.
        """
        deadline = time.monotonic() + to_seconds(timeout, "timeout")
        while True:
            task_changes = count_task_changes(self.workers)
            let_tasks_catch_up(self.workers)
            await self._wait_until_quiet(deadline)
            self._has_worked = False
            await drain_outboxes(self.workers, deadline)
            await flush_connections(self._callers)  # a cast may still be on its way
            if not (self._find_work() or self._has_worked) and task_changes == count_task_changes(self.workers):
                return
            if time.monotonic() > deadline:
                raise _unsettled("a chain of calls")

    async def _wait_until_quiet(self, deadline: float) -> None:
        quiet = 0
        for turn in itertools.count():
            work = self._find_work()
            quiet = 0 if work else quiet + 1
            if quiet == QUIET_TURNS:
                return
            if work and time.monotonic() > deadline:
                raise _unsettled(work)
            await asyncio.sleep(0.001 if work and turn > BUSY_TURNS else 0)

    def _waits_for_limit(self, invocation: object) -> bool:
        return any(
            worker.limit_clients and invocation in worker.limit_clients.waiting_contexts for worker in self.workers
        )

    def _find_work(self) -> object:
        if self._faults:
            return "an injected fault"
        for activation in [
            one for one in self._keys_awaiting_permits if not any(map(self._waits_for_limit, one._running))
        ]:
            self._maybe_busy_keys[activation] = self._keys_awaiting_permits.pop(activation)
        for activation in [activation for activation in self._streaming_keys if not activation._streams]:
            self._maybe_busy_keys[activation] = self._streaming_keys.pop(activation)
        while self._maybe_busy_keys:
            self._has_worked, activation = True, next(reversed(self._maybe_busy_keys))
            if (host := self._host_of(activation)) is not None:
                if activation._running and all(map(self._waits_for_limit, activation._running)):
                    self._keys_awaiting_permits[activation] = None
                elif activation._running or activation.has_waiting or activation._uncommitted or not activation.is_open:
                    return activation
                self._passivate(host, activation)
                if activation._streams:
                    self._streaming_keys[activation] = None
            del self._maybe_busy_keys[activation]
        return next(filter(None, (find_work(running, self.workers) for running in self._callers)), None)

    def _host_of(self, activation: Activation) -> Host | None:
        """Return the host of an instance, or None if the instance has ended or its worker is dead."""
        if activation.owned.activations.get(activation.key) is not activation:
            return None
        hosts = (worker.host for worker in self.workers if worker.host is not None)
        return next((host for host in hosts if host.environment is activation.environment), None)

    def _passivate(self, host: Host, activation: Activation) -> None:
        """Deactivate a key that has been idle by the test's clock, so that its timers end as they do in production."""
        definition, now = activation.owned.definition, self.clock.now()
        if definition.is_always_active:
            return
        used_at, since = self._last_uses.get(activation, (None, now))
        if used_at != activation.used_at:
            _, since = self._last_uses[activation] = activation.used_at, now
        elif now >= since + definition.passivate and not activation.is_busy:
            host._deactivate(activation, "idle")
            return
        if activation not in self._has_alarm:
            self._has_alarm.add(activation)
            seconds = max(since + definition.passivate - now, 0.0) or definition.passivate
            self.clock.call_later(seconds, functools.partial(self._check_again, weakref.ref(activation)))

    def _check_again(self, reference: weakref.ref[Activation]) -> None:
        if (activation := reference()) is not None:
            self._has_alarm.discard(activation)
            self._maybe_busy_keys[activation] = None

    async def journal(self, run: AnyHandle) -> bytes:
        """Return the stored form of a run as JSON, for :func:`quorate.testing.replay`.

        ``run`` is a handle, such as ``Checkout.at("order-17")``. Raises InvalidArgument for anything else.
        """
        run = run.run if isinstance(run, TaskHandle) else run
        if not isinstance(run, WorkflowHandle):
            raise InvalidArgument(f"invalid run {run!r}: expected a handle, such as Checkout.at('order-17')")
        return await export_journal(run)

    # Faults

    def worker_of(self, component: Component[Any] | AnyHandle) -> Running:
        """Return the worker that owns a key: ``rig.worker_of(Cart.at("anna"))``.

        For a task, return the worker that executes it, or the oldest worker with that task if none does.

        ``component`` is a reference or the handle of a run. Raises InvalidArgument for anything else, and Unreachable
        if no worker owns the key.
        """
        reference = _reference_of(component)
        name = reference.definition.name
        for attempt in self._find_attempts(reference):
            return attempt.worker
        for worker in self.workers:
            has_task = worker.tasks is not None and name in worker.tasks.offers
            if has_task or (worker.host is not None and (name, reference.slot) in worker.host.owned):
                return worker
        raise Unreachable(f"no worker owns {reference!r}: start one with `await rig.start_worker()`")

    def _find_attempts(self, reference: Reference) -> list[TaskAttempt]:
        definition = reference.definition
        return (
            list(find_attempts(self.workers, (definition.name, reference.key.decode()))) if definition.is_task else []
        )

    async def crash(self, component: Component[Any] | AnyHandle) -> None:
        """Discard an instance as the death of its worker would: ``await rig.crash(Cart.at("anna"))``.

        Its running call is interrupted, and ``on_deactivate`` is not called. The next call or reminder activates the
        key from its stored state; a singleton or a daemon is activated at once. The run of a workflow is replayed, and
        repeats the steps that were interrupted. A task that is executing loses its attempt, and gets another one.

        ``component`` is a reference or the handle of a run. Raises InvalidArgument for anything else.
        """
        reference = _reference_of(component)
        for attempt in self._find_attempts(reference):
            await attempt.crash()
        for host in [worker.host for worker in self.workers if worker.host is not None]:
            owned = host.owned.get((reference.definition.name, reference.slot))
            if owned is not None and reference.key in owned.activations:
                await crash_instance(host, owned.activations[reference.key])

    async def kill(self, worker: Running) -> None:
        """End a worker as SIGKILL would, and wait until the others have its slots: ``await rig.kill(rig.workers[0])``.

        Its connections break, its calls and jobs are interrupted, its waiting casts are lost, and ``on_deactivate`` is
        not called. Its lifespans still end, because the process lives on.

        ``worker`` is one of ``rig.workers``. Raises InvalidArgument for any other, and ConfigError unless
        :func:`run_app` was given ``workers``.
        """
        if self._test_connection is None:
            raise ConfigError("cannot kill the worker that makes the test's calls: pass workers=1 or more to run_app()")
        if worker not in self.workers:
            raise InvalidArgument(f"cannot kill {worker!r}: expected one of rig.workers, such as rig.worker_of(key)")
        self.workers.remove(worker)
        self.running = self.workers[-1] if self.workers else self._test_connection
        await kill_worker(worker)
        await self._wait_for_placement()

    async def start_worker(self) -> Running:
        """Start another worker on a node of its own, and return it when it has its share of the slots."""
        worker = await self._start_worker()
        await self._wait_for_placement()
        return worker

    async def _start_worker(self) -> Running:
        name = "test" if (number := next(self._numbers)) == 1 else f"test-{number}"
        worker = self._create_worker(self._app, name)
        worker.clock, worker.used, worker.on_engine = self.clock, self._maybe_busy_keys, self._set_up_engine
        self.workers.append(worker)  # list it first: it may activate keys before __aenter__() returns
        try:
            await worker.__aenter__()
        except BaseException:
            self.workers.remove(worker)
            raise
        if (
            self._test_connection is not None
        ):  # send the test's own calls through its connection, not through this worker
            worker.runtime = dataclasses.replace(worker.runtime, reference=self._test_connection.caller.reference)
        self.running = worker
        return worker

    def _set_up_engine(self, worker: Running) -> None:
        assert worker.engine is not None, "only a worker with workflows calls this"
        worker.engine.replays_always = self._always_replays
        if self._watch_engines is not None:
            self._watch_engines(worker)

    async def _replace_workers(self, workers: list[Running]) -> None:
        """Start a successor for each of these workers, and let them hand their slots over, as a deployment does."""
        for _ in workers:
            await self._start_worker()
        for worker in workers:
            await worker.__aexit__(None, None, None)
            self.workers.remove(worker)
        await self._wait_for_placement()

    async def _wait_for_placement(self) -> None:
        deadline = time.monotonic() + self._start_seconds

        async def wait_for_change() -> None:
            if time.monotonic() > deadline:
                raise _unsettled("the placement of slots")
            await self._callers[0].watcher.change(0.005)

        while not is_placed(self.workers, self._callers[0]):
            await wait_for_change()
            # Follow one component at a time. Checking all slots after each change would take quadratic time.
            for _ in unplaced_components(self.workers, self._callers[0]):
                await wait_for_change()

    async def _stop_workers(self) -> None:
        async with contextlib.AsyncExitStack() as stack:
            for worker in self.workers:
                if worker.engine is not None:  # a test may leave a step waiting forever
                    worker.engine.waits_for_attempts = False
                stack.push_async_exit(worker)


def _unsettled(work: object) -> RequestTimeout:
    return RequestTimeout(
        f"the app has not settled, because {work} is still busy: let it end first; asyncio.sleep() and the timeouts "
        "of steps and calls do not follow the test's clock"
    )


def _reference_of(component: object) -> Reference:
    component = component.run if isinstance(component, TaskHandle) else component
    if not isinstance(component, Reference):
        raise InvalidArgument(f"invalid key {component!r}: expected a reference, such as Cart.at('anna')")
    return component


@contextlib.asynccontextmanager
async def run_app(
    app: App,
    *,
    provide: Provided | None = None,
    lifespan: bool | None = None,
    start: datetime | None = None,
    store: str | StateStore = "cluster",
    workers: int | None = None,
    replay: bool = False,
    url: str | None = None,
) -> AsyncIterator[AppRig]:
    """Run an app with empty state: ``async with run_app(app, provide={"pool": fake}) as rig``.

    * ``app``: the app under test.
    * ``provide``: resources by name or by class, whose types are not checked; or a list, as for ``app.run()``.
    * ``lifespan``: whether the app's lifespans run. By default they do only without ``provide``, so that a test with
      fakes opens no real connection. Provided resources take precedence.
    * ``start``: the first time of the clock, with a time zone. By default the present.
    * ``store``: as for ``app.run()``, but QUORATE_APP_STORE is ignored, because it may name a real database. In
      PostgreSQL the app gets a new schema, whichever the URL names, and that schema is dropped at the end.
    * ``workers``: how many workers start, each on a node of its own. The test then calls them over sockets, and can
      kill them. By default there is one worker, and the test's calls start inside it.
    * ``replay``: unload each run of a workflow after each step, and replay it. This finds code that would be stuck
      after a crash.
    * ``url``: a PostgreSQL database that coordinates the workers and keeps the state, in a new schema that is dropped
      at the end. By default a node runs in this process; QUORATE_URL is ignored.

    Raises InvalidArgument for an invalid option.
    """
    check_switch("lifespan", lifespan)
    check_switch("replay", replay)
    if url is not None and not (isinstance(url, str) and is_postgres(url.strip())):
        raise InvalidArgument("invalid url: expected postgresql://…, or none for a node in this process")
    if start is not None and (not isinstance(start, datetime) or start.tzinfo is None):
        raise InvalidArgument(f"invalid start={start!r}: expected a datetime with a time zone")
    if workers is not None and (isinstance(workers, bool) or not isinstance(workers, int) or workers < 1):
        raise InvalidArgument(f"invalid workers={workers!r}: expected a number of workers, at least 1")
    resources = (
        list(provide) if isinstance(provide, Iterator) else provide or ()
    )  # an iterator would be used up by the first worker

    def run(app: App, name: str) -> Running:
        labels = sorted({label for definition in app.definitions.values() for label in definition.where})
        # With a lease of one hour, the worker keeps its session while a debugger pauses the process.
        worker = app.run(client, name=name, node=name, labels=labels, provide=resources, ttl=3600.0, store=own_store)
        if not (provide is None if lifespan is None else lifespan):
            worker.lifespans = []
        return worker

    async with (
        empty_store(store) as own_store,
        empty_store(url) as own_url,
        aio.local() if url is None else aio.connect(f"{own_url}&max_lease=3600") as client,
        contextlib.nullcontext() if workers is None else app.connect(client) as outside,
    ):
        now = float(int(time.time())) if start is None else start.timestamp()
        rig = AppRig(app, client, outside, own_store, run, now, replay)
        with use_outside(rig.clock):
            rigs.append((app, client, own_store))
            try:
                for _ in range(workers or 1):
                    await rig._start_worker()
                await rig._wait_for_placement()
                await rig.settle(rig._start_seconds)
                yield rig
            finally:
                rigs.remove((app, client, own_store))
                await rig._stop_workers()
