"""Runs a story: a generated workflow (the plot) on a few workers, under a test's clock, with faults at chosen points.

A point is an await of a step, a call or the store, with the number of its visit: ``commit Flow lead #3``. The seed
fixes the plot and the faults, but not the order in which sockets become ready. Each worker that starts during a
story has another version of the types.
"""

import asyncio
import contextlib
import contextvars
import functools
import itertools
import random
import time
from collections import Counter

import msgspec

from app.support.fault_rig import PATIENCE, end_session
from app.support.workflow_faults.workload import HOUR, MAIN, RETENTION, WorkflowChecker, declare
from quorate import Indeterminate, InvalidArgument, NoQuorum, QuorateError
from quorate.app.core.records.head import decode_head
from quorate.app.core.records.runs import JournalEntry, RunRecord
from quorate.app.workflows import short_journal
from quorate.testing import run_app

EFFECT_SECONDS = 0.02
"""How long code waits at a point so that the fault takes effect there. No check depends on it."""
MOVE_SECONDS = 2.0
"""How long a step waits at most to be handed over. No check depends on it either."""
OUTAGE_SECONDS = 40 * RETENTION
ROUNDS_MAX = 60
PLANNED = ("move", "join", "stop", "upgrade")
"""A move replaces one worker, and an upgrade all of them. These faults may neither repeat nor interrupt a step."""
DEATHS = ("crash", "crash after")
SESSION_LOSSES = 4
"""How often in a row a step loses its session. As many deaths would cost it an attempt."""


def faults_at(point):
    """Return the faults that can happen at a point.

    In an outage, the main run can store nothing for forty days. In a cluster outage, all workers lose their sessions.
    """
    faults = ["crash", *PLANNED, "unload", "outage", "cluster outage", "delay"]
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
        self.has_deaths = any(fault in DEATHS for fault in faults.values())
        self.children = {}
        self.hand_overs = 0
        """How many steps have gone on in a worker that had given their run away."""
        self._versions, self._has_note = itertools.count(1), True
        self._starting = asyncio.Lock()
        self._doubtful = set()
        """The keys with a commit that has raised, but may be stored."""
        self._loads = {}
        self._session_losses = Counter()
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
            return self.rig.worker_of(owner)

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
        is_step = name.startswith("step")
        is_still_out = 0 < self._session_losses[name] < SESSION_LOSSES
        fault = self._pending.pop(point, "cluster outage" if is_still_out else None)
        self.points.append(point)
        self.trace.append(f"{worker and worker.name}: {point}" + (f"  <- {fault}" if fault else ""))
        if fault is None:
            return await asyncio.sleep(0) if self.plot.seed % 2 else None
        self.injected.append(fault)
        if fault == "crash":
            self._spawn(self._crash(worker))
        elif fault in PLANNED:
            moved = self._spawn(self._change_workers(worker, fault))
            if is_step:  # a call or a commit would hold the move up
                await self._wait_for_hand_over(worker, moved)
        elif fault == "cluster outage":
            self._session_losses[name] += is_step
            ended = self._spawn(self._end_sessions())
            if is_step:
                await asyncio.wait([ended], timeout=PATIENCE)
        elif fault == "unload":
            self._spawn(self.rig.crash(self.main))
        elif fault == "outage":
            self._is_out = True
            self._spawn(self._outlast_retentions())
        await asyncio.sleep(EFFECT_SECONDS)
        return fault

    async def _wait_for_hand_over(self, worker, moved):
        """Keep a step running until its worker has given its run away, or the slots have moved without it."""
        task, deadline = asyncio.current_task(), time.monotonic() + MOVE_SECONDS
        while worker is not None and not moved.done() and time.monotonic() < deadline:
            if any(attempt.task is task for attempt in worker.engine.detached.attempts.values()):
                self.hand_overs += 1
                return
            await asyncio.sleep(0.002)

    async def _crash(self, worker):
        if worker in self.rig.workers:
            await self.rig.kill(worker)
            async with self._starting:
                await self.rig._start_worker()
            await self.rig._wait_for_placement()

    async def _change_workers(self, worker, fault):
        """Carry out a planned fault, and return when the slots have moved and the stopping workers have left."""
        rig = self.rig
        async with self._starting:
            self._has_note &= fault != "upgrade"
            leaving = [one for one in rig.workers if fault == "upgrade" or (one is worker and fault != "join")]
            for one in leaving:
                rig.workers.remove(one)
                self._spawn(one.__aexit__(None, None, None))
            for _ in range({"join": 1, "stop": int(not rig.workers)}.get(fault, len(leaving))):
                await rig._start_worker()
        await rig._wait_for_placement()

    async def _end_sessions(self):
        async with self._starting:
            await asyncio.gather(*map(end_session, self.rig.workers), return_exceptions=True)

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

    def _create_worker(self, **options):
        """Return a worker of the next version. Its store is tapped before it joins, because it may be the only one."""
        app, *_ = declare(self, next(self._versions), has_note=self._has_note)
        worker = app.run(self.rig.client, ttl=HOUR, store=self.rig.store, **options)
        add = worker.resources.add

        def tap_and_add(resources):  # the worker adds its engine when it has opened its store
            self._tap(worker)
            add(resources)

        worker.resources.add = tap_and_add
        return worker

    def _tap(self, worker):
        store = worker.store
        self._loads[worker] = store.load
        for name in ("load", "get", "scan", "_scan_page"):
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
            self._spawn(self._crash(worker))
            await asyncio.sleep(EFFECT_SECONDS)
        return version

    async def _store(self, commit, changes):
        """Commit, and tell the checker what is stored now."""
        if changes.address.component != "Flow":
            return await commit(changes)
        try:
            version = await commit(changes)
        except QuorateError:
            self._doubtful.add(changes.address)
            raise
        rows = [row for row in changes.entries if row.kind == "item" and row.value and row.name.startswith(b"journal/")]
        entries = [msgspec.msgpack.decode(row.value, type=JournalEntry) for row in rows]
        if (head := decode_head(changes.head or b"")).value:
            record = msgspec.msgpack.decode(head.value[0], type=RunRecord)
            entries += short_journal.unpack(head.journal, record).values()
        for entry in entries:
            if entry.position and entry.name.endswith(("step", ".write")):
                self.referee.recorded.add(msgspec.msgpack.decode(entry.arguments)[0])
            if entry.error is not None:
                self.referee.expect(entry.error.kind != "StepFailed", entry.error.message)
        self._note_head(changes.address, changes.head or b"")
        return version

    def _note_head(self, address, head):
        for value in decode_head(head).value:
            record = msgspec.msgpack.decode(value, type=RunRecord)
            self.referee.expect(record.status != "stuck", f"a run is stuck at {record.line}: {record.reason}")
            if address.key.decode() == MAIN and record.status != "running":
                self.referee.ending = record.status

    async def _resolve_doubts(self):
        """Read what the commits that raised have left, past the taps. It may be the end of the run."""
        for address in list(self._doubtful):
            _, head = await self._loads[self.rig.workers[-1]](address)
            self._note_head(address, head)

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
                await self._insist(self._resolve_doubts)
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
        workers = 1 if "join" in self.faults.values() else 2  # there are two slots, so a third worker would get none
        async with run_app(app, workers=workers, store=self.store) as self.rig:
            self.main = self.Flow.at(MAIN, timeout=PATIENCE)
            for worker in self.rig.workers:
                self._tap(worker)
            self.rig._run = self._create_worker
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
        if set(self.injected) <= {*PLANNED, "delay"}:
            referee.judge_steps()
        referee.judge([await self.Ledger.at(key, timeout=PATIENCE).tokens() for key in ("a", "b", "inner")])

    def report(self):
        """Return the violations, with the command that repeats the story."""
        faults = "".join(f" --fault '{point}={fault}'" for point, fault in self.faults.items())
        return "\n    ".join([f"tests/nightly/workflows {self.plot.seed} 1{faults}", *self.referee.violations[:4]])
