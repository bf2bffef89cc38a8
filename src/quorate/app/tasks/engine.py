"""Puts the parts of the engine of tasks together for one worker, and keeps them in step with the app's table."""

from __future__ import annotations

import asyncio
import functools
import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, final

from quorate.app.common.durations import FOREVER_SECONDS
from quorate.app.core.records.slots import Retentions, TaskOffer
from quorate.app.delivery.row_starts import RowSources
from quorate.app.limits.client import LimitClients
from quorate.app.model.threads import StepThreads
from quorate.app.state.key import Storage
from quorate.app.stores.reserve import StoreUsage
from quorate.app.tasks.children.pool import Processes
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.erasure import Erasure, find_needed_rows
from quorate.app.tasks.execution.completer import Completer
from quorate.app.tasks.execution.executor import Executor, TaskCode
from quorate.app.tasks.execution.lanes import ProducerParts
from quorate.app.tasks.execution.loop import ClaimingWorker, ExecutionLoop
from quorate.app.tasks.execution.producer import Producer
from quorate.app.tasks.execution.room import CHILDREN, THREADS, Room
from quorate.app.tasks.hints import Hints
from quorate.app.tasks.roster import counters_of, explain_wait, find_pause, may_execute
from quorate.app.tasks.row import RowKey, TaskRow
from quorate.app.tasks.stores.interface import TaskStore
from quorate.app.tasks.upkeep import Chore, Keeper, Upkeep
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.replay.program import Program
from quorate.store.views import Limit

__all__ = ["TaskEngine"]

UNDECLARED_CONCURRENCY: Final = 64
"""How many tasks of the queue ``default`` a worker executes at a time, unless the app declares that queue."""
UNKNOWN_RETENTIONS: Final = Retentions(7 * 86_400.0, 7 * 86_400.0, None)
"""For a run that ends while no worker declares its task, as at its deadline."""
FINISH_POLL_SECONDS: Final = 0.02
GIVE_BACK_SECONDS: Final = 1.0
"""How long a worker that stops tries to return the rows of its unfinished attempts. The upkeep does it otherwise."""


@final
class TaskEngine:
    """The tasks of one worker. ``threads`` is that of ``app.run()``, and ``processes`` the pool of ``process=True``."""

    def __init__(
        self, engine: Engine, store: TaskStore, programs: Sequence[Program], limits: LimitClients,
        threads: int | None, processes: Processes | None,
    ) -> None:  # fmt: skip
        self.store: Final = store
        self.editor: Final = RowEditor(store)
        self.hints: Final = Hints(engine.tasks, engine.caller, engine.worker_name)
        self.run_starts: Final = engine.run_starts
        """How many runs of each task this worker has stored."""
        self.change_count = 0
        """How many rows this worker has written. A test waits until that stays the same."""
        self._engine, self._table, self._processes = engine, engine.table, processes
        self._codes = {program.name: _code_of(program) for program in programs}
        self.offers: Final = {name: _offer_of(code) for name, code in self._codes.items()}
        self._wake = wake = asyncio.Event()
        self._room = Room({one.name: self._set_up_bounds(one, threads) for one in programs}, wake.set)
        self._completer = Completer(self.editor, wake.set)
        self.executor: Final = Executor(
            engine, self._codes, self._room, self._completer, store.value_max, self._note_returned_permit
        )
        self._producers = self._create_producers(limits)
        membership = ClaimingWorker(engine.table, engine.worker_name, engine.process, engine.is_alive)
        self._loop = ExecutionLoop(store, self._producers, self.executor, wake, membership)
        self._loop_task: asyncio.Task[None] | None = None
        self._upkeep: tuple[Upkeep, Erasure] | None = None
        self._is_stopping = False
        self._seen_workers: object = None
        self._rank = 2
        self.editor.listeners.extend((self._note_change, self.hints.note_change))
        self.hints.listeners.append(self._note_hint)
        engine.environment.runtime.threads.on_lent = functools.partial(self._room.lend, THREADS)
        if processes is not None:
            processes.on_blocked = self._choose_tasks

    def _set_up_bounds(self, program: Program, threads: int | None) -> dict[str, int]:
        """Return the bounds of a task, and let it have as many threads as they allow."""
        task, environment = program.task_step, self._engine.environment
        bounds = {
            f"queue {task.queue.name}": task.queue.concurrency or UNDECLARED_CONCURRENCY,
            f"task {program.name}": task.policy.concurrency,
        }
        if task.child is not None and self._processes is not None:
            bounds[CHILDREN] = self._processes.count
        elif not task.is_async:
            bounds[THREADS], pool = threads, environment.runtime.threads
            if task.queue.concurrency is None:
                bounds[f"threads {program.name}"] = pool.component_max
            else:
                places = StepThreads(pool, program.name, environment.deadlines, task.queue.concurrency)
                self._engine.step_pools[program] = places
        return {name: size for name, size in bounds.items() if size is not None}

    def _create_producers(self, limits: LimitClients) -> dict[str, Producer]:
        surroundings = ProducerParts(self.store, self._engine.tasks, self._wake.set, lambda: len(self._table.workers))
        clients = {
            name: limits.by_component[limit.definition.name]
            for name, code in self._codes.items()
            if (limit := code.program.task_step.policy.limit) is not None
        }
        queues: dict[str, list[str]] = {}
        for name, offer in self.offers.items():
            queues.setdefault(offer.queue, []).append(name)
        return {queue: Producer(surroundings, names, clients) for queue, names in queues.items()}

    # For the other parts of the worker

    def retentions_of(self, task: str) -> Retentions:
        """Return the retentions of a task, as this worker or another one declares them."""
        if (code := self._codes.get(task)) is not None:
            return code.retentions
        offers = (offer.task for name, offer in self._table.offers() if name == task and offer.task is not None)
        return next((offer.retentions or UNKNOWN_RETENTIONS for offer in offers), UNKNOWN_RETENTIONS)

    def explain_wait(self, row: TaskRow) -> str:
        """Return what keeps a waiting or executing row from going on, or an empty string."""
        if row.claim is not None:
            overdue = self._engine.runtime.threads.describe_overdue(f"{row.task} {row.id!r}")
            return overdue or self._engine.absences.explain(row.claim.process)
        if row.state != "waiting" or row.task not in self.offers:
            return ""
        reason = explain_wait(self._table, self.offers[row.task].queue, row.task)
        if not reason and self._processes is not None and row.task in self._processes.blocked:
            worker, obstacle = self._engine.worker_name(), self._processes.obstacles[row.task]
            return f"no child process of {worker} can execute it: {obstacle}"
        return reason

    def count_awaited(self) -> Mapping[tuple[str, str], int]:
        """See :attr:`Upkeep.awaited`."""
        return {} if self._upkeep is None else self._upkeep[0].awaited

    # Start and stop

    def start(
        self, storage: Storage, sources: RowSources, deliver: Callable[[TaskRow], Awaitable[None]],
        read_usage: Callable[[], Awaitable[Mapping[Limit, StoreUsage]]] | None,
    ) -> None:  # fmt: skip
        """Begin to claim rows, and to take part in the upkeep. Call this once the worker has joined the app."""
        engine = self._engine
        keeper = Keeper(
            self.editor, engine.tasks, self._table, engine.clock, self.executor.now, lambda: self._rank,
            self.retentions_of,
        )  # fmt: skip
        upkeep = Upkeep(keeper, engine.absences, self._time_limit_of, deliver, engine.watcher.read_revision)
        find_needed = functools.partial(find_needed_rows, storage=storage, sources=sources)
        self._upkeep = upkeep, Erasure(keeper, find_needed, self._shortest_retention, read_usage)
        self.editor.listeners.append(upkeep.note_change)
        self._loop_task = engine.tasks.start(self._loop.run())
        engine.watcher.listen(self._follow_table)
        engine.environment.clock_offsets.listeners.append(self._note_clocks)
        self._follow_table()

    def stop(self) -> None:
        """Claim no more rows, because the worker is stopping."""
        self._is_stopping = True
        self._choose_tasks()

    async def wait_for_asks(self) -> None:
        """See :meth:`ExecutionLoop.wait_for_asks`."""
        await self._loop.wait_for_asks()

    async def give_back_unfinished(self) -> None:
        """Interrupt the attempts that are still running, and let their rows wait again."""
        self.executor.stop_all()
        if self.executor.running and self._processes is not None:  # no repetition may begin during a child's grace
            await asyncio.sleep(FINISH_POLL_SECONDS)
            await self._processes.wait_for_endings()
        for execution in list(self.executor.attempts.values()):
            execution.give_up()
        until = time.monotonic() + GIVE_BACK_SECONDS
        while self.executor.attempts and time.monotonic() < until:
            await asyncio.sleep(FINISH_POLL_SECONDS)

    def close(self) -> None:
        """Interrupt all attempts, and write nothing more."""
        self.stop()
        self.executor.stop_all()
        if self._loop_task is not None:
            self._loop_task.cancel()
        parts, self._upkeep, self._loop_task = self._upkeep or (), None, None
        for part in parts:
            part.close()

    @property
    def has_attempts(self) -> bool:
        """Whether this worker has claimed rows, or may be claiming some."""
        return self._loop_task is not None and bool(self.executor.attempts or self._loop.is_busy)

    # Following the table and the rows

    def _follow_table(self) -> None:
        table = self._table
        if self._upkeep is None:
            return
        if self._seen_workers != (workers := (table.worker_changes, table.process_changes)):
            self._seen_workers, name = workers, self._engine.worker_name()
            keepers = [worker.name for worker in counters_of(table)[:2]]
            self._rank = keepers.index(name) if name in keepers else 2
            self._choose_tasks()
            for part in self._upkeep:
                part.note_workers()

    def _choose_tasks(self) -> None:
        table, blocked = self._table, () if self._processes is None else self._processes.blocked
        worker = None if self._is_stopping else table.workers.get(self._engine.worker_name())
        self._room.allowed = frozenset(
            task
            for task, offer in self.offers.items()
            if worker is not None and task not in blocked and may_execute(table, worker, task)
            if not (table.pauses and find_pause(table, offer.queue, task))
        )
        for producer in self._producers.values():
            producer.allow(self._room.allowed)
        self._wake.set()

    def lose_session(self) -> None:
        """Interrupt the attempts that need the session. The others go on, but may be given away or canceled."""
        self.executor.lose_session()
        self._loop.check_soon()

    def _note_change(self, old: TaskRow | None, new: TaskRow) -> None:
        self.change_count += 1
        if new.state == "waiting" and new.task in self.offers:
            self._producers[self.offers[new.task].queue].note_row(new.lane)
            self._wake.set()
        elif new.ended is not None and old is not None and old.ended is None and new.task in self._codes:
            self._note_end(new)

    def _note_end(self, row: TaskRow) -> None:
        engine = self._engine
        failures = engine.run_failures[self._codes[row.task].program]
        failures.total += 1
        if row.state == "failed":
            failures.add(row.reason, engine.now())
        if row.entry is not None and row.entry.mark is not None:
            database, step_id = row.entry.mark
            if database in engine.mark_tables_by_database:
                engine.mark_tables_by_database[database].remove(step_id)

    def _note_clocks(self) -> None:
        for chore in self._chores():
            chore.wake()

    def _note_hint(self, key: RowKey) -> None:
        if (execution := self.executor.attempts.get(key)) is not None:
            self._completer.doubt(execution)

    def _note_returned_permit(self, task: str) -> None:
        self._producers[self.offers[task].queue].limited[task].expect_grant()

    def _time_limit_of(self, task: str) -> float:
        policy = self._codes[task].program.task_step.policy if task in self._codes else None
        return math.inf if policy is None or policy.may_end_late else policy.timeout

    def _shortest_retention(self) -> float:
        offers = (offer.task for _, offer in self._table.offers() if offer.task is not None)
        return min((min((offer.retentions or UNKNOWN_RETENTIONS)[:2]) for offer in offers), default=math.inf)

    # For tests

    def catch_up(self) -> None:
        """Read the store again, without waiting for its news."""
        for producer in self._producers.values():
            producer.forget()
        self._wake.set()
        for chore in self._chores():
            chore.wake()

    @property
    def is_idle(self) -> bool:
        """Whether this worker has nothing to do for tasks, apart from the attempts that are running."""
        if self._loop_task is None:
            return True
        limited = (one for producer in self._producers.values() for one in producer.limited.values())
        is_waiting = not (self._loop.is_busy or self._wake.is_set()) and all(task.is_idle for task in limited)
        return is_waiting and self.hints.is_idle and all(chore.is_idle for chore in self._chores())

    def _chores(self) -> list[Chore]:
        return [] if self._upkeep is None else [*self._upkeep[0].chores, self._upkeep[1].chore]


def _code_of(program: Program) -> TaskCode:
    retentions = Retentions(program.retention, program.failed_retention, program.min_retention)
    return TaskCode(program, program.cls.__quorate__.methods["start"].signature, retentions)


def _offer_of(code: TaskCode) -> TaskOffer:
    queue, limit = code.program.task_step.queue, code.program.task_step.policy.limit
    retention, failed_retention, min_retention = code.retentions
    retentions = Retentions(  # JSON has no infinity
        min(retention, FOREVER_SECONDS), min(failed_retention, FOREVER_SECONDS),
        min_retention and min(min_retention, FOREVER_SECONDS),
    )  # fmt: skip
    return TaskOffer(
        queue.name, limit="" if limit is None else limit.name, behind=queue.behind, signature=code.signature,
        retentions=retentions,
    )  # fmt: skip
