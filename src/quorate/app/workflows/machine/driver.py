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
from typing import Any, Final, Literal, TypeAlias, final

from quorate.app.core._core import BaseDriver
from quorate.app.core.records.runs import INPUT, RUNNING, TIMER, JournalEntry
from quorate.app.runtime.activation import Activation
from quorate.app.workflows.attempts.attempt import Attempt
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.attempts.open_steps import AnyAttempt, OpenSteps
from quorate.app.workflows.journal.reading import JournalReader
from quorate.app.workflows.journal.records import STEPS_MAX
from quorate.app.workflows.journal.stored import DEADLINE, StoredRun
from quorate.app.workflows.machine.repair import apply_repair
from quorate.app.workflows.machine.waits import Waits, entry_of
from quorate.app.workflows.replay.program import Program
from quorate.app.workflows.replay.replay import Fault, Replay
from quorate.app.workflows.replay.trial import TrialReplay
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


@final
class Driver(BaseDriver):
    """One run while it is in memory. ``core/runs/driver.pxi`` has the machine, and the actions of the usual run."""

    __slots__ = ()

    state: State
    replay: Replay
    _engine: Engine
    _program: Program
    _activation: Activation
    _stored: StoredRun
    _steps: OpenSteps
    _known_waits: Waits | None
    _steps_class = OpenSteps
    _replay_class = Replay

    @property
    def _waits(self) -> Waits:
        if self._known_waits is None:
            self._known_waits = Waits(self.replay, self._stored)
        return self._known_waits

    # For the component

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

    def _on_attempt_failure(self, fault: Fault | None, error: QuorateError | None) -> None:
        if error is not None:
            self._failure = error
            self.stop()
        elif fault is not None and self.is_loaded:
            self.replay.refuse(fault.reason, fault.line)

    def _must_not_complete(self) -> bool:
        return self._stored.is_finalized and self._is_cancel_due()

    def _count_failure(self, outcome: JournalEntry) -> None:
        if outcome.error is not None and outcome.error.kind != "declared" and self._stored.record.status == "failed":
            self._engine.run_failures[self._program].add(outcome.error.message, outcome.started)

    # Actions

    def _load_journal(self) -> Work:
        return self._repair() if self._stored.record.is_repairing else self._in_turn(self.load)

    def _resume(self) -> Work:
        outputs = self._stored.outputs
        return (None if outputs is None else outputs.take(self.replay)) or self._commit()

    def _has_event(self) -> bool:
        return self._waits.has_event(self._engine.clock.now())

    def _sleep_until_event(self) -> Work:
        return self._sleep(min(self._waits.next_time, self._steps.next_time) - self._engine.clock.now())

    def _rest(self) -> Work:
        if self._position < LINGER_STEPS or self._engine.replays_always or self._steps.has_work():
            return self._stop_resting()
        del self._engine.busy[self]
        self._next = Driver._stop_resting
        if self._steps.places and (timer := self._stored.record.timer) is not None:  # no reminder has that time
            return self._sleep(min(LINGER_SECONDS, timer - self._engine.clock.now()))
        return self._sleep(LINGER_SECONDS)

    def _stop_resting(self) -> Work:
        if self.state != "resting":
            return None
        if self._steps.places is not None and self._steps.has_work():  # a step has got its place meanwhile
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

    def _find_again(self) -> None:
        """Have the reminders of a run that has work left load it again."""
        engine, activation = self._engine, self._activation
        if activation.owned.closing:
            return
        for name in (RUNNING, TIMER):
            item = engine.dispatcher.scheduler.find(activation.owned, activation.key, "reminder", name)
            if self._failure is None or isinstance(self._failure, (Indeterminate, Moved)):
                engine.dispatcher.take(item)
            else:
                engine.dispatcher.scheduler.schedule(item, engine.retry_time())

    # Loading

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
        is_busy = self._steps.running or self._steps.finished or self.replay.has_new_patches() or self.replay.fault
        return self._position > self._loaded_at and not is_busy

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
                await apply_repair(self._stored, entries, self._create_trial, self._in_turn)
                self._engine.environment.problems.remove_key(self._activation.owned, self._activation.key)

    def _create_trial(self) -> TrialReplay:
        id, resources = self._activation.key.decode(), self._engine.resources[self._program]
        return TrialReplay(self._program, id, self._stored.record, self._engine.runtime, resources)

    # Commits

    async def _hand_over(self, tokens: dict[str, JournalEntry]) -> None:
        try:
            await self._stored.write_all(tokens)
        except BaseException:  # the next owner repeats these steps, unless it finds a token, which then leads nowhere
            for entry in tokens.values():
                self._engine.detached.forget(entry.runner.token if entry.runner else "")
            raise

    def _in_turn(self, function: Callable[[], Awaitable[None]]) -> Coroutine[Any, Any, None]:
        """Run a function as a transaction of the key, and wait for its commit."""

        async def run() -> None:
            if self.state not in ("settling", "stopped"):
                self._program.extensions.resume(self._stored.record.headers)
                await function()

        return self._activation.transact("run", TRANSACTION_SECONDS, run)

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
            for key, entry in outcomes:
                self._deliver(key, entry)

    async def _transact(self, outcomes: list[tuple[str, JournalEntry]], attempts: list[AnyAttempt]) -> None:
        """Write the changes of a turn. The ``outcomes`` and ``attempts`` that this adds are in the commit."""
        replay, stored, ending = self.replay, self._stored, self.replay.ending
        if ending and ending.size > stored.value_max:
            reason = f"the result, error or new input has over {stored.value_max:,} bytes: store the data elsewhere"
            replay.refuse(reason, self._program.first_line)
        if replay.fault and not (self._is_cancel_due() and stored.is_finalized and replay.can_cancel_bug()):
            await self._become_stuck(replay.fault)
            return
        fields = replay.take_patches() if replay.has_new_patches() else {}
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
        for attempt in self._steps.finished:  # the first repair has to see that a compensation has run
            if attempt.entry.is_compensation and attempt.entry.ended is None:
                await stored.write(attempt.key, attempt.entry)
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
            if not stored.record.cancel:  # the deadline has passed, and its reminder must not cancel the run again
                await stored.state.set_reminder(DEADLINE, None)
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
        is_waiting = not (has_outcomes or steps.is_due(replay))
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
