"""Runs a story: a generated workflow (the plot) on two workers, under a test's clock, with faults at chosen points.

A point is an await of a step, a call or the store, with the number of its visit: ``commit Flow main #3``. The seed
fixes the plot and the faults, but not the order in which sockets become ready.
"""

import asyncio
import contextlib
import contextvars
import functools
import random
import time
from collections import Counter

import msgspec

from app.support.fault_rig import PATIENCE
from app.support.workflow_faults.workload import HOUR, MAIN, RETENTION, WorkflowChecker, declare
from quorate import Indeterminate, InvalidArgument, NoQuorum, QuorateError
from quorate.app.core.records.head import decode_head
from quorate.app.workflows.journal import JournalEntry, RunRecord
from quorate.testing import run_app

EFFECT_SECONDS = 0.02
"""How long code waits at a point so that the fault takes effect there. No check depends on it."""
OUTAGE_SECONDS = 40 * RETENTION
ROUNDS_MAX = 60


def faults_at(point):
    """Return the faults that can happen at a point. In an outage, the main run can store nothing for forty days."""
    faults = ["crash", "move", "unload", "outage", "delay"]
    if point.startswith("commit"):
        return [*faults, "unknown", "lose", "late", "crash after"]
    return faults if point.startswith(("step", "call", "after")) else [*faults, "lose"]


def single_faults(points):
    return [{point: fault} for point in points for fault in faults_at(point)]


def mixed_faults(points, seed, count):
    """Return combinations of two to four faults. There is no outage: it would outlast the test's own retries."""
    rng = random.Random(seed)
    samples = (rng.sample(sorted(points), rng.randint(2, 4)) for _ in range(count))
    return [{point: rng.choice([*filter("outage".__ne__, faults_at(point))]) for point in sample} for sample in samples]


class Story:
    def __init__(self, plot, faults, store="cluster"):
        self.plot, self.faults, self.store = plot, faults, store
        self.referee = WorkflowChecker(plot)
        self.points, self.injected, self.trace = [], [], []
        self._pending, self._visits = dict(faults), Counter()
        self._tasks, self._late_commits = [], {}
        self._actions = 0
        self._is_over = self._is_out = False
        self._clock = asyncio.Lock()

    def _spawn(self, coroutine):
        self._tasks.append(contextvars.Context().run(asyncio.ensure_future, coroutine))
        return self._tasks[-1]

    # Points

    def worker_of(self, owner):
        with contextlib.suppress(QuorateError):
            return self.rig.worker_of(self.Ledger.at(owner.key) if isinstance(owner, self.Ledger) else owner)

    async def act(self, name, owner):
        """A step or a call begins."""
        self._actions += 1
        if self._actions == self.plot.cancel_at:
            self._spawn(self._insist(self.main.cancel))
        await self.pass_point(name, self.worker_of(owner))

    async def pass_point(self, name, worker):
        """Inject the fault of this point, if any, and return it."""
        if self._is_over:
            return None
        self._visits[name] += 1
        point = f"{name} #{self._visits[name]}"
        fault = self._pending.pop(point, None)
        self.points.append(point)
        self.trace.append(f"{worker and worker.name}: {point}" + (f"  <- {fault}" if fault else ""))
        if fault is None:
            return await asyncio.sleep(0) if self.plot.seed % 2 else None
        self.injected.append(fault)
        if fault in ("crash", "move"):
            self._spawn(self._replace(worker, fault))
        elif fault == "unload":
            self._spawn(self.rig.crash(self.main))
        elif fault == "outage":
            self._is_out = True
            self._spawn(self._outlast_retentions())
        await asyncio.sleep(EFFECT_SECONDS)
        return fault

    async def _replace(self, worker, fault):
        if worker not in self.rig.workers:
            return
        if fault == "move":
            self.rig.workers.remove(worker)
            await worker.__aexit__(None, None, None)
        else:
            await self.rig.kill(worker)
        await self.rig.start_worker()

    async def _outlast_retentions(self):
        clock = self.rig.clock
        async with self._clock:
            await self.rig.settle()
            for _ in range(4):  # children go on, end and are erased, and results expire
                clock._now += OUTAGE_SECONDS / 4
                for alarm in clock._alarms:
                    alarm.due = max(alarm.due, clock._now)
                clock._alarms.sort()
                await clock.advance(0)
            self._is_out = False

    # The store

    def _create_worker(self, create, **options):
        """Return a worker whose store is tapped before it joins, because it may be the only one."""
        worker = create(**options)
        add = worker.resources.add

        def tap_and_add(resources):  # the worker adds its engine when it has opened its store
            self._tap(worker)
            add(resources)

        worker.resources.add = tap_and_add
        return worker

    def _tap(self, worker):
        store = worker.store
        for name in ("load", "get", "scan"):
            setattr(store, name, functools.partial(self._read, worker, name, getattr(store, name), store.commit))
        commit = store.commit
        store.commit = lambda changes: asyncio.shield(self._spawn(self._commit(worker, commit, changes)))

    async def _read(self, worker, name, read, commit, address, *arguments):
        value = await read(address, *arguments)
        for late in self._late_commits.pop(address, ()) if name == "load" else ():
            with contextlib.suppress(QuorateError):  # the worst moment: just after its key has been read again
                await self._store(commit, late)
        if await self.pass_point(f"{name} {address.component} {address.key.decode()}", worker) == "lose":
            raise NoQuorum("injected")
        return value

    async def _commit(self, worker, commit, changes):
        address = changes.address
        fault = await self.pass_point(f"commit {address.component} {address.key.decode()}", worker)
        if self._is_out and address.key.decode() == MAIN:
            raise NoQuorum("injected")
        if fault == "late":
            self._late_commits.setdefault(address, []).append(changes)
        if fault in ("lose", "late"):
            raise Indeterminate("injected")
        version = await self._store(commit, changes)
        if fault == "unknown":
            raise Indeterminate("injected")
        if fault == "crash after":
            self._spawn(self._replace(worker, "crash"))
            await asyncio.sleep(EFFECT_SECONDS)
        return version

    async def _store(self, commit, changes):
        """Commit, and tell the checker what is stored now."""
        version, referee = await commit(changes), self.referee
        if changes.address.component != "Flow":
            return version
        for row in changes.entries:
            if row.kind == "item" and row.value and row.name.startswith(b"journal/"):
                entry = msgspec.msgpack.decode(row.value, type=JournalEntry)
                if entry.position and (entry.name == "step" or entry.name.endswith(".write")):
                    referee.recorded.add(msgspec.msgpack.decode(entry.arguments)[0])
        for value in decode_head(changes.head or b"").value:
            record = msgspec.msgpack.decode(value, type=RunRecord)
            referee.expect(record.status != "stuck", f"a run is stuck at {record.line}: {record.reason}")
            if changes.address.key.decode() == MAIN and record.status != "running":
                referee.ending = record.status
        return version

    # The performance

    async def _insist(self, call):
        """Repeat a call until it is answered. A run that has ended refuses it."""
        deadline = time.monotonic() + PATIENCE
        while True:
            try:
                return await call()
            except InvalidArgument:  # noqa: PERF203
                return None
            except QuorateError:
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(0.01)

    async def _wait_for_faults(self):
        while True:
            await self.rig.settle()
            if all(task.done() for task in self._tasks):
                return
            await asyncio.wait(self._tasks)

    async def _advance(self, seconds):
        await self._wait_for_faults()
        async with self._clock:
            await self.rig.clock.advance(seconds)
        await self._wait_for_faults()

    async def run(self):
        """Perform the story, and return it. ``referee.violations`` has the verdict."""
        app, self.Flow, self.Ledger = declare(self)
        async with run_app(app, workers=2, store=self.store) as self.rig:
            self.main = self.Flow.at(MAIN, timeout=PATIENCE)
            for worker in self.rig.workers:
                self._tap(worker)
            self.rig._run = functools.partial(self._create_worker, self.rig._run)
            try:
                await asyncio.wait_for(self._perform(), 3 * PATIENCE)
            except (QuorateError, asyncio.TimeoutError) as error:
                self.referee.violations.append(f"the app does not recover: {error!r}")
            finally:
                self._is_over = True
                await asyncio.gather(*self._tasks, return_exceptions=True)
        await asyncio.gather(*self._tasks, return_exceptions=True)
        return self

    async def _perform(self):
        main, referee = self.main, self.referee
        await self._insist(lambda: main.start(0))
        for number in range(ROUNDS_MAX):
            if referee.ending is not None:
                break
            if number % 2 == 0:  # the first one arrives while steps run, and others after a timeout
                signal = functools.partial(main.signal, self.Flow.number, number // 2, idempotency_key=str(number))
                await self._insist(signal)
            if number == 6 and self.plot.ending == "canceled":
                await self._insist(main.cancel)
            await self._advance(HOUR / 2)
        self._pending.clear()
        await self._wait_for_faults()
        self._is_over = True
        if referee.ending in ("completed", "failed", "canceled"):
            await self._advance(3 * RETENTION)
            keys = await self.rig.running.store.keys("Flow", b"", 10)
            referee.expect(not keys, f"the runs {keys} have outlasted their retention")
        referee.judge([await self.Ledger.at(key, timeout=PATIENCE).tokens() for key in ("a", "b", "inner")])

    def report(self):
        """Return the violations, with the command that repeats the story."""
        faults = "".join(f" --fault '{point}={fault}'" for point, fault in self.faults.items())
        return "\n    ".join([f"tests/nightly/workflows {self.plot.seed} 1{faults}", *self.referee.violations[:4]])
