"""Makes the attempt at each row that this worker has claimed.

The attempt is the one that the steps of workflows have, with its timeout, middleware, transaction and crash trial. But
nothing is replayed: the row has all that it needs.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple, cast, final

import msgspec
from msgspec.structs import replace

from quorate.app.core._core import Step, StepContext
from quorate.app.core.records.runs import JournalEntry, RunRecord
from quorate.app.core.records.setbacks import AnySetback, FailedAttempt, PreventedAttempt
from quorate.app.core.records.slots import Retentions
from quorate.app.delivery.poison import Trial, TrialNote
from quorate.app.limits.client import Ticket
from quorate.app.model.context import current
from quorate.app.model.retry import draw_jitter
from quorate.app.stats.run_errors import log_run_error
from quorate.app.tasks import transitions
from quorate.app.tasks.execution.completer import Completer
from quorate.app.tasks.execution.room import Room
from quorate.app.tasks.roster import has_other_version
from quorate.app.tasks.row import PastAttempt, RowKey, TaskRow
from quorate.app.tasks.starts import admit
from quorate.app.tasks.stores.interface import StoredRow
from quorate.app.workflows.attempts.attempt import Attempt, Site
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.journal.records import shorten
from quorate.app.workflows.machine.steps import decide_setback
from quorate.app.workflows.replay.program import Program
from quorate.app.workflows.replay.steps import describe_different_database
from quorate.errors import CallFailed, InvalidArgument, LimitExceeded, QuorateError, Unsupported

__all__ = ["Execution", "Executor", "TaskCode"]

MISFITS_MAX: Final = 3
"""A row whose input does not fit is left to other workers this often, even if they seem to have the same code."""
_NO_ARGUMENTS: Final = msgspec.msgpack.encode(())


class TaskCode(NamedTuple):
    """A task as this worker declares it. ``signature`` is that of its ``start``."""

    program: Program
    signature: bytes
    retentions: Retentions


@final
class Executor:
    """The attempts of one worker. ``on_end`` gets the task of each attempt that has returned a limit's permit."""

    def __init__(
        self, engine: Engine, codes: Mapping[str, TaskCode], room: Room, completer: Completer, value_max: int,
        on_end: Callable[[str], None],
    ) -> None:  # fmt: skip
        self.attempts: Final[dict[RowKey, Execution]] = {}
        """The rows that this worker has claimed, until their outcomes are durable."""
        self.running: Final[dict[Execution, None]] = {}
        """The attempts that have not ended. A stopped thread stays here although its row is gone."""
        self.started: Final = Counter[str]()
        self.engine: Final = engine
        self.codes: Final = codes
        self.room: Final = room
        self.completer: Final = completer
        self.value_max: Final = value_max
        self.on_end: Final = on_end
        self.context: Final = engine.tasks.new_context()

    def now(self) -> float:
        """Return the time for rows, which is that of the median of the workers' clocks."""
        return self.engine.now() + self.engine.environment.clock_offsets.median

    def begin(self, stored: StoredRow, tickets: Sequence[Ticket]) -> Execution:
        """Make an attempt at a row that has just been claimed."""
        if (former := self.attempts.get(stored.row.key)) is not None:
            former.note_read(stored)
        execution = self.attempts[stored.row.key] = Execution(self, stored, tickets)
        execution.begin()
        return execution

    def give_back(self, stored: StoredRow) -> None:
        """Let a row wait again that this worker has claimed without learning of it."""
        execution = self.attempts[stored.row.key] = Execution(self, stored, ())
        execution.give_up()

    def lose_session(self) -> None:
        """Interrupt the attempts that cannot go on without a session."""
        for execution in list(self.running):
            attempt = execution.attempt
            if not (self.engine.process and attempt is not None and attempt.can_outlast_session):
                execution.stop()

    def stop_all(self) -> None:
        """Interrupt all attempts."""
        for execution in list(self.running):
            execution.stop()

    @contextlib.contextmanager
    def lending_place(self) -> Iterator[None]:
        """Let another task have the place of the calling one while it waits, if their queue is not declared."""
        context = current.get()
        queued = context.program.queued if type(context) is StepContext else None
        bound = "" if queued is None or queued.queue.concurrency is not None else f"queue {queued.queue.name}"
        loop = self.engine.tasks.loop
        loop.call_soon_threadsafe(self.room.lend, bound, 1)
        try:
            yield
        finally:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self.room.lend, bound, -1)


@final
class Execution(Site):
    """One claimed row, from its claim until its outcome is durable. It implements ``ClaimedRow``.

    ::

        running ──▶ ended ──▶ gone          It is gone from any state once the row has lost its claim.
    """

    def __init__(self, executor: Executor, stored: StoredRow, tickets: Sequence[Ticket]) -> None:
        self._code = code = executor.codes[stored.row.task]
        Site.__init__(self, executor.engine, code.program, None, None, executor.value_max)  # type: ignore[arg-type]
        self.claimed = stored
        self.attempt: Attempt | None = None
        self.state: Literal["running", "ended", "gone"] = "running"
        self.history: tuple[PastAttempt, ...] | None = None
        """The task's code may set this, to replace the row's ``history``."""
        self._executor, self._tickets = executor, tickets
        self._admitted: TaskRow | None = None
        """The row as middleware and this worker's types have left it, if it was enqueued."""
        self._entry: JournalEntry | None = None
        """What the attempt wants to have stored: a note while it runs, and then its result."""
        self._fault: tuple[str, str] | None = None
        self._has_result = self._is_stopped = self._is_too_large = False
        self._notes: list[asyncio.Future[bool]] = []
        """The attempt waits on these for its entry to be stored. The first ``_notes_sent`` are in a request."""
        self._notes_sent = 0

    # The attempt

    def begin(self) -> None:
        """Take the places, and start the attempt in the next pass of the event loop."""
        executor, row = self._executor, self.claimed.row
        executor.room.take(row.task)
        executor.running[self] = None
        extensions = self.extensions
        if row.signature is None or not (
            row.signature != self._code.signature or extensions.middleware or extensions.observers
        ):
            self._begin_soon(row)
        else:
            self.engine.tasks.start(self._admit(row))

    async def _admit(self, row: TaskRow) -> None:
        try:
            self._admitted = await admit(self.program, row, self.engine.environment.runtime)
        except Unsupported as error:
            self._end_unstarted(self._prevented(str(error)))
        except InvalidArgument as error:
            self._refuse_input(error)
        except CallFailed as error:
            self._end_unstarted(self._refusal(error))
        except QuorateError as error:
            self._end_unstarted(self._prevented(str(error)))
        except Exception as error:
            self._refuse_input(_undecodable(error))
        else:
            self._begin_soon(self._admitted)

    def _begin_soon(self, row: TaskRow) -> None:
        """Begin outside of any asyncio task, so that an attempt that never waits needs none."""
        self.engine.tasks.loop.call_soon(self._begin_attempt, row, context=self._executor.context)

    def _begin_attempt(self, row: TaskRow) -> None:
        program, claimed = self.program, self.claimed.row
        if claimed.deadline is not None:
            claimed = transitions.with_deadline(claimed, self._executor.now())
        is_canceled = bool(claimed.cancel)
        if self._is_stopped or not self.may_begin():
            self._end()
            return
        instance = object.__new__(program.cls)
        vars(instance).update(self.engine.resources[program], id=row.id, input=row.input, execution=self)
        try:
            input = program.decode(row.input, program.input_type, "the input")
            if (check_input := getattr(instance, "check_input", None)) is not None:
                check_input(input)
        except Exception as error:
            if not is_canceled:
                self._refuse_input(error if isinstance(error, (InvalidArgument, LookupError)) else _undecodable(error))
                return
        queued = program.task_step
        step = Step("step", queued.name, program.first_line, None)
        step.key, step.policy, step.method = program.task_key, queued.policy, program.method(queued.policy)
        step.arguments, step.headers, step.is_abandoned = _NO_ARGUMENTS, row.headers, is_canceled
        entry = None if row.entry is None else replace(row.entry)
        if entry is not None and entry.mark and (reason := describe_different_database(step, entry.mark[0])):
            log_run_error(row.task, row.id, f"cannot go on: {reason}", None)
            self._fault = reason, program.first_line
            self._end_unstarted(None)
            return
        record = cast("RunRecord", row)  # an attempt reads only its incarnation and its generation
        attempt = self.attempt = Attempt(self, record, instance, step, entry, bool(row.lost_at), self._tickets)
        self._executor.started[row.task] += 1
        attempt.task = self.engine.start_eagerly(attempt.run())

    def may_begin(self) -> bool:
        """See :class:`Site`. The task may have been paused since its claim."""
        return self.claimed.row.task in self._executor.room.allowed

    def stop(self) -> None:
        """End the attempt without a result."""
        self._is_stopped = True
        if self.attempt is not None:
            self.attempt.stop()

    def give_up(self) -> None:
        """Let the row wait again at once, although a thread may still be executing it."""
        self.stop()
        if self.state == "running":
            self.state, self._entry = "ended", _without_trial(self.claimed.row.entry)
            self._executor.completer.add(self)

    def prepare_trial(self, step_id: str, note: TrialNote) -> Trial:
        """See :class:`Site`."""
        row = self.claimed.row
        assert row.claim is not None, "the attempt runs"
        lost_at = row.lost_at - self.engine.environment.clock_offsets.median
        return self.engine.poison.prepare_at(row.claim.joined, lost_at, step_id, note)

    async def store_entry(self, attempt: Attempt) -> bool:
        """See :class:`Site`."""
        if self.state != "running":
            return False
        self._entry = replace(attempt.entry)
        note: asyncio.Future[bool] = self.engine.tasks.loop.create_future()
        self._notes.append(note)
        self._executor.completer.add(self)
        return await asyncio.shield(note)

    def on_error(self, attempt: Attempt, error: QuorateError) -> None:
        """Do nothing: the completer tries until the entry is stored."""

    def on_end(self, attempt: Attempt) -> None:
        """See :class:`Site`."""
        if self.state == "running":
            entry, self._has_result = attempt.entry, attempt.has_result or attempt.fault is not None
            self._entry = entry if self._has_result or self._entry is not None else None
            self._fault = None if attempt.fault is None else (attempt.fault.reason, attempt.fault.line)
            if attempt.setback is not None:
                self._apply(attempt.setback, entry)
            if entry.until is not None:
                entry.until += self.engine.environment.clock_offsets.median
        self._end()

    def _apply(self, setback: AnySetback, entry: JournalEntry) -> None:
        if reason := decide_setback(entry, setback, setback.at):
            self._fault = shorten(reason), entry.line

    def _end(self) -> None:
        executor, task = self._executor, self.claimed.row.task
        del executor.running[self]
        self.attempt = None
        executor.room.release(task)
        for ticket in self._tickets:
            ticket.release()
            executor.on_end(task)
        if self.state == "running":
            self.state = "ended"
            executor.completer.add(self)

    # Rows that cannot begin

    def _refuse_input(self, error: Exception) -> None:
        """Leave the row to a worker with other code if there may be one, and otherwise make the run stuck."""
        row, table = self.claimed.row, self.engine.table
        has_tries = len(table.workers) > 1 and (row.entry is None or row.entry.prevented < MISFITS_MAX)
        if has_tries or has_other_version(table, self.worker_name, row.task):
            warning = f"cannot execute a task, and leaves it to other workers: {error}"
            self.program.cls.__quorate__.warn_once(warning, about="execute")
            self._end_unstarted(self._prevented(str(error)))
        else:
            log_run_error(row.task, row.id, f"cannot go on: {shorten(str(error))}", None)
            self._fault = shorten(str(error)), self.program.first_line
            self._end_unstarted(None)

    def _prevented(self, reason: str) -> PreventedAttempt:
        return PreventedAttempt(text=shorten(f"prevented: {reason}"), at=self._executor.now(), worker=self.worker_name)

    def _refusal(self, error: CallFailed) -> FailedAttempt:
        """Return the setback for a start that middleware has refused. It counts as a failed attempt."""
        policy = self.program.task_step.policy
        return FailedAttempt(
            type=error.original.type, text=shorten(error.original.text), at=self._executor.now(),
            worker=self.worker_name, attempts=policy.retry.attempts, pause=policy.retry.pause,
            pause_max=policy.retry.pause_max, jitter=draw_jitter(self.engine.clock),
            may_fail=policy.on_exhausted == "fail", is_last=bool(error._declared), declared=error._declared,
        )  # fmt: skip

    def _end_unstarted(self, setback: AnySetback | None) -> None:
        if self.state == "running":
            entry = self._copy_entry()
            if setback is not None:
                self._apply(setback, entry)
            self._entry, self._has_result = entry, True
        self._end()

    def _copy_entry(self) -> JournalEntry:
        """Return the entry for an attempt that leaves nothing of its own."""
        program, row, now = self.program, self.claimed.row, self._executor.now()
        entry = replace(row.entry or JournalEntry("step", program.task_step.name, now, program.first_line), started=now)
        entry.generation = row.generation if row.entry is None else entry.generation
        return entry

    # The row

    def decide(self) -> TaskRow:
        """See :class:`ClaimedRow`."""
        row, admitted, retentions = self.claimed.row, self._admitted, self._code.retentions
        if admitted is not None:
            row = replace(row, input=admitted.input, headers=admitted.headers, signature=None)
        if self.history is not None and self.state != "running":
            row = replace(row, history=self.history)
        self._notes_sent = len(self._notes)
        if self._has_result and self._entry is not None:
            return transitions.end_attempt(row, self._entry, self._fault, self._executor.now(), retentions)
        row = row if self._entry is None else replace(row, entry=self._entry)
        return row if self.state == "running" else transitions.give_back(row, self._executor.now(), retentions)

    def note_stored(self, stored: StoredRow) -> None:
        """See :class:`ClaimedRow`."""
        self.claimed = stored
        self._answer_notes(self._notes_sent, True)
        if stored.row.state != "executing":
            self._leave()

    def note_read(self, stored: StoredRow | None) -> bool:
        """See :class:`ClaimedRow`."""
        if self.state == "gone":
            return False
        if stored is None or stored.row.claim != self.claimed.row.claim:
            self.stop()
            self._leave()
            return False
        self.claimed = stored
        if stored.row.cancel and self.attempt is not None:
            self.attempt.abandon()
        return True

    def note_too_large(self, error: LimitExceeded) -> None:
        """See :class:`ClaimedRow`. If not even a stuck row fits, the row keeps its claim until this worker is gone."""
        row, reason = self.claimed.row, shorten(f"the outcome of its attempt cannot be stored: {error}")
        self.stop()
        self._answer_notes(len(self._notes), False)
        if self._is_too_large:
            self._leave()
            return
        log_run_error(row.task, row.id, f"cannot go on: {reason}", None)
        self.state, self._fault = "ended", (reason, self.program.first_line)
        self._entry = _without_trial(self._copy_entry())
        self._admitted = self.history = None
        self._has_result = self._is_too_large = True

    def _leave(self) -> None:
        self.state = "gone"
        self._answer_notes(len(self._notes), False)
        self._executor.completer.drop(self)
        if self._executor.attempts.get(key := self.claimed.row.key) is self:
            del self._executor.attempts[key]

    def _answer_notes(self, count: int, is_stored: bool) -> None:
        for _ in range(min(count, len(self._notes))):
            self._notes.pop(0).set_result(is_stored)
        self._notes_sent = 0


def _undecodable(error: Exception) -> InvalidArgument:
    """Describe what the code of an argument's class or codec has raised."""
    return InvalidArgument(f"decoding the input has raised {type(error).__name__}: {error}")


def _without_trial(entry: JournalEntry | None) -> Any:
    """Return an entry without the note that would blame its attempt for the end of this worker."""
    return entry and replace(entry, epoch=0, is_alone=False)
