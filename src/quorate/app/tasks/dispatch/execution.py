"""What a worker does with a task that it was offered: it gets the permits, takes the task, and makes the attempt.

::

    taking ──the owner has stored this worker's token──▶ executing ──▶ ended ──the result is stored──▶ forgotten
     ▲  │ └─ this worker is the owner, and its run uses the permit ─▶ ended
     │  ├─ the owner does not answer ─▶ stalled: keeps the offer for a while, without room ─▶ ended
     │  ▼
    limited: waits at the task's limit, without room in this worker

The token is known to ``DetachedAttempts`` before it is sent, and that is where the owner asks for the result. So if
this worker does not know a token, the attempt has not begun and never will.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, Literal, NamedTuple, final

import msgspec

from quorate.app.common.transient import is_transient
from quorate.app.core.records.runs import INPUT, AttemptToken, JournalEntry, RunRecord
from quorate.app.core.records.setbacks import AnySetback, PreventedAttempt
from quorate.app.limits.client import PermitClient, Ticket
from quorate.app.model.clock import Clock
from quorate.app.model.definition import Definition
from quorate.app.placement.table import Worker
from quorate.app.runtime.tasks import Tasks
from quorate.app.tasks.dispatch.admission import Admission, TaskPermit
from quorate.app.tasks.dispatch.messages import TaskRow
from quorate.app.tasks.dispatch.messenger import Messenger
from quorate.app.workflows.attempts.admission import Lease
from quorate.app.workflows.attempts.attempt import Attempt
from quorate.app.workflows.attempts.detached import DetachedAttempts, Origin
from quorate.app.workflows.attempts.running import LeasedRun
from quorate.app.workflows.journal.backlog import lane_of, split_lane, time_of
from quorate.app.workflows.replay.program import Program
from quorate.app.workflows.replay.replay import Fault, Replay
from quorate.errors import QuorateError, Rejected

__all__ = ["AttemptFactory", "Execution", "ExecutorParts", "SparePlaces"]

GRANT_SECONDS: Final = 0.02
GRANT_SECONDS_MAX: Final = 1.0
"""A task keeps its room until the limit has had ``GRANT_SECONDS`` to answer. Otherwise a worker that other tasks keep
busy would never have room when the grant arrives."""
RETRY_SECONDS: Final = 0.5
"""How long a worker keeps an offer that it has failed to take. The tasks behind it go on meanwhile."""
SPARE_SECONDS: Final = 0.1


@final
class SparePlaces:
    """Keeps the place of an attempt that has ended, until its limit has passed the permit on to the next task.

    Otherwise a less urgent task without a limit would always be faster, and get that place.
    """

    def __init__(self, admission: Admission, loop: asyncio.AbstractEventLoop) -> None:
        self.waiting: Final = Counter[PermitClient]()
        """How many offers wait at each limit without a place."""
        self.permits: Final[dict[TaskPermit, PermitClient]] = {}
        self._admission = admission
        self._loop = loop

    def keep(self, client: PermitClient, task: str) -> None:
        """Keep the place that a task has just left for ``SPARE_SECONDS``, if an offer waits at its limit."""
        if self.waiting[client] > list(self.permits.values()).count(client) and (permit := self._admission.admit(task)):
            self.permits[permit] = client
            self._loop.call_later(SPARE_SECONDS, self._free, permit)

    def free_one(self, client: PermitClient) -> None:
        """Free a place that was kept for a limit, if there is one."""
        if spare := next((permit for permit, limit in self.permits.items() if limit is client), None):
            self._free(spare)

    def _free(self, permit: TaskPermit) -> None:
        self.permits.pop(permit, None)
        permit.release()


class AttemptFactory(NamedTuple):
    """Creates the objects of ``workflows/`` with which a worker makes an attempt at another owner's run."""

    new_token: Callable[[], AttemptToken]
    new_replay: Callable[[Program, str, RunRecord], Replay]
    new_site: Callable[[Program, Lease, int, Callable[[JournalEntry], Awaitable[None]]], LeasedRun]


class ExecutorParts(NamedTuple):
    """What the executions of one worker share."""

    tasks: Tasks
    clock: Clock
    has_session: Callable[[], bool]
    definitions: Mapping[str, Definition]
    detached: DetachedAttempts
    factory: AttemptFactory
    admission: Admission
    messenger: Messenger
    programs: dict[str, Program]
    limits: dict[str, PermitClient]
    """The client of each task that has a ``limit=``."""
    spares: SparePlaces


@final
class Execution:
    """One offer and its attempt. It implements ``LocalAttempt``.

    ``on_answer`` is called once, when this worker no longer holds the offer, with whether the row is gone.
    """

    def __init__(
        self, parts: ExecutorParts, worker: Worker, row: TaskRow, permit: TaskPermit,
        on_answer: Callable[[TaskRow, bool], None], *, expects_grant: bool,
    ) -> None:  # fmt: skip
        self.state: Literal["taking", "limited", "stalled", "executing", "ended"] = "taking"
        self.entry: JournalEntry | None = None
        self.fault: Fault | None = None
        self.setback: AnySetback | None = None
        self._parts = parts
        self._worker = worker
        self._row = row
        self._permit: TaskPermit | None = permit
        self._on_answer = on_answer
        self._attempt: Attempt | None = None
        self._runner = parts.factory.new_token()
        self._is_wanted = True
        self._changed = asyncio.Event()
        self.task = parts.tasks.start(self._run(expects_grant))

    @property
    def has_result(self) -> bool:
        """See :attr:`AttemptResult.has_result`."""
        return self.entry is not None

    @property
    def warning(self) -> str:
        """See :attr:`Attempt.warning`."""
        return "" if self._attempt is None else self._attempt.warning

    @property
    def can_outlast_session(self) -> bool:
        """See :attr:`Attempt.can_outlast_session`."""
        return self.state == "ended" or (self._attempt is not None and self._attempt.can_outlast_session)

    def abandon(self) -> None:
        """Interrupt the attempt because of a cancel, or keep it from beginning."""
        self._is_wanted = False
        self._changed.set()
        if self._attempt is not None:
            self._attempt.abandon()

    def stop(self) -> None:
        """End the attempt without a result, or keep it from beginning."""
        self._is_wanted = False
        self._changed.set()
        if self._attempt is not None:
            self._attempt.stop()

    def give_permit(self) -> TaskPermit | None:
        """Pass the permit on to the run, which this worker owns."""
        permit, self._permit = self._permit, None
        return permit

    def _release_permit(self) -> None:
        if (permit := self.give_permit()) is not None:
            permit.release()

    async def _run(self, expects_grant: bool) -> None:
        try:
            lease = await self._take(expects_grant)
            if lease is not None and self._is_wanted and self._parts.has_session():
                self.state = "executing"
                await self._make_attempt(lease)
        finally:
            self.state, self._attempt = "ended", None
            self._release_permit()
            if self.entry is None and self.fault is None:
                self._parts.detached.forget(self._runner.token)

    # Taking the task

    async def _take(self, expects_grant: bool) -> Lease | None:
        lease, is_gone = None, False
        try:
            if (client := self._parts.limits.get(self._row.task)) is not None:
                await self._wait_for_limit(client, expects_grant)
            if self._is_wanted and self._permit is not None and self._permit.is_valid:
                step = self._parts.programs[self._row.task].task_key
                self._parts.detached.add(self, Origin(self._row.task, self._row.key, step, self._runner))
                lease, is_gone = await self._parts.messenger.take(self._row, self._runner), True
        except QuorateError as error:
            if not (is_transient(error) or type(error) is Rejected):
                definition = self._parts.definitions[self._row.task]
                definition.warn_once(f"cannot take a waiting task, and will try again: {error}", about="take")
            self._parts.detached.forget(self._runner.token)
            if (silence := self._parts.messenger.find_silence(self._row)) is not None:
                self.state = "stalled"
            self._release_permit()
            await (asyncio.sleep(RETRY_SECONDS) if silence is None else asyncio.wait([silence]))
        finally:
            self._on_answer(self._row, is_gone)
        return lease

    async def _wait_for_limit(self, client: PermitClient, expects_grant: bool) -> None:
        """Add the permit of the task's limit to the worker's own permit. If that fails, end with neither."""
        task, name, key = self._row
        priority, group = split_lane(lane_of(name))
        ticket = client.ask(f"{task} {key.decode()!r}: {task}", group, priority, time_of(name), self._changed.set)
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(ticket.release)
            if expects_grant:
                await self._wait_for_answer(client, ticket)
            if not ticket.is_granted:
                self.state = "limited"
                self._release_permit()
                self._parts.spares.waiting[client] += 1
                while self._is_wanted and not ticket.is_granted:
                    await self._wait_for_change(None)
                self._parts.spares.waiting[client] -= 1
                self._parts.spares.free_one(client)
                self.state, self._permit = "taking", self._parts.admission.admit(task) if ticket.is_granted else None
            if self._permit is not None:
                self._permit.tickets = [ticket]
                self._permit.on_release = functools.partial(self._parts.spares.keep, client, task)
                on_failure.pop_all()

    async def _wait_for_answer(self, client: PermitClient, ticket: Ticket) -> None:
        until, was_busy = time.monotonic() + GRANT_SECONDS_MAX, True
        while self._is_wanted and not ticket.is_granted and was_busy and time.monotonic() < until:
            was_busy = client.is_busy
            await self._wait_for_change(GRANT_SECONDS)

    async def _wait_for_change(self, seconds: float | None) -> None:
        self._changed.clear()
        with contextlib.ExitStack() as stack:
            if seconds is not None:
                stack.callback(self._parts.tasks.loop.call_later(seconds, self._changed.set).cancel)
            await self._changed.wait()

    # The attempt

    async def _make_attempt(self, lease: Lease) -> None:
        parts, program, record = self._parts, self._parts.programs[self._row.task], lease.record
        if record.lost_at:
            lost_at = record.lost_at - parts.messenger.clock_offset(self._row)
            lease = msgspec.structs.replace(lease, record=msgspec.structs.replace(record, lost_at=lost_at))
        replay, key = parts.factory.new_replay(program, self._row.key.decode(), record), program.task_key
        entry = msgspec.structs.replace(lease.entry, runner=None)
        try:
            replay.begin_with({INPUT: lease.input, key: entry})
            if replay.fault is not None:
                # This worker's version may be too old for the task. If the owner's is too, the run becomes stuck.
                text = f"prevented: {replay.fault.reason}"
                self.setback = PreventedAttempt(text=text, at=parts.clock.now(), worker=self._worker.name)
                warning = f"cannot execute a task, and leaves it to other workers: {replay.fault.reason}"
                parts.definitions[program.name].warn_once(warning, about="execute")
                self.entry = entry
                return
            assert self._permit is not None, "only a run of this worker gets the permit"
            send_entry = functools.partial(parts.messenger.store_entry, self._row, self._runner)
            attempt = self._attempt = Attempt(
                parts.factory.new_site(program, lease, self._worker.joined, send_entry), record, replay.instance,
                replay.steps[key], entry, bool(record.lost_at), self._permit.tickets, self._permit,
            )  # fmt: skip
            attempt.task = self.task
            program.extensions.resume(record.headers)
            await attempt.run()
            self.entry, self.fault = attempt.entry if attempt.has_result else None, attempt.fault
            self.setback = attempt.setback
        finally:
            replay.unload()
