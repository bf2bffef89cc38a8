"""When a run is canceled, raises ``q.Canceled`` in ``run()`` and in the run's other asyncio tasks.

asyncio's locks, queues and task groups stay consistent only if an interrupted await raises ``CancelledError``. But
workflows catch ``q.Canceled``. So every asyncio task is canceled as usual, and then resumes with an error that derives
from both classes.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Callable, Collection
from typing import Any, Final, final

from quorate import errors
from quorate.app.core._core import Step
from quorate.app.core.asyncio_internals import (
    awaited_by,
    has_pending_cancel,
)
from quorate.app.workflows.replay.loop import RunLoop, RunTask, is_cancellation

__all__ = [
    "Canceled", "Cancellation", "await_despite_cancels", "cancel_at_next_await",
    "is_cancel_pending", "repeat_cancel", "shield_from_anyio",
]  # fmt: skip


@final
class Canceled(errors.Canceled, asyncio.CancelledError):
    """An error that the workflow's code catches as ``q.Canceled``, and that asyncio treats as ``CancelledError``."""


@final
class Cancellation:
    """Cancels the asyncio tasks of a run, and tracks the steps that they begin while they clean up.

    The tracking matters only for ``old_rules.ends_without_clean_up``. In all other runs,
    ``clean_up.py`` waits for the tasks. Each task resumes with an error of the class ``cls``.
    """

    def __init__(
        self, loop: RunLoop, cls: type[errors.Canceled], text: str, tasks: Collection[asyncio.Task[Any]]
    ) -> None:
        self._loop: Final = loop
        self._class: Final = cls
        self._message: Final = text
        self._tasks_not_resumed: Final = set(tasks)
        """The canceled tasks that have not resumed yet."""
        self._clean_up_steps: Final[list[asyncio.Future[Any]]] = []
        """The futures of the steps that the canceled tasks have begun in their exception handlers."""
        self._clean_up_ended: asyncio.Future[None] | None = None
        loop.watchers.append(self._replace_cancel)
        # The child tasks of a TaskGroup are canceled twice: here, and by the group when its parent task resumes. That
        # is harmless. The parent resumes before the children do, so they see both cancels as one.
        for task in list(tasks):
            task.cancel()
            if isinstance(task, RunTask):
                task.is_ending = True

    def _replace_cancel(self, task: asyncio.Task[Any], arguments: tuple[Any, ...]) -> tuple[Any, ...]:
        """Make a canceled task resume with :class:`Canceled` instead of a plain CancelledError.

        This method is in ``RunLoop.watchers``, so the loop calls it whenever it schedules a task to resume.
        """
        if task not in self._tasks_not_resumed or not arguments or arguments[0] is not awaited_by(task):
            return arguments
        self._tasks_not_resumed.remove(task)
        if not self._tasks_not_resumed:
            self._loop.watchers.remove(self._replace_cancel)
        awaited = arguments[0]
        if not (has_pending_cancel(task) or awaited.cancelled() or is_cancellation(awaited.exception())):
            return arguments  # the task was awaiting another task, which has caught the cancel
        failed_future = self._loop.create_future()
        failed_future.set_exception(self._class(self._message))
        return (failed_future,)

    def convert(self, error: BaseException) -> BaseException:
        """Return the error with which a canceled run ends, given the ``error`` that ``run()`` has raised.

        A plain CancelledError, as from awaiting a canceled task, becomes Canceled.
        """
        return Canceled(self._message) if is_cancellation(error) else error

    def add_clean_up(self, future: asyncio.Future[Any]) -> None:
        """Register the future of a clean-up step. The canceled run waits for that step instead of interrupting it."""
        self._clean_up_steps.append(future)

    async def wait_for_clean_up(self) -> None:
        """Wait until the other asyncio tasks have finished their clean-up steps.

        ``run()`` may end before they have, because a canceled ``gather()`` or ``wait()`` does not wait for all tasks.
        """
        self._clean_up_ended = self._loop.create_future()
        await self._clean_up_ended

    def advance(self) -> None:
        """If all clean-up steps are done, let :meth:`wait_for_clean_up` return. Call this when no task can run."""
        while self._clean_up_steps and self._clean_up_steps[-1].done():
            self._clean_up_steps.pop()
        if not (self._clean_up_ended is None or self._clean_up_ended.done() or self._clean_up_steps):
            self._clean_up_ended.set_result(None)
            self._loop.drain()


def repeat_cancel(loop: RunLoop, cancel: errors.Canceled) -> None:
    """Cancel the running task again, so that its next await raises the ``cancel`` that was caught and held back."""
    task = asyncio.current_task(loop)
    assert task is not None, "the code of a run calls this"
    task.uncancel()  # do not count the same cancel twice
    Cancellation(loop, type(cancel), str(cancel), [task])


async def await_despite_cancels(
    loop: RunLoop, step: Step, cancel: asyncio.CancelledError, may_wait: Callable[[], bool]
) -> tuple[Any, asyncio.CancelledError]:
    """Return the result of a step whose task has got ``cancel``, and the cancel that the task has yet to see.

    Raises the cancel if the step fails. A further cancel ends the wait only if ``may_wait()`` is false.
    """
    with shield_from_anyio():
        while True:
            step.future = loop.create_future()
            try:
                return await step.future, cancel
            except asyncio.CancelledError as later:
                cancel = later if isinstance(later, errors.Canceled) or _is_from_anyio(cancel) else cancel
                if not may_wait():
                    break
            except Exception:
                break
    raise cancel


def cancel_at_next_await(
    loop: RunLoop, cancel: asyncio.CancelledError, count: int, is_exempt: Callable[[asyncio.Task[Any]], bool]
) -> None:
    """Repeat a plain ``cancel`` that the running task has held back, once that task waits again.

    The cancel lapses if its sender has taken it back by then, as ``asyncio.timeout`` does at the end of its block. If
    the task has ended, the cancel goes to the canceled tasks that await it, because they have only passed theirs on.
    ``count`` is what ``Task.cancelling()`` returned when the cancel arrived.
    """
    task = asyncio.current_task(loop)
    assert task is not None, "the code of a run calls this"
    if _is_from_anyio(cancel):  # it repeats its cancels itself
        return

    def repeat() -> None:
        if task.cancelling() < count:
            return
        waiters = [other for other in loop.tasks if awaited_by(other) is task] if task.done() else [task]
        for waiter in waiters:
            if waiter.cancelling() and not (is_exempt(waiter) or is_cancel_pending(waiter)):
                waiter.uncancel()  # do not count the same cancel twice
                waiter.cancel(*cancel.args[:1])

    loop.call_soon(repeat)


def _is_from_anyio(cancel: asyncio.CancelledError) -> bool:
    return type(cancel) is asyncio.CancelledError and "cancel scope" in str(cancel)  # AnyIO itself goes by this text


def shield_from_anyio() -> contextlib.AbstractContextManager[object]:
    """Return a context manager that shields a wait from AnyIO's cancel scopes.

    Otherwise a canceled scope would cancel the waiting task again in each pass of the event loop.
    """
    anyio = sys.modules.get("anyio")
    return contextlib.nullcontext() if anyio is None else anyio.CancelScope(shield=True)


def is_cancel_pending(task: asyncio.Task[Any] | None) -> bool:
    """Return whether a running task has been canceled, so that its next await will raise CancelledError."""
    return task is not None and bool(has_pending_cancel(task))
