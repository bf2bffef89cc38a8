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
single step is a write of one entry. Anything else is a transaction in the key's turn, so it never overlaps a signal or
a cancel. The code gets the outcome of its only open step early, so that its end can share that commit.

A run that has work to do keeps the reminder ``RUNNING``, by which the next owner of its slot finds it.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final, Literal, TypeAlias, final

from quorate.app.runtime.activation import Activation
from quorate.app.state.runs import RUNNING
from quorate.app.workflows.attempts import Attempt, Site
from quorate.app.workflows.engine import Engine
from quorate.app.workflows.journal import INPUT, STEPS_MAX, JournalEntry
from quorate.app.workflows.open_steps import AnyAttempt, OpenSteps
from quorate.app.workflows.program import Program
from quorate.app.workflows.repair import apply_repair
from quorate.app.workflows.replay import Fault, Replay
from quorate.app.workflows.stored import TIMER, StoredRun
from quorate.app.workflows.waits import Waits, entry_of
from quorate.errors import Indeterminate, Moved, QuorateError

__all__ = ["Driver"]

State: TypeAlias = Literal["loading", "resuming", "running", "resting", "settling", "stopped"]

TRANSACTION_SECONDS: Final = 120.0
"""The time limit of a transaction, which may have to read a whole journal."""
PASS_OUTCOMES: Final = 200
"""How many outcomes are replayed in one pass of the event loop."""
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
class Driver:
    """One run while it is in memory. ``on_end`` is called when another driver may take its place."""

    task: asyncio.Task[None]
    replay: Replay
    _waits: Waits
    _steps: OpenSteps
    """These three exist while ``is_loaded``, and the steps also afterwards."""

    def __init__(
        self, engine: Engine, program: Program, activation: Activation, stored: StoredRun, on_end: Callable[[], None],
        *, was_waiting: bool,
    ) -> None:  # fmt: skip
        self.state: State = "loading"
        self.is_loaded = False
        self._engine = engine
        self._program = program
        self._activation = activation
        self._stored = stored
        self._on_end: Callable[[], None] | None = on_end
        self._was_waiting = was_waiting
        """Whether the run has rested since its last attempt began, so that none can have killed a worker."""
        self._position = self._loaded_at = 0
        self._wakeup: asyncio.Future[None] | None = None
        self._failure: BaseException | None = None
        self._steps = self._create_steps()

    # For the component

    def start(self, input: JournalEntry | None = None) -> None:
        """Drive the run in the background, from ``input`` if the run is new, and otherwise from its journal."""
        self._engine.busy[self] = None
        self._hold = self._activation.hold(self)
        self.task = self._engine.environment.tasks.start(self._drive(input))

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
        self._steps.forget_remote()
        self.stop()
        self._detach()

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

    @property
    def steps(self) -> int:
        """The number of outcomes so far."""
        return self.replay.position - (self.replay.held is not None) if self.is_loaded else self._stored.record.steps

    @property
    def has_attempts(self) -> bool:
        """Whether the code of a step is running, here or elsewhere, or its outcome has not been stored yet."""
        return bool(self._steps.finished) or any(attempt.is_executing for attempt in self._steps.running.values())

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
            await asyncio.wait([self.task], timeout=min(FINISH_SECONDS, max(deadline - time.monotonic() - 0.5, 0.0)))
            self._steps.stop()
            await asyncio.wait([self.task], timeout=0.25)
            self.stop()

    def _may_hand_over(self) -> bool:
        return self._activation.owned.is_moving and self._engine.can_hand_over

    # The machine

    def _enter(self, state: State) -> None:
        """Change the state. It may have become "settling" or "stopped" during any await, and there is no way back."""
        if self.state not in ("settling", "stopped"):
            self.state = state

    async def _drive(self, input: JournalEntry | None) -> None:
        self._program.extensions.resume(self._stored.record.headers)
        outputs = self._stored.outputs
        try:
            if input is not None:
                await self._stored.state.wait_until_durable()
                self._begin(input)
            while self.state != "stopped":
                try:
                    if outputs is not None and self.state in ("running", "resuming"):
                        await outputs.take(self.replay)
                    if self.state in _ACTIONS:
                        await _ACTIONS[self.state](self)
                except Moved:  # noqa: PERF203
                    if self._activation.ending is None or self._stored.state.refusal is not None:
                        raise
                    self.close()  # a transaction has lost its turn to the deactivation, and changed nothing
        except BaseException as error:
            self._failure = error
            if not isinstance(error, QuorateError):
                raise
        finally:
            self._leave()

    async def _load(self) -> None:
        if self._stored.record.is_repairing:
            await self._repair()
        else:
            await self._in_turn(self.load)

    async def _run(self) -> None:
        replay, steps, waits, clock = self.replay, self._steps, self._waits, self._engine.clock
        if self._engine.replays_always and self._may_reload():
            self.state = "loading"
            return
        must_commit = replay.fault or replay.ending or replay.has_new_patches or self._is_cancel_due()
        if not must_commit:
            steps.launch(replay, clock)
        finished, has_waits = steps.finished, replay.waits or replay.new_waits
        if must_commit or (has_waits and waits.has_event(clock.now())) or not steps.has_work:
            await self._commit()
        elif len(finished) == 1 and finished[0].entry.ended is not None:
            is_first_try = isinstance(finished[0], Attempt) and not finished[0].is_inherited
            must_store = has_waits or self._engine.replays_always or self._program.outputs
            if is_first_try and len(replay.steps) == 1 and not must_store:
                await self._go_ahead()
            else:
                self._deliver([await self._store_one()])
        elif finished:
            await self._commit()
        elif has_waits or steps.paused:
            await self._sleep(min(waits.next_time, steps.next_time) - clock.now())
        else:
            await self._sleep(math.inf)

    async def _go_ahead(self) -> None:
        """Deliver the only outcome, and then store it. If the code kills the worker, the next owner stores it first."""
        replay, stored, attempt = self.replay, self._stored, self._steps.finished[0]
        attempt.entry.set_position(self._position + 1)
        held = replay.held = []
        replay.deliver(attempt.key, attempt.entry)
        ending = replay.ending
        if ending and not ending.is_restart and stored.can_end_with(attempt.entry.size + ending.size):
            await self._commit()
        else:
            await self._store_one()
        if not self._steps.finished:  # otherwise the commit has lost its turn, and the run settles
            replay.held = None
            for release in held:
                release()

    async def _rest(self) -> None:
        if self._position >= LINGER_STEPS and not self._engine.replays_always:
            del self._engine.busy[self]
            await self._sleep(LINGER_SECONDS)
        if self.state != "resting":
            return
        if (fault := self.unload()) is None:
            self.state = "stopped"
            self._detach()
        else:
            await self._in_turn(lambda: self._become_stuck(fault))

    async def _settle(self) -> None:
        steps = self._steps
        if steps.finished:
            entry = steps.finished[0].entry  # the code has not acted on the outcome before it, or has failed to
            entry.shares_commit = entry.ended is not None and not (self.is_loaded and self.steps == self._position)
            await self._store_one()
        elif self._activation.ending is not None and self._may_hand_over() and (tokens := steps.detach()):
            await self._hand_over(tokens)
        elif steps.running:
            await self._sleep(math.inf)
        else:
            self.state = "stopped"

    def _leave(self) -> None:
        """End the driver. A run that has work left is found again by its reminders."""
        engine, activation, record = self._engine, self._activation, self._stored.record
        self.stop()
        self._detach()
        self.unload()
        activation.release_hold(self._hold)
        engine.busy.pop(self, None)
        del self._hold, self._steps.site  # leaves no cycle
        is_at_rest = record.is_waiting or record.status != "running"
        if activation.owned.closing or (is_at_rest and self._failure is None and self._stored.state.refusal is None):
            return
        for name in (RUNNING, TIMER):
            item = engine.dispatcher.scheduler.find(activation.owned, activation.key, "reminder", name)
            if self._failure is None or isinstance(self._failure, (Indeterminate, Moved)):
                engine.dispatcher.take(item)
            else:
                engine.dispatcher.scheduler.schedule(item, engine.retry_time())

    def _detach(self) -> None:
        if self._on_end is not None:
            self._on_end()
            self._on_end = None

    def _wake(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._engine.busy[self] = None
            self._wakeup.set_result(None)

    async def _sleep(self, seconds: float) -> None:
        self._wakeup = self._engine.environment.tasks.loop.create_future()
        alarm = None if seconds == math.inf else self._engine.clock.call_later(min(seconds, 86_400.0), self._wake)
        await self._wakeup
        if alarm is not None:
            alarm.cancel()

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
        id = self._activation.component.key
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

    async def _read(self) -> dict[str, JournalEntry]:
        entries = {key: entry async for key, entry in self._stored.journal.items()}
        self._position = self._loaded_at = max(entry.position for entry in entries.values())
        return entries

    async def load(self) -> None:
        """Replay the journal. Must run in a turn of the key."""
        record, seen = self._stored.record, self.replay.position if self.is_loaded else -1
        async with self._engine.loading:
            entries = await self._read()
            self._reset()
            for number, _ in enumerate(self.replay.replay(entries[INPUT], entries, seen=seen), 1):
                if number % PASS_OUTCOMES == 0:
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

    async def _repair(self) -> None:
        """End the attempts that go on elsewhere. When none is left, change the journal as the last repair says."""
        steps = self._steps
        if steps.finished:
            await self._store_one()
        elif steps.running:
            await self._sleep(math.inf)
        else:
            async with self._engine.loading:
                entries = await self._read()
                if self.state == "loading" and not steps.collect(entries, cancel=True):
                    await apply_repair(self._stored, entries, self._create_replay, self._in_turn)

    # Commits

    def _number(self, entry: JournalEntry) -> JournalEntry:
        if entry.ended is not None:
            self._position += 1
            entry.set_position(self._position)
        return entry

    async def _store_one(self) -> tuple[str, JournalEntry]:
        attempt = self._steps.finished.pop(0)
        await self._stored.write(attempt.key, self._number(attempt.entry))
        attempt.confirm()
        return attempt.key, attempt.entry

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

    def _in_turn(self, function: Callable[[], Awaitable[None]]) -> Awaitable[None]:
        """Run a function as a transaction of the key, and wait for its commit."""

        async def run() -> None:
            if self.state not in ("settling", "stopped"):
                self._program.extensions.resume(self._stored.record.headers)
                await function()

        return self._activation.transact("run", TRANSACTION_SECONDS, run)

    async def _commit(self) -> None:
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
        """Store what the code has come to. The ``outcomes`` and ``attempts`` that this adds are in the commit."""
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
                attempts.append(last := self._steps.finished.pop())
                await stored.write(last.key, self._number(last.entry))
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
        # A call goes on in its receiver anyway, and so does an attempt in another worker.
        self._steps.stop(lambda attempt: attempt.entry.kind != "call" and attempt.entry.runner is None)
        self.unload()

    async def _store_outcomes(
        self, fields: dict[str, Any], outcomes: list[tuple[str, JournalEntry]], attempts: list[AnyAttempt]
    ) -> None:
        """Write the next event, and as many finished attempts as fit."""
        stored, steps, now, size = self._stored, self._steps, self._engine.clock.now(), 0
        if self._is_cancel_due():  # an event comes first, because another outcome may end its wait
            fields["cancel"] = "raised"
            outcomes.append(("cancel", self.replay.cancel_entry(now, cancels_tasks=stored.is_finalized)))
        else:
            outcomes += await self._waits.take_event(now, fields)
        for key, entry in outcomes:
            await stored.write(key, self._number(entry))
            size = entry.size
        while steps.finished and len(attempts) < stored.entries_max:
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


_ACTIONS: Final[dict[State, Callable[[Driver], Awaitable[None]]]] = {
    "loading": Driver._load,
    "resuming": Driver._commit,
    "running": Driver._run,
    "resting": Driver._rest,
    "settling": Driver._settle,
}
