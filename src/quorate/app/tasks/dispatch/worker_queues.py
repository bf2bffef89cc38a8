"""The queues of one worker: its room, its link to each dispatcher, and the dispatchers that run here."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import operator
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Literal, final

from quorate.aio import Client, Session
from quorate.app.calling.caller import Caller
from quorate.app.core.records.slots import TaskOffer
from quorate.app.limits.client import LimitClients, PermitClient
from quorate.app.model.threads import StepThreads
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.host import Host
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.state.store import Entry, IndexStore
from quorate.app.stores.cluster import ClusterStore
from quorate.app.tasks.children.pool import Processes, TaskChildren
from quorate.app.tasks.dispatch.admission import CHILDREN, THREADS, Admission, TaskPermit
from quorate.app.tasks.dispatch.dispatcher import QueueDispatcher
from quorate.app.tasks.dispatch.execution import AttemptFactory, Execution, ExecutorParts, SparePlaces
from quorate.app.tasks.dispatch.link import QueueLink
from quorate.app.tasks.dispatch.messages import Nudge, Offers, QueueRequest, TaskRow
from quorate.app.tasks.dispatch.messenger import Messenger
from quorate.app.tasks.dispatch.pings import Pings
from quorate.app.tasks.dispatch.reader import QUEUED_RUNS, RUNNING_RUNS, BacklogReader
from quorate.app.tasks.dispatch.roster import Roster, explain_wait, find_pause, may_execute
from quorate.app.tasks.dispatch.stall_marks import StallMarks
from quorate.app.tasks.intake.brake import StartBrake
from quorate.app.tasks.intake.headroom import Headroom
from quorate.app.workflows.attempts.admission import StartWaiter, StepPool
from quorate.app.workflows.attempts.detached import DetachedAttempts
from quorate.app.workflows.journal.backlog import WAITING
from quorate.app.workflows.replay.program import Program
from quorate.errors import Moved, QuorateError

__all__ = ["WorkerQueues"]

MANY_ATTEMPTS: Final = 5000
"""A worker with this many attempts advises to declare the queue ``default``."""
FENCE_RETRY_SECONDS: Final = 1.0
HURRY_SECONDS: Final = 2.0
"""A hurry also covers the starts of so many further seconds, so that it is rarely sent, and tolerates a fast clock."""

_served_at: Final = operator.attrgetter("served_at")
_log = logging.getLogger("quorate.app")


@final
class WorkerQueues:
    """The queues of a worker with these tasks. It implements ``PermitSource``.

    ``threads`` is that of ``app.run()``. A task whose queue bounds its threads gets a new entry in ``step_pools``.
    """

    def __init__(
        self, host: Host, watcher: TableWatcher, caller: Caller, worker_name: Callable[[], str],
        tasks: Sequence[Program], store: IndexStore, clients: LimitClients, *, threads: int | None,
        step_pools: dict[Program, StepPool], detached: DetachedAttempts, factory: AttemptFactory,
        pending: StartWaiter, count_erasable: Callable[[], Awaitable[int]],
    ) -> None:  # fmt: skip
        environment = self._environment = host.environment
        self.pending = pending
        self.offers: Final = {program.name: _describe_task(program) for program in tasks}
        self.pings: Final = Pings(environment.tasks, watcher.table, caller)
        self._state: Literal["open", "stopping", "closed"] = "open"
        self._watcher, self._table = watcher, watcher.table
        self._worker_name = worker_name
        self._step_pools = step_pools
        self._reader = BacklogReader(store)
        self._headroom: Headroom | None = None
        self._brake: StartBrake | None = None
        if isinstance(store, ClusterStore):
            if any(task.min_retention is not None for task in tasks):
                self._brake = StartBrake(environment.tasks, self._table, store.read_usage, count_erasable)
            self._headroom = Headroom(environment, store.read_usage, self._count_open_tasks, count_erasable)
        self._processes: Processes | None = None
        self._admission = Admission({task.name: self._set_up_bounds(task, threads) for task in tasks}, self._on_room)
        limits: dict[str, PermitClient] = {
            task.name: clients.by_component[limit.definition.name]
            for task in tasks
            for limit in task.step_limits.values()
        }
        programs = {program.name: program for program in tasks}
        spares = SparePlaces(self._admission, environment.tasks.loop)
        messenger = Messenger(environment, watcher, caller, worker_name, host.definitions, self.pings, self.serve)
        self._parts = ExecutorParts(
            environment.tasks, environment.runtime.clock, host.is_alive, host.definitions, detached, factory,
            self._admission, messenger, programs, limits, spares,
        )  # fmt: skip
        self._stall_marks: StallMarks | None = None
        self._roster = Roster(self._table)
        self._links: dict[str, QueueLink] = {}
        self._dispatchers: dict[str, QueueDispatcher] = {}
        self._shared_room = asyncio.Lock()
        self._seen_changes: object = None
        holdable = () if self._parts.clock.is_manual else tasks
        self._may_hold = {task.name: (-1, False) for task in holdable if _has_only_queue_bounds(task, step_pools[task])}
        """The tasks whose starts may be held, each with the table's revision and the last result of ``_can_hold``."""
        self._hurried_until = dict.fromkeys(self._may_hold, 0.0)
        """For each of those tasks, the time before which an enqueued start is not held; see :meth:`hurry`."""
        self._may_advise = any(program.task_step.queue.concurrency is None for program in tasks)
        clients.count_waiting_tasks = self._count_at_limit
        environment.runtime.threads.on_lent = self._admission.note_lent_thread

    def _set_up_bounds(self, program: Program, threads: int | None) -> dict[str, int]:
        """Return the bounds of a task, and let it have as many threads as they allow."""
        task, pool, deadlines = program.task_step, self._environment.runtime.threads, self._environment.deadlines
        bounds = {f"queue {task.queue.name}": task.queue.concurrency, f"task {program.name}": task.policy.concurrency}
        if isinstance(children := self._step_pools[program], TaskChildren):
            self._processes = children.processes
            self._processes.on_blocked = self._reconsider_tasks
            bounds[CHILDREN] = self._processes.count
        elif not task.is_async:
            bounds[THREADS] = threads
            if task.queue.concurrency is None:
                bounds[f"threads {program.name}"] = pool.component_max
            else:
                self._step_pools[program] = StepThreads(pool, program.name, deadlines, task.queue.concurrency)
        return {name: size for name, size in bounds.items() if size is not None}

    @property
    def is_idle(self) -> bool:
        """Whether no task is on its way to a worker."""
        return (
            not self._parts.spares.permits
            and (self._headroom is None or self._headroom.is_idle)
            and all(link.is_idle for link in self._links.values())
            and all(dispatcher.is_idle for dispatcher in self._dispatchers.values())
        )

    # Following the table

    def start(self, client: Client, get_session: Callable[[], Session | None]) -> None:
        """Begin to poll and to dispatch. Call this once the worker has joined the app."""
        self._stall_marks = StallMarks(
            self._environment.tasks, self._watcher, self._worker_name, self.pings, client, get_session
        )
        self._watcher.listen(self._follow_table)
        self._follow_table()

    def stop(self) -> None:
        """Take no more tasks, because the worker is stopping."""
        self._state = "stopping"
        self._reconsider_tasks()

    def close(self) -> None:
        """Stop polling and dispatching."""
        self._state = "closed"
        self._admission.allow(())
        self._keep_only((), ())

    def _reconsider_tasks(self) -> None:
        self._seen_changes = None
        self._follow_table()

    def _follow_table(self) -> None:
        table = self._table
        if self._seen_changes == table.roster_changes or self._state == "closed" or self._stall_marks is None:
            return
        self._seen_changes = table.roster_changes
        self._stall_marks.follow_table()
        roster = self._roster = Roster(table)
        worker = table.workers.get(self._worker_name())
        self._admission.allow(
            task
            for task, offer in self.offers.items()
            if worker is not None and self._state == "open"
            if self._processes is None or task not in self._processes.blocked
            if may_execute(table, worker, task) and not (table.pauses and find_pause(table, offer.queue, task))
        )
        dispatched = [queue for queue in roster.tasks if roster.dispatcher_of(queue) is worker]
        self._keep_only(list(roster.tasks), dispatched)
        for queue in dispatched:
            if queue not in self._dispatchers:
                environment, messenger = self._environment, self._parts.messenger
                self._dispatchers[queue] = QueueDispatcher(queue, environment, self._reader, messenger)
            self._dispatchers[queue].set_roster(roster)
        for queue in roster.tasks:
            if queue not in self._links:
                self._links[queue] = QueueLink(queue, self._parts, self._shared_room, self._stall_marks, self.admit_new)
            self._links[queue].set_roster(roster, worker)

    def _keep_only(self, linked: Sequence[str], dispatched: Sequence[str]) -> None:
        for queue in [queue for queue in self._links if queue not in linked]:
            self._links.pop(queue).close()
        for queue in [queue for queue in self._dispatchers if queue not in dispatched]:
            self._dispatchers.pop(queue).close()

    # As an owner

    def _links_of(self, task: str) -> list[QueueLink]:
        return [self._links[queue] for queue in self._roster.queues.get(task, ()) if queue in self._links]

    def note_row(self, task: str, key: bytes, entry: Entry) -> None:
        """Tell the dispatchers that this worker has written or deleted a row of the backlog."""
        for link in self._links_of(task):
            link.note_row(TaskRow(task, entry.name, key), entry.value is not None)

    def note_new_slots(self, slots: list[OwnedSlot]) -> None:
        """Tell the dispatchers that this worker has become the owner of slots."""
        if slots := [owned for owned in slots if owned.slot_id[0] in self.offers]:
            self._environment.tasks.start(self._report_new_slots(slots))

    async def _report_new_slots(self, slots: list[OwnedSlot]) -> None:
        """Have the tasks of new slots read again, because the former owner may not have reported its last rows."""
        for owned in slots:
            while not (owned.state.is_taken or owned.closing):  # until then, that owner can still write
                with contextlib.suppress(QuorateError):
                    await owned.state.take()
                    break
                await asyncio.sleep(FENCE_RETRY_SECONDS)
        for task in dict.fromkeys(owned.slot_id[0] for owned in slots):
            for link in self._links_of(task):
                link.note_stale(task)

    def is_room_in_doubt(self) -> bool:
        """See :class:`PermitSource`."""
        if self._brake is not None:
            return True
        return self._headroom is not None and time.monotonic() >= self._headroom.ample_until

    async def check_room(self, *, is_relayed: bool) -> bool:
        """See :class:`PermitSource`."""
        if self._brake is not None:
            await self._brake.wait()
        return self._headroom is not None and await self._headroom.check(is_relayed=is_relayed)

    async def _count_open_tasks(self) -> int:
        return sum([await self._reader.count(self._roster.queues, prefix) for prefix in (QUEUED_RUNS, RUNNING_RUNS)])

    def admit_new(self, task: str) -> TaskPermit | None:
        """See :class:`PermitSource`."""
        offer = self.offers[task]
        if offer.limit or (link := self._links.get(offer.queue)) is None:
            return None
        for rival in self._links.values() if task in self._admission.sharing else (link,):
            if rival.has_room_for_backlog():
                return None
        return self._admission.admit(task)

    def admit_relayed(
        self, task: str, priority: int, group: str, due: float, activation: Activation
    ) -> Awaitable[TaskPermit | None] | None:
        """See :class:`PermitSource`."""
        link = self._links.get(self.offers[task].queue)
        if link is None or task not in self._may_hold or due < self._hurried_until[task]:
            return None
        if self._may_hold[task][0] != self._table.revision:
            self._may_hold[task] = self._table.revision, self._can_hold(task)
        return link.starts.wait(task, priority, group, due, activation) if self._may_hold[task][1] else None

    def hurry(self, task: str) -> None:
        """See :class:`PermitSource`."""
        if task in self._may_hold and self._hurried_until[task] < self._parts.clock.now() + HURRY_SECONDS / 2:
            self._stop_holding(task)
            for worker in self._roster.members:
                nudge = Nudge(self.offers[task].queue, [], task)
                self._environment.tasks.start(self._parts.messenger.nudge(worker.name, nudge))

    def _stop_holding(self, task: str) -> None:
        self._hurried_until[task] = self._parts.clock.now() + HURRY_SECONDS
        for link in self._links_of(task):
            link.starts.release(task)

    def _can_hold(self, task: str) -> bool:
        """Return whether each worker that may execute a task owns slots of it. Any other would be left idle."""
        table, members = self._table, self._roster.members
        owners = {claim.worker for claim in table.claims.get(task, {}).values()}
        return all(one.name in owners or not may_execute(table, one, task) for one in members)

    def adopt(self, token: str) -> TaskPermit | None:
        """See :class:`PermitSource`."""
        execution = self._parts.detached.attempts.get(token)
        return execution.give_permit() if isinstance(execution, Execution) else None

    def explain_wait(self, task: str) -> str:
        """See :class:`PermitSource`."""
        reason = explain_wait(self._table, self.offers[task].queue, task)
        if not reason and self._processes is not None and task in self._processes.blocked:
            return f"no child process of {self._worker_name()} can execute it: {self._processes.obstacles[task]}"
        return reason

    # As an executor

    def _on_room(self) -> None:
        for link in sorted(self._links.values(), key=_served_at):
            link.note_room()
        if self._may_advise and self._admission.count >= MANY_ATTEMPTS:
            self._may_advise = False
            _log.warning(
                'this worker executes %d tasks at once: bound them with app.queue("default", concurrency=...), so that '
                "the others wait in the store",
                self._admission.count,
            )

    # Requests

    async def serve(self, request: QueueRequest) -> Offers | None:
        """Answer a request of a worker. Raises Moved, and the errors of the store."""
        if isinstance(request, Nudge):
            if request.queue in self._links:
                self._links[request.queue].note_waiting(request.waiting)
            if request.hurried in self._may_hold:
                self._stop_holding(request.hurried)
            return None
        if request.queue not in self._dispatchers:
            raise Moved(f"the workers of the queue {request.queue} have changed; try again")
        return await self._dispatchers[request.queue].poll(request)

    async def _count_at_limit(self, limit: str) -> dict[str, int]:
        """Return the number of waiting runs of each task that has a limit."""
        tasks = [task for offers in self._roster.tasks.values() for task in offers if offers[task].limit == limit]
        return {task: await self._reader.count([task], WAITING) for task in tasks}


def _has_only_queue_bounds(program: Program, pool: StepPool) -> bool:
    """Return whether a task waits only for room in its queue. Otherwise its held starts would block those of others."""
    task = program.task_step
    has_own_bound = task.policy.concurrency or task.policy.limit or isinstance(pool, TaskChildren)
    return task.queue.concurrency is not None and not has_own_bound


def _describe_task(program: Program) -> TaskOffer:
    queue, limit = program.task_step.queue, program.task_step.policy.limit
    if limit is None:
        return TaskOffer(queue.name, behind=queue.behind)
    return TaskOffer(queue.name, limit.name, limit.bounds.concurrency, limit.bounds.per_group, queue.behind)
