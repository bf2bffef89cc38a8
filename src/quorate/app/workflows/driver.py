"""Advances one loaded run until it waits, is stuck or has ended.

::

    replay ──▶ new steps ──▶ attempts ──▶ commit ──▶ outcomes ──▶ replay
                 signals, timers, cancel ──┘

Only the driver assigns positions to outcomes, and the code sees an outcome only after its commit. The outcome of a
single step is a write of one entry. Anything else is a transaction in the key's turn, so it never overlaps a signal or
a cancel. A run that has work to do keeps the reminder ``RUNNING``, by which the next owner of its slot finds it.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final, final

import msgspec

from quorate.app.model.component import Component
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.invocation import InternalCall, Invocation, Refused
from quorate.app.state.runs import RUNNING
from quorate.app.state.view import StateView
from quorate.app.workflows.attempts import Attempt, Site
from quorate.app.workflows.engine import Engine
from quorate.app.workflows.journal import CHILD, INPUT, Error, JournalEntry
from quorate.app.workflows.program import Program
from quorate.app.workflows.replay import Fault, Replay, Step
from quorate.app.workflows.stored import TIMER, StoredRun
from quorate.errors import Indeterminate, Moved, QuorateError

__all__ = ["Driver"]

TRANSACTION_SECONDS: Final = 120.0
"""The time limit of a transaction, which may have to read a whole journal."""
PASS_OUTCOMES: Final = 200
"""How many outcomes are replayed in one pass of the event loop."""
LINGER_STEPS: Final = 32
LINGER_SECONDS: Final = 10.0
"""A run with a longer journal stays loaded this long, so that frequent signals do not each cause a replay."""
WAITS_SHOWN: Final = 5
OTHER_ENTRIES: Final = 6
"""The other rows that a commit may hold besides attempts: a wait, its signal, two reminders and two index rows."""
_NONE: Final = msgspec.msgpack.encode(None)

_log = logging.getLogger("quorate.app")


@final
class _Hold(Invocation):
    """Acts as an open stream: it keeps its key active, and is notified when the key is deactivated."""

    def __init__(self, on_end: Callable[[], None]) -> None:
        super().__init__("hook", "run", None)
        self._on_end = on_end

    def answer(self, result: Any, error: QuorateError | None) -> None:
        self._on_end()


@final
class Driver:
    """One run while it is in memory. ``on_end`` is called when another driver may take its place."""

    replay: Replay
    task: asyncio.Task[None]

    def __init__(
        self, engine: Engine, program: Program, activation: Activation, stored: StoredRun, on_end: Callable[[], None]
    ) -> None:
        self.is_loaded = False
        self.children: Final[dict[str, JournalEntry]] = {}
        """The outcomes that children have sent, by the step that asked for each."""
        self._engine = engine
        self._program = program
        self._activation = activation
        self._stored = stored
        self._on_end: Callable[[], None] | None = on_end
        self._attempts: dict[str, Attempt] = {}
        self._finished: list[Attempt] = []
        self._paused: dict[str, JournalEntry] = {}
        """The stored entries of open steps that have no attempt now."""
        self._ready: list[str] = []
        self._outcomes: list[tuple[str, JournalEntry]] = []
        self._inherited: set[str] = set()
        self._position = self._loaded_at = 0
        self._restarted: JournalEntry | None = None
        self._wakeup: asyncio.Future[None] | None = None
        self._queued: InternalCall | None = None
        self._failure: BaseException | None = None
        self._is_active = False
        """Whether the store says that the run has work to do. No attempt may begin otherwise."""
        self._is_poked = self._has_timer_fired = self._is_closing = self._is_stopped = self._is_at_rest = False

    # For the component

    def start(self, input: JournalEntry | None = None) -> None:
        """Drive the run in the background, from ``input`` if the run is new, and otherwise from its journal."""
        self._engine.busy[self] = None
        self._hold = _Hold(self._close)
        self._activation._streams[self._hold] = None
        self._is_closing = self._activation.ending is not None
        self.task = self._engine.environment.tasks.start(self._drive(input))

    def poke(self, *, has_timer_fired: bool = False) -> None:
        """Check for signals, outcomes of children, a cancellation and timers once the running call has committed."""
        self._is_poked, self._is_at_rest = True, False
        self._has_timer_fired |= has_timer_fired
        self._wake()

    def stop(self) -> None:
        """Interrupt all attempts, and write nothing more."""
        self._is_stopped = True
        for attempt in self._attempts.values():
            attempt.stop()
        self._wake()

    async def interrupt(self, seconds: float) -> None:
        """Interrupt the attempts of a key that is being deactivated, and wait for them to remove their marks."""
        for attempt in self._attempts.values():
            attempt.stop()
        await asyncio.wait([self.task], timeout=seconds)
        self.stop()

    def _close(self) -> None:
        """Handle the key's deactivation. Running attempts may finish, unless their outcomes could not be stored."""
        self._is_closing = True
        if self._queued is not None:  # the queued transaction will never run
            self._queued.fail(Moved("the key is being deactivated"))
        if self._stored.state.refusal is not None:
            self.stop()
        self._wake()

    def open_entries(self) -> Iterator[tuple[str, JournalEntry]]:
        """Yield the attempts and the waits that are under way."""
        for key, attempt in self._attempts.items():
            yield key, attempt.entry
        for key, step in self.replay.waits.items() if self.is_loaded else ():
            yield key, _entry_of(step)

    @property
    def steps(self) -> int:
        """The number of outcomes so far."""
        return self.replay.position if self.is_loaded else self._stored.record.steps

    def _wake(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._engine.busy[self] = None
            self._wakeup.set_result(None)

    # Loading

    def _create_replay(self) -> None:
        engine, stored, activation = self._engine, self._stored, self._activation
        self.unload()
        self.replay = Replay(
            self._program, activation.component.key, stored.record, engine.runtime, engine.resources[self._program]
        )
        self.is_loaded = True
        self._site = Site(
            engine, self.replay, stored.state.key.address, stored.record.incarnation, activation.owned.epoch,
            stored.value_max, stored.journal.put,
        )  # fmt: skip

    def _begin(self, input: JournalEntry) -> None:
        self._position = self._loaded_at = 0
        self._is_active = True
        self.children.clear()
        self._create_replay()
        self.replay.begin(input)

    async def load(self) -> None:
        """Replay the journal. Must run in a turn of the key."""
        record = self._stored.record
        async with self._engine.loading:
            entries = {key: entry async for key, entry in self._stored.journal.items()}
            self._create_replay()
            for number, _ in enumerate(self.replay.replay(entries[INPUT], entries), 1):
                if number % PASS_OUTCOMES == 0:
                    await asyncio.sleep(0)
        self._position = self._loaded_at = max(entry.position for entry in entries.values())
        self._paused = {key: entries[key] for key in self.replay.steps if key in entries}
        self.children.update((key[len(CHILD) :], entry) for key, entry in entries.items() if key.startswith(CHILD))
        if record.epoch != self._site.epoch and not record.is_waiting and not self._is_poked:
            self._inherited = set(self.replay.steps)
        self._is_active = False  # forces a write first, so steps are not repeated while the store refuses writes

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
            self._stored.state.definition.warn_once(f"{mistake.line}: {mistake.reason}")

    # The loop

    async def _drive(self, input: JournalEntry | None) -> None:
        self._program.extensions.resume(self._stored.record.headers)
        try:
            if input is not None:
                await self._stored.state.wait_until_durable()
                self._begin(input)
            elif not (self.is_loaded or self._is_closing):
                await self._in_turn(self.load)
            while not (self._is_stopped or self._is_closing):
                await self._advance()
        except QuorateError as error:
            self._failure, self._is_at_rest = error, False
        except BaseException as error:
            self._failure = error
            self._leave()
            raise
        try:
            while self._is_closing and not self._is_stopped and (self._attempts or self._finished):
                await (self._store_one() if self._finished else self._sleep())
        except QuorateError:
            pass  # the next owner repeats the step
        finally:
            self._leave()

    async def _advance(self) -> None:
        replay, record = self.replay, self._stored.record
        has_verdict = replay.fault is not None or replay.ending is not None
        must_store = not self._is_active or replay.has_new_patches
        if self._engine.replays_always and self._may_reload():
            await self._in_turn(self.load)
            return
        is_held = has_verdict or must_store or (record.cancel == "requested" and not replay.is_ending)
        if (replay.changed or self._ready) and not is_held:
            self._launch()
        if self._is_at_rest:
            await self._rest()
        elif (
            has_verdict or must_store or self._is_poked or replay.has_new_waits
            or not (self._attempts or self._finished) or len(self._finished) > 1
            or (self._finished and self._finished[0].entry.ended is None)
        ):  # fmt: skip
            await self._in_turn(self._transact)
            self._engine.failing_since = None
            if self._restarted is not None:
                input, self._restarted = self._restarted, None
                self._begin(input)
                self._is_poked = self._stored.record.cancel == "requested"
            outcomes, self._outcomes = self._outcomes, []
            for key, entry in outcomes if not self._is_stopped else ():
                self._deliver(key, entry)
        elif self._finished:
            key, entry = await self._store_one()
            if not self._is_stopped:
                self._deliver(key, entry)
        else:
            await self._sleep()

    def _may_reload(self) -> bool:
        replay = self.replay
        is_busy = self._attempts or self._finished or replay.has_new_patches or replay.fault
        return self._position > self._loaded_at and not is_busy

    def _deliver(self, key: str, entry: JournalEntry) -> None:
        if self.replay.fault is None:
            self.replay.deliver(key, entry)

    async def _sleep(self) -> None:
        self._wakeup = self._engine.environment.tasks.loop.create_future()
        await self._wakeup

    async def _rest(self) -> None:
        """Unload a run whose record says that it waits."""
        if self._position >= LINGER_STEPS and not self._engine.replays_always:
            alarm = self._engine.clock.call_later(LINGER_SECONDS, self._wake)
            del self._engine.busy[self]
            await self._sleep()
            alarm.cancel()
        if self._is_at_rest:
            if (fault := self.unload()) is None:
                self._is_stopped = True
                self._detach()
            else:
                self.replay.fault = fault
                await self._in_turn(self._transact)

    def _detach(self) -> None:
        if self._on_end is not None:
            self._on_end()
            self._on_end = None

    def _leave(self) -> None:
        """End the driver. A run that has work left is found again by its reminders."""
        engine, activation = self._engine, self._activation
        self.stop()
        self._detach()
        self.unload()
        activation._streams.pop(self._hold, None)
        engine.busy.pop(self, None)
        del self._hold
        if activation.owned.closing or (self._is_at_rest and self._stored.state.refusal is None):
            return
        for name in (RUNNING, TIMER):
            item = engine.dispatcher.scheduler.find(activation.owned, activation.key, "reminder", name)
            if self._failure is None or isinstance(self._failure, (Indeterminate, Moved)):
                engine.dispatcher.take(item)
            else:
                engine.dispatcher.scheduler.schedule(item, engine.retry_time())

    # Attempts

    def _launch(self) -> None:
        replay = self.replay
        ready, self._ready, replay.changed = self._ready + replay.changed, [], []
        for key in ready:
            step, paused = replay.steps.get(key), self._paused.get(key)
            if step is None:
                continue
            if key in self._attempts:
                if step.is_abandoned:
                    self._attempts[key].interrupt()
            elif paused is not None and self._must_wait(step, paused):
                pass
            elif not (step.is_abandoned and any(attempt.step is step for attempt in self._finished)):
                attempt = Attempt(self._site, step, self._paused.pop(key, None), key in self._inherited)
                self._inherited.discard(key)
                self._attempts[key] = attempt
                self._engine.environment.tasks.start(self._attempt(attempt))

    def _must_wait(self, step: Step, entry: JournalEntry) -> bool:
        """Return whether a step must back off. A cancellation ends the pause before a retry, but not before a skip."""
        is_due = entry.until is None or entry.until <= self._engine.clock.now()
        return not is_due and (not step.is_abandoned or entry.error is not None)

    async def _attempt(self, attempt: Attempt) -> None:
        key, entry = attempt.step.key, attempt.entry
        self._program.extensions.resume(attempt.step.headers)
        try:
            if await attempt.run():
                self._finished.append(attempt)
                if entry.failures:
                    self._report(entry)
            elif entry.epoch and not self._is_at_rest:  # the worker has survived the trial
                await self._stored.journal.put(key, msgspec.structs.replace(entry, epoch=0, is_alone=False))
        except QuorateError as error:
            self._failure = error
            self.stop()
        finally:
            del self._attempts[key]
            self._wake()

    def _report(self, entry: JournalEntry) -> None:
        """List a failing step among the worker's problems until it has an outcome."""
        problems, subject = (
            self._engine.environment.problems,
            (self._activation.owned, self._activation.key, entry.name),
        )
        if entry.ended is None:
            problems.add(
                *subject, entry.failures[-1].text, failures=entry.attempts + entry.prevented, retry_at=entry.until
            )
        else:
            problems.remove(*subject)

    def _number(self, key: str, entry: JournalEntry) -> tuple[str, JournalEntry]:
        if entry.ended is not None:
            entry.position = self._position = self._position + 1
        return key, entry

    async def _store_one(self) -> tuple[str, JournalEntry]:
        attempt = self._finished.pop(0)
        key, entry = self._number(attempt.step.key, attempt.entry)
        await self._stored.write(key, entry)
        return key, entry

    # Transactions

    async def _in_turn(self, function: Callable[[], Awaitable[None]]) -> None:
        """Run a function as a transaction of the key, and wait for its commit."""

        async def run(work: InternalCall, component: Component[Any], state: StateView) -> None:
            self._queued = None
            if self._is_stopped:
                return
            self._program.extensions.resume(self._stored.record.headers)
            state.begin(work)
            try:
                await function()
                state.commit()
            except BaseException as error:
                state.abort()
                if isinstance(error, QuorateError):
                    raise Refused(error) from None
                raise

        if self._activation.ending is not None:
            raise Moved("the key is being deactivated")
        work = self._queued = InternalCall("hook", "run", TRANSACTION_SECONDS, run)
        work.is_transaction = True
        self._activation.receive_own(work)
        if (error := await work.outcome) is not None:
            raise error

    async def _transact(self) -> None:
        replay, stored = self.replay, self._stored
        self._is_poked = replay.has_new_waits = False
        ending = replay.ending
        if (
            ending is not None
            and max(len(ending.value), len(ending.error.declared if ending.error else b"")) > stored.value_max
        ):
            reason = f"the result, error or new input has over {stored.value_max:,} bytes: store the data elsewhere"
            replay.refuse(reason, self._program.first_line)
        if replay.fault is not None:
            await self._become_stuck(replay.fault)
            return
        fields: dict[str, Any] = {"steps": self._position, "epoch": self._site.epoch}
        if replay.has_new_patches:
            fields["patches"] = tuple(name for name, is_new in replay.patches.items() if is_new)
            replay.has_new_patches = False
        if ending is None:
            await self._make_progress(fields)
        elif ending.is_restart:
            self._restarted = await stored.restart(ending.value)
        else:
            await stored.end(ending.value, ending.error, **fields)
            self.conclude()

    def conclude(self) -> None:
        """Stop, because the running transaction leaves the run nothing to do."""
        self.stop()
        self._is_at_rest = True
        self._detach()

    async def _become_stuck(self, fault: Fault) -> None:
        stored = self._stored
        _log.warning("%s is stuck at %s: %s", stored.state.key.shown, fault.line, fault.reason, exc_info=fault.error)
        await stored.save(
            status="stuck", reason=fault.reason, line=fault.line, is_waiting=False, steps=self._position,
            epoch=self._site.epoch, timer=None, waits=(),
            stuck_at=stored.record.stuck_at if stored.record.status == "stuck" else self._engine.clock.now(),
        )  # fmt: skip
        self.conclude()

    async def _make_progress(self, fields: dict[str, Any]) -> None:
        """Store the outcomes that are ready, or record that the run is waiting."""
        replay, stored, record = self.replay, self._stored, self._stored.record
        outcomes, size, entries_max = [], 0, stored.state.key.slot.storage.store.entries_max
        if (event := await self._next_event(fields)) is not None:  # first, because another outcome may end its wait
            outcomes.append(self._number(*event))
            await stored.write(*event)
            size, self._is_poked = len(event[1].value), True  # there may be another one
        for _ in range(min(len(self._finished), max(entries_max - OTHER_ENTRIES, 1))):
            entry = self._finished[0].entry
            if size and size + _size_of(entry) > stored.value_max:
                break
            step, size = self._finished.pop(0).step, size + _size_of(entry)
            entry.shares_commit = bool(outcomes) and entry.ended is not None
            await stored.write(*self._number(step.key, entry))
            if entry.ended is None:
                self._paused[step.key] = entry
            else:
                outcomes.append((step.key, entry))
        self._ready += [key for key, entry in self._paused.items() if not self._must_wait(replay.steps[key], entry)]
        has_work = outcomes or self._attempts or self._finished or self._ready
        is_waiting = not (has_work or any(key in replay.steps and key not in self._paused for key in replay.changed))
        waits = [step for step in replay.waits.values() if event is None or step.key != event[0]]
        ends = [*(step.until for step in waits), *(entry.until for entry in self._paused.values())]
        times = [time for time in ends if time is not None]
        now, timer = self._engine.clock.now(), min(times, default=None)
        if is_waiting:
            shown = itertools.chain(self._paused.values(), map(_entry_of, waits))
            fields["waits"] = tuple(map(_summary_of, itertools.islice(shown, WAITS_SHOWN)))
            fields["passed"] = self._position
            fields["has_paused_call"] = any(entry.kind == "call" for entry in self._paused.values())
        if timer is not None and timer <= now and not is_waiting:
            timer, self._is_poked = min((time for time in times if time > now), default=None), True
        is_earlier = (timer or math.inf) < (record.timer or math.inf)
        if self._has_timer_fired or is_earlier or (is_waiting and timer != record.timer):
            fields["timer"], self._has_timer_fired = timer, False
        note = replay.warning or Fault("", "")
        self._warn(replay.warning)
        if len(fields) > 2 or not self._is_active or note.reason != record.reason:
            fields = {"waits": (), "reason": note.reason, "line": note.line, **fields, "steps": self._position}
            await stored.save(status="running", is_waiting=is_waiting, **fields)
        self._outcomes, self._is_active, self._is_at_rest = outcomes, not is_waiting, is_waiting

    async def _next_event(self, fields: dict[str, Any]) -> tuple[str, JournalEntry] | None:
        """Return the pending cancellation, or the outcome of the wait that ended first."""
        replay, stored, now = self.replay, self._stored, self._engine.clock.now()
        if stored.record.cancel == "requested" and not replay.is_ending:
            fields["cancel"] = "raised"
            return "cancel", JournalEntry("cancel", "cancel", now, ended=now)
        first: tuple[float, Step, JournalEntry | None] | None = None
        names = set()
        for step in list(replay.waits.values()):
            arrival = self.children.get(step.source) if step.kind == "child" else None
            if step.kind == "signal" and step.source not in names:
                names.add(step.source)
                arrival = await stored.next_signal(step.source)
            until = math.inf if step.until is None else step.until
            if arrival is not None and arrival.started > until:  # it came too late, and stays for another wait
                arrival = None
            time = until if arrival is None else arrival.started
            if (arrival is not None or until <= now) and (first is None or time < first[0]):
                first = time, step, arrival
        if first is None:
            return None
        _, step, arrival = first
        entry = _entry_of(step)
        entry.ended = now
        if arrival is not None:
            entry.value, entry.error, entry.until = arrival.value, arrival.error, None
            if step.kind == "signal":
                fields["signals"] = await stored.remove_signal(step.source)
        elif step.kind == "sleep":
            entry.value = _NONE
        else:
            entry.error = Error("WaitTimeout", f"{stored.state.key.shown} timed out waiting for {step.name}")
        return step.key, entry


def _entry_of(step: Step) -> JournalEntry:
    return JournalEntry(step.kind, step.name, step.since, step.line, until=step.until)


def _summary_of(entry: JournalEntry) -> JournalEntry:
    return JournalEntry(entry.kind, entry.name, entry.started, entry.line, until=entry.until)


def _size_of(entry: JournalEntry) -> int:
    failures = sum(len(failure.text) for failure in entry.failures)
    error = 0 if entry.error is None else len(entry.error.declared) + 2 * len(entry.error.message)
    return len(entry.value) + len(entry.arguments) + failures + error + 500
