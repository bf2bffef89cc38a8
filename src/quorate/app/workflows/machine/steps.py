"""The steps and calls of a run that have begun, and whose outcomes are not durable yet. Each has one state.

::

              ┌──▶ queued ──┐
              │             ▼
    begun ──▶ due ◀─────────┘
              ▲ └──▶ running ──▶ finished ──▶ storing ──▶ its outcome goes to run()
              │       │   │         ▲            │
              │       │   └──▶ stopping ──▶ gone │
              └── paused ◀───────────────────────┘

* due: the step needs an attempt. queued: it waits for a permit. paused: it waits for the time of its next attempt.
* running: an attempt is under way, in this worker or in a former owner of the run.
* stopping: the attempt is being interrupted, and its result is not needed.
* finished: the attempt has a result, which is either an outcome or the time of a retry.
* storing: that result is in a commit that is not durable yet.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterator
from typing import Any, Final, Literal, TypeAlias

from quorate.app.core._core import Step
from quorate.app.core.records.runs import AttemptFailure, AttemptToken, Error, JournalEntry
from quorate.app.core.records.setbacks import AnySetback, FailedAttempt, PreventedAttempt, Setback
from quorate.app.model.retry import Retry, backoff
from quorate.app.workflows.journal.records import shorten
from quorate.app.workflows.machine.decision import AbandonAttempt, Action, CollectAttempt, StopAttempt
from quorate.app.workflows.machine.events import AttemptResult
from quorate.app.workflows.replay.replay import Replay

__all__ = ["CANCELED", "OpenStep", "OpenSteps", "StepState", "decide_setback", "time_limit_of"]

FAILURES_KEPT_MAX: Final = 10
"""How many of a step's most recent failures its journal entry lists."""
PREVENTED_ATTEMPT_BACKOFF_SECONDS_MAX: Final = 10.0
"""The longest pause before a retry, if something outside of the step's code has prevented the attempt."""
CANCELED: Final = Error("Canceled", "the run does not wait for this step any more")

StepState: TypeAlias = Literal["due", "queued", "running", "stopping", "finished", "storing", "paused"]


class OpenStep:
    """A step whose outcome is not stored yet.

    The attribute ``step`` is None if the current execution of ``run()`` has not reached the step.
    """

    __slots__ = ("entry", "is_inherited", "key", "runner", "state", "step")

    def __init__(self, key: str, state: StepState, step: Step | None) -> None:
        self.key = key
        self.state = state
        self.step = step
        self.entry: JournalEntry = None  # type: ignore[assignment]  # None until its first attempt has ended
        """The journal entry with the result of the step's last attempt."""
        self.is_inherited = False
        """Whether the step may have been running when a worker died, and so may have caused the crash."""
        self.runner: AttemptToken | None = None
        """Set if the attempt runs in a former owner of the run; the token locates the attempt there. The former owner
        keeps the result until this worker has stored it."""

    @property
    def kind(self) -> str:
        """The kind of the step: "step", "call" or "read"."""
        return self.entry.kind if self.step is None else self.step.kind


class OpenSteps:
    """The open steps of one run. ``by_key`` has them all; the other attributes index or count them by state."""

    __slots__ = (
        "_pauses",
        "by_key",
        "due",
        "expects_grant",
        "faults",
        "finished",
        "paused",
        "queued",
        "reusable_outcomes",
        "running",
        "unstored_tokens",
    )

    def __init__(self) -> None:
        self.by_key: dict[str, OpenStep] = {}
        self.due: list[OpenStep] = []
        self.finished: list[OpenStep] = []
        self.paused: dict[str, JournalEntry] = {}
        self.queued = self.running = 0
        """The number of queued steps, and the number of running or stopping steps."""
        self.expects_grant = False
        """Whether a queued step may be granted its permit soon."""
        self.reusable_outcomes: dict[Any, list[JournalEntry]] = {}
        """The outcomes of steps that ``resume()`` has rewound past, but that must not execute again. When ``run()``
        reaches one of these steps, its old outcome is reused; see ``journal/kept.py``."""
        self.faults: tuple[AttemptResult, ...] = ()
        """The results of this worker's attempts that make the run stuck."""
        self.unstored_tokens: tuple[tuple[str, JournalEntry], ...] = ()
        """The keys and entries of the attempts that a former holder has kept, until they are in a commit."""
        self._pauses: list[tuple[float, str]] = []
        """A heap of (end of the pause, key of the step)."""

    def has_work(self) -> bool:
        """Return whether a step is due, running or finished, or is queued and may get its permit soon."""
        return bool(self.running or self.finished or self.due or (self.queued and self.expects_grant))

    def in_state(self, *states: StepState) -> Iterator[OpenStep]:
        """Yield the steps that are in any of these states."""
        return (step for step in self.by_key.values() if step.state in states)

    # Becoming due

    def find_due(self, replay: Replay, now: float, actions: list[Action]) -> None:
        """Register the steps that ``run()`` has begun or abandoned. If a step's pause has ended, make that step due."""
        keys, replay.changed = replay.changed, []
        for key in keys:
            if (step := replay.steps.get(key)) is None:
                continue
            if key not in self.by_key:
                self.by_key[key] = open_step = OpenStep(key, "due", step)
                self.due.append(open_step)
            elif step.is_abandoned:
                self._abandon(self.by_key[key], actions)
        while self._pauses and self.next_time <= now:
            self.make_due(self.by_key[heapq.heappop(self._pauses)[1]])

    def _abandon(self, open_step: OpenStep, actions: list[Action]) -> None:
        """End a step that ``run()`` no longer awaits.

        Every step needs an outcome, and only an attempt produces one. So a step that is not running gets one more
        attempt, which does not execute the step.
        """
        if open_step.state == "running":
            actions.append(AbandonAttempt(open_step.key))
        elif open_step.state == "queued" or (open_step.state == "paused" and open_step.entry.error is None):
            # Do not wait for a permit or a retry. But a paused step with an error stays paused. It is a call that the
            # run has given up, and its next attempt only tells the receiver never to execute a delayed copy.
            self.make_due(open_step)

    def make_due(self, open_step: OpenStep) -> None:
        """Make a queued or paused step due for an attempt."""
        if open_step.state == "queued":
            self.queued -= 1
        self.paused.pop(open_step.key, None)
        open_step.state = "due"
        self.due.append(open_step)

    def queue(self, open_step: OpenStep) -> None:
        """Move a step from running back to queued, because it has to wait for a permit."""
        open_step.state = "queued"
        self.running -= 1
        self.queued += 1

    # Attempts

    def track_remote_attempt(self, key: str, step: Step | None, entry: JournalEntry, is_abandoned: bool) -> Action:
        """Register an attempt that runs in a former owner of the run, and return the action that waits for it."""
        open_step = self.by_key[key] = OpenStep(key, "running", step)
        open_step.entry, open_step.runner = entry, entry.runner
        self.running += 1
        return CollectAttempt(key, entry, is_abandoned, time_limit_of(step))

    def stop(self, open_step: OpenStep) -> Action:
        """Mark a running attempt as stopping, and return the action that interrupts it."""
        open_step.state = "stopping"
        return StopAttempt(open_step.key)

    def finish(self, open_step: OpenStep, entry: JournalEntry) -> None:
        """Keep the result of an attempt until it is added to a commit."""
        open_step.state, open_step.entry = "finished", entry
        self.running -= 1
        self.finished.append(open_step)

    # Pauses

    def pause(self, open_step: OpenStep, entry: JournalEntry) -> None:
        """Pause a step until its next attempt is due, at ``entry.until``."""
        open_step.state, open_step.entry, self.paused[open_step.key] = "paused", entry, entry
        heapq.heappush(self._pauses, (entry.until or 0.0, open_step.key))
        if open_step.step is not None and open_step.step.is_abandoned:
            self._abandon(open_step, [])

    @property
    def next_time(self) -> float:
        """The time at which the next pause ends, or infinity if no step is paused."""
        while self._pauses and (
            (entry := self.paused.get(self._pauses[0][1])) is None or (entry.until or 0.0) != self._pauses[0][0]
        ):
            heapq.heappop(self._pauses)
        return self._pauses[0][0] if self._pauses else math.inf


def time_limit_of(step: Step | None) -> float:
    """Return the seconds after which an attempt at a step can have no outcome but a timeout."""
    return math.inf if step is None or step.kind != "step" or step.policy.may_end_late else float(step.policy.timeout)


# What follows an attempt that has not returned: ``until`` is set for a retry, and ``error`` for the step's failure.


def decide_setback(entry: JournalEntry, setback: AnySetback, now: float) -> str:
    """Schedule a retry in a step's entry, or give the step up. Returns why the run is stuck, if it is."""
    was_given_up, reason = entry.error is not None, ""
    if isinstance(setback, FailedAttempt):
        reason = _count_failure(entry, setback)
    else:
        _retry_prevented(entry, setback)
    if setback.is_abandoned and entry.error is None:
        entry.error = CANCELED
    if was_given_up or entry.error is None:
        return reason
    if entry.kind == "call" or entry.mark is not None:
        # The error is not an outcome yet. One more attempt, which runs no code, makes sure that the call or the
        # transaction has not taken effect, and never will.
        entry.until = now
    else:
        entry.until, entry.ended = None, setback.at
        entry.epoch, entry.is_alone, entry.level, entry.rounds, entry.cause = 0, False, 0, 0, 0
    return reason


def _retry_prevented(entry: JournalEntry, setback: PreventedAttempt) -> None:
    entry.prevented += 1
    _list_failure(entry, setback.text, setback)
    pause = backoff(entry.prevented, 1.0, PREVENTED_ATTEMPT_BACKOFF_SECONDS_MAX)
    entry.until = setback.at + (0.0 if setback.skips_pause else pause)


def _count_failure(entry: JournalEntry, failure: FailedAttempt) -> str:
    name, text, now, jitter = failure.type, failure.text, failure.at, failure.jitter
    entry.attempts += 1
    entry.traceback = failure.traceback or entry.traceback
    if (failure.declared or failure.is_last) and entry.is_compensation:
        # Set ``until``, so that the entry is stored although the step has no outcome. The stored entry tells a later
        # resume() that a compensation has run.
        entry.until = now
        return f"the compensation {entry.name} raised {name}: {text}; remove the cause, and resume the run"
    if failure.declared:
        entry.error = Error("declared", f"{name}: {text}", name, text, failure.declared)
        return ""
    _list_failure(entry, f"{name}: {text}", failure)
    if entry.is_compensation:
        policy = Retry(attempts=None, pause=failure.pause or 1.0, pause_max=failure.pause_max or 60.0)
    else:
        policy = Retry(attempts=failure.attempts, pause=failure.pause, pause_max=failure.pause_max)
    if not failure.is_last and (policy.attempts is None or entry.attempts < policy.attempts):
        entry.until = now + jitter * backoff(entry.attempts, policy.pause, policy.pause_max)
        return ""
    message = f"{entry.name} failed after {entry.attempts} attempt{'s' * (entry.attempts > 1)}: {name}: {text}"
    if failure.may_fail:
        entry.error = Error("StepFailed", message, name, text)
        return ""
    entry.attempts, entry.until = 0, now
    return f"{message}; remove the cause, and resume the run"


def _list_failure(entry: JournalEntry, text: str, setback: Setback) -> None:
    failure = AttemptFailure(entry.started, setback.at, shorten(text)[:500], setback.worker)
    entry.failures = (*entry.failures[1 - FAILURES_KEPT_MAX :], failure)
