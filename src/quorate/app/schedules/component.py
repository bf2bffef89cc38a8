"""The internal component ``schedules``. Its keys are the names of the schedules.

Each update stores the schedule, the messages that start its runs, and its next reminder in one commit, so a due time
starts exactly one run. The schedule registers as the parent of each run, and so receives the run's outcome.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from typing import ClassVar, Final

import msgspec

from quorate.app.common.durations import FOREVER_SECONDS
from quorate.app.core._core import new_message_id
from quorate.app.core.records.messages import StoredMessage
from quorate.app.core.records.runs import JournalEntry
from quorate.app.core.records.slots import Declaration
from quorate.app.jobs.record import WAITING_MAX, JobPolicy, Record, advance, settle, trigger
from quorate.app.model.component import Component
from quorate.app.model.context import current
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.index import Index
from quorate.app.model.methods import call, read, tolerates_duplicates
from quorate.app.model.retry import Retry
from quorate.app.placement.table import Table
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.invocation import Refused
from quorate.app.schedules.records import SCHEDULES, StoredSchedule, Terms
from quorate.app.schedules.when import rule_of
from quorate.app.workflows.journal.records import Parent
from quorate.app.workflows.operations.control import hosts_workflow
from quorate.app.workflows.operations.deadlock import record_method
from quorate.errors import InvalidArgument, NoSuchRun, QuorateError

__all__ = ["ScheduleKey", "define_schedules"]

SLOTS: Final = 64
IDLE_SECONDS: Final = 10.0
"""How long an idle schedule stays in a worker's memory."""
HISTORY_MAX: Final = 10
"""How many ended or skipped runs a schedule remembers."""
ERROR_LENGTH_MAX: Final = 200
RUNS_PER_UPDATE_MAX: Final = 8
"""How many runs one update of a schedule starts, and how many active runs it checks."""
CHECK_TIMEOUT_SECONDS: Final = 0.5
"""The timeout for reading a run's status. It is short, because the read may delay other schedules' reminders."""
RECHECK_SECONDS: Final = 600.0
"""While a schedule waits for a run to end, it checks this often that the run still exists."""
REMINDER: Final = b"due"
"""The name of the reminder that wakes a schedule at its next due time."""
NO_RUN_ERROR: Final = "its start was set aside or dropped"
"""The error that a schedule's history shows for a run whose start message never took effect."""


@contextlib.contextmanager
def _passing_errors_to_caller() -> Iterator[None]:
    """Pass Quorate's errors to the caller unchanged, instead of as CallFailed."""
    try:
        yield
    except QuorateError as error:
        raise Refused(error) from None


class ScheduleKey(Component[str]):
    """The remote methods of one schedule. An instance caches nothing: each method reads the stored schedule."""

    by_name = Index(StoredSchedule, lambda schedule: schedule.name)

    table: Table
    definitions: ClassVar[Mapping[str, Definition]] = {}
    _activation: Activation = None  # type: ignore[assignment]

    @read
    async def look(self) -> StoredSchedule | None:
        """Return the stored schedule, or None if it does not exist."""
        with _passing_errors_to_caller():
            return await self.state.get(StoredSchedule, default=None)

    @call(idempotent=True)
    async def set(self, terms: Terms) -> None:
        """Create the schedule, or replace its due times, options, target and arguments."""
        with _passing_errors_to_caller():
            schedule = await self.look()
            if schedule is None:
                await self._start_due_runs(StoredSchedule(self.key, terms, Record(self._now())))
            elif schedule.terms != terms:
                await self._start_due_runs(msgspec.structs.replace(schedule, terms=terms))

    @call(idempotent=True)
    async def set_paused(self, paused: bool) -> None:
        """Pause or resume the schedule."""
        with _passing_errors_to_caller():
            record = (schedule := await self._load_existing()).record
            if paused != record.paused:
                record.set_paused(paused, self._now())
                await self._start_due_runs(schedule)

    @call(idempotent=True)
    async def trigger(self) -> str | None:
        """Add a run now. Return its id, or None if the ``overlap`` option skips it."""
        with _passing_errors_to_caller():
            schedule = await self._load_existing()
            await self._check_active_runs(schedule)
            # Each run needs its own id, even under a test's clock that stands still.
            schedule.triggered_us = max(round(self._now() * 1e6), schedule.triggered_us + 1)
            moment = datetime(1970, 1, 1) + timedelta(microseconds=schedule.triggered_us)
            id, record = f"{self.key}@{moment:%Y-%m-%dT%H:%M:%S.%f}Z by hand", schedule.record
            trigger(record, id, _effective_policy(schedule), self._now())
            await self._start_due_runs(schedule)
            return id if any(run.id == id for run in record.active + record.waiting) else None

    @call(idempotent=True)
    async def delete(self) -> bool:
        """Erase the schedule, and return whether it existed. Start messages that it has sent are still delivered."""
        with _passing_errors_to_caller():
            if exists := await self.look() is not None:
                await self.state.erase()
            return exists

    @call(idempotent=True, retry=Retry(attempts=None))
    @tolerates_duplicates
    async def child_ended(self, incarnation: str, step: str, outcome: JournalEntry) -> None:
        """Record the end of a run, and start the next waiting run. ``step`` is the run's id plus ``#0``."""
        schedule, id = await self.look(), step.removesuffix("#0")
        if schedule is not None and id in schedule.started:
            self._note_run_ended(
                schedule, id, "" if outcome.error is None else outcome.error.message or outcome.error.kind
            )
            # If no run is active or waiting, there is nothing to start, and the stored reminder needs no update.
            is_idle = not (schedule.record.active or schedule.record.waiting)
            with _passing_errors_to_caller():
                await (self._store(schedule) if is_idle else self._start_due_runs(schedule))

    @call(idempotent=True, retry=Retry(attempts=None))
    @tolerates_duplicates
    async def child_completed(self, incarnation: str, step: str, outcome: JournalEntry) -> None:
        """Like :meth:`child_ended`. A run sends its result to this method."""
        await self.child_ended(incarnation, step, outcome)

    async def on_reminder(self, name: str) -> None:
        """Start the runs that are due. Unlike an idempotent call, a reminder has to open its own transaction."""
        if (schedule := await self.look()) is None:
            return
        await self._check_active_runs(schedule)
        state, context = self._activation.state, current.get()
        assert context is not None, "a reminder is an invocation"
        state.begin(context)
        try:
            await self._start_due_runs(schedule)
            state.commit()
        except BaseException:
            state.abort()
            raise
        await state.wait_until_durable()

    def _now(self) -> float:
        return self._activation.environment.runtime.clock.now()

    async def _load_existing(self) -> StoredSchedule:
        if (schedule := await self.look()) is None:
            raise InvalidArgument(f"there is no schedule {self.key!r}: create it with set(), or see list()")
        return schedule

    def _note_run_ended(self, schedule: StoredSchedule, id: str, error: str) -> None:
        del schedule.started[id]
        settle(
            schedule.record, schedule.terms.policy, self._now(), {id: error[:ERROR_LENGTH_MAX]}, schedule.started.keys()
        )

    async def _check_active_runs(self, schedule: StoredSchedule) -> None:
        """Ask the runs that would block a new run for their status, and record those that are no longer active.

        A run may have ended while the message with its outcome is still on its way, or it may never have started.
        """
        is_outbox_empty = not self._activation.state.key.latest.unsent

        async def check_run(id: str, workflow: Definition) -> None:
            reference = workflow.reference(id, CHECK_TIMEOUT_SECONDS)
            try:
                run = await reference.caller.call(reference, record_method(workflow.name), (), {})
            except QuorateError as error:  # after any error but NoSuchRun, the run counts as active
                if isinstance(error, NoSuchRun):
                    self._note_run_ended(schedule, id, NO_RUN_ERROR)
            else:
                if run.ended is not None:
                    self._note_run_ended(schedule, id, "" if run.status == "completed" else run.reason or run.status)

        if schedule.terms.policy.overlap == "allow" and len(schedule.record.active) < WAITING_MAX:
            return
        workflow_by_run = dict(itertools.islice(schedule.started.items(), RUNS_PER_UPDATE_MAX))
        for id, name in workflow_by_run.items():
            is_declared = name in self.definitions or hosts_workflow(self.table, name)
            # Count a run as ended if no worker declares its workflow, with one exception: the schedule still targets
            # that workflow, and the outbox is not empty. A start message for that workflow stays in the outbox, where
            # the health check reports it. Ending the run would let the schedule add another one at each due time.
            if not is_declared and (is_outbox_empty or name != schedule.terms.workflow):
                self._note_run_ended(schedule, id, f"no worker declares {name}")
        if is_outbox_empty:
            to_check = [
                (id, self.definitions[name]) for id, name in workflow_by_run.items() if name in self.definitions
            ]
            await asyncio.gather(*itertools.starmap(check_run, to_check))

    async def _start_due_runs(self, schedule: StoredSchedule) -> None:
        """Start the runs that are due, store the schedule, and set its next reminder. Must run in a transaction."""
        state, terms, record, now = self._activation.state, schedule.terms, schedule.record, self._now()
        rule, owned_since = rule_of(terms.timing), self._activation.owned.state.since
        due_runs, wake_at = advance(
            record, self.key, rule, _effective_policy(schedule), now, {}, schedule.started.keys(), owned_since
        )
        for run in due_runs[RUNS_PER_UPDATE_MAX:]:
            run.begun, wake_at = False, now
        for run in due_runs[:RUNS_PER_UPDATE_MAX]:
            schedule.started[run.id] = terms.workflow
            parent = Parent(SCHEDULES, self.key.encode(), SCHEDULES, f"{run.id}#0", terms.options)
            signature = msgspec.Raw(terms.signature) if terms.signature else b""
            arguments = msgspec.msgpack.encode((parent, terms.arguments, signature))
            # The message calls the run's "follow" method, which starts the run and subscribes the schedule to its
            # outcome. Building it needs only the workflow's name, not its class, which this version of the program may
            # lack. In that case the message stays in the outbox until the workflow is deployed.
            message = StoredMessage(new_message_id(), terms.workflow, run.id.encode(), "", "follow", arguments, now)
            await state.send(message)
        if schedule.started and not record.paused and (record.waiting or wake_at == math.inf):
            wake_at = min(wake_at, now + RECHECK_SECONDS)
        await self._store(schedule)
        await state.set_reminder(REMINDER, None if wake_at == math.inf else min(wake_at, now + FOREVER_SECONDS))

    async def _store(self, schedule: StoredSchedule) -> None:
        del schedule.record.history[:-HISTORY_MAX]
        await self.state.put(schedule)


def _effective_policy(schedule: StoredSchedule) -> JobPolicy:
    """Return the schedule's policy, but with ``overlap="skip"`` in place of "allow" if too many runs are active.

    Otherwise runs that never end would make the stored schedule grow without bound.
    """
    policy = schedule.terms.policy
    if policy.overlap == "allow" and len(schedule.record.active) > WAITING_MAX:
        return msgspec.structs.replace(policy, overlap="skip")
    return policy


def define_schedules(app: Declarer, definitions: Mapping[str, Definition]) -> Definition:
    """Define the component ``schedules``. ``definitions`` has the app's components, and may gain more later."""
    cls = type(SCHEDULES, (ScheduleKey,), {"definitions": definitions})
    return Definition(
        app, cls, Declaration("sharded", SLOTS), passivate=IDLE_SECONDS, is_internal=True, is_paced=True, is_fenced=True
    )
