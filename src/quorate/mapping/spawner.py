"""Runs long flows as *jobs*, each in a thread or task of its own, and calls functions that may block.

Unlike the background loop of a client, a job of an asyncio client runs in the program's event loop, where its health
checks and listeners belong. A job for threads can be restarted in a forked child.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import os
import time
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol, final

from quorate._process.forks import after_fork, resume_in_child
from quorate._process.inherited import DaemonThread
from quorate.client.flow import Flow, Step
from quorate.errors import InvalidArgument, QuorateError
from quorate.recipes.context import TaskRunner, ThreadRunner, ThreadWatchRunner

__all__ = ["Spawner", "TaskSpawner", "ThreadSpawner"]

_log = logging.getLogger("quorate.services")


class Spawner(Protocol):
    """Starts background work for a client for threads or for asyncio."""

    @property
    def may_block(self) -> bool:
        """Whether the calling code may block, which it must not in an event loop."""

    def start(self, make_flow: Callable[[], Flow[None]], name: str, *, after_fork: bool = False) -> Callable[[], None]:
        """Run a flow in the background. With ``after_fork``, run a new one in each forked child.

        Return a function that stops the job soon. Any thread and the garbage collector may call it.
        """

    def call(self, function: Callable[[], Any], on_done: Callable[[Any], None]) -> None:
        """Call a function that may block or hang. ``on_done`` gets its result or its exception, in any thread."""


def _call_in_thread(function: Callable[[], Any], on_done: Callable[[Any], None]) -> None:
    def work() -> None:
        try:
            result = function()
        except Exception as error:
            result = error
        on_done(result)

    DaemonThread(work, "quorate-check").start()


def _only_in_this_process(flow: Flow[None]) -> Flow[None]:
    """Never resume a flow in a forked child. Threads end at a fork, but the greenlets of gevent survive it."""
    process = os.getpid()
    resume: Callable[[Any], Step] = flow.send
    outcome = None
    while os.getpid() == process:
        try:
            step = resume(outcome)
        except StopIteration:
            return
        finally:
            outcome = None  # frees a large answer, and keeps an error out of a reference cycle
        try:
            resume, outcome = flow.send, (yield step)
        except BaseException as error:
            resume, outcome = flow.throw, error
    while True:  # ending the flow would undo the work of the parent
        time.sleep(3600)


@final
class _ThreadJob:
    def __init__(self, runner: ThreadWatchRunner, make_flow: Callable[[], Flow[None]], name: str) -> None:
        self._runner = runner
        self._make_flow = make_flow
        self._name = name

    def start(self) -> None:
        if not self._runner.closed:
            DaemonThread(self._work, self._name).start()

    def stop(self) -> None:
        self._runner.close()

    def _work(self) -> None:
        try:
            self._runner.run(_only_in_this_process(self._make_flow()))
        except QuorateError as error:
            _log.warning("%s ended: %s", self._name, error)
        except Exception:
            _log.exception("%s failed", self._name)
        finally:
            self.stop()


_restartable: Final[weakref.WeakSet[_ThreadJob]] = weakref.WeakSet()


def _restart_in_child() -> None:
    for job in list(_restartable):
        resume_in_child(job.start)


after_fork(_restart_in_child)


@final
class ThreadSpawner:
    """:class:`Spawner` in daemon threads."""

    may_block: Final = True

    def __init__(self, runner: ThreadRunner) -> None:
        self._runner = runner

    def start(self, make_flow: Callable[[], Flow[None]], name: str, *, after_fork: bool = False) -> Callable[[], None]:
        runner = ThreadWatchRunner(self._runner)
        job = _ThreadJob(runner, make_flow, name)
        if after_fork:
            _restartable.add(job)
        job.start()
        return job.stop  # keeps the job alive for forked children, which do not have its thread

    def call(self, function: Callable[[], Any], on_done: Callable[[Any], None]) -> None:
        if inspect.iscoroutinefunction(function):
            raise InvalidArgument(f"{function!r} is a coroutine function: use quorate.aio, or pass a plain function")
        _call_in_thread(function, on_done)


_tasks: Final[set[asyncio.Task[None]]] = set()
"""Running tasks. An event loop keeps only weak references to them."""


def _start_task(coroutine: Coroutine[Any, Any, None], name: str | None = None) -> asyncio.Task[None]:
    task = asyncio.create_task(coroutine, name=name)
    _tasks.add(task)
    task.add_done_callback(_forget_task)
    return task


def _forget_task(task: asyncio.Task[None]) -> None:
    _tasks.discard(task)
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.error("a background task failed: %s", error, exc_info=error)


@final
class TaskSpawner:
    """:class:`Spawner` in tasks of the running event loop."""

    may_block: Final = False

    def __init__(self, runner: TaskRunner) -> None:
        self._runner = runner

    def start(self, make_flow: Callable[[], Flow[None]], name: str, *, after_fork: bool = False) -> Callable[[], None]:
        task = _start_task(self._runner.run(make_flow()), name)

        def stop() -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed, so the task has ended
                task.get_loop().call_soon_threadsafe(task.cancel)

        return stop

    def call(self, function: Callable[[], Any], on_done: Callable[[Any], None]) -> None:
        if not inspect.iscoroutinefunction(function):
            _call_in_thread(function, on_done)
            return

        async def work() -> None:
            try:
                result = await function()
            except Exception as error:
                result = error
            on_done(result)

        _start_task(work())
