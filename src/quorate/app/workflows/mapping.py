"""``q.map``: runs a step for each of many items, with a limit on how many are in progress at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Literal, TypeVar, final, overload

from quorate._switches import check_switch
from quorate.app.model.context import current
from quorate.app.workflows.journal.old_rules import map_with_gather
from quorate.app.workflows.replay.cancellation import shield_from_anyio
from quorate.app.workflows.replay.loop import RunTask, is_cancellation
from quorate.app.workflows.replay.replay import RunContext
from quorate.errors import Canceled, InvalidArgument

__all__ = ["map"]

T = TypeVar("T")
R = TypeVar("R")


@overload
async def map(
    function: Callable[[T], Awaitable[R]], items: Iterable[T], /, *, window: int,
    return_exceptions: Literal[False] = False,
) -> list[R]: ...  # fmt: skip
@overload
async def map(
    function: Callable[[T], Awaitable[R]], items: Iterable[T], /, *, window: int, return_exceptions: bool
) -> list[R | Exception]: ...
async def map(
    function: Callable[[T], Awaitable[Any]], items: Iterable[T], /, *, window: int, return_exceptions: bool = False
) -> list[Any]:
    """Await ``function(item)`` for each of the ``items``, and return the results in the order of the items.

    * ``function``: a step, an idempotent call, or an ``async`` function that awaits steps.
    * ``window``: how many items are in progress at a time.
    * ``return_exceptions``: whether an error takes the place of its item's result. Otherwise the first error cancels
      the other items, and is raised when they have ended. Cancellation of the run is always raised, never returned.

    If ``map`` fails or is canceled, it cancels each unfinished item once, and waits for all of them, as a ``TaskGroup``
    does. If ``map`` is canceled and an item's clean-up raises an error, ``map`` raises that error instead of the
    cancellation, as a ``finally`` block would. With ``return_exceptions``, it raises the cancellation.

    Raises InvalidArgument for a ``window`` that is not a whole number of at least 1. If ``items`` is empty, ``window``
    may be 0.
    """
    check_switch("return_exceptions", return_exceptions)
    results: list[Any] = list(items)
    # Allow window=0 if there are no items, so that window=len(items) always works.
    if type(window) is not int or window < min(len(results), 1):
        raise InvalidArgument(f"invalid window={window!r}: expected a whole number of at least 1")
    context = current.get()
    if isinstance(context, RunContext) and context.replay.ends_without_clean_up:
        await map_with_gather(function, results, window, return_exceptions, lambda: context.replay.is_canceled)
    elif results:
        await _Map(function, results, return_exceptions).run(window)
    return results


@final
class _Map:
    """Replaces each item of a list with its result. Up to ``window`` asyncio tasks each take one item after another."""

    def __init__(self, function: Callable[[Any], Awaitable[Any]], results: list[Any], return_exceptions: bool) -> None:
        self._function = function
        self._items_then_results = results
        """Holds the input items at first. Each is overwritten with its result."""
        self._return_exceptions = return_exceptions
        self._pending = enumerate(results)
        self._tasks: dict[asyncio.Future[None], None] = {}
        """The tasks that have not ended."""
        self._errors: list[BaseException] = []
        self._is_ending = False
        self._failed_or_finished: asyncio.Future[None] = asyncio.Future()
        """Resolved when a task fails, and when the last task ends."""

    async def run(self, window: int) -> None:
        for _ in range(min(window, len(self._items_then_results))):
            task = asyncio.ensure_future(self._work())
            task.add_done_callback(self._remove_task)
            self._tasks[task] = None
        try:
            await self._failed_or_finished
            if self._errors:
                raise self._errors[0]
        except GeneratorExit:
            raise
        except BaseException as cause:
            if (error := await self._cancel_items(cause)) is cause:
                raise
            raise error from error.__cause__

    async def _work(self) -> None:
        task = asyncio.current_task()
        for index, item in self._pending:
            if self._must_stop(task):
                raise asyncio.CancelledError
            try:
                self._items_then_results[index] = await self._function(item)
            except Exception as error:
                if not self._return_exceptions:
                    self._is_ending = True
                    raise
                # Check for cancellation directly, because the error's class proves nothing: awaiting a canceled child
                # run also raises Canceled, and the clean-up of a canceled item may raise any error.
                if self._must_stop(task):
                    raise asyncio.CancelledError from error
                self._items_then_results[index] = error

    def _must_stop(self, task: object) -> bool:
        return self._is_ending or _is_canceled_by_run(task)

    def _remove_task(self, task: asyncio.Future[None]) -> None:
        del self._tasks[task]
        try:
            task.result()
        except BaseException as error:
            self._errors.append(error)
        if (self._errors or not self._tasks) and not self._failed_or_finished.done():
            self._failed_or_finished.set_result(None)

    async def _cancel_items(self, cause: BaseException) -> BaseException:
        """Cancel the unfinished items, wait for them, and return the error to raise.

        ``cause`` is the exception that stopped the map: an item's error, or a cancellation of the map itself.
        """
        self._is_ending, is_canceled = True, not self._errors or cause is not self._errors[0]
        self._errors.clear()
        for task in self._tasks:
            if not _is_canceled_by_run(task):
                task.cancel()
        with shield_from_anyio():
            while self._tasks:
                self._failed_or_finished = asyncio.Future()
                try:
                    await self._failed_or_finished
                except asyncio.CancelledError as cancel:
                    # The map was canceled while it waited. Raise the cancellation instead of any earlier error, so that
                    # the cancellation is not lost.
                    cause = cause if is_canceled and isinstance(cause, Canceled) else cancel
                    is_canceled = True
                    self._errors.clear()
        failures = (error for error in self._errors if not is_cancellation(error))
        return next(failures, cause) if is_canceled else cause


def _is_canceled_by_run(task: object) -> bool:
    """Return whether an asyncio task was canceled because the whole run is being canceled, is ending or restarts."""
    return isinstance(task, RunTask) and task.is_ending
