"""The rules by which runs of earlier formats were executed, and so have to be replayed.

No conversion can replace these, because a journal follows from the rules as much as from the workflow's code. A run
keeps its rules until it ends or restarts. Never change them.

======  ===========  ==============================================================================================
format  release      what differs
======  ===========  ==============================================================================================
3       0.3          A cancel reaches only open steps and waits, and no asyncio task. Its entry says so.
3, 4    0.3 and 0.4  ``q.map`` and the end of ``run()`` do not wait for canceled tasks to clean up.
3 to 5  0.3 to 0.5   A repeated ``result()`` does not ask again. Only ``q.Canceled`` waits for an SQL transaction.
3 to 7  0.3 to 0.10  ``except Exception`` catches a cancel. No cancel reaches the child of an ``execute()``.
3 to 7  0.3 to 0.10  The arguments of steps and calls may lose fields, and need not meet their constraints.
3 to 7  0.3 to 0.10  In an input, a signal or a result, a field that seems to be renamed gets its default.
======  ===========  ==============================================================================================

A later release wrote these formats too, until the app was finalized.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from quorate import errors
from quorate.app.core._core import Step
from quorate.app.core.asyncio_internals import awaited_by, coroutines_of, was_gather_canceled
from quorate.app.core.records.runs import JournalEntry, RunRecord

__all__ = [
    "ChildCancel", "TaskCancel", "accepts_lossy_values", "await_until_next_cancel", "cancel_awaits",
    "cancels_only_awaits", "detaches_children", "ends_without_clean_up", "has_catchable_cancel", "keeps_first_result",
    "leaves_transactions", "map_with_gather",
]  # fmt: skip

_WAITING_MODULES: Final = ("asyncio.locks", "asyncio.queues", "asyncio.tasks")
"""The modules in which an asyncio task is suspended while it waits for a lock, a queue or other tasks."""


# Format 3


def cancels_only_awaits(cancel: JournalEntry) -> bool:
    """Return whether :func:`cancel_awaits` delivers a cancel. Such a cancel cannot end a run that a bug has stopped."""
    return not cancel.cancels_tasks


def cancel_awaits(tasks: Iterable[asyncio.Task[Any]], steps: Iterable[asyncio.Future[Any]], text: str) -> None:
    """Deliver a cancel without canceling any asyncio task.

    Instead, raise ``q.Canceled`` at each await of one of the ``steps``, and at each await of a queue, a lock or a task.
    """
    futures = dict.fromkeys(steps)
    for task in tasks:
        modules = [None, *(coroutine.cr_frame.f_globals.get("__name__") for coroutine in coroutines_of(task))]
        future = awaited_by(task)
        if modules[-1] in _WAITING_MODULES and type(future) is asyncio.Future and not future.done():
            futures[future] = None
    for future in futures:
        future.set_exception(ChildCancel(text))


# Formats 3 and 4


def ends_without_clean_up(record: RunRecord) -> bool:
    """Return whether a run uses :func:`map_with_gather`, and waits at its end only for the steps of canceled tasks."""
    return not record.waits_for_clean_up


async def map_with_gather(
    function: Callable[[Any], Awaitable[Any]], results: list[Any], window: int, return_exceptions: bool,
    is_run_canceled: Callable[[], bool],
) -> None:  # fmt: skip
    """A ``map`` that, when canceled, ends as soon as any one item has ended, without waiting for the others."""
    pending = enumerate(results)
    gathering: Any = None  # with eager tasks, work() runs before this is assigned

    def is_gather_canceled() -> bool:
        return gathering is not None and was_gather_canceled(gathering)

    async def work() -> None:
        for index, item in pending:
            was_run_canceled, was_gather_canceled = is_run_canceled(), is_gather_canceled()
            try:
                results[index] = await function(item)
            except Exception as error:
                if return_exceptions and is_gather_canceled() and not was_gather_canceled:
                    raise asyncio.CancelledError from error  # a clean-up error must not hide the cancellation
                # Check for cancellation directly, because the error's class proves nothing: awaiting a canceled child
                # run also raises Canceled, and the clean-up of a canceled item may raise any error.
                is_newly_canceled = is_run_canceled() and not was_run_canceled
                if is_newly_canceled or not return_exceptions:
                    raise
                results[index] = error

    tasks = [asyncio.ensure_future(work()) for _ in range(min(window, len(results)))]
    gathering = asyncio.gather(*tasks)
    try:
        await gathering
    except asyncio.CancelledError:
        # gather() has canceled all tasks, and a second cancel would interrupt their clean-up.
        raise
    except Exception:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        raise


# Formats 3 to 5, whose records name no format


def keeps_first_result(record: RunRecord) -> bool:
    """Return whether a repeated ``result()`` of another run returns the first outcome, without a call."""
    return not record.format


def leaves_transactions(record: RunRecord) -> bool:
    """Return whether a plain cancel of an asyncio task does not wait for the task's transactional step."""
    return not record.format


async def await_until_next_cancel(loop: asyncio.AbstractEventLoop, step: Step, cancel: asyncio.CancelledError) -> Any:
    """Return the result of a transactional step whose task has got ``cancel``. Raises the cancel if the step fails."""
    step.future = loop.create_future()
    try:
        return await step.future
    except Exception:
        raise cancel from None


# Formats 3 to 7

# Both classes had the name Canceled, which the code may have passed to a step.
ChildCancel: Final[type[errors.RunCanceled]] = type("Canceled", (errors.RunCanceled,), {})
"""The error of a canceled child."""
TaskCancel: Final[type[errors.Canceled]] = type("Canceled", (errors.RunCanceled, asyncio.CancelledError), {})
"""The error with which the asyncio tasks of a canceled run resume."""


def has_catchable_cancel(record: RunRecord) -> bool:
    """Return whether the run's code gets ``TaskCancel`` and ``ChildCancel``, which are both an ``Exception``."""
    return record.format < 8


def detaches_children(record: RunRecord) -> bool:
    """Return whether ``execute()`` is nothing but ``start()`` and ``result()``."""
    return record.format < 8


def accepts_lossy_values(record: RunRecord) -> bool:
    """Return whether a run accepts what is refused now.

    It may pass on a subclass with more fields or a broken constraint, and read a value whose field seems to be renamed.
    """
    return record.format < 8
