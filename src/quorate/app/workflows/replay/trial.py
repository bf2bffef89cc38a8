"""Finds out which outcomes of a failed run ``resume()`` has to forget. It does no I/O.

Only the code knows whether it has handled a failure. So this module runs *trials*: replays that have no effect. A trial
replays the journal without the failures that are known to be unhandled, and then lets the open steps succeed with
placeholder results. If the run still ends with an old failure, that failure is unhandled too, and the next trial leaves
it out. A placeholder never reaches the journal.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import sys
import traceback
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping
from typing import Any, Final, NamedTuple, final

import msgspec

from quorate.app.core.records.runs import INPUT, Error, JournalEntry
from quorate.app.values.exceptions import members_of
from quorate.app.workflows.journal.kept import find_saved, find_unused_outcomes, has_same_arguments
from quorate.app.workflows.journal.records import ATTEMPTED, CHILD, is_child_failure
from quorate.app.workflows.replay.loop import RunLoop
from quorate.app.workflows.replay.replay import Replay
from quorate.app.workflows.replay.steps import WAITS, Ending, Step
from quorate.errors import QuorateError

__all__ = ["Retries", "TrialReplay", "find_retries"]

EXACT_TRIALS: Final = 6
"""The first trials find one unhandled failure each. Later ones also take all failures that the code handles alike."""
TRIALS_MAX: Final = 24
PLACEHOLDER_ROUNDS_MAX: Final = 20
"""How many times a trial lets all open steps succeed."""
PLACEHOLDERS_MAX: Final = 5000
"""A trial stops early once this many steps have received a placeholder."""
_PLACEHOLDERS: Final = tuple(map(msgspec.msgpack.encode, ("?", True, 1, [], {}, None)))


class Retries(NamedTuple):
    """What ``resume()`` does with the outcomes that it cannot keep in place. Each field holds keys of the journal."""

    reopened: set[str]
    """Steps and calls that have failed or were canceled, and that the code awaits again."""
    forgotten: set[str]
    """Waits, reads, and steps that have run only because of the failure."""
    displaced: dict[str, Step]
    """Steps whose outcomes are still valid, but which the resumed code reaches later, or under another key."""
    children: set[str]
    """The calls that have started or followed a child whose failure has made the run fail."""


class _TrialLoop(RunLoop):  # type: ignore[misc]
    @functools.cached_property
    def _inherited_errors(self) -> dict[object, BaseException | None]:
        return {}

    def handled_error(self) -> BaseException | None:
        """Return the exception that the running code handles, or in whose handler its task was created."""
        error = sys.exc_info()[1]
        is_own = error is not None and error is not self._outer_error
        return error if is_own else self._inherited_errors.get(asyncio.current_task(self))

    def _create_other_task(self, coroutine: Any, options: dict[str, Any]) -> asyncio.Task[Any]:
        task = super()._create_other_task(coroutine, options)
        self._inherited_errors[task] = self.handled_error()
        return task


@final
class TrialReplay(Replay):  # type: ignore[misc]
    """A replay that notes in which ``except`` or ``finally`` block each step begins, and what ``run`` raises."""

    loop: _TrialLoop
    _loop_class = _TrialLoop

    raised: Error | None = None

    @functools.cached_property
    def begun(self) -> dict[str, tuple[Step, list[BaseException]]]:
        """Each step by its key, with the exceptions that the code was handling when the step began."""
        return {}

    @property
    def is_over(self) -> bool:
        """Whether ``run`` has ended, or cannot go on."""
        return self.is_ending or self.fault is not None

    def find_open(self, key: str) -> Step | None:
        """Return the step or wait with a key, if it has no outcome."""
        step: Step | None = self.steps.get(key) or self.waits.get(key)
        return step

    def _begin(self, step: Step) -> Any:
        if not self.is_unloaded:
            self.begun[step.key] = step, _related_errors(self.loop.handled_error())
        return super()._begin(step)

    async def _end(self, ending: Ending) -> None:
        self.raised = ending.error
        await super()._end(ending)


def _related_errors(error: BaseException | None) -> list[BaseException]:
    """Return an exception, the members of a group, and the exceptions in whose handlers these were raised."""
    errors: dict[int, BaseException] = {}
    pending = [error]
    while pending:
        if (error := pending.pop()) is not None and id(error) not in errors:
            errors[id(error)] = error
            pending += (error.__context__, *members_of(error))
    return list(errors.values())


def find_retries(
    entries: Mapping[str, JournalEntry], position: int, create_trial: Callable[[], TrialReplay], *, has_children: bool
) -> Retries | None:
    """Return what a run that failed at ``position`` has to forget, or None if the code does not match its journal.

    ``has_children`` says whether the failure of a child can be repaired.
    """
    search = _RetrySearch(entries, create_trial, has_children)
    return search.find(position) if search.replay_history() else None


@final
class _RetrySearch:
    """Runs trials on one journal until it has found all unhandled failures."""

    def __init__(
        self, entries: Mapping[str, JournalEntry], create: Callable[[], TrialReplay], has_children: bool
    ) -> None:
        self._create_trial = create
        self._stored = entries
        self._outcomes = sorted((key for key in entries if entries[key].position), key=lambda k: entries[k].position)
        self._failures = [
            key
            for key in (
                *self._outcomes,
                *find_unused_outcomes(entries),
                *sorted(k for k in entries if k.startswith(CHILD)),
            )
            if (error := entries[key].error) is not None
            and (has_children if is_child_failure(key, entries[key]) else error.kind == "StepFailed")
        ]
        self._entries = dict(entries)
        """A copy of the entries in which the error of each failure is tagged, so that it can be recognized when ``run``
        raises it: ``error.position`` is the failure's number in ``_failures``, from 1."""
        for number, key in enumerate(self._failures, 1):
            error = entries[key].error
            assert error is not None, "it is a failure"
            self._entries[key] = msgspec.structs.replace(
                entries[key], error=msgspec.structs.replace(error, position=number)
            )
        self._steps: dict[str, Step] = {}
        self._handled_failures: dict[str, set[str]] = {}
        """For each step that began in an exception handler, the failures that were being handled, not counting cancels.
        """
        self._after_cancel: set[str] = set()
        """The steps that began in the clean-up of a canceled task."""
        self._handling_signatures: dict[str, Hashable] = {}
        """For each failure, a value that is equal for all failures that the code has handled in the same way."""
        self._unhandled: set[str] = set()

    @contextlib.contextmanager
    def _start_trial(self) -> Iterator[TrialReplay]:
        trial = self._create_trial()
        try:
            # This runs the code until it first waits, and delivers nothing.
            next(trial.replay(self._stored[INPUT], self._stored, seen=sys.maxsize), None)
            yield trial
        finally:
            trial.unload()

    def replay_history(self) -> bool:
        """Replay all outcomes, and record how the code handles each failure. Return whether it matches the journal."""
        with self._start_trial() as trial:
            for key in self._outcomes:
                trial.deliver(key, self._entries[key])
                if trial.fault is not None and not trial.can_cancel_bug():
                    return False
            self._steps = {key: step for key, (step, _) in trial.begun.items()}
            raised = {key: error for key in self._failures if (error := _raised_by(self._steps.get(key))) is not None}
            keys = {id(error): key for key, error in raised.items()}
            handlers = defaultdict(list)
            for key, (step, errors) in trial.begun.items():
                if errors:
                    self._handled_failures[key] = {keys[id(error)] for error in errors if id(error) in keys}
                    if _is_cancel(errors):
                        self._after_cancel.add(key)
                    for failure in self._handled_failures[key]:
                        handlers[failure].append((step.line, key in self._stored and self._stored[key].error is None))
            awaited = {step.source for key, step in self._steps.items() if key in self._stored}
            for key in self._failures:
                lines = [line for _, line in traceback.walk_tb(raised[key].__traceback__)] if key in raised else []
                self._handling_signatures[key] = self._stored[key].line, tuple(lines), tuple(handlers[key])
                if key.startswith(CHILD) and (start := self._steps.get(source := self._source_of(key))) is not None:
                    self._handling_signatures[key] = start.line, source in awaited
                if key in self._steps and key not in raised and self._stored[key].kind in ATTEMPTED:
                    self._unhandled.add(key)  # the failure was never raised in the code
            self._unhandled.update(self._find_cause(trial, self._outcomes)[:1])
        return True

    def _find_cause(self, trial: TrialReplay, delivered: list[str]) -> list[str]:
        """Return the failures that may have caused the error with which a trial ended, the most likely one first."""
        if (raised := trial.raised) is None:
            return []
        if raised.kind == "StepFailed" and 0 < raised.position <= len(self._failures):
            return [self._failures[raised.position - 1]]
        return [
            key
            for key in reversed(delivered)
            if key in self._handling_signatures
            and (error := self._stored[key].error) is not None
            and (error.kind, error.message) == (raised.kind, raised.message)
        ]

    def find(self, position: int) -> Retries:
        """Return the retries for a run that has failed at a position."""
        self._unhandled.update(key for key in self._failures if self._stored[key].position == position)
        for number in range(TRIALS_MAX):
            if not (found := self._find_unhandled(position, is_exact=number < EXACT_TRIALS)):
                break
            self._unhandled |= found
        with self._start_trial() as trial:
            left = self._replay_without_unhandled(trial, [])
            attempted = [key for key in left if self._stored[key].kind in ATTEMPTED]
            reopened = {key for key in attempted if self._needs_retry(key) and self._is_open(trial, key)}
        displaced = {key: self._steps[key] for key in left if self._is_displaced(key)}
        children = {self._source_of(key) for key in self._unhandled if is_child_failure(key, self._stored[key])}
        saved = {key for key in self._unhandled if not (self._stored[key].position or key.startswith(CHILD))}
        return Retries(reopened, set(left) - reopened - displaced.keys() | saved, displaced, children)

    def _source_of(self, key: str) -> str:
        return key[len(CHILD) :] if key.startswith(CHILD) else self._steps[key].source

    def _find_unhandled(self, position: int, *, is_exact: bool) -> set[str]:
        """Return further failures with which the run would end."""
        others = [key for key in self._failures if key not in self._unhandled]
        if not others:
            return set()
        with self._start_trial() as trial:
            delivered: list[str] = []
            self._look_ahead(trial, self._replay_without_unhandled(trial, delivered), delivered)
            causes, is_inconclusive = self._find_cause(trial, delivered), trial.fault is not None
        if causes and is_exact:
            return {causes[0]}
        if causes:
            return {key for key in others if self._handling_signatures[key] == self._handling_signatures[causes[0]]}
        if not is_inconclusive:
            return set()
        # The code got stuck on a placeholder, so the trial shows nothing. Fall back to the failures after which no step
        # began, because it is safe to retry those.
        acted_on = {step.position for key, step in self._steps.items() if not self._is_clean_up(key)}
        outcomes = {key: self._stored[key] for key in others if self._stored[key].kind in ATTEMPTED}
        return {key for key, entry in outcomes.items() if position < entry.position and entry.position not in acted_on}

    def _is_clean_up(self, key: str) -> bool:
        """Return whether a step began in an ``except`` or ``finally`` block for one of the unhandled failures."""
        return not self._unhandled.isdisjoint(self._handled_failures.get(key, ()))

    def _needs_retry(self, key: str) -> bool:
        """Return whether an outcome is an unhandled failure, or the cancel of a step."""
        entry = self._stored[key]
        return key in self._unhandled or bool(
            entry.kind in ATTEMPTED and entry.error and entry.error.kind == "Canceled"
        )

    def _is_displaced(self, key: str) -> bool:
        """Return whether an outcome that no longer fits at its position is still valid.

        That of a clean-up step is not.
        """
        if self._stored[key].kind not in ("step", "call") or key not in self._steps:
            return False
        return not (self._needs_retry(key) or self._is_clean_up(key) or key in self._after_cancel)

    def _is_open(self, trial: TrialReplay, key: str) -> bool:
        """Return whether, under this key, the trial awaits the same step as the original run did."""
        if (step := trial.find_open(key)) is None or self._is_clean_up(key):
            return False
        if key not in self._steps or key not in trial.begun:  # a timer
            return True
        return has_same_arguments(step, self._steps[key]) and bool(trial.begun[key][1]) == (
            key in self._handled_failures
        )

    def _replay_without_unhandled(self, trial: TrialReplay, delivered: list[str]) -> list[str]:
        """Deliver the outcomes that still fit once the unhandled failures are left out.

        Return the keys of the others.
        """
        left = []
        for key in self._outcomes:
            step, entry = trial.find_open(key), self._entries[key]
            is_awaited = step is not None and not step.is_abandoned
            if entry.kind == "cancel" or (self._is_open(trial, key) and not (is_awaited and self._needs_retry(key))):
                trial.deliver(key, entry)
                delivered.append(key)
            else:
                left.append(key)
        return left

    def _look_ahead(self, trial: TrialReplay, left: list[str], delivered: list[str]) -> None:
        """Continue the trial as the resumed run would continue if no further step failed."""
        saved: defaultdict[tuple[str, bytes], list[str]] = defaultdict(list)
        for key in reversed(left):
            if self._is_displaced(key):
                saved[self._steps[key].target, self._steps[key].digest].append(key)
        for key in reversed(find_unused_outcomes(self._stored)):
            if key not in self._unhandled:
                saved[self._stored[key].name, self._stored[key].digest].append(key)
        resumed = {self._source_of(key) for key in self._unhandled if is_child_failure(key, self._stored[key])}

        def find_outcome(step: Step) -> str | None:
            if step.kind == "child":
                return (
                    CHILD + step.source if CHILD + step.source in self._stored and step.source not in resumed else None
                )
            name = find_saved(step, saved, lambda key: self._steps.get(key) or self._stored[key])
            return keys.pop() if (keys := saved.get(name)) else None

        position = max((self._stored[key].position for key in self._outcomes), default=0)
        rounds = placeholders = 0
        while not trial.is_over and rounds < PLACEHOLDER_ROUNDS_MAX and placeholders < PLACEHOLDERS_MAX:
            steps = [*trial.steps.values(), *trial.waits.values()]
            ready = [(step, find_outcome(step)) for step in steps]
            ready = [(step, key) for step, key in ready if key is not None]
            if not ready:  # answer the newest steps first, because exception handlers have begun those
                guessed = [step for step in reversed(steps) if step.kind not in WAITS or step.kind == "child"]
                guessed = guessed or sorted(steps, key=lambda step: (step.name == "timer", step.until or 0.0))[:1]
                ready, rounds, placeholders = (
                    [(step, None) for step in guessed],
                    rounds + 1,
                    placeholders + len(guessed),
                )
            for step, name in ready:
                if trial.find_open(step.key) is step and not trial.is_over:
                    entry = JournalEntry(step.kind, step.name, 0.0, digest=step.digest, position=position)
                    if name is None:
                        entry.value = _choose_placeholder(step)
                    else:
                        entry.value, entry.error = self._entries[name].value, self._entries[name].error
                        delivered.append(name)
                    trial.deliver(step.key, entry)


def _is_cancel(errors: list[BaseException]) -> bool:
    """Return whether these errors mean that a task is being canceled.

    A timeout also uses a cancel, but does not count.
    """
    is_timeout = any(isinstance(error, asyncio.TimeoutError) for error in errors)
    return not is_timeout and any(isinstance(error, asyncio.CancelledError) for error in errors)


def _raised_by(step: Step | None) -> BaseException | None:
    """Return the exception that a step has raised in the code."""
    if step is None or not step.future.done() or step.future.cancelled():
        return None
    error: BaseException | None = step.future.exception()
    return error


def _choose_placeholder(step: Step) -> bytes:
    """Return a value that decodes as the step's result type. If no such value is known, make the step return None."""
    for value in _PLACEHOLDERS:
        with contextlib.suppress(QuorateError):
            (step.decode or step.method.decode_result)(value)
            return value
    step.decode = lambda _: None
    return _PLACEHOLDERS[-1]
