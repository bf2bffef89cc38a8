"""The private names of asyncio that Quorate needs to run tasks on an event loop of its own.

There is no public way to any of them, and a workflow cannot be replayed without them. So importing this module fails if
one is missing. The compiled core reads three attributes of tasks directly, to save a call.

Functions such as ``_get_running_loop`` and ``_enter_task`` are not here, because asyncio exports them for event loops.
"""

from __future__ import annotations

import asyncio
import platform
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Any, Final

__all__ = [
    "arguments_of", "awaited_by", "coroutines_of", "exception_of", "has_pending_cancel",
    "has_unretrieved_exception", "was_gather_canceled",
]  # fmt: skip


def _require(owner: object, name: str) -> Any:
    if not hasattr(owner, name):
        raise ImportError(
            f"quorate.app needs {name} of asyncio, which Python {platform.python_version()} lacks: upgrade Quorate, or "
            "use an earlier Python"
        )
    return getattr(owner, name)


def _reader(owner: object, name: str) -> Callable[[object], Any]:
    _require(owner, name)
    return attrgetter(name)


class _IdleLoop:
    """The least that it takes to create a task, which then never runs."""

    def get_debug(self) -> bool:
        return False

    def call_soon(self, step: Callable[[], None], context: object) -> None:
        pass

    def call_exception_handler(self, context: object) -> None:
        pass


def _sample_task() -> asyncio.Task[None]:
    """Return a task, because its class need not show all attributes. nest_asyncio installs such a class."""
    loop: Any = _IdleLoop()
    (coroutine := asyncio.sleep(0)).close()
    return asyncio.Task(coroutine, loop=loop, name="sample")


_task = _sample_task()
awaited_by: Final = _reader(_task, "_fut_waiter")
exception_of: Final = _reader(_task, "_exception")
"""Unlike ``Task.exception()``, this does not mark the exception as retrieved."""
has_pending_cancel: Final = _reader(_task, "_must_cancel")
has_unretrieved_exception: Final = _reader(_task, "_log_traceback")
del _task

arguments_of: Final = _reader(asyncio.Handle, "_args")


def was_gather_canceled(gathering: object) -> bool:
    """Return whether the future of ``gather()`` was canceled. Only ``old_rules.py`` needs this."""
    return bool(_require(gathering, "_cancel_requested"))


def coroutines_of(task: asyncio.Task[Any]) -> Iterator[Any]:
    """Yield the coroutines in which a task is suspended, the outermost first."""
    awaited: Any = task.get_coro()
    while getattr(awaited, "cr_frame", None) is not None:
        yield awaited
        awaited = awaited.cr_await
