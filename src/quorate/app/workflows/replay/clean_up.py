"""Ends the remaining asyncio tasks of a run once ``run()`` has returned or raised.

Normally each task is canceled once, and the run then waits for it. The details depend on what the task is doing:

* A task that is cleaning up after an earlier cancel is left alone, unless it waits without a timeout for a signal or a
  child run. The child of an ``execute()`` counts as a step here, because a cancel would undo the clean-up's work.
* Any other task is canceled. That includes a task that has caught an earlier cancel and continued.
* A task that also catches this last cancel and continues may still await steps. But it is canceled again whenever it
  sleeps, or waits for a signal or a child run.

Do not change these rules or the order in which tasks are canceled: stored journals would no longer replay.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, final

from quorate.app.workflows.replay.loop import RunLoop, RunTask
from quorate.app.workflows.replay.steps import Step

__all__ = ["CleanUp", "cancel_except"]

CANCEL_ROUNDS_MAX: Final = 100
"""How often one call of ``advance()`` may cancel tasks that refuse to end. After that, the run becomes stuck."""
_AWAIT_ATTRIBUTES: Final = ("cr_await", "ag_await", "gi_yieldfrom")
_HANDLED_ERROR_INDEX: Final = -1
"""Where, in the list ``gc.get_referents(coroutine)``, a suspended coroutine has the exception that it is handling."""

_NO_TIMEOUT_WARNING: Final = (
    "a clean-up waits without a timeout after run() has ended, so it is canceled again: add a timeout"
)
_WAITS_AGAIN_WARNING: Final = (
    "a task waits again after run() has ended, so it is canceled again: let it end when it is canceled"
)
_NEVER_ENDS_REASON: Final = "a task keeps waiting after run() has ended, however often it is canceled: let it end"


@final
class CleanUp:
    """Ends all asyncio tasks except the one that creates this object, and then resolves the future ``ended``.

    ``warn`` logs a warning, and ``refuse`` makes the run stuck. Each is called with a reason and the task concerned.
    """

    def __init__(
        self, loop: RunLoop, steps: dict[str, Step], waits: dict[str, Step],
        warn: Callable[[str, RunTask], None], refuse: Callable[[str, RunTask], None],
    ) -> None:  # fmt: skip
        self.ended: Final[asyncio.Future[None]] = loop.create_future()
        self._loop: Final = loop
        self._steps: Final = steps
        self._waits: Final = waits
        self._warn: Final = warn
        self._make_stuck: Final = refuse
        self._main_task: Final = asyncio.current_task(loop)
        self._canceled_tasks: Final[set[RunTask]] = set()
        """The tasks that this object has canceled."""
        self._resumed_tasks: dict[asyncio.Task[Any], None] = dict.fromkeys(loop.tasks)
        """The tasks that have run since ``advance()`` last checked whether to cancel them.

        The other tasks, of which there may be thousands, have not changed and need no check.
        """
        self._helper_tasks: Final[dict[object, dict[RunTask, None]]] = {}
        """For each task, the tasks that it has created while cleaning up."""
        loop.tracks_clean_up = True
        loop.watchers.append(self._note_resumed)
        self._cancel([task for task in self._other_live_tasks(loop.tasks) if not _is_cleaning_up(task)])

    def advance(self) -> None:
        """Cancel the tasks that the run must not wait for, and let them react. Call this when no task can run."""
        for rounds in itertools.count():
            if self.ended.done():
                return
            if len(self._loop.tasks) == 1:
                self._loop.watchers.remove(self._note_resumed)
                self.ended.set_result(None)
            elif rounds == CANCEL_ROUNDS_MAX:
                self._make_stuck(_NEVER_ENDS_REASON, self._other_live_tasks(self._loop.tasks)[-1])
                return
            elif tasks := [task for task in self._take_tasks_to_check() if self._must_cancel(task)]:
                self._cancel(tasks)
            elif self._expects_outcome():
                return
            else:  # the tasks wait for a queue, an event or each other, so no outcome will wake them
                tasks = self._other_live_tasks(self._loop.tasks)
                self._warn(_NO_TIMEOUT_WARNING, tasks[-1])
                self._cancel(tasks)
            self._loop.drain()

    def _expects_outcome(self) -> bool:
        """Return whether a step, a timeout or the child of an ``execute()`` will wake a task."""
        if self._steps or any(wait.until is not None for wait in self._waits.values()):
            return True
        return any(map(_executes_child, self._loop.tasks))

    def _note_resumed(self, task: asyncio.Task[Any], arguments: tuple[Any, ...]) -> tuple[Any, ...]:
        self._resumed_tasks[task] = None
        return arguments

    def _take_tasks_to_check(self) -> list[RunTask]:
        """Return the live tasks that have run since the last call, and those that they created while cleaning up."""
        candidates, self._resumed_tasks = list(self._resumed_tasks), {}
        for task in candidates:  # the loop extends this list, so it also visits the tasks that it adds
            candidates += self._helper_tasks.pop(task, ())
        tasks = self._other_live_tasks(dict.fromkeys(candidates))
        for task in tasks:
            if task.is_helper:
                self._helper_tasks.setdefault(task.creator, {})[task] = None
        return sorted(tasks, key=hash)

    def _other_live_tasks(self, tasks: Iterable[asyncio.Task[Any]]) -> list[RunTask]:
        return [task for task in tasks if isinstance(task, RunTask) and task is not self._main_task and not task.done()]

    def _must_cancel(self, task: RunTask) -> bool:
        is_cleaning_up, wait = _is_cleaning_up(task), task.wait
        if not (is_cleaning_up or task in self._canceled_tasks):
            return True
        if wait is None or wait.future is not task.awaited:
            return False
        if is_cleaning_up and (wait.until is not None or _executes_child(task) or _has_timeout(task)):
            return False
        self._warn(_NO_TIMEOUT_WARNING if is_cleaning_up else _WAITS_AGAIN_WARNING, task)
        return True

    def _cancel(self, tasks: list[RunTask]) -> None:
        self._canceled_tasks.update(tasks)
        for task in tasks:
            task.is_ending = True
        if tasks:
            cancel_except(tasks, set(self._other_live_tasks(self._loop.tasks)).difference(tasks))


def cancel_except(tasks: Iterable[asyncio.Task[Any]], spared: set[RunTask]) -> None:
    """Cancel each of ``tasks`` once, without letting the cancel spread to a task in ``spared``.

    asyncio normally passes a cancel on to the task that is being awaited. If that task is in ``spared``, it keeps
    running, and the awaiting task receives its cancel when the spared task ends.
    """
    cancel_counts = {task: getattr(task, "cancels", 0) for task in tasks}
    for spared_task in spared:
        spared_task.is_spared = True
    for task, count in cancel_counts.items():
        if getattr(task, "cancels", 0) == count:  # otherwise it was just canceled through a task that awaits it
            task.cancel()
    for spared_task in spared:
        spared_task.is_spared = False


def _is_cleaning_up(task: RunTask) -> bool:
    """Return whether a task is cleaning up after being canceled.

    That is so if the task has yet to receive its CancelledError, is still in an exception handler, or was created as
    part of another task's clean-up.
    """
    if task.cancels:
        awaited = task.awaited
        if awaited is None or awaited.done() or awaited is task.awaited_at_cancel or _is_handling_exception(task):
            return True
    # If clean-up code has passed this task to gather(), the task is cleaning up even after its creator has ended. The
    # creator can end first, because gather() raises the first error without waiting for its other tasks.
    if task.is_clean_up and _is_gathered(task):
        return True
    creator = task.creator
    return task.is_helper and isinstance(creator, RunTask) and not creator.done() and _is_cleaning_up(creator)


def _is_gathered(task: RunTask) -> bool:
    """Return whether a task was passed to ``asyncio.gather()`` or ``asyncio.wait()``, judging by its callbacks."""
    return any(getattr(callback, "__module__", "") == "asyncio.tasks" for callback, _ in task._callbacks or ())


def _executes_child(task: asyncio.Task[Any]) -> bool:
    """Return whether a task is in an ``execute()`` whose child would be canceled with it."""
    return isinstance(task, RunTask) and task.on_cancel is not None


def _has_timeout(task: asyncio.Task[Any] | None) -> bool:
    """Return whether a task has a running timer, as from ``asyncio.timeout``.

    For a task with ``is_helper``, which is part of its creator's clean-up, the creator's timers count too.
    """
    if not isinstance(task, RunTask):
        return False
    return bool(task.timers) or (task.is_helper and _has_timeout(task.creator))


def _is_handling_exception(task: RunTask) -> bool:
    """Return whether a suspended task is handling an exception in ``except``, ``finally`` or ``__aexit__``.

    This inspects the task's coroutines, because recording ``sys.exc_info()`` whenever the task begins a step would miss
    cases. Once an inner coroutine has been resumed with an error, ``sys.exc_info()`` no longer shows the exceptions
    that the outer coroutines are handling.
    """
    return any(isinstance(gc.get_referents(coro)[_HANDLED_ERROR_INDEX], BaseException) for coro in _stack_of(task))


def _stack_of(task: RunTask) -> Iterator[object]:
    """Yield the coroutines and generators in which a task is suspended."""
    awaited: object = task.get_coro()
    while awaited is not None:
        if name := _await_attribute_of(awaited):
            yield awaited
            awaited = getattr(awaited, name)
        else:  # a future, or a wrapper such as the result of asend()
            awaited = next(filter(_await_attribute_of, gc.get_referents(awaited)), None)


def _await_attribute_of(coroutine: object) -> str:
    return next((name for name in _AWAIT_ATTRIBUTES if hasattr(type(coroutine), name)), "")
