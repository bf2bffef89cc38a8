"""Runs a story: generated calls (the plot) on two workers over real sockets, with faults at chosen points.

A point is a name and the number of its visit, such as ``store commit a #2``. The seed fixes the plot and the faults,
but not the order in which sockets become ready, so a failure may need several runs to appear again.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import random
import time
import uuid
from collections import Counter

import msgspec

import quorate.aio
from app.support.call_faults.checker import CallChecker
from app.support.call_faults.excuses import Excuses
from app.support.call_faults.instrumented_app import SLOTS, FaultyStore, declare
from app.support.call_faults.workload import KEYS
from app.support.fault_rig import PATIENCE, Link, end_session, until
from quorate import QuorateError
from quorate.app.core.records.head import decode_head
from quorate.app.placement.table import DRAINS
from quorate.app.state.store import Address
from quorate.app.stores import binding
from quorate.app.stores.cluster import ClusterStore

SHORT_SECONDS_MAX = 3.0
EFFECT_SECONDS = 0.02
"""How long code waits at a point so that the fault takes effect there. No check depends on it."""


def faults_at(point):
    """Return the faults that can happen at a point."""
    faults = ["cancel", "timeout", "raise", "disconnect", "move", "crash", "expire", "delay"]
    if point.startswith("store commit"):
        return [*faults, "lose", "late"]
    return faults if point.startswith("store") else [*faults, "exit", "stray cancel"]


def single_faults(points):
    """Return every fault at every point."""
    return [{point: fault} for point in points for fault in faults_at(point)]


def mixed_faults(points, seed, count):
    """Return ``count`` combinations of two to six faults."""
    rng = random.Random(seed)
    samples = (rng.sample(sorted(points), rng.randint(2, 6)) for _ in range(count))
    return [{point: rng.choice(faults_at(point)) for point in sample} for sample in samples]


@contextlib.asynccontextmanager
async def cluster_store(space, name):
    yield ClusterStore(space)


@contextlib.asynccontextmanager
async def postgres_store(url, space, name):
    async with binding.open_store(space.namespace("database/"), name, url, has_run=False, declarations={}) as bound:
        yield bound.store


class Worker:
    """A worker with its own app, session and port.

    A crash ends its session and connections at once. Its code may go on, as in a process that was cut off, and the
    commit that it was sending still reaches the store.
    """

    def __init__(self, story):
        self.name = f"w{len(story.workers) + 1}"
        self.has_crashed = self.is_drained = False
        self.running, self._ended_sessions = None, []
        self.started, self.stopping = asyncio.Event(), asyncio.Event()
        self.task = story.spawn(self._run(story))

    async def _run(self, story):
        app, _ = declare(story, self)
        async with quorate.aio.connect(story.url, timeout=PATIENCE) as self.client, Link() as self.link:
            options = {"listen": self.link.listen, "advertise": self.link.advertise, "ttl": PATIENCE, "stop_seconds": 0}
            store = FaultyStore(story.store, story, self)
            async with app.run(self.client, name=self.name, store=store, **options) as self.running:
                self.started.set()
                await self.stopping.wait()

    @property
    def session(self):
        """The current session, or None while the worker starts or joins again."""
        return self.running and self.running.membership._session

    def is_cut_off(self, session):
        """Return whether the instances that were activated in a session may have lost their slots."""
        return self.has_crashed or any(session in (None, ended) for ended in self._ended_sessions)

    async def expire(self):
        """End the session. The worker joins again."""
        await self.started.wait()
        self._ended_sessions.append(self.session)
        await end_session(self.running)

    async def crash(self):
        await self.started.wait()
        self.has_crashed = self.link.is_refusing = True
        self.link.reset()
        await self.client.close()
        self.stopping.set()


class Story:
    def __init__(self, url, plot, faults, open_store=cluster_store):
        self.url, self.plot, self.faults = url, plot, faults
        self.name = f"story-{uuid.uuid4().hex[:12]}"
        self.excuses = Excuses(plot, faults.values())
        self.referee = CallChecker(plot, self.excuses)
        self.workers, self.points, self.trace, self.late_commits = [], [], [], {}
        self.is_over = False
        self._open_store = open_store
        self._pending = dict(faults)
        self._visits = Counter()
        self._tasks, self._calls = [], []

    @property
    def injected(self):
        return [injection.fault for injection in self.excuses.injections]

    def spawn(self, coroutine):
        self._tasks.append(contextvars.Context().run(asyncio.ensure_future, coroutine))
        return self._tasks[-1]

    def timeout(self):
        return self.plot.short_seconds if "timeout" in self._pending.values() else PATIENCE

    async def pass_point(self, worker, name):
        """Inject the fault of this point, if any, and return it. The instrumented app raises exceptions itself."""
        if self.is_over or worker.has_crashed:
            return None
        self._visits[name] += 1
        point = f"{name} #{self._visits[name]}"
        fault = self._pending.pop(point, None)
        self.points.append(point)
        self.trace.append(f"{worker.name}: {point}" + (f"  <- {fault}" if fault else ""))
        if fault is None:
            return await asyncio.sleep(0) if self.plot.seed % 4 < 2 else None  # half of the plots yield at each point
        injection = self.excuses.inject(fault)
        if fault == "cancel":
            for call in self._calls:
                call.cancel()
        elif fault == "disconnect":
            for peer in self.workers:
                if peer.started.is_set():
                    peer.link.reset()
        elif fault == "expire":
            await asyncio.shield(self.spawn(worker.expire()))
        elif fault in ("move", "crash"):
            await asyncio.shield(self.spawn(self._remove(worker, fault)))
        await asyncio.sleep(EFFECT_SECONDS + self.plot.short_seconds * (fault == "timeout"))
        injection.has_ended = True
        return fault

    async def _remove(self, worker, fault):
        worker.is_drained = True
        if all(peer.is_drained for peer in self.workers):
            self.workers.append(Worker(self))
        await (worker.crash() if fault == "crash" else self._space.put(DRAINS + worker.name, b"1"))

    async def run(self):
        """Perform the story, and return it. ``referee.violations`` has the verdict."""
        app, self._ledger = declare(self)
        async with quorate.aio.connect(self.url, timeout=PATIENCE) as client:
            self._space = client.namespace(f".quorate/app/{self.name}/")
            async with self._open_store(self._space, self.name) as self.store, app.connect(client) as caller:
                try:
                    self._table = caller.watcher.table
                    await self._perform()
                except (QuorateError, TimeoutError) as error:
                    self.referee.violations.append(f"the app does not recover: {error!r}")
                finally:
                    self.is_over = True
                    for worker in self.workers:
                        worker.stopping.set()
                    await asyncio.gather(*(worker.task for worker in self.workers))
                    await asyncio.gather(*self._tasks, return_exceptions=True)
        return self

    async def _perform(self):
        for _ in range(2):
            self.workers.append(Worker(self))
        for worker in self.workers:
            await asyncio.wait_for(worker.started.wait(), PATIENCE)
        await until(lambda: self._is_at_rest() or any(worker.is_drained for worker in self.workers))
        started = time.monotonic()
        await asyncio.gather(*map(self._make_calls, self.plot.callers))
        if not self.faults:
            self.plot.short_seconds = min(3 * (time.monotonic() - started), SHORT_SECONDS_MAX)
        await self._wait_until_quiet()
        self.is_over = True
        self._pending.clear()
        for invocation in self.plot.invocations:
            if invocation.kind == "keyed":
                await self._call(invocation)
        deadline, logs = time.monotonic() + PATIENCE, None
        while True:  # calls that were given up may still be on their way
            earlier, logs = logs, {key: await self._audit(key) for key in KEYS}
            reminders = await self._wait_until_quiet()
            stored = {key: await self._stored_log(key) for key in KEYS}
            if earlier == logs == stored or time.monotonic() > deadline:
                break
        self.referee.expect(logs == stored, f"attributes are {logs}, and the store has {stored}")
        self.referee.judge(stored, reminders)

    def _is_at_rest(self):
        """Return whether the workers that stay share all slots, so that only further faults cause moves."""
        staying = [worker for worker in self.workers if not worker.is_drained]
        owners = [claim.worker for claim in self._table.claims.get("Ledger", {}).values()]
        is_shared = len(owners) == SLOTS and set(owners) == {worker.name for worker in staying}
        return is_shared and not any(worker.is_cut_off(worker.session) for worker in staying)

    async def _make_calls(self, invocations):
        for invocation in invocations:
            self._calls.append(call := asyncio.ensure_future(self._call(invocation)))
            await asyncio.wait([call])
            if not call.cancelled():
                call.result()

    async def _call(self, invocation):
        id, kind, referee = invocation.id, invocation.kind, self.referee
        options = {"idempotency_key": f"request {id}"} if kind == "keyed" else {}
        timeout = self.timeout()
        ledger = self._ledger.at(invocation.key, timeout=timeout, **options)
        durable, ended = referee.durable_length(invocation.key), self.excuses.list_ended(self._is_at_rest())
        self.excuses.begin(invocation)
        try:
            if kind == "stream":
                async for log in ledger.stream(id):
                    referee.answered(invocation, log)
            elif kind == "cast":
                await ledger.cast(id)
            elif kind == "keyed":
                referee.answered(invocation, await ledger.idempotent(id))
            else:
                referee.answered(invocation, log := await getattr(ledger, kind)(id))
                referee.expect(len(log) >= durable, f"{invocation} answered with the stale {log}")
                self.excuses.answered(invocation, ended)
            self.trace.append(f"caller: {id} answered")
        except QuorateError as error:
            self.trace.append(f"caller: {id} raised {error!r}")
            self.excuses.leave(id)
            if kind != "keyed":  # made twice, so that one error says nothing about the store
                referee.errors[id] = error
                referee.faults_before[id] = self.excuses.faults_for(invocation)
                if isinstance(error, quorate.Overloaded) and timeout < PATIENCE:  # the worker foresaw a timeout
                    referee.faults_before[id].add("timeout")

    async def _audit(self, key):
        deadline = time.monotonic() + PATIENCE
        while True:
            try:
                return await self._ledger.at(key, timeout=PATIENCE).audit()
            except QuorateError:
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(0.01)

    async def _stored_log(self, key):
        reference = self._ledger.at(key)
        _, head = await self.store.load(Address("Ledger", reference.slot, reference.key))
        value = decode_head(head).value
        return msgspec.msgpack.decode(value[0]) if value else []

    async def _wait_until_quiet(self):
        """Wait until no code runs and nothing is due. Return the names of the reminders of the distant future."""
        deadline = time.monotonic() + PATIENCE
        while True:
            entries = [entry for slot in range(SLOTS) async for entry in self.store.due(("Ledger", slot), 4e9)]
            distant = [entry for entry in entries if entry.kind == "reminder" and b"/" in entry.name]
            due = [entry for entry in entries if entry.kind not in ("result", "sweep") and entry not in distant]
            if not due and not self.referee.inside:
                return [entry.name.decode() for entry in distant]
            if time.monotonic() > deadline:
                raise TimeoutError(f"still due: {due}; still running: {self.referee.inside}")
            await asyncio.sleep(0.04)

    def report(self):
        """Return the violations, with the command that repeats the story."""
        faults = "".join(f" --fault '{point}={fault}'" for point, fault in self.faults.items())
        return "\n    ".join([f"tests/nightly/stories {self.plot.seed} 1{faults}", *self.referee.violations[:4]])
