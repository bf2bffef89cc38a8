"""Advances one loaded run until it waits, is stuck or has ended.

::

    loading ──▶ resuming ──▶ running ──▶ resting ──▶ stopped
       ▲           ▲          │  │          │           ▲
       │           └──────────┼──┼─ woken ──┘           │
       └─ a test's replays ───┘  └─▶ settling ──────────┘

* loading: it carries out a pending repair, reads the journal, and replays it.
* resuming: the code is in memory, but no attempt starts before a commit has said that the run has work to do.
* running: it starts the steps that the code awaits, stores their outcomes, and hands them to the code.
* resting: the record says that the run waits. A run with a long journal stays in memory for a while.
* settling: the run is stuck or needs a repair, or its key is being deactivated. No code runs and no attempt starts, but
  the attempts that are under way are stored or handed over. Every earlier state may lead here.
* stopped: it writes nothing more. Every state may lead here, as when a commit fails or the run ends.

Only the driver assigns positions to outcomes, and nothing follows from an outcome before its commit. The outcome of a
single step is a write of one entry. Anything else is written in the key's turn, so it never overlaps a signal or a
cancel. The code gets the outcome of its only open step early, so that its end can share that commit.

The driver has no task. Each state has an action, which goes on at once, waits for a commit or a wake-up, or returns
work for a task. A run whose steps succeed one after the other needs only the first two.

A run that has work to do keeps a reminder, by which the next owner of its slot finds it.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
import time
from collections.abc import Awaitable, Callable, Container, Coroutine, Iterator
from typing import Any, Final, Literal, Protocol, TypeAlias, final

from quorate.app.core._core import Batch, Changes, end_turn, take_turn
from quorate.app.core.records.runs import INPUT, RUNNING, TIMER, JournalEntry
from quorate.app.model.clock import Alarm
from quorate.app.runtime.activation import Activation
from quorate.app.workflows.attempts import Attempt, Site
from quorate.app.workflows.engine import Engine
from quorate.app.workflows.journal import STEPS_MAX
from quorate.app.workflows.open_steps import AnyAttempt, OpenSteps
from quorate.app.workflows.program import Program
from quorate.app.workflows.reading import JournalReader
from quorate.app.workflows.repair import apply_repair
from quorate.app.workflows.replay import Fault, Replay
from quorate.app.workflows.stored import StoredRun
from quorate.app.workflows.waits import Waits, entry_of
from quorate.errors import Indeterminate, Moved, QuorateError

__all__ = ["Driver"]

State: TypeAlias = Literal["loading", "resuming", "running", "resting", "settling", "stopped"]
Work: TypeAlias = Coroutine[Any, Any, None] | Literal["wait"] | None
"""What an action returns: work for a task, "wait" if a commit or a wake-up advances the driver, or None to go on."""

TRANSACTION_SECONDS: Final = 120.0
"""The time limit of a transaction, which may have to read a whole journal."""
LINGER_STEPS: Final = 32
LINGER_SECONDS: Final = 10.0
"""A run with a longer journal stays loaded this long, so that frequent signals do not each cause a replay."""
FINISH_SECONDS: Final = 2.0
"""How long a deactivation waits for the attempts that it cannot hand over. The next owner repeats the others."""
WAITS_SHOWN: Final = 5
_IGNORED_CANCEL: Final = Fault("the run was canceled, but has caught q.Canceled and restarted", "")
_LONG_JOURNAL: Final = (
    f"the run has used half of its {STEPS_MAX:,} steps, and replays them whenever it wakes: call self.restart()"
)

_log = logging.getLogger("quorate.app")


class Owner(Protocol):
    """The methods of :class:`Runs` that its driver calls."""

    def on_driver_stop(self, driver: Driver) -> None:
        """The driver writes nothing more. This may be repeated."""

    def on_driver_gone(self) -> None:
        """Its last commit has ended, and it no longer keeps the key active."""


@final
class Driver:
    """One run while it is in memory. ``owner`` is told when another driver may take its place."""

    replay: Replay
    _waits: Waits
    _steps: OpenSteps
    """These three exist while ``is_loaded``, and the steps also afterwards."""

    def __init__(
        self, engine: Engine, program: Program, activation: Activation, stored: StoredRun, owner: Owner,
        *, was_waiting: bool,
    ) -> None:  # fmt: skip
        self.state: State = "loading"
        self.is_loaded = False
        self._engine = engine
        self._program = program
        self._activation = activation
        self._stored = stored
        self._owner = owner
        self._was_waiting = was_waiting
        """Whether the run has rested since its last attempt began, so that none can have killed a worker."""
        self._position = self._loaded_at = 0
        self._is_asleep = False
        self._alarm: Alarm | None = None
        self._next: Callable[[Driver], Work] | None = None
        """The action that comes before that of the state."""
        self._input: JournalEntry | None = None
        self._storing: AnyAttempt | None = None
        self._gone: asyncio.Future[None] | None = None
        self._failure: BaseException | None = None
        self._is_parked = False
        self._steps = self._create_steps()

    # For the component

    def start(self, input: JournalEntry | None = None) -> None:
        """Drive the run in the background, from ``input`` if the run is new, and otherwise from its journal."""
        self._engine.busy[self] = None
        self._hold, self._input = self._activation.hold(self), input
        self._engine.schedule(self)

    def poke(self) -> None:
        """Look for signals, outcomes of children, a cancel and due timers, once the running call has committed."""
        if self.state == "resuming" and self._stored.record.is_repairing:  # it has loaded the journal before the repair
            self.state = "settling"
        if self.state == "resting":
            self.state = "resuming"
        elif self.state == "settling" and self._stored.record.status == "running":  # the next driver collects them
            self._steps.stop(lambda attempt: attempt.entry.runner is not None)
        self._wake()

    def add_child(self, step: str, outcome: JournalEntry) -> None:
        """Note the stored outcome of a child. ``step`` is the one that has asked for it."""
        if self.is_loaded:
            self._waits.add_child(step, outcome)

    def end(self) -> None:
        """Stop, because the running transaction ends the run."""
        if (outcome := self._stored.last_entry) is not None:  # otherwise an operator ends it
            (failures := self._engine.run_failures[self._program]).total += 1
            if (
                outcome.error is not None
                and outcome.error.kind != "declared"
                and self._stored.record.status == "failed"
            ):
                failures.add(outcome.error.message, outcome.started)
        self._steps.forget_remote()
        self.stop()
        self._owner.on_driver_stop(self)

    def stop(self) -> None:
        """Interrupt all attempts, and write nothing more."""
        self.state = "stopped"
        self._steps.stop()
        self._wake()

    def open_entries(self) -> Iterator[tuple[str, JournalEntry]]:
        """Yield the attempts and the waits that are under way."""
        yield from ((key, attempt.entry) for key, attempt in self._steps.running.items())
        if self.is_loaded:
            yield from ((key, entry_of(step)) for key, step in self.replay.waits.items())
            yield from self._steps.places.entries(self.replay.steps) if self._steps.places else ()

    @property
    def steps(self) -> int:
        """The number of outcomes so far."""
        return self.replay.position - (self.replay.held is not None) if self.is_loaded else self._stored.record.steps

    @property
    def has_attempts(self) -> bool:
        """Whether the code of a step is running, here or elsewhere, or its outcome has not been stored yet."""
        return bool(self._steps.finished) or any(attempt.is_executing for attempt in self._steps.running.values())

    def waits_only_for(self, step_ids: Container[str]) -> bool:
        """Return whether the run has nothing to do until one of these steps ends."""
        steps = self._steps
        if not (self._is_asleep and steps.running) or (steps.places is not None and steps.places.is_patient):
            return False
        return all(isinstance(one, Attempt) and one.step_id in step_ids for one in steps.running.values())

    # For the activation

    def close(self) -> None:
        """Begin to settle, because the key is being deactivated."""
        if self._stored.state.refusal is not None:  # no outcome could be stored
            self.stop()
            return
        self._enter("settling")
        hands_over = self._may_hand_over()
        self._steps.stop(lambda attempt: not attempt.can_outlast_move and (hands_over or attempt.entry.kind == "step"))
        self._wake()

    async def finish(self, deadline: float) -> None:
        """Give the attempts that stay a moment to finish. Then interrupt them, and let them remove their marks."""
        if self.state != "stopped":
            gone = self._gone = asyncio.Future()
            await asyncio.wait([gone], timeout=min(FINISH_SECONDS, max(deadline - time.monotonic() - 0.5, 0.0)))
            self._steps.stop()
            await asyncio.wait([gone], timeout=0.25)
            self.stop()

    def _may_hand_over(self) -> bool:
        return self._activation.owned.is_moving and self._engine.can_hand_over

    # The machine

    def _enter(self, state: State) -> None:
        """Change the state. It may have become "settling" or "stopped" during any await, and there is no way back."""
        if self.state not in ("settling", "stopped"):
            self.state = state

    def advance(self) -> None:
        """Take actions until one has to wait. No task may be running."""
        if self._program.extensions.injectors:
            self._program.extensions.resume(self._stored.record.headers)
        try:
            if self._activation.ending is not None and self.state not in ("settling", "stopped"):
                self.close()  # the activation calls this only in a later pass of the event loop
            while (action := self._next or _ACTIONS.get(self.state)) is not None:
                self._next = None
                if (work := action(self)) is not None:
                    if not isinstance(work, str):
                        self._engine.environment.tasks.start(self._do(work))
                    return
        except Exception as error:
            self._fail(error)
        self._leave()

    async def _do(self, work: Coroutine[Any, Any, None]) -> None:
        self._program.extensions.resume(self._stored.record.headers)
        try:
            await work
        except BaseException as error:
            if isinstance(error, Moved) and self._activation.ending is not None and self._stored.state.refusal is None:
                self._next = None
                self.close()  # a transaction has lost its turn to the deactivation, and changed nothing
            else:
                self._fail(error)
        self._engine.schedule(self)

    def _fail(self, error: BaseException) -> None:
        if not isinstance(error, (QuorateError, asyncio.CancelledError)):
            _log.error("%s cannot go on, and will be loaded again", self._stored.state.key.shown, exc_info=error)
        self._failure, self._next = error, None
        self.stop()

    def _wait_for(self, batch: Batch, then: Callable[[Driver], Work] | None = None) -> Work:
        self._next = then
        batch.callbacks.append(self._on_commit)
        return "wait"

    def _on_commit(self, error: QuorateError | None) -> None:
        if error is not None:
            self._fail(error)
        self._engine.schedule(self)

    def _sleep(self, seconds: float = math.inf) -> Work:
        self._is_asleep = True
        if seconds < math.inf:
            self._alarm = self._engine.clock.call_later(min(seconds, 86_400.0), self._wake)
        return "wait"

    def _wake(self) -> None:
        if self._is_asleep:
            self._is_asleep = False
            if self._alarm is not None:
                self._alarm.cancel()
                self._alarm = None
            self._engine.busy[self] = None
            self._engine.schedule(self)

    # Actions

    def _load(self) -> Work:
        if self._input is None:
            return self._repair() if self._stored.record.is_repairing else self._in_turn(self.load)
        if (state := self._stored.state).pending is not None:
            return self._wait_for(state.pending)
        if not self._stored.is_durable:
            return state.wait_until_durable()
        input, self._input = self._input, None
        self._begin(input)
        return None

    def _resume(self) -> Work:
        outputs = self._stored.outputs
        return (None if outputs is None else outputs.take(self.replay)) or self._commit()

    def _run(self) -> Work:
        replay, steps, clock = self.replay, self._steps, self._engine.clock
        if self._stored.outputs is not None and (storing := self._stored.outputs.take(replay)) is not None:
            return storing
        if self._engine.replays_always and self._may_reload():
            self.state = "loading"
            return None
        if replay.fault or replay.ending or replay.has_new_patches or self._is_cancel_due():
            return self._commit()
        steps.launch(replay, clock)
        if replay.fault or self.state != "running":  # an attempt has ended at once, and badly
            return None
        finished, has_waits = steps.finished, replay.waits or replay.new_waits
        if (has_waits and self._waits.has_event(clock.now())) or not steps.has_work:
            return self._commit()
        if len(finished) == 1 and finished[0].entry.ended is not None:
            is_first_try = isinstance(finished[0], Attempt) and not finished[0].is_inherited
            must_store = has_waits or self._engine.replays_always or self._program.outputs
            if is_first_try and len(replay.steps) == 1 and not must_store:
                return self._go_ahead()
            return self._store_one()
        if finished:
            return self._commit()
        if has_waits or steps.paused:
            return self._sleep(min(self._waits.next_time, steps.next_time) - clock.now())
        return self._sleep()

    def _go_ahead(self) -> Work:
        """Deliver the only outcome, and then store it. If the code kills the worker, the next owner stores it first."""
        replay, stored, attempt = self.replay, self._stored, self._steps.finished[0]
        if not stored.is_prepared:
            return stored.prepare()
        attempt.entry.set_position(self._position + 1)
        replay.held = []
        replay.deliver(attempt.key, attempt.entry)
        ending = replay.ending
        if ending and not ending.is_restart and stored.can_end_with(attempt.entry.size + ending.size):
            self._next = Driver._release_logs
            return self._commit()
        return self._store_one()

    def _release_logs(self) -> Work:
        if not self._steps.finished:  # otherwise the commit has lost its turn, and the run settles
            held, self.replay.held = self.replay.held, None
            for release in held or ():
                release()
        return None

    def _rest(self) -> Work:
        if self._position < LINGER_STEPS or self._engine.replays_always or self._steps.has_work:
            return self._stop_resting()
        del self._engine.busy[self]
        self._next = Driver._stop_resting
        if self._steps.places and (timer := self._stored.record.timer) is not None:  # no reminder has that time
            return self._sleep(min(LINGER_SECONDS, timer - self._engine.clock.now()))
        return self._sleep(LINGER_SECONDS)

    def _stop_resting(self) -> Work:
        if self.state != "resting":
            return None
        if self._steps.places is not None and self._steps.has_work:  # a step has got its place meanwhile
            self.state = "resuming"
            return None
        if (fault := self.unload()) is not None:
            return self._in_turn(lambda: self._become_stuck(fault))
        self.state, self._is_parked = "stopped", self._steps.places is not None and self._steps.park()
        return None

    def _settle(self) -> Work:
        steps = self._steps
        if steps.finished:
            entry = steps.finished[0].entry  # the code has not acted on the outcome before it, or has failed to
            entry.shares_commit = entry.ended is not None and not (self.is_loaded and self.steps == self._position)
            return self._store_one()
        if self._activation.ending is not None and self._may_hand_over() and (tokens := steps.detach()):
            return self._hand_over(tokens)
        if steps.running:
            return self._sleep()
        self.state = "stopped"
        return None

    def _leave(self) -> None:
        """End the driver. A run that has work left is found again by its reminders."""
        engine, activation, record = self._engine, self._activation, self._stored.record
        self.stop()
        self._owner.on_driver_stop(self)
        self.unload()
        activation.release_hold(self._hold)
        engine.busy.pop(self, None)
        del self._hold, self._steps.site  # leaves no cycle
        if self._gone is not None:
            self._gone.set_result(None)
        is_at_rest = record.is_waiting or record.status != "running" or self._is_parked
        is_settled = is_at_rest and self._failure is None and self._stored.state.refusal is None
        self._owner.on_driver_gone()
        if activation.owned.closing or is_settled:
            return
        for name in (RUNNING, TIMER):
            item = engine.dispatcher.scheduler.find(activation.owned, activation.key, "reminder", name)
            if self._failure is None or isinstance(self._failure, (Indeterminate, Moved)):
                engine.dispatcher.take(item)
            else:
                engine.dispatcher.scheduler.schedule(item, engine.retry_time())

    # Loading

    def _create_steps(self) -> OpenSteps:
        site = Site(self._engine, self._program, self._activation, self._stored, self._on_attempt_end)
        return OpenSteps(site)

    def _on_attempt_end(self, fault: Fault | None, error: QuorateError | None) -> None:
        if error is not None:
            self._failure = error
            self.stop()
        elif fault is not None and self.is_loaded:
            self.replay.refuse(fault.reason, fault.line)
        self._wake()

    def _create_replay(self) -> Replay:
        engine, program = self._engine, self._program
        id = self._activation.key.decode()
        return Replay(program, id, self._stored.record, engine.runtime, engine.resources[program])

    def _reset(self) -> None:
        self.unload()
        self.replay, self.is_loaded = self._create_replay(), True
        self._waits = Waits(self.replay, self._stored)
        self._steps.clear()

    def _begin(self, input: JournalEntry) -> None:
        self._reset()
        self._position = self._loaded_at = 0
        self._enter("running")
        self.replay.begin(input)

    async def _read(self, reader: JournalReader) -> dict[str, JournalEntry]:
        entries = await reader.read()
        self._position = self._loaded_at = max(entry.position for entry in entries.values())
        return entries

    async def load(self) -> None:
        """Replay the journal. Must run in a turn of the key."""
        record, seen = self._stored.record, self.replay.position if self.is_loaded else -1
        async with self._engine.loading:
            with contextlib.closing(await self._stored.reader(self._engine.budget)) as reader:
                entries = await self._read(reader)
                self._reset()
                fetched = None
                for number, key in enumerate(self.replay.replay(entries[INPUT], entries, seen=seen)):
                    if key in reader.left_out:
                        if fetched is not None:
                            fetched.value = b""
                        fetched = entries[key]
                        fetched.value = await reader.value(key)
                    elif number:
                        await asyncio.sleep(0)
        self._waits.restore(entries)
        is_inherited = record.epoch != self._activation.owned.epoch and not self._was_waiting
        self._steps.restore(entries, self.replay, is_inherited=is_inherited)
        self._enter("resuming")  # so that no step is repeated while the store refuses writes

    def _may_reload(self) -> bool:
        is_busy = self._steps.running or self._steps.finished or self.replay.has_new_patches or self.replay.fault
        return self._position > self._loaded_at and not is_busy

    def unload(self) -> Fault | None:
        """Unload the run's tasks, and return the fault if that is impossible."""
        if not self.is_loaded:
            return None
        self.is_loaded = False
        fault = self.replay.unload()
        self._warn(self.replay.warning)
        return fault

    def _warn(self, mistake: Fault | None) -> None:
        if mistake is not None:
            where = mistake.line or self._stored.state.key.shown
            self._stored.state.definition.warn_once(f"{where}: {mistake.reason}")

    def _repair(self) -> Work:
        """End the attempts that go on elsewhere. When none is left, change the journal as the last repair says."""
        if self._steps.finished:
            return self._store_one()
        return self._sleep() if self._steps.running else self._apply_repair()

    async def _apply_repair(self) -> None:
        async with self._engine.loading:
            entries = await self._read(await self._stored.reader())
            if self.state == "loading" and not self._steps.collect(entries, cancel=True):
                await apply_repair(self._stored, entries, self._create_replay, self._in_turn)

    # Commits

    def _number(self, entry: JournalEntry) -> JournalEntry:
        if entry.ended is not None:
            self._position += 1
            entry.set_position(self._position)
        return entry

    def _add_attempt(self, changes: Changes) -> AnyAttempt:
        attempt = self._steps.finished.pop(0)
        has_scalars = isinstance(attempt, Attempt) and attempt.step.scalars is not None
        self._stored.add(changes, attempt.key, self._number(attempt.entry), has_scalars=has_scalars)
        return attempt

    def _store_one(self) -> Work:
        stored = self._stored
        if not stored.is_prepared:
            return stored.prepare()
        self._storing = self._add_attempt(changes := stored.state.edit())
        return self._wait_for(stored.submit(changes), Driver._follow_stored)

    def _follow_stored(self) -> Work:
        attempt, self._storing = self._storing, None
        assert attempt is not None, "its commit has just ended"
        attempt.confirm()
        if self.is_loaded and self.replay.held is not None:
            return self._release_logs()
        self._deliver([(attempt.key, attempt.entry)])
        return None

    async def _hand_over(self, tokens: dict[str, JournalEntry]) -> None:
        try:
            await self._stored.write_all(tokens)
        except BaseException:  # the next owner repeats these steps, unless it finds a token, which then leads nowhere
            for entry in tokens.values():
                self._engine.detached.forget(entry.runner.token if entry.runner else "")
            raise

    def _deliver(self, outcomes: list[tuple[str, JournalEntry]]) -> None:
        for key, entry in outcomes:
            if self.state == "running" and (self.replay.fault is None or self.replay.can_cancel_bug):
                self.replay.deliver(key, entry)

    def _in_turn(self, function: Callable[[], Awaitable[None]]) -> Coroutine[Any, Any, None]:
        """Run a function as a transaction of the key, and wait for its commit."""

        async def run() -> None:
            if self.state not in ("settling", "stopped"):
                self._program.extensions.resume(self._stored.record.headers)
                await function()

        return self._activation.transact("run", TRANSACTION_SECONDS, run)

    def _commit(self) -> Work:
        """Store what the code has come to. The usual end needs neither a task nor a transaction."""
        replay, stored = self.replay, self._stored
        ending, record = replay.ending, stored.record
        if (
            ending is None or ending.is_restart or ending.size > stored.value_max or not stored.is_prepared
            or replay.fault or replay.has_new_patches or record.parents or record.cancel or record.has_ignored_cancel
            or record.limit or record.deadline is not None
        ):  # fmt: skip
            return self._commit_in_turn()
        changes = stored.state.edit()
        if not take_turn(self._activation):
            return self._commit_in_turn()
        try:
            if self._steps.finished:
                self._add_attempt(changes)  # by _go_ahead, so it has run here
            stored.add_end(changes, ending.value, ending.error, self._position)
            batch = stored.submit(changes)
        except BaseException:
            stored.state.mark_stale()  # the record has changed
            end_turn(self._activation)
            raise
        self.end()
        batch.callbacks.append(self._end_turn)
        return self._wait_for(batch, self._next)

    def _end_turn(self, error: QuorateError | None) -> None:
        end_turn(self._activation)
        if error is None:
            self._engine.failing_since = None

    async def _commit_in_turn(self) -> None:
        outcomes: list[tuple[str, JournalEntry]] = []
        attempts: list[AnyAttempt] = []
        await self._in_turn(lambda: self._transact(outcomes, attempts))
        self._engine.failing_since = None
        for attempt in attempts:
            attempt.confirm()
        if outcomes and outcomes[0][0] == INPUT:  # the run has restarted
            self._begin(outcomes[0][1])
        else:
            self._deliver(outcomes)

    def _is_cancel_due(self) -> bool:
        return self._stored.record.cancel == "requested" and not self.replay.is_ending

    async def _transact(self, outcomes: list[tuple[str, JournalEntry]], attempts: list[AnyAttempt]) -> None:
        """Write the changes of a turn. The ``outcomes`` and ``attempts`` that this adds are in the commit."""
        replay, stored, ending = self.replay, self._stored, self.replay.ending
        if ending and ending.size > stored.value_max:
            reason = f"the result, error or new input has over {stored.value_max:,} bytes: store the data elsewhere"
            replay.refuse(reason, self._program.first_line)
        if replay.fault and not (self._is_cancel_due() and stored.is_finalized and replay.can_cancel_bug):
            await self._become_stuck(replay.fault)
            return
        fields = replay.take_patches() if replay.has_new_patches else {}
        note = replay.warning or (_IGNORED_CANCEL if stored.record.has_ignored_cancel else Fault("", ""))
        if not note.reason and ending is None and self._position >= STEPS_MAX // 2:
            note = Fault(_LONG_JOURNAL, self._program.first_line)
        if ending is None:
            self._warn(note if note.reason else None)
            await self._store_outcomes(fields, outcomes, attempts)
            await self._store_progress(fields | {"reason": note.reason, "line": note.line}, bool(outcomes))
        elif ending.is_restart:
            outcomes.append((INPUT, await stored.restart(ending.value)))
            self._warn(_IGNORED_CANCEL if stored.record.has_ignored_cancel else None)
        else:
            if self._steps.finished:
                await stored.prepare()
                attempts.append(self._add_attempt(stored.state.edit()))
            if ending.error is None and (stored.record.cancel == "raised" or stored.record.has_ignored_cancel):
                fields.update(reason=note.reason, line=note.line)
            await stored.end(ending.value, ending.error, steps=self._position, **fields)
            self.end()

    async def _become_stuck(self, fault: Fault) -> None:
        stored = self._stored
        _log.warning("%s is stuck at %s: %s", stored.state.key.shown, fault.line, fault.reason, exc_info=fault.error)
        await stored.save(
            status="stuck", reason=fault.reason, line=fault.line, is_waiting=False, steps=self._position,
            epoch=self._activation.owned.epoch, timer=None, waits=(),
            stuck_at=stored.record.stuck_at if stored.record.status == "stuck" else self._engine.clock.now(),
        )  # fmt: skip
        self._enter("settling")
        self._engine.parking.release(self._activation.owned, self._activation.key)
        # A call goes on in its receiver anyway, and so does an attempt in another worker.
        self._steps.stop(lambda attempt: attempt.entry.kind != "call" and attempt.entry.runner is None)
        self.unload()

    async def _store_outcomes(
        self, fields: dict[str, Any], outcomes: list[tuple[str, JournalEntry]], attempts: list[AnyAttempt]
    ) -> None:
        """Write the next events, and as many finished attempts as fit."""
        stored, steps, now, size = self._stored, self._steps, self._engine.clock.now(), 0
        if self._is_cancel_due():  # an event comes first, because another outcome may end its wait
            fields["cancel"] = "raised"
            outcomes.append(("cancel", self.replay.cancel_entry(now, cancels_tasks=stored.is_finalized)))
        else:
            outcomes += await self._waits.take_events(now, fields)
        for key, entry in outcomes:
            await stored.write(key, self._number(entry))
            size += entry.size
        room = stored.entries_max - len(outcomes[1:])
        while steps.finished and len(attempts) < room:
            attempt = steps.finished[0]
            if size and size + attempt.entry.size > stored.value_max:
                break
            attempts.append(steps.finished.pop(0))
            key, entry, size = attempt.key, attempt.entry, size + attempt.entry.size
            entry.shares_commit = bool(outcomes) and entry.ended is not None
            await stored.write(key, self._number(entry))
            if entry.ended is None:
                steps.pause(key, entry)
            else:
                outcomes.append((key, entry))

    async def _store_progress(self, fields: dict[str, Any], has_outcomes: bool) -> None:
        """Record whether the run has work to do or waits. Only a run that waits stores the time of its next event."""
        stored, steps, replay = self._stored, self._steps, self.replay
        is_waiting = not (has_outcomes or steps.is_due(replay, self._engine.clock))
        fields.update(status="running", is_waiting=is_waiting, waits=(), timer=None)
        if is_waiting:
            shown = itertools.chain(steps.paused.values(), map(entry_of, replay.waits.values()))
            if steps.places:  # the next owner has to load the run, to ask for them again
                shown = itertools.chain((entry for _, entry in steps.places.entries(replay.steps)), shown)
                fields["is_waiting"] = False
            timer = min(self._waits.next_time, steps.next_time)
            fields.update(
                waits=tuple(entry.summary() for entry in itertools.islice(shown, WAITS_SHOWN)),
                timer=None if timer == math.inf else timer, passed=self._position,
                has_paused_call=any(entry.kind == "call" for entry in steps.paused.values()),
                app_version=self._engine.app_version,
            )  # fmt: skip
        if self.state == "resuming":  # this code may start the old step of a patch that it lacks, and store nothing
            known = self._program.patches
            fields["known_patches"] = tuple(name for name in stored.record.known_patches if name in known)
        if self.state == "resuming" or any(getattr(stored.record, name) != value for name, value in fields.items()):
            await stored.save(steps=self._position, epoch=self._activation.owned.epoch, **fields)
        self._enter("resting" if is_waiting else "running")


_ACTIONS: Final[dict[State, Callable[[Driver], Work]]] = {
    "loading": Driver._load,
    "resuming": Driver._resume,
    "running": Driver._run,
    "resting": Driver._rest,
    "settling": Driver._settle,
}
