"""Clients in a program that gevent has patched, where greenlets replace threads.

A native wait would block all greenlets, and a second event loop cannot run beside that of gevent. So each answer wakes
the greenlet that waits for it, and background flows run in greenlets.
"""

from __future__ import annotations

import logging
import os
import sys
import time
import weakref
from collections.abc import Callable
from typing import Any, Final, final

from quorate.client import flow
from quorate.client.flow import Answer, Flow
from quorate.engine._engine import Completions, PendingReply
from quorate.errors import NodeFailed, NotHappened, QuorateError, Rejected

__all__ = ["GreenletLoop", "is_patched", "prepare"]

READ: Final = 1
"""gevent's number for a readable descriptor."""

_log = logging.getLogger("quorate.client")


def is_patched() -> bool:
    """Return whether gevent has replaced threads by greenlets in this process."""
    monkey: Any = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def prepare() -> None:
    """Make waits for answers block only their own greenlet."""
    flow.wait_in_greenlet = _wait


@final
class _Answers:
    """Wakes the greenlets of one hub when their answers arrive."""

    def __init__(self, hub: Any) -> None:
        self.process: Final = os.getpid()
        self._completions: Final = Completions()
        self._readable: Final = hub.loop.io(self._completions.fd, READ)
        self._waiting: dict[int, tuple[Answer, Any]] = {}  # by the id of the answer; the event wakes its greenlet

    def wait(self, answer: Answer, timeout: float | None) -> Any:
        """Do the same as ``answer.wait(timeout)``."""
        if not answer.done:
            _, event = self._waiting.get(id(answer)) or self._attach(answer)
            event.wait(timeout)
        return answer.wait(0.0)

    def _attach(self, answer: Answer) -> tuple[Answer, Any]:
        if not self._waiting:
            self._readable.start(self._wake)  # only while needed: it would keep gevent's loop from ending
        event = sys.modules["gevent.event"].Event()
        self._waiting[id(answer)] = entry = (answer, event)
        answer.attach(self._completions, id(answer))
        return entry

    def _wake(self) -> None:
        if self.process != os.getpid():  # the hub has survived a fork, and would take the parent's wake-ups
            self._readable.stop()
            return
        for key, _, _ in self._completions.drain():
            self._waiting.pop(key)[1].set()
        if not self._waiting:
            self._readable.stop()


_answers: Final[weakref.WeakKeyDictionary[Any, _Answers]] = weakref.WeakKeyDictionary()
"""By hub. gevent has one hub for each native thread."""


_self_cancelled: Final[set[Any]] = set()
"""Greenlets that canceled their own task. Like tasks of asyncio, they end when they next wait for an answer. A kill
could strike at any patched lock before that, for example while they report a lost permit."""


def _wait(answer: Answer, timeout: float | None) -> Any:
    if _self_cancelled and (current := sys.modules["gevent"].getcurrent()) in _self_cancelled:
        _self_cancelled.discard(current)
        raise sys.modules["gevent"].GreenletExit
    if not isinstance(answer, PendingReply):
        return answer.wait(timeout)  # of another service, whose locks gevent has patched
    hub = sys.modules["gevent"].get_hub()
    answers = _answers.get(hub)
    if answers is None or answers.process != os.getpid():  # a forked child must not read its parent's descriptor
        answers = _answers[hub] = _Answers(hub)
    return answers.wait(answer, timeout)


@final
class _GreenletTask:
    """A flow or a call in a greenlet. See :class:`quorate.client.background.BackgroundTask`."""

    def __init__(self) -> None:
        self.greenlet: Any = None
        self.cancelled = False
        self.done = False

    def cancel(self) -> None:
        if not self.cancelled and not self.done:
            self.cancelled = True
            if self.greenlet is not sys.modules["gevent"].getcurrent():
                self.greenlet.kill(block=False)  # by GreenletExit, where it waits
            else:
                _self_cancelled.add(self.greenlet)


@final
class GreenletLoop:
    """Replaces :class:`quorate.client.background.BackgroundLoop`, with a greenlet for each flow and each timer."""

    thread = None

    def __init__(self) -> None:
        self._process: Final = os.getpid()
        self._tasks: dict[int, _GreenletTask] = {}  # by their ids
        self._closed = False
        self.ends = False  # the client is being closed, so later errors are expected

    def start(self, flow_: Flow[Any]) -> _GreenletTask:
        """See :class:`~quorate.client.background.BackgroundLoop`."""
        return self._spawn(0.0, lambda: flow.run(flow_))

    def at(self, seconds: float, call: Callable[[], Any]) -> _GreenletTask:
        """See :class:`~quorate.client.background.BackgroundLoop`."""
        return self._spawn(max(seconds - time.monotonic(), 0.0), call)

    def call(self, function: Callable[..., Any], *arguments: Any) -> None:
        """See :class:`~quorate.client.background.BackgroundLoop`."""
        self._spawn(0.0, lambda: function(*arguments))

    def close(self) -> None:
        """See :class:`~quorate.client.background.BackgroundLoop`."""
        self._closed = True
        for task in list(self._tasks.values()):
            task.cancel()

    def abandon(self) -> None:
        """See :class:`~quorate.client.background.BackgroundLoop`."""
        self.close()

    def _spawn(self, delay: float, call: Callable[[], Any]) -> _GreenletTask:
        if self._process != os.getpid():
            raise NodeFailed(
                "this client belongs to the parent process and cannot be used in a forked child; connect again in "
                "the child",
                outcome=NotHappened("nothing was started"),
            )
        if self._closed:
            raise Rejected("the client is closed")
        task = _GreenletTask()

        def work() -> None:
            if self._process != os.getpid():
                return  # a timer of the parent has survived a fork
            try:
                call()
            except NodeFailed:
                pass  # the client is closed or its node has stopped; the engine reports lost locks
            except Exception as error:
                if not (self.ends and isinstance(error, QuorateError)):
                    _log.exception("a background task of the client failed")

        def ended(_: Any) -> None:
            task.done = True
            _self_cancelled.discard(task.greenlet)
            self._tasks.pop(id(task), None)

        self._tasks[id(task)] = task
        task.greenlet = sys.modules["gevent"].Greenlet(work)
        task.greenlet.link(ended)
        task.greenlet.start_later(delay)
        return task

    def __repr__(self) -> str:
        return f"<GreenletLoop {'closed' if self._closed else 'running'}, {len(self._tasks)} greenlets>"
