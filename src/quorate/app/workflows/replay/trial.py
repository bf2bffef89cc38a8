"""Finds the outcomes that ``resume()`` has to remove from the journal of a failed run. It does no I/O.

The journal does not show whether the workflow's code has caught a step's failure and recovered from it. So this module
runs *trials*: replays that have no effect. A trial replays the journal without the failures that are known to be
unhandled, and then lets the steps that have no outcome succeed with made-up *placeholder* results. If ``run()`` still
ends with a failure from the journal, that failure is unhandled too, and the next trial leaves it out. A placeholder
never reaches the journal.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import traceback
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping
from functools import cached_property
from typing import Any, Final, NamedTuple, final

import msgspec

from quorate.app.core.records.runs import INPUT, Error, JournalEntry
from quorate.app.values.exceptions import members_of
from quorate.app.workflows.journal.kept import find_saved_key, find_unused_outcomes, has_same_arguments
from quorate.app.workflows.journal.records import CHILD, KINDS_WITH_ATTEMPTS, find_canceled_children, is_child_failure
from quorate.app.workflows.replay.loop import RunLoop
from quorate.app.workflows.replay.replay import Replay
from quorate.app.workflows.replay.steps import WAITS, Ending, Step
from quorate.errors import QuorateError

__all__ = ["Retries", "TrialReplay", "find_retries"]

EXACT_TRIALS: Final = 6
"""The number of trial replays that each find at most one unhandled failure.

Later trials may find many at once, so that the search ends sooner: when a trial finds an unhandled failure, every
failure that the code treated in the same way counts as unhandled too.
"""
TRIALS_MAX: Final = 24
"""The maximum number of trial replays that look for unhandled failures in one journal."""
PLACEHOLDER_ROUNDS_MAX: Final = 20
"""The maximum number of rounds in a trial replay. In each round, the awaited steps get made-up results."""
PLACEHOLDERS_MAX: Final = 5000
"""A trial replay stops early once this many steps have received a made-up result."""
_PLACEHOLDERS: Final = tuple(map(msgspec.msgpack.encode, ("?", True, 1, [], {}, None)))
"""The candidates for a made-up result. A step gets the first one that decodes as its result type."""


class Retries(NamedTuple):
    """The changes that ``resume()`` makes to the journal of a failed run. Each field holds keys of journal entries."""

    reopened: set[str]
    """Steps and calls that failed or were canceled, and that the resumed code awaits again. They get new attempts."""
    forgotten: set[str]
    """Entries that are deleted: waits, reads, and steps that ran only because of the failure."""
    displaced: dict[str, Step]
    """Steps whose outcomes can be reused, but cannot be replayed at their current positions in the journal.

    The resumed code reaches these steps later than the failed run did, or under another key.
    """
    children: set[str]
    """For each child run whose failure has failed this run: the call that started the child or subscribed to it."""


class _TrialLoop(RunLoop):  # type: ignore[misc]
    """A run's event loop that records which exception was being handled when each asyncio task was created."""

    @cached_property
    def _inherited_errors(self) -> dict[object, BaseException | None]:
        return {}

    def handled_error(self) -> BaseException | None:
        """Return the exception being handled now, or else the one being handled when the current task was created."""
        error = sys.exc_info()[1]
        is_from_run = error is not None and error is not self._outer_error
        return error if is_from_run else self._inherited_errors.get(asyncio.current_task(self))

    def _create_other_task(self, coroutine: Any, options: dict[str, Any]) -> asyncio.Task[Any]:
        task = super()._create_other_task(coroutine, options)
        self._inherited_errors[task] = self.handled_error()
        return task


@final
class TrialReplay(Replay):  # type: ignore[misc]
    """A replay whose steps are never executed, and which shows how the code handles failures.

    It records which exceptions the code is handling when each step begins, and the error with which ``run()`` ends.
    """

    loop: _TrialLoop
    _loop_class = _TrialLoop

    raised: Error | None = None
    """The error with which ``run()`` has ended, if any."""

    @cached_property
    def begun_steps(self) -> dict[str, tuple[Step, list[BaseException]]]:
        """Each step by its key, with the exceptions that the code was handling when the step began."""
        return {}

    @property
    def is_over(self) -> bool:
        """Whether ``run()`` has ended, or cannot go on."""
        return self.is_ending or self.fault is not None

    def find_open(self, key: str) -> Step | None:
        """Return the step or wait with this key, if it has begun and has no outcome yet."""
        step: Step | None = self.steps.get(key) or self.waits.get(key)
        return step

    def _begin(self, step: Step) -> Any:
        if not self.is_unloaded:
            self.begun_steps[step.key] = step, _related_errors(self.loop.handled_error())
        return super()._begin(step)

    async def _end(self, ending: Ending) -> None:
        self.raised = ending.error
        await super()._end(ending)


def _related_errors(error: BaseException | None) -> list[BaseException]:
    """Return ``error`` and, recursively, its ``__context__`` and the members of exception groups."""
    errors: dict[int, BaseException] = {}
    pending = [error]
    while pending:
        if (error := pending.pop()) is not None and id(error) not in errors:
            errors[id(error)] = error
            pending += (error.__context__, *members_of(error))
    return list(errors.values())


def find_retries(
    entries: Mapping[str, JournalEntry], position: int, create_trial: Callable[[], TrialReplay], cancel: str
) -> Retries | None:
    """Return how ``resume()`` must change the journal of a run that failed at the outcome at ``position``.

    Return None if the code does not match the journal. Unless ``cancel``, the field of the run's record, is "raised",
    a cancel in the journal has been withdrawn.
    """
    search = _RetrySearch(entries, create_trial, cancel)
    return search.find(position) if search.replay_history() else None


@final
class _RetrySearch:
    """Replays one journal repeatedly, without effects, until it has found all unhandled failures."""

    def __init__(self, entries: Mapping[str, JournalEntry], create: Callable[[], TrialReplay], cancel: str) -> None:
        self._create_trial = create
        self._cancel = cancel
        self._stored_entries = entries
        self._outcome_keys = sorted(
            (key for key in entries if entries[key].position), key=lambda k: entries[k].position
        )
        """The keys of the entries that have an outcome, in the order of their positions."""
        self._failure_keys = [
            key
            for key in (
                *self._outcome_keys,
                *find_unused_outcomes(entries),
                *sorted(k for k in entries if k.startswith(CHILD)),
            )
            if (error := entries[key].error) is not None
            and (is_child_failure(key, entries[key]) or error.kind == "StepFailed")
        ]
        """The keys of the failures that ``resume()`` could retry: those of steps, and those of child runs."""
        self._tagged_entries = dict(entries)
        """A copy of the entries in which each failure is tagged, so that it is recognized when ``run()`` raises it.

        The tag is ``error.position``, which here holds the failure's number in ``_failure_keys``, counted from 1.
        """
        for number, key in enumerate(self._failure_keys, 1):
            error = entries[key].error
            assert error is not None, "it is a failure"
            self._tagged_entries[key] = msgspec.structs.replace(
                entries[key], error=msgspec.structs.replace(error, position=number)
            )
        self._steps: dict[str, Step] = {}
        """By key, the steps that the code begins when it replays the unchanged journal."""
        self._failures_handled_by_step: dict[str, set[str]] = {}
        """For each step that began in an exception handler, the keys of the failures that were being handled.

        A CancelledError does not count as a failure.
        """
        self._steps_after_cancel: set[str] = set()
        """The keys of the steps that began in the clean-up of a canceled asyncio task."""
        self._handling_signatures: dict[str, Hashable] = {}
        """By failure key, a value that is equal for failures that the code treated in the same way.

        It mainly holds line numbers: those of the failed step, of the traceback, and of the steps in the handlers.
        """
        self._unhandled_keys: set[str] = set()
        """The keys of the failures that have been found to be unhandled so far."""

    @contextlib.contextmanager
    def _start_trial(self) -> Iterator[TrialReplay]:
        trial = self._create_trial()
        try:
            # Stop at the generator's first yield: run() has then reached its first wait, but received no outcome.
            next(trial.replay(self._stored_entries[INPUT], self._stored_entries, seen=sys.maxsize), None)
            yield trial
        finally:
            trial.unload()

    def replay_history(self) -> bool:
        """Replay all outcomes, and record how the code handles each failure.

        Return whether the code matches the journal.
        """
        with self._start_trial() as trial:
            for key in self._outcome_keys:
                trial.deliver(key, self._tagged_entries[key])
                if trial.fault is not None and not trial.can_cancel_bug():
                    return False
            self._steps = {key: step for key, (step, _) in trial.begun_steps.items()}
            error_of = {
                key: error for key in self._failure_keys if (error := _raised_by(self._steps.get(key))) is not None
            }
            key_of = {id(error): key for key, error in error_of.items()}
            handler_steps = defaultdict(list)
            for key, (step, errors) in trial.begun_steps.items():
                if errors:
                    self._failures_handled_by_step[key] = {key_of[id(error)] for error in errors if id(error) in key_of}
                    if _indicates_cancel(errors):
                        self._steps_after_cancel.add(key)
                    for failure in self._failures_handled_by_step[key]:
                        handler_steps[failure].append(
                            (step.line, key in self._stored_entries and self._stored_entries[key].error is None)
                        )
            awaited_sources = {step.source for key, step in self._steps.items() if key in self._stored_entries}
            for key in self._failure_keys:
                lines = [line for _, line in traceback.walk_tb(error_of[key].__traceback__)] if key in error_of else []
                self._handling_signatures[key] = self._stored_entries[key].line, tuple(lines), tuple(handler_steps[key])
                if (
                    key.startswith(CHILD)
                    and (start := self._steps.get(source := self._subscription_key_of(key))) is not None
                ):
                    self._handling_signatures[key] = start.line, source in awaited_sources
                if key in self._steps and key not in error_of and self._stored_entries[key].kind in KINDS_WITH_ATTEMPTS:
                    self._unhandled_keys.add(key)  # the code never received this failure, so it cannot have handled it
            self._unhandled_keys.update(self._find_cause(trial, self._outcome_keys)[:1])
        return True

    def _find_cause(self, trial: TrialReplay, delivered: list[str]) -> list[str]:
        """Return the keys of the failures that may have ended ``run()`` in ``trial``, the most likely one first."""
        if (raised := trial.raised) is None:
            return []
        if raised.kind == "StepFailed" and 0 < raised.position <= len(self._failure_keys):
            return [self._failure_keys[raised.position - 1]]
        return [
            key
            for key in reversed(delivered)
            if key in self._handling_signatures
            and (error := self._stored_entries[key].error) is not None
            and (error.kind, error.message) == (raised.kind, raised.message)
        ]

    def find(self, position: int) -> Retries:
        """Return how ``resume()`` must change the journal of a run that has failed at ``position``."""
        self._unhandled_keys.update(key for key in self._failure_keys if self._stored_entries[key].position == position)
        for number in range(TRIALS_MAX):
            if not (new_keys := self._find_unhandled(position, is_exact=number < EXACT_TRIALS)):
                break
            self._unhandled_keys |= new_keys
        with self._start_trial() as trial:
            undelivered = self._replay_without_unhandled(trial, [])
            attempted = [key for key in undelivered if self._stored_entries[key].kind in KINDS_WITH_ATTEMPTS]
            reopened = {key for key in attempted if self._needs_retry(key) and self._awaits_same_step(trial, key)}
        displaced = {key: self._steps[key] for key in undelivered if self._is_reusable(key)}
        children = {
            self._subscription_key_of(key)
            for key in self._unhandled_keys
            if is_child_failure(key, self._stored_entries[key])
        }
        saved_failures = {
            key for key in self._unhandled_keys if not (self._stored_entries[key].position or key.startswith(CHILD))
        }
        return Retries(reopened, set(undelivered) - reopened - displaced.keys() | saved_failures, displaced, children)

    def _subscription_key_of(self, key: str) -> str:
        """Given the key of a child run's outcome, return the key of the call that subscribed to that outcome."""
        return key[len(CHILD) :] if key.startswith(CHILD) else self._steps[key].source

    def _find_unhandled(self, position: int, *, is_exact: bool) -> set[str]:
        """Replay without the unhandled failures found so far, and return further failures that would end the run.

        With ``is_exact``, return only the failure that ends this replay. Otherwise also return every other failure that
        the code treated in the same way.
        """
        others = [key for key in self._failure_keys if key not in self._unhandled_keys]
        if not others:
            return set()
        with self._start_trial() as trial:
            delivered: list[str] = []
            undelivered = self._replay_without_unhandled(trial, delivered)
            # The run has canceled these children only because of the failure, so its code must not see that.
            canceled = {CHILD + key for key in find_canceled_children(self._stored_entries, undelivered)}
            if not self._cancel and (canceled := canceled - self._unhandled_keys):
                return canceled
            self._simulate_rest_of_run(trial, undelivered, delivered)
            causes, is_inconclusive = self._find_cause(trial, delivered), trial.fault is not None
        if causes and is_exact:
            return {causes[0]}
        if causes:
            return {key for key in others if self._handling_signatures[key] == self._handling_signatures[causes[0]]}
        if not is_inconclusive:
            return set()
        # The code got stuck on a made-up result, so this replay proves nothing. Instead, look at the failures that come
        # after ``position`` in the journal. Pick each failure to which the code responded with no new step, or only
        # with clean-up steps. No other work depends on such a failure, so its step is safe to retry.
        acted_on = {step.position for key, step in self._steps.items() if not self._is_clean_up(key)}
        outcomes = {
            key: self._stored_entries[key] for key in others if self._stored_entries[key].kind in KINDS_WITH_ATTEMPTS
        }
        return {key for key, entry in outcomes.items() if position < entry.position and entry.position not in acted_on}

    def _is_clean_up(self, key: str) -> bool:
        """Return whether a step began in an ``except`` or ``finally`` block for one of the unhandled failures."""
        return not self._unhandled_keys.isdisjoint(self._failures_handled_by_step.get(key, ()))

    def _needs_retry(self, key: str) -> bool:
        """Return whether the outcome under ``key`` is an unhandled failure, or says that its step was canceled."""
        entry = self._stored_entries[key]
        return key in self._unhandled_keys or bool(
            entry.kind in KINDS_WITH_ATTEMPTS and entry.error and entry.error.kind == "Canceled"
        )

    def _is_reusable(self, key: str) -> bool:
        """Return whether the resumed run may reuse an outcome that cannot be replayed at its current journal position.

        Only outcomes of steps and calls can be reused. A step that must be retried has to run again, and so does a step
        that cleaned up after an unhandled failure or a cancel.
        """
        if self._stored_entries[key].kind not in ("step", "call") or key not in self._steps:
            return False
        return not (self._needs_retry(key) or self._is_clean_up(key) or key in self._steps_after_cancel)

    def _awaits_same_step(self, trial: TrialReplay, key: str) -> bool:
        """Return whether ``trial`` awaits the same step under this key as the failed run did."""
        if (step := trial.find_open(key)) is None or self._is_clean_up(key):
            return False
        if key not in self._steps or key not in trial.begun_steps:  # a timer
            return True
        return has_same_arguments(step, self._steps[key]) and bool(trial.begun_steps[key][1]) == (
            key in self._failures_handled_by_step
        )

    def _replay_without_unhandled(self, trial: TrialReplay, delivered: list[str]) -> list[str]:
        """Replay the journal in ``trial``. Skip the unhandled failures, and outcomes that the code no longer awaits.

        Append the keys of the delivered outcomes to ``delivered``, and return the keys of the skipped ones.
        """
        undelivered = []
        for key in self._outcome_keys:
            step, entry = trial.find_open(key), self._tagged_entries[key]
            is_awaited = step is not None and not step.is_abandoned
            if (entry.kind == "cancel" and self._cancel == "raised") or (
                self._awaits_same_step(trial, key) and not (is_awaited and self._needs_retry(key))
            ):
                trial.deliver(key, entry)
                delivered.append(key)
            else:
                undelivered.append(key)
        return undelivered

    def _simulate_rest_of_run(self, trial: TrialReplay, undelivered: list[str], delivered: list[str]) -> None:
        """Continue ``trial`` as the resumed run would continue if no further step failed.

        Each step gets a stored outcome that it can reuse, or else a made-up result. The keys of the reused outcomes are
        appended to ``delivered``.
        """
        reusable_keys: defaultdict[tuple[str, bytes], list[str]] = defaultdict(list)
        for key in reversed(undelivered):
            if self._is_reusable(key):
                reusable_keys[self._steps[key].target, self._steps[key].digest].append(key)
        for key in reversed(find_unused_outcomes(self._stored_entries)):
            if key not in self._unhandled_keys:
                reusable_keys[self._stored_entries[key].name, self._stored_entries[key].digest].append(key)
        resumed_children = {
            self._subscription_key_of(key)
            for key in self._unhandled_keys
            if is_child_failure(key, self._stored_entries[key])
        }

        def find_outcome(step: Step) -> str | None:
            if step.kind == "child":
                return (
                    CHILD + step.source
                    if CHILD + step.source in self._stored_entries and step.source not in resumed_children
                    else None
                )
            target_and_digest = find_saved_key(
                step, reusable_keys, lambda key: self._steps.get(key) or self._stored_entries[key]
            )
            return keys.pop() if (keys := reusable_keys.get(target_and_digest)) else None

        position = max((self._stored_entries[key].position for key in self._outcome_keys), default=0)
        rounds = placeholders = 0
        while not trial.is_over and rounds < PLACEHOLDER_ROUNDS_MAX and placeholders < PLACEHOLDERS_MAX:
            steps = [*trial.steps.values(), *trial.waits.values()]
            answers = [(step, find_outcome(step)) for step in steps]
            answers = [(step, key) for step, key in answers if key is not None]
            # No stored outcome fits, so make up results. Start with the newest steps, because any steps that exception
            # handlers have begun are among the newest.
            if not answers:
                to_fake = [step for step in reversed(steps) if step.kind not in WAITS or step.kind == "child"]
                to_fake = to_fake or sorted(steps, key=lambda step: (step.name == "timer", step.until or 0.0))[:1]
                answers, rounds, placeholders = (
                    [(step, None) for step in to_fake],
                    rounds + 1,
                    placeholders + len(to_fake),
                )
            for step, outcome_key in answers:
                if trial.find_open(step.key) is step and not trial.is_over:
                    entry = JournalEntry(step.kind, step.name, 0.0, digest=step.digest, position=position)
                    if outcome_key is None:
                        entry.value = _choose_placeholder(step)
                    else:
                        entry.value, entry.error = (
                            self._tagged_entries[outcome_key].value,
                            self._tagged_entries[outcome_key].error,
                        )
                        delivered.append(outcome_key)
                    trial.deliver(step.key, entry)


def _indicates_cancel(errors: list[BaseException]) -> bool:
    """Return whether these errors mean that an asyncio task is being canceled.

    asyncio also implements a timeout by canceling the task, but a timeout does not count here.
    """
    is_timeout = any(isinstance(error, TimeoutError) for error in errors)
    return not is_timeout and any(isinstance(error, asyncio.CancelledError) for error in errors)


def _raised_by(step: Step | None) -> BaseException | None:
    """Return the exception that awaiting ``step`` has raised in the workflow's code, or None."""
    if step is None or not step.future.done() or step.future.cancelled():
        return None
    error: BaseException | None = step.future.exception()
    return error


def _choose_placeholder(step: Step) -> bytes:
    """Return a made-up result that decodes as the step's result type. If none does, make the step return None."""
    for value in _PLACEHOLDERS:
        with contextlib.suppress(QuorateError):
            (step.decode or step.method.decode_result)(value)
            return value
    step.decode = lambda _: None
    return _PLACEHOLDERS[-1]
