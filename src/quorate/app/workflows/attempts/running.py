"""Starts and stops the attempts of one run, as the run's state machine directs, and holds their permits."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from typing import Protocol, TypeAlias

import msgspec

from quorate.app.core._core import Step
from quorate.app.core.records.runs import Holder, JournalEntry
from quorate.app.delivery.poison import Trial, TrialNote
from quorate.app.limits.client import Ticket
from quorate.app.runtime.activation import Activation
from quorate.app.workflows.attempts.attempt import Attempt, Site
from quorate.app.workflows.attempts.detached import KeptResult, LocalAttempt, Origin
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.attempts.handover import RemoteAttempt
from quorate.app.workflows.attempts.permits import RunPermits
from quorate.app.workflows.journal.stored import StoredRun
from quorate.app.workflows.machine.decision import CollectAttempt
from quorate.app.workflows.machine.events import AttemptResult
from quorate.app.workflows.replay.program import Program
from quorate.errors import QuorateError

__all__ = ["AnyAttempt", "RunningAttempts"]

AnyAttempt: TypeAlias = Attempt | RemoteAttempt


class EntryWriter(Protocol):
    """The part of :class:`Driver` through which attempts write to the journal."""

    async def store_entry(self, attempt: AnyAttempt, entry: JournalEntry) -> bool: ...


class RunningAttempts(Site):
    """The attempts of one run. ``notify`` is called when ``ended``, ``queued``, ``granted`` or ``error`` changes."""

    __slots__ = (
        "_driver", "_dropped", "by_key", "ended", "error", "granted", "have_permits_changed", "holder", "notify",
        "permits", "queued",
    )  # fmt: skip

    def __init__(
        self, engine: Engine, program: Program, activation: Activation, stored: StoredRun, notify: Callable[[], None],
        driver: EntryWriter,
    ) -> None:  # fmt: skip
        Site.__init__(self, engine, program, activation, stored, stored.value_max)
        self._driver = driver
        self.notify = notify
        self.by_key: dict[str, AnyAttempt] = {}
        """The current attempt of each step, by the step's key in the journal."""
        self.ended: list[AttemptResult] = []
        """The attempts that have ended, and that the state machine has not read yet."""
        self.error: QuorateError | None = None
        """Why an attempt could not write to the run's store."""
        self.permits: RunPermits | None = None
        self.have_permits_changed = False
        """Whether ``queued``, ``granted`` or ``permits.expects_grant`` may have changed since ``Driver`` read them."""
        self.queued: list[str] = []
        """The keys of the steps that have begun to wait for a permit since the state machine was last told."""
        self.granted: list[str] = []
        """The keys of the waiting steps that have received their permits since the state machine was last told."""
        self._dropped: list[AnyAttempt] = []
        """The attempts that are still executing, although the run no longer waits for them."""
        self.holder: Holder | None = None
        """The holder that was durable when the attempts began. The record's may have changed in a failed commit."""

    # Starting

    def use_holder(self, holder: Holder | None) -> None:
        """Begin the next attempts under this holder. Nothing more is kept under the former one."""
        holding_runs = self.engine.detached.holding_runs
        if self.holder is not None:
            holding_runs.pop(self.holder, None)
        if holder is not None:
            holding_runs[holder] = self
        self.holder = holder

    def start(self, step: Step, instance: object, entry: JournalEntry | None, is_inherited: bool) -> None:
        """Run an attempt until it first waits, or queue its step for a permit.

        Call this outside of any asyncio task.
        """
        tickets: Sequence[Ticket] | None = ()
        if step.kind == "step" and (step.policy.limit is not None or step.policy.concurrency):
            permits = self._adopt_permits() if self.permits is None else self.permits
            if is_inherited:
                # Remember that the step may have been running when a worker died. The state machine forgets that if the
                # run is unloaded while the step waits for its permit.
                permits.inherited.add(step.key)
            if step.is_abandoned or (entry is not None and entry.error is not None):  # its code will not run
                permits.release(step.key)
            else:
                tickets = permits.take(step, self.stored.record, (entry and entry.until) or step.since)
            if tickets is None:
                self.queued.append(step.key)
                self._on_permit("")
                return
            is_inherited = step.key in permits.inherited
            permits.inherited.discard(step.key)
        attempt = Attempt(self, self.stored.record, instance, step, entry, is_inherited, tickets or ())
        self.by_key[step.key] = attempt
        attempt.task = self.engine.start_eagerly(attempt.run())

    def await_remote_attempt(self, action: CollectAttempt) -> None:
        """Start to wait, in the background, for the result of a detached attempt."""
        attempt = self.by_key[action.key] = RemoteAttempt(self.engine, action, self.on_end, self.activation.owned.epoch)
        attempt.task = self.engine.environment.tasks.start(attempt.run())

    def prepare_trial(self, step_id: str, note: TrialNote) -> Trial:
        """See :class:`Site`."""
        slot = self.stored.state.key.slot
        return self.engine.poison.prepare_at(slot.epoch, slot.since, step_id, note)

    async def store_entry(self, attempt: Attempt) -> bool:
        """See :class:`Site`."""
        return self.by_key.get(attempt.key) is attempt and await self._driver.store_entry(attempt, attempt.entry)

    def on_end(self, attempt: AttemptResult) -> None:
        """Note that an attempt has ended."""
        if self.by_key.get(attempt.key) is attempt:
            del self.by_key[attempt.key]
            self.ended.append(attempt)
            self.notify()

    def on_error(self, attempt: Attempt, error: QuorateError) -> None:
        """Note that an attempt could not write to the run's store."""
        if self.by_key.get(attempt.key) is attempt:
            self.error = error
            self.notify()

    # Stopping

    def drop(self) -> None:
        """Stop all attempts. Discard the results, errors and permit updates that the state machine has not read yet."""
        for attempt in self.by_key.values():
            attempt.stop()
        self._dropped = [attempt for attempt in (*self._dropped, *self.by_key.values()) if attempt.is_executing]
        self.by_key, self.ended, self.queued, self.granted, self.error = {}, [], [], [], None

    def executing_keys(self) -> list[str]:
        """Return the keys of the steps whose code is running in this worker, and has not been stopped."""
        return [key for key, attempt in self.by_key.items() if attempt.can_outlast_move]

    def detach(self) -> dict[str, JournalEntry]:
        """Let the executing attempts continue in this worker, although the run is about to move.

        Return their journal entries by step key. Each has a token with which the next owner can ask for the result.
        """
        return {key: self._detach_running(key) for key in self.executing_keys()}

    def keep(self, results: Sequence[AttemptResult]) -> None:
        """Detach the attempts that have begun, and the ``results`` that may not be stored, for the run's next load."""
        holder, detached = self.holder, self.engine.detached
        if holder is None or holder not in detached.holding_runs:
            return
        for key, attempt in list(self.by_key.items()):
            if isinstance(attempt, Attempt) and attempt.is_worth_keeping:
                self._detach_running(key)
        unread = [attempt for attempt in self.ended if isinstance(attempt, Attempt) and attempt.step.kind == "step"]
        for attempt in unread:
            attempt.add_digest()
        for result in (*results, *unread):
            if result.has_result or result.fault is not None:
                self._detach(result.key, KeptResult(result, self.engine.tasks.done), result.entry)
        self.use_holder(None)
        for entry in (detached.list_kept(holder) or {}).values():
            assert entry.runner is not None, "it was detached"
            detached.doubt(entry.runner.token)

    def lose_session(self) -> None:
        """Stop the attempts that cannot go on without a session, before the others are kept."""
        for attempt in self.by_key.values():
            if isinstance(attempt, Attempt) and not attempt.can_outlast_session:
                attempt.stop()

    def _detach_running(self, key: str) -> JournalEntry:
        attempt = self.by_key.pop(key)
        assert isinstance(attempt, Attempt), "it is executing here"
        attempt.add_digest()
        entry = self._detach(key, attempt, attempt.entry)
        attempt.end_crash_trial()
        self._dropped.append(attempt)
        return entry

    def _detach(self, key: str, attempt: LocalAttempt, entry: JournalEntry) -> JournalEntry:
        """Give an attempt a token, and return the journal entry that stands for it until its result is collected."""
        runner = self.engine.new_token(self.holder, key)
        # A trial note stays in the stored entry, because the step may still kill this worker. But from now on, other
        # suspects may run beside it.
        entry = msgspec.structs.replace(
            entry, is_alone=False, runner=runner, ended=None, value=b"", error=None, until=None
        )
        origin = Origin(self.program.name, self.activation.key, key, runner, self.holder)
        self.engine.detached.add(attempt, origin, entry)
        return entry

    def call_when_unused(self, instance: object, function: Callable[[], None]) -> None:
        """Call ``function`` as soon as no step is executing on ``instance``, an object of the workflow's class."""
        for attempt in (*self.by_key.values(), *self._dropped) if self.by_key or self._dropped else ():
            uses_instance = isinstance(attempt, Attempt) and attempt.instance is instance and attempt.is_executing
            if uses_instance and attempt.task is not None and not attempt.task.done():
                attempt.task.add_done_callback(lambda _: self.call_when_unused(instance, function))
                return
        function()

    # Permits

    def _adopt_permits(self) -> RunPermits:
        """Return the run's ``RunPermits``. Reuse the one that stayed in memory while the run was unloaded, if any."""
        if self.permits is None:
            parking, owned, key = self.engine.parking, self.activation.owned, self.activation.key
            self.permits = parking.find(owned, key) or RunPermits(parking, owned, key)
            self.permits.adopt(self._on_permit)
        return self.permits

    def _on_permit(self, key: str) -> None:
        """Report a change in the run's permits. ``key`` names the step that has received its permit, or is empty."""
        if key:
            self.granted.append(key)
        self.have_permits_changed = True
        self.notify()

    def release_permits_except(self, keys: Container[str]) -> None:
        """Give up the permits and the queue positions of all waiting steps, except the steps in ``keys``."""
        if self.permits is not None:
            self.permits.release_all(keys)

    def park_permits(self, keys: Container[str]) -> None:
        """Prepare to unload the run: only the steps in ``keys`` keep their places in the queues for permits."""
        self.release_permits_except(keys)
        permits, self.permits = self.permits, None
        if permits:
            permits.park(self.stored.record.timer)

    def queued_entries(self, steps: dict[str, Step]) -> Iterator[tuple[str, JournalEntry]]:
        """Yield a journal entry for each step that waits for a permit, to show to operators."""
        return self.permits.entries(steps) if self.permits else iter(())
