"""Event loops that run in a background thread of a program, also if gevent has made that thread a greenlet.

asyncio keeps the running loop per native thread, which all greenlets share. They would all seem to run inside the loop:
Django would refuse their queries, and ``asyncio.run()`` would refuse to start. A native thread is no way out, because
gevent's sockets and greenlets belong to the thread that made them. So the running loop is swapped at each switch.
"""

from __future__ import annotations

import asyncio
import logging
import os
import selectors
import sys
import time
from collections.abc import Callable
from typing import Any, Final, final

from quorate._process.inherited import occupy_standard_descriptors
from quorate.client.greenlets import is_patched

__all__ = ["SHORTAGE_SECONDS", "SelectorLoop", "create_when_possible", "new_event_loop", "run_forever"]

SHORTAGE_SECONDS: Final = 0.05
"""The pause between two attempts while the process has no free descriptors."""

_log = logging.getLogger("quorate.client")

type _Running = tuple[asyncio.AbstractEventLoop | None, asyncio.Task[Any] | None]


class SelectorLoop(asyncio.SelectorEventLoop):
    """A loop that leaves nothing behind if it gets only some of its descriptors."""

    def __init__(self, selector: selectors.BaseSelector) -> None:
        try:
            super().__init__(selector)
        except OSError:
            selector.close()
            asyncio.BaseEventLoop.close(self)  # otherwise its finalizer tries to close it, and prints a traceback
            raise


def create_when_possible(create: Callable[[], SelectorLoop]) -> asyncio.AbstractEventLoop:
    """Wait until the process has the descriptors for a loop, and create it. For threads that must not end."""
    has_warned = False
    while True:
        try:
            return create()
        except OSError as error:
            if not has_warned:
                has_warned = True
                _log.warning("the client cannot start an event loop, and keeps trying: %s", error)
            time.sleep(SHORTAGE_SECONDS)


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a loop for :func:`run_forever`."""
    occupy_standard_descriptors()
    if not is_patched():
        return asyncio.new_event_loop()
    # Other kinds of loops, such as that of uvloop, wait natively, which would block all greenlets.
    selector, process = selectors.DefaultSelector(), os.getpid()
    select = selector.select

    def select_in_parent(timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        events = select(timeout) if os.getpid() == process else []
        # Unlike a thread, a greenlet survives a fork, and would read the answers that are meant for the parent.
        while os.getpid() != process:
            sys.modules["gevent"].get_hub().switch()
        return events

    selector.select = select_in_parent  # type: ignore[method-assign]
    return SelectorLoop(selector)


def run_forever(loop: asyncio.AbstractEventLoop) -> None:
    """Run a loop until it is stopped. It is the running loop only for the current thread or greenlet."""
    if not is_patched():
        loop.run_forever()
        return
    greenlet = sys.modules["greenlet"]
    hub, current = sys.modules["gevent"].get_hub(), greenlet.getcurrent()
    swapper = _swappers.get(hub)
    if swapper is None:
        swapper = _swappers[hub] = _Swapper()
        swapper.previous = greenlet.settrace(swapper.switched)
    swapper.begin(current)
    try:
        loop.run_forever()
    finally:
        swapper.end(current)
        if not swapper.loops and greenlet.gettrace() == swapper.switched:  # otherwise a later tracer calls this one
            greenlet.settrace(swapper.previous)
            del _swappers[hub]


def _swap(loop: asyncio.AbstractEventLoop | None, task: asyncio.Task[Any] | None) -> _Running:
    """Set the running loop and task of this native thread, and return the previous ones."""
    swap_task: Any = vars(asyncio.tasks)["_swap_current_task"]
    previous = asyncio._get_running_loop()
    previous_task = swap_task(previous, None) if previous is not None else None
    asyncio._set_running_loop(loop)
    if task is not None:
        swap_task(loop, task)
    return previous, previous_task


@final
class _Swapper:
    """Gives some greenlets of one native thread a running loop of their own."""

    def __init__(self) -> None:
        self.previous: Any = None
        """The tracer that this one has replaced, such as that of gevent's monitor."""
        self.loops: Final[dict[Any, _Running]] = {}
        self._shared: _Running = (None, None)
        """The running loop and task of all other greenlets, while one of these runs."""

    def begin(self, greenlet: Any) -> None:
        self.loops[greenlet] = (None, None)
        self._shared = _swap(None, None)

    def end(self, greenlet: Any) -> None:
        del self.loops[greenlet]
        _swap(*self._shared)

    def switched(self, event: str, greenlets: tuple[Any, Any]) -> None:
        origin, target = greenlets
        if origin in self.loops:
            self.loops[origin] = _swap(*self._shared)
        if target in self.loops:
            self._shared = _swap(*self.loops[target])
        if self.previous is not None:
            self.previous(event, greenlets)


_swappers: Final[dict[Any, _Swapper]] = {}
"""By hub. gevent has one hub for each native thread, and greenlet one tracer."""
