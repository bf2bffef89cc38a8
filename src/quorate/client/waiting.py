"""A ``wait_for()`` for all versions of Python. Before 3.12, that of asyncio loses a cancellation that arrives together
with the result, so that a loop around it never ends."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Coroutine
from typing import Any, TypeVar

__all__ = ["wait_for"]

T = TypeVar("T")

if sys.version_info >= (3, 12):
    from asyncio import wait_for
else:

    async def wait_for(coroutine: Coroutine[Any, Any, T], timeout: float | None) -> T:
        """Return the result of a coroutine. Cancels it after ``timeout`` seconds, and raises TimeoutError."""
        task = asyncio.get_running_loop().create_task(coroutine)
        try:
            done, _ = await asyncio.wait([task], timeout=timeout)
        except asyncio.CancelledError:
            await _cancel(task)
            raise
        if not done:
            await _cancel(task)
            if task.cancelled():
                raise TimeoutError
        try:
            return task.result()
        finally:
            del task, done  # the traceback of an error refers to this frame, and would form a cycle with them

    async def _cancel(task: asyncio.Task[Any]) -> None:
        """Cancel a task and wait until it has ended."""
        task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            task.exception()  # marks it as retrieved
