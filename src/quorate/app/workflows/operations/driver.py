"""Feeds events to a run's state machine, and performs the I/O that the machine decides on.

The driver has no asyncio task of its own. A request, such as a signal, is handled inside the call that delivers it.
All other events are handled in :meth:`Driver.advance`, which runs outside of any asyncio task, so that a step's attempt
can start eagerly, without a task. The driver starts a task only to read, to wait for a busy key, or to prepare a write.

To *decide* an event is to pass it to the machine. A *turn* is a period in which the driver has exclusive access to
the run's key, so that no call to the key runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
import time
from collections.abc import Awaitable, Callable, Container, Coroutine, Iterator
from functools import partial
from typing import Any, Final, Protocol

from quorate.app.core.records.runs import INPUT, TIMER, JournalEntry
from quorate.app.model.clock import Alarm
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.invocation import Hold
from quorate.app.stats.run_errors import log_run_error
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.attempts.handover import find_kept_attempts, forget_attempt
from quorate.app.workflows.attempts.running import AnyAttempt, RunningAttempts
from quorate.app.workflows.journal.commit import NO_ROWS, ReadRows, RunCommit
from quorate.app.workflows.journal.records import compute_step_id
from quorate.app.workflows.journal.stored import StoredRun
from quorate.app.workflows.machine import decision as actions
from quorate.app.workflows.machine import events
from quorate.app.workflows.machine.commits import WAITS_SHOWN
from quorate.app.workflows.machine.decision import Decision, Holdings
from quorate.app.workflows.machine.events import AttemptsEnded, Committed, RunEvent
from quorate.app.workflows.machine.machine import holdings_of, step, wanted_rows
from quorate.app.workflows.machine.run import RunState
from quorate.app.workflows.machine.waits import entry_of_wait
from quorate.app.workflows.operations.answers import Waiters, deactivate_ended, deactivate_soon
from quorate.app.workflows.replay.program import Program
from quorate.app.workflows.replay.replay import Fault, Replay, Step
from quorate.errors import Indeterminate, Moved, QuorateError

__all__ = ["Driver", "Probe"]

TRANSACTION_SECONDS: Final = 120.0
"""The time limit on the driver's exclusive access to the run's key. It allows for reading a whole journal."""
FINISH_SECONDS: Final = 2.0
"""How long a deactivation waits for running attempts, if the run's next worker cannot collect their results later. The
next worker repeats the attempts that have not finished by then."""
ALARM_SECONDS_MAX: Final = 86_400.0
"""The longest delay of an in-memory timer. For a later time, the timer fires early and is set again."""

_TICK: Final = events.Tick()
_log = logging.getLogger("quorate.app")


class Probe(Protocol):
    """Lets a test watch the runs of a worker, and inject faults. It is set as ``Engine.probe``."""

    def on_decision(self, activation: Activation, driver: Driver) -> None:
        """Called before each decision of a run is performed."""

    def delay_turn(self, activation: Activation) -> asyncio.Future[Any] | None:
        """Return a future that delays the run's next turn, or None.

        A turn is exclusive access to the run's key. The run needs one to finish a wait, and to store its own end.
        """

    async def around(self, activation: Activation, step: Step, proceed: Callable[[], Awaitable[Any]]) -> Any:
        """Wrap one attempt of a step or call, which ``proceed()`` performs. Raise RetryAfter to have it repeated."""

    async def around_leased(self, task: str, id: str, step: Step, proceed: Callable[[], Awaitable[Any]]) -> Any:
        """Like :meth:`around`, for an attempt at a task, which has no activation."""


class Driver:
    """Drives the state machine of one run, for as long as the run's key is active."""

    __slots__ = (
        "_activation",
        "_activation_hold",
        "_alarm",
        "_attempts",
        "_became_inactive",
        "_engine",
        "_events",
        "_extensions",
        "_has_turn",
        "_holdings",
        "_is_closing",
        "_is_scheduled",
        "_request_commit",
        "_wants_turn",
        "run",
        "stored",
        "waiters",
    )  # fmt: skip

    def __init__(self, engine: Engine, program: Program, activation: Activation, stored: StoredRun) -> None:
        self.stored: Final = stored
        self.run: Final = RunState(
            engine, program, activation.key.decode(), stored.state.key.shown, stored.record, activation.owned.epoch,
            stored.value_max, stored.entries_max,
        )  # fmt: skip
        self.waiters: Waiters | None = None
        self._engine = engine
        self._extensions = program.extensions
        self._activation = activation
        self._events: list[RunEvent] = []
        self._is_scheduled = self._is_closing = self._has_turn = self._wants_turn = False
        self._request_commit: RunCommit | None = None
        """The commit that :meth:`request` has written, if the machine is waiting for that commit to become durable.

        :meth:`advance` clears this attribute, and has ``Committed`` sent to the machine once the commit is durable.
        """
        self._became_inactive: asyncio.Future[None] | None = None
        """Created by :meth:`finish`, and resolved when the run has no more work in memory."""
        self._holdings = holdings_of(self.run)
        """The resources that the run needs in this worker, according to the machine's latest decision."""
        self._activation_hold: Hold | None = None
        """Keeps the run's key in memory while the run is active."""
        self._attempts: RunningAttempts | None = None
        self._alarm: Alarm | None = None

    # Requests

    async def request(self, event: events.Request) -> None:
        """Pass a request to the state machine, and add the resulting commit to the running call's transaction.

        Raises if the machine refuses the request.
        """
        decision = self._decide(event)
        self._perform(decision)
        if (commit := decision.commit) is not None:
            await self.stored.write(commit)
            self._after_write(commit)
            if self.run.awaits is commit:
                self._request_commit = commit
                self._schedule_advance()
        for action in decision.actions:
            if type(action) is actions.LoadReplay and action.is_in_request:
                try:
                    await self._load_replay(action)
                except BaseException as error:
                    self._perform(self._decide(events.Abort(error, is_retried=True)))
                    raise

    async def store_entry(self, attempt: AnyAttempt | None, entry: JournalEntry) -> bool:
        """Store a new journal entry of a running attempt. Returns False if that is not its step's current attempt."""
        if not self.stored.can_write(RunCommit()):
            await self.stored.prepare(RunCommit())
        if attempt is None or attempt is not self.attempt_at(attempt.key):
            return False
        if (commit := self._decide(events.EntryChanged(attempt.key, entry)).commit) is not None:
            attempt.entry = entry
            await self.stored.write(commit)
        return commit is not None

    def attempt_at(self, key: str) -> AnyAttempt | None:
        """Return the attempt at a step that runs here, or for which this worker waits."""
        return None if self._attempts is None else self._attempts.by_key.get(key)

    async def read_rows(self) -> ReadRows:
        """Read the rows that the state machine needs for its next decision. Requires exclusive access to the key."""
        return NO_ROWS if (wanted := wanted_rows(self.run)) is None else await self.stored.read(wanted)

    # Events

    def _schedule_advance(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._engine.schedule(self)

    def _queue_event(self, event: RunEvent) -> None:
        self._events.append(event)
        self._schedule_advance()

    def advance(self) -> None:
        """Pass all pending events to the state machine. Call this only outside of any asyncio task."""
        if self._extensions.injectors:
            self._extensions.resume(self.run.record.headers)
        if self._request_commit is not None:
            self._watch_request_commit()
        while (event := self._next_event()) is not None:
            # End the turn (exclusive access to the key) only now that `Committed` is about to be decided. If it ended
            # while that event was still queued, a request could reach the state machine first.
            if self._has_turn and type(event) is Committed:
                self._engine.failing_since = None
                self._end_turn()
            try:
                decision = self._decide(event)
                if decision.commit is not None:
                    self._submit(decision.commit)
                self._perform(decision)
            except Exception as error:
                self._log_failure(error)
                self._events.insert(0, events.Abort(error))
            if self._has_turn and type(self.run.awaits) is not RunCommit:
                self._end_turn()
        self._is_scheduled = False

    def _next_event(self) -> RunEvent | None:
        attempts = self._attempts
        if attempts is not None:
            if self._activation.ending is not None and not self._is_closing:
                return self._closing_event(attempts)
            if attempts.error is not None:
                return events.Abort(attempts.error)
            if attempts.have_permits_changed:
                expects_grant = attempts.permits is not None and attempts.permits.expects_grant
                event = events.PermitsChanged(attempts.queued, attempts.granted, expects_grant)
                attempts.queued, attempts.granted, attempts.have_permits_changed = [], [], False
                return event
            if attempts.ended:
                ended, attempts.ended = attempts.ended, []
                return AttemptsEnded(ended)
        if self._events:
            return self._events.pop(0)
        return self._take_turn() if self._wants_turn else None

    def _closing_event(self, attempts: RunningAttempts) -> RunEvent | None:
        """Return the event that tells the state machine that the key is being deactivated.

        If the key refuses writes, as after a failed write or the loss of its slot, the event is an ``Abort``. But if
        the machine still awaits a commit, that commit may be the failed write. Return None until its result arrives.
        """
        if self.stored.state.refusal is None:
            self._is_closing = True
            return events.Close(attempts.executing_keys(), self._may_hand_over())
        commit_results = [event for event in self._events if isinstance(event, (events.Abort, Committed))]
        if type(self.run.awaits) is RunCommit and not commit_results:
            if attempts.holder is None:  # nothing will be kept, and in an outage that result takes seconds
                attempts.drop()
            return None
        return next((event for event in commit_results if isinstance(event, events.Abort)), events.Abort(None))

    def _decide(self, event: RunEvent) -> Decision:
        try:
            return step(self.run, event, self._engine.now())
        except BaseException:
            if self.run.commit is not None:  # the machine has applied changes that will never be stored
                self.stored.state.mark_stale()
            raise

    def _perform(self, decision: Decision) -> None:
        holdings = decision.holds
        if holdings.is_active and self._attempts is None:
            self._attempts = RunningAttempts(
                self._engine, self.run.program, self._activation, self.stored, self._schedule_advance, self
            )
            self._activation_hold = self._activation.hold(self)
        if self._engine.probe is not None:
            self._engine.probe.on_decision(self._activation, self)
        for action in decision.actions:
            _ACTION_HANDLERS[type(action)](self, action)
        if holdings is not self._holdings:
            self._update_holdings(holdings)

    def _start_task(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine in an asyncio task. If it fails, send ``Abort`` to the state machine."""

        async def run() -> None:
            self.run.program.extensions.resume(self.run.record.headers)
            try:
                await work
            except BaseException as error:
                is_closing = self._activation.ending is not None and self.stored.state.refusal is None
                # Moved is no failure while the key is being deactivated normally: the work merely came too late.
                if not (is_closing and isinstance(error, Moved)):
                    self._log_failure(error)
                    self._queue_event(events.Abort(error))

        self._engine.environment.tasks.start(run())

    def _log_failure(self, error: BaseException) -> None:
        if not isinstance(error, (QuorateError, asyncio.CancelledError)):
            _log.error("%s cannot go on, and will be loaded again", self.run.shown, exc_info=error)

    # The resources that the run holds in this worker

    def _update_holdings(self, holdings: Holdings) -> None:
        """Acquire the resources that ``holdings`` lists, and release all others."""
        previous, self._holdings = self._holdings, holdings
        engine, activation = self._engine, self._activation
        if holdings.is_busy and not previous.is_busy:
            engine.busy[self] = None
        elif previous.is_busy and not holdings.is_busy:
            engine.busy.pop(self, None)
        if holdings.alarm != previous.alarm:
            self._set_alarm(holdings.alarm)
        if holdings.permits is not previous.permits and holdings.permits is not None:
            if engine.parking.parked:
                engine.parking.release(activation.owned, activation.key, holdings.permits)
            if self._attempts is not None:
                self._attempts.release_permits_except(holdings.permits)
        if holdings.failing_steps is not previous.failing_steps and holdings.failing_steps is not None:
            engine.environment.problems.set_steps(activation.owned, activation.key, holdings.failing_steps)
        if not holdings.is_active and self._attempts is not None and self._activation_hold is not None:
            if self._attempts.permits is not None:
                self._attempts.park_permits(holdings.permits or ())
            self._attempts.use_holder(None)
            self._activation.release_hold(self._activation_hold)
            self._attempts = self._activation_hold = None  # break the reference cycle
            if self._became_inactive is not None and not self._became_inactive.done():
                self._became_inactive.set_result(None)
            if self.waiters is not None and self.waiters.answer(self._durable_outcome()):
                deactivate_ended(self._activation)
            elif self.run.record is not None and self.run.record.ended is not None:
                deactivate_soon(self._activation)

    def _durable_outcome(self) -> JournalEntry | None:
        return self.stored.last_entry if self.stored.is_durable() else None

    def _set_alarm(self, due: float) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
        seconds = min(due - self._engine.now(), ALARM_SECONDS_MAX)
        self._alarm = None if due == math.inf else self._engine.clock.call_later(seconds, self._on_alarm)

    def _on_alarm(self) -> None:
        previous = self._holdings
        self._alarm = None
        self._holdings = Holdings(previous.is_active, True, math.inf, previous.permits, previous.failing_steps)
        self._engine.busy[self] = None
        self._queue_event(_TICK)

    # Commits, and turns (exclusive access to the run's key)

    def _submit(self, commit: RunCommit) -> None:
        """Start to store a commit. The state machine later receives ``Committed`` or ``Abort``."""
        try:
            if not self.stored.can_write(commit):
                self._start_task(self._prepare_and_write(commit))
                return
            self.stored.submit(commit).callbacks.append(partial(self._on_commit, commit))
        except BaseException:
            self.stored.state.mark_stale()
            raise
        self._after_write(commit)

    async def _prepare_and_write(self, commit: RunCommit) -> None:
        await self.stored.write(commit)
        self._after_write(commit)
        self._on_commit(commit, None)

    def _after_write(self, commit: RunCommit) -> None:
        """If the commit ends the run, wake the callers that wait for its result or read its outputs.

        The commit need not be durable yet: the replies to those callers are held back until the commit is durable.
        """
        if commit.record is not None and commit.record.ended is not None:
            if self.waiters is not None:
                self.waiters.wake()
                if self._attempts is None:  # the run has ended while it was queued
                    self.waiters.answer(None)
            if self.stored.outputs is not None:
                self.stored.outputs.wake_readers()

    def _on_commit(self, commit: RunCommit, error: BaseException | None) -> None:
        if commit.freed_permit and error is None:
            self._engine.direct_permits(self.run.program).release(commit.freed_permit)
        self._queue_event(Committed(commit) if error is None else events.Abort(error))

    def _watch_request_commit(self) -> None:
        """Send ``Committed`` to the state machine once the commit that a request has made is durable."""

        async def wait(commit: RunCommit) -> None:
            await state.wait_until_durable()
            self._on_commit(commit, None)

        commit, self._request_commit, state = self._request_commit, None, self.stored.state
        assert commit is not None, "a request has made it"
        if state.pending is not None and not state.key.transaction:
            state.pending.callbacks.append(partial(self._on_commit, commit))
        elif self.stored.is_durable():
            self._on_commit(commit, None)
        else:
            self._start_task(wait(commit))

    def _ask_for_turn(self, action: actions.AskForTurn) -> None:
        """Request exclusive access to the run's key. A test may delay the request through ``Engine.probe``."""
        probe = self._engine.probe
        if probe is not None and (delay := probe.delay_turn(self._activation)) is not None:
            delay.add_done_callback(partial(self._ask_after_delay, action))
        else:
            self._wants_turn = True
            self._schedule_advance()

    def _ask_after_delay(self, action: actions.AskForTurn, delay: object) -> None:
        self._ask_for_turn(action)

    def _take_turn(self) -> RunEvent | None:
        """Get exclusive access to the key, and tell the state machine with a ``Turn`` event.

        If the key is idle and no rows have to be read, return that event at once. Otherwise return None, and get the
        access after the calls that are already queued for the key.
        """
        activation, self._wants_turn = self._activation, False
        may_go_first = not (activation.waiting or activation.messages) or activation.ending is not None
        if may_go_first and wanted_rows(self.run) is None and activation.begin_own_turn():
            self._has_turn = True
            return self._turn_event(NO_ROWS)
        if activation.ending is None:
            self._start_task(self._queue_for_turn())
        else:
            # The key is being deactivated, but one of its calls may still be running. Ask for the turn again with
            # each later event. Stop once finish() has been called, which happens after the key's last call has ended.
            self._wants_turn = self._became_inactive is None
        return None

    def _end_turn(self) -> None:
        self._has_turn = False
        self._activation.end_own_turn()

    def _turn_event(self, rows: ReadRows) -> events.Turn:
        """Return the ``Turn`` event, which tells the state machine that it has exclusive access to the key."""
        attempts, replay = self._attempts, self.run.replay
        if attempts is None or replay is None or not attempts.permits:
            return events.Turn(rows)
        queued = itertools.islice(attempts.queued_entries(replay.steps), WAITS_SHOWN)
        return events.Turn(rows, [entry for _, entry in queued])

    async def _queue_for_turn(self) -> None:
        """Wait until the key's earlier calls have ended, send ``Turn`` to the state machine, and store its commit."""
        commits: list[RunCommit] = []
        # One commit then serves all children whose outcomes are waiting.
        await self._with_exclusive_access(partial(self._decide_and_commit, commits), lets_messages_pass=True)
        self._engine.failing_since = None
        for commit in commits:
            self._on_commit(commit, None)

    async def _decide_and_commit(self, commits: list[RunCommit]) -> None:
        rows = await self.read_rows()
        if self._activation.ending is not None:
            raise Moved(f"{self.run.shown} is being deactivated")
        decision = self._decide(self._turn_event(rows))
        self._perform(decision)
        if decision.commit is not None:
            await self.stored.write(decision.commit)
            self._after_write(decision.commit)
            commits.append(decision.commit)

    async def _with_exclusive_access(
        self, function: Callable[[], Awaitable[None]], *, lets_messages_pass: bool = False
    ) -> None:
        """Call ``function`` in a transaction, with exclusive access to the run's key."""
        run = partial(self._call_in_trace, function)
        await self._activation.transact("run", TRANSACTION_SECONDS, run, lets_messages_pass=lets_messages_pass)

    async def _call_in_trace(self, function: Callable[[], Awaitable[None]]) -> None:
        self.run.program.extensions.resume(self.run.record.headers)
        await function()

    # The journal

    async def replay(self, seen: int = -1) -> tuple[Replay, dict[str, JournalEntry]]:
        """Replay the journal, and return the ``Replay`` and the entries. Requires exclusive access to the key.

        ``q.logger`` is muted up to the journal position ``seen``, so that earlier log lines are not repeated.
        """
        async with self._engine.loading:
            with contextlib.closing(await self.stored.reader(self._engine.reading_budget)) as reader:
                entries = await reader.read()
                replay, fetched_entry = self.run.new_replay(), None
                try:
                    self.run.now = self._engine.now()
                    for pause_index, key in enumerate(replay.replay(entries[INPUT], entries, seen=seen)):
                        if key in reader.left_out:
                            if fetched_entry is not None:
                                fetched_entry.value = b""
                            fetched_entry = entries[key]
                            fetched_entry.value = await reader.value(key)
                        elif pause_index:
                            await asyncio.sleep(0)
                        # Refresh the time. With a stale time, run() could complete although its deadline has passed.
                        self.run.now = self._engine.now()
                except BaseException:
                    replay.unload()
                    raise
        return replay, entries

    def _begin_loading(self, action: actions.LoadReplay) -> None:
        if not action.is_in_request:
            self._start_task(self._with_exclusive_access(lambda: self._load_replay(action)))

    async def _load_replay(self, action: actions.LoadReplay) -> None:
        if self.run.awaits is action:
            self._perform(self._decide(events.Loaded(action, *await self.replay(action.seen))))

    async def _read_journal(self, action: actions.ReadJournal) -> None:
        async with self._engine.loading:
            self._queue_event(events.JournalRead(action, await (await self.stored.reader()).read()))

    async def _store_items(self, action: actions.StoreItems | actions.RetractItems) -> None:
        log = self.stored.outputs
        assert log is not None, "the workflow has outputs"
        if isinstance(action, actions.RetractItems):
            await log.retract_forgotten(action.position, action.kept)
            self._queue_event(events.ItemsStored(action))
        else:
            self._queue_event(events.ItemsStored(action, await log.store_run_items(action.items)))

    def _unload_replay(self, action: actions.Unload) -> None:
        def unload() -> None:
            replay.unload()
            if replay.warning is not None:
                self._warn(replay.warning)

        replay = action.replay
        if self._attempts is None:
            unload()
        else:
            self._attempts.call_when_unused(replay.instance, unload)

    def _deliver_reminder(self, action: actions.DeliverReminder) -> None:
        """Deliver the run's reminder, which loads the run again. Delay the delivery after an error that may persist."""
        engine, owned = self._engine, self._activation.owned
        if owned.closing:
            return
        item = engine.dispatcher.scheduler.find(owned, self._activation.key, "reminder", TIMER)
        if action.error is None or isinstance(action.error, (Indeterminate, Moved)):
            engine.dispatcher.take(item)
        else:
            engine.dispatcher.scheduler.schedule(item, engine.retry_time())

    # Attempts

    @property
    def _running_attempts(self) -> RunningAttempts:
        assert self._attempts is not None, "the run is active"
        return self._attempts

    def _start_attempt(self, action: actions.StartAttempt) -> None:
        if self.stored.outputs is not None:
            self.stored.outputs.forget_finished_steps(action.replay.steps)
        assert self._attempts is not None, "the run is active"
        if (holder := self.run.record.holder) is not self._attempts.holder:
            self._attempts.use_holder(holder)
        self._attempts.start(action.step, action.replay.instance, action.entry, action.is_inherited)

    def _interrupt_attempt(self, action: actions.AbandonAttempt | actions.StopAttempt) -> None:
        if (
            attempt := self._running_attempts.by_key.get(action.key)
        ) is not None:  # otherwise the attempt has just ended
            attempt.stop() if isinstance(action, actions.StopAttempt) else attempt.abandon()

    def _forget_attempt(self, action: actions.ForgetAttempt) -> None:
        forget_attempt(self._engine, action.runner)

    def _find_kept_attempts(self, action: actions.FindKeptAttempts) -> None:
        async def find() -> None:
            entries = await find_kept_attempts(self._engine, action, self.run.epoch, lambda: self.run.awaits is action)
            self._queue_event(events.KeptAttemptsFound(action, entries))

        self._running_attempts.use_holder(None)  # if the run was only replayed again, it is its own former holder
        self._start_task(find())

    def _may_hand_over(self) -> bool:
        """Return whether the run's slot is moving to a worker that can collect the results of the attempts here."""
        return self._activation.owned.is_moving and self._engine.can_hand_over

    def _detach_attempts(self, action: actions.Detach) -> None:
        if self._may_hand_over() and (entries := self._running_attempts.detach()):
            self._events.insert(0, events.Detached(entries))

    def _remove_step_row(self, action: actions.RemoveStepRow) -> None:
        """Delete a transactional step's row in ``quorate_marks``, because its result is now in the journal."""
        if (marks := self._engine.mark_tables_by_database.get(action.database)) is not None:
            marks.remove(action.step_id)

    # Logs and counts

    def _warn(self, fault: Fault) -> None:
        self.stored.state.definition.warn_once(f"{fault.line or self.run.shown}: {fault.reason}")

    def _log_stuck(self, action: actions.LogStuck) -> None:
        fault, run = action.fault, self.run
        if action.is_new:
            log_run_error(run.program.name, run.id, f"is stuck at {fault.line}: {fault.reason}", fault.error)
        else:
            _log.warning("%s is stuck at %s: %s", run.shown, fault.line, fault.reason, exc_info=fault.error)

    def _release_logs(self, action: actions.ReleaseLogs) -> None:
        """Write the log records of ``run()`` that were held back until a commit was durable."""
        for write_record in action.lines:
            write_record()

    def _count_end(self, action: actions.CountEnd) -> None:
        failures = self._engine.run_failures[self.run.program]
        failures.total += 1
        if action.failure:
            failures.add(action.failure, self.run.now)

    def _count_dropped(self, action: actions.CountDropped) -> None:
        problems = self._engine.environment.problems
        problems.count("dropped", self.stored.state.definition, self.run.shown, "signal", action.reason)

    # Called by the key's activation

    def close(self) -> None:
        """Tell the driver that the key is being deactivated."""
        self._schedule_advance()

    async def finish(self, deadline: float) -> None:
        """Give running attempts a moment to finish, unless the run's next owner will collect their results.

        Then interrupt them, and wait briefly once more. The second wait lets an attempt that is suspected of crashing
        workers record that a deactivation ended it. Otherwise the interruption would count as another crash.
        Attempts that have a holder are kept instead, unless the worker is leaving.
        """
        became_inactive = self._became_inactive = asyncio.Future()
        seconds = min(FINISH_SECONDS, max(deadline - time.monotonic() - 0.5, 0.0))
        for event, timeout in ((_TICK, seconds), (events.CloseOverdue(), 0.25)):
            if self._holdings.is_active and (event is _TICK or not self._may_keep_attempts()):
                self._queue_event(event)
                await asyncio.wait([became_inactive], timeout=timeout)
        if self._holdings.is_active:
            self._perform(self._decide(events.Abort(None)))

    def _may_keep_attempts(self) -> bool:
        owned = self._activation.owned
        is_leaving = owned.closing and not owned.is_moving and self.stored.state.refusal is None
        return self._running_attempts.holder is not None and not is_leaving

    # Called by the component, the engine and tests

    async def inject(self, event: events.Request) -> None:
        """Like :meth:`request`, for a request that did not arrive in a call. First gets exclusive access to the key."""
        await self._with_exclusive_access(partial(self.request, event))

    @property
    def is_active(self) -> bool:
        """Whether the run's key must stay in memory, for example because a step is running."""
        return self._holdings.is_active

    def open_entries(self) -> Iterator[tuple[str, JournalEntry]]:
        """Yield the journal key and entry of each running attempt, each wait, and each step that awaits a permit."""
        attempts, replay = self._attempts, self.run.replay
        if attempts is not None:
            yield from ((key, attempt.entry) for key, attempt in attempts.by_key.items())
        if attempts is not None and replay is not None:
            yield from ((key, entry_of_wait(wait)) for key, wait in replay.waits.items())
            yield from attempts.queued_entries(replay.steps)

    def awaited_processes(self) -> list[str]:
        """Return the ids of the processes whose detached attempts the run waits for."""
        if isinstance(action := self.run.awaits, actions.FindKeptAttempts):
            return [action.holder[0]]
        return [open_step.runner.process for open_step in self.run.steps.in_state("running") if open_step.runner]

    @property
    def has_attempts(self) -> bool:
        """Whether a step's code is running, here or in another worker, or has a result that is not stored yet."""
        attempts = self._running_attempts
        has_results = attempts.ended or self.run.steps.finished or self.run.storing or self.awaited_processes()
        return bool(has_results) or any(attempt.is_executing for attempt in attempts.by_key.values())

    def waits_only_for(self, step_ids: Container[str]) -> bool:
        """Return whether the run has nothing to do until one of these steps ends."""
        attempts, steps = self._running_attempts.by_key.values(), self.run.steps
        if self._is_scheduled or self.run.awaits is not None or (steps.queued and steps.expects_grant):
            return False
        return bool(attempts) and all(
            compute_step_id(self.run.record.incarnation, one.key, one.entry.generation) in step_ids for one in attempts
        )


_ACTION_HANDLERS: Final[dict[type[actions.Action], Callable[[Driver, Any], object]]] = {
    actions.ScheduleTick: lambda driver, _: driver._queue_event(_TICK),
    actions.AskForTurn: Driver._ask_for_turn,
    actions.LoadReplay: Driver._begin_loading,
    actions.ReadJournal: lambda driver, action: driver._start_task(driver._read_journal(action)),
    actions.StoreItems: lambda driver, action: driver._start_task(driver._store_items(action)),
    actions.RetractItems: lambda driver, action: driver._start_task(driver._store_items(action)),
    actions.Unload: Driver._unload_replay,
    actions.DeliverReminder: Driver._deliver_reminder,
    actions.StartAttempt: Driver._start_attempt,
    actions.CollectAttempt: lambda driver, action: driver._running_attempts.await_remote_attempt(action),
    actions.FindKeptAttempts: Driver._find_kept_attempts,
    actions.KeepAttempts: lambda driver, action: driver._running_attempts.keep(action.results),
    actions.AbandonAttempt: Driver._interrupt_attempt,
    actions.StopAttempt: Driver._interrupt_attempt,
    actions.DropAttempts: lambda driver, _: driver._running_attempts.drop(),
    actions.Detach: Driver._detach_attempts,
    actions.ForgetAttempt: Driver._forget_attempt,
    actions.RemoveStepRow: Driver._remove_step_row,
    actions.ReleaseLogs: Driver._release_logs,
    actions.LogStuck: Driver._log_stuck,
    actions.Warn: lambda driver, action: driver._warn(action.flaw),
    actions.CountEnd: Driver._count_end,
    actions.CountDropped: Driver._count_dropped,
}
