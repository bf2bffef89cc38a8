"""The steps and calls of a loaded run that have no outcome yet, and their attempts.

::

    due ──▶ running ──▶ finished ──▶ its entry is stored: an outcome, or a pause
     ▲                                                                    │
     └──────────────────────────── paused ◀───────────────────────────────┘
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Mapping, Sequence
from typing import TypeAlias, final

import msgspec

from quorate.app.core._core import BaseOpenSteps
from quorate.app.core.records.runs import JournalEntry
from quorate.app.limits.desk import Ticket
from quorate.app.workflows.attempts.attempt import Attempt, Site
from quorate.app.workflows.attempts.handover import RemoteAttempt
from quorate.app.workflows.attempts.permits import Places
from quorate.app.workflows.journal.kept import find_kept, reuse
from quorate.app.workflows.journal.records import STEPS_MAX
from quorate.app.workflows.replay.replay import Replay, Step
from quorate.errors import QuorateError

__all__ = ["AnyAttempt", "OpenSteps"]

AnyAttempt: TypeAlias = Attempt | RemoteAttempt


@final
class OpenSteps(BaseOpenSteps):
    """The open steps of one run. ``core/runs/open_steps.pxi`` finds the due ones, and starts the usual attempt."""

    __slots__ = ()

    site: Site
    running: dict[str, AnyAttempt]
    finished: list[AnyAttempt]
    places: Places | None
    _attempt_class = Attempt

    def restore(self, entries: Mapping[str, JournalEntry], replay: Replay, *, is_inherited: bool) -> None:
        """Take the open entries of a journal. ``is_inherited``: they may have been running when a worker died."""
        self._inherited = set(replay.steps) if is_inherited else set()
        self._kept = find_kept(entries)
        targets = {name[0] for name in self._kept if isinstance(name, tuple)}  # only _launch_any reuses an outcome
        self._inherited |= {f"{target}#{number + 1}" for target in targets for number in range(STEPS_MAX)}
        for key, entry in entries.items():
            if entry.runner is not None and key not in replay.steps:
                replay.refuse(f"the code does not reach {entry.name} at {entry.line}, which is running", entry.line)
            elif entry.runner is None and key in replay.steps and not entry.position:
                self.pause(key, entry)
        if self.collect(entries, cancel=False):  # one that ends before the first launch must not look like a new step
            replay.changed = [
                key for key in replay.changed if key not in self.running or replay.steps[key].is_abandoned
            ]
        parking, activation = self.site.engine.parking, self.site.activation
        parking.release(activation.owned, activation.key, kept=() if replay.fault else replay.steps)
        if not (problems := self.site.engine.environment.problems).is_empty:
            # A failure whose commit was lost is not in the step's entry, so its success would not remove it.
            failing = {entry.name for entry in self.paused.values() if entry.failures}
            for name in {step.name for step in replay.steps.values()} - failing:
                problems.remove(activation.owned, activation.key, name)

    def collect(self, entries: Mapping[str, JournalEntry], *, cancel: bool) -> bool:
        """Wait for the attempts that go on in other workers, or cancel them. Returns whether there are any."""
        for key, entry in entries.items():
            if entry.runner is not None and key not in self.paused:
                attempt = self.running[key] = RemoteAttempt(self.site.engine, key, entry, is_abandoned=cancel)
                attempt.task = self.site.engine.environment.tasks.start(self.follow(attempt, self.site))
        return bool(self.running)

    def pause(self, key: str, entry: JournalEntry) -> None:
        """Keep the entry of an open step until its next attempt is due."""
        self.paused[key] = entry
        heapq.heappush(self._pauses, (entry.until or 0.0, key))
        self._due.append(key)  # the code may have given the step up meanwhile

    @property
    def next_time(self) -> float:
        """When the next pause ends."""
        while self._pauses and (
            (entry := self.paused.get(self._pauses[0][1])) is None or (entry.until or 0.0) != self._pauses[0][0]
        ):
            heapq.heappop(self._pauses)
        return self._pauses[0][0] if self._pauses else math.inf

    def _end_pauses(self, now: float) -> list[str]:
        keys = []
        while self._pauses and self.next_time <= now:
            keys.append(heapq.heappop(self._pauses)[1])
        return keys

    def _is_due_again(self, step: Step, now: float) -> bool:
        """Return whether a step that is running, paused or abandoned needs an attempt now."""
        if step.key in self.running:
            if step.is_abandoned:
                self.running[step.key].abandon()
            return False
        if step.key in self.paused:
            return not _must_wait(step, self.paused[step.key], now)
        return not any(attempt.key == step.key for attempt in self.finished)

    def _launch_any(self, step: Step, instance: object) -> None:
        site, key = self.site, step.key
        is_limited = step.kind == "step" and (step.policy.limit is not None or step.policy.concurrency)
        if (tickets := self._take_places(step) if is_limited else ()) is None:
            return
        attempt = Attempt(site, instance, step, self.paused.pop(key, None), key in self._inherited)
        attempt.tickets = tickets
        self._inherited.discard(key)
        if self._kept:
            reuse(self._kept, step, attempt.entry)
        self.running[key] = attempt
        if (task := site.engine.environment.tasks.start_eagerly(self.follow(attempt, site))) is not None:
            attempt.task = task

    def _take_places(self, step: Step) -> Sequence[Ticket] | None:
        """Return the tickets for an attempt, or None while the step has to wait."""
        if self.places is None:
            parking, owned, key = self.site.engine.parking, self.site.activation.owned, self.site.activation.key
            self.places = parking.find(owned, key) or Places(parking, owned, key)
            self.places.adopt(self._on_turn)
            self._inherited |= self.places.inherited
        if step.is_abandoned:
            self.places.release(step.key)
            return ()
        entry = self.paused.get(step.key)
        return self.places.take(step, self.site.stored.record, (entry and entry.until) or step.since)

    def _on_turn(self, key: str) -> None:
        if key:
            self._due.append(key)
        self.site.on_end(None, None)

    def park(self) -> bool:
        """Leave the tickets to the worker, because the run is unloaded. Returns whether there are any."""
        if not self.places:
            return False
        self.places.park(self._inherited, self.site.stored.record.timer)
        self.places = None
        return True

    async def follow(self, attempt: AnyAttempt, site: Site) -> None:
        """Run an attempt, or the rest of it, and note its result."""
        error = None
        try:
            await attempt.run()
        except QuorateError as raised:
            error = raised
        finally:
            for ticket in attempt.tickets:
                ticket.release()
            if self.running.get(attempt.key) is attempt:  # otherwise it was handed over
                del self.running[attempt.key]
                if attempt.has_result:
                    self.finished.append(attempt)
                    if attempt.entry.failures:
                        self._report(attempt.entry, site)
                elif attempt.fault is None and not attempt.is_stopped:
                    if attempt.is_inherited:
                        self._inherited.add(attempt.key)
                    self.pause(attempt.key, attempt.entry)
                site.on_end(attempt.fault, error)

    @staticmethod
    def _report(entry: JournalEntry, site: Site) -> None:
        """List a failing step among the worker's problems until it has an outcome."""
        problems, subject = site.engine.environment.problems, (site.activation.owned, site.activation.key, entry.name)
        if entry.ended is None and site.stored.record.ended is None:  # an operator may have ended the run
            failures = entry.attempts + entry.prevented
            problems.add(*subject, entry.failures[-1].text, failures=failures, retry_at=entry.until)
        else:
            problems.remove(*subject)

    def stop(self, is_chosen: Callable[[AnyAttempt], bool] | None = None) -> None:
        """End attempts without a result, by default all of them. No step waits for a place afterwards."""
        if self.places is not None:
            self.places.release_all()
            self.places = None
        for attempt in filter(is_chosen, self.running.values()):
            attempt.stop()

    def forget_remote(self) -> None:
        """Interrupt the attempts in other workers, because the run has ended."""
        for attempt in (*self.running.values(), *self.finished):
            attempt.confirm()

    def detach(self) -> dict[str, JournalEntry]:
        """Let the running steps go on without this run. Returns their entries, with the tokens for the next owner."""
        tokens = {}
        for key, attempt in list(self.running.items()):
            if isinstance(attempt, Attempt) and attempt.can_outlast_move:
                del self.running[key]
                attempt.end_trial()
                tokens[key] = msgspec.structs.replace(attempt.entry, runner=self.site.engine.detach(attempt))
        return tokens


def _must_wait(step: Step, entry: JournalEntry, now: float) -> bool:
    """Return whether a step must back off. A cancel ends the pause before a retry, but not before a skip."""
    return (entry.until or 0.0) > now and (not step.is_abandoned or entry.error is not None)
