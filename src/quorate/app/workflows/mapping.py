"""``q.map``: a step for each of many items, with a bound on how many are open."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Literal, TypeVar, overload

from quorate.app.model.context import current
from quorate.app.workflows.replay.replay import RunContext
from quorate.errors import InvalidArgument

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
    * ``window``: how many items are open at a time.
    * ``return_exceptions``: whether an error takes the place of its item's result. Otherwise the first error cancels
      the other items, and is raised when they have ended. The cancel of the run is always raised.

    Raises InvalidArgument for a ``window`` that is not a whole number of at least 1. Without items, it may be 0.
    """
    results: list[Any] = list(items)
    if type(window) is not int or window < min(len(results), 1):  # so that window=len(items) fits an empty list
        raise InvalidArgument(f"invalid window={window!r}: expected a whole number of at least 1")
    pending = enumerate(results)
    gathering: Any = None  # an eager task starts before it exists

    def is_interrupted() -> bool:
        return gathering is not None and bool(gathering._cancel_requested)  # Python 3.10 lacks Task.cancelling()

    async def work() -> None:
        for index, item in pending:
            was_canceled, was_interrupted = _is_run_canceled(), is_interrupted()
            try:
                results[index] = await function(item)
            except Exception as error:
                if return_exceptions and is_interrupted() and not was_interrupted:
                    raise asyncio.CancelledError from error  # the error of a clean-up must not replace the cancel
                # The class says nothing: a canceled child raises Canceled too, and a clean-up may raise another error.
                is_cancel = _is_run_canceled() and not was_canceled
                if is_cancel or not return_exceptions:
                    raise
                results[index] = error

    tasks = [asyncio.ensure_future(work()) for _ in range(min(window, len(results)))]
    gathering = asyncio.gather(*tasks)
    try:
        await gathering
    except asyncio.CancelledError:  # it has reached all tasks, and a second one would interrupt their clean-up
        raise
    except Exception:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        raise
    return results


def _is_run_canceled() -> bool:
    context = current.get()
    return isinstance(context, RunContext) and context.replay.is_canceled
