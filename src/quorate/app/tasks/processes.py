"""``@app.task(process=True)``: the worker's pool of child processes. ``child_process.py`` has the code of a child.

Each child has its own sockets and its own process group. So nothing that happens to one child holds up another, and
the programs that an attempt has started end with its child.

::

    starting ──▶ idle ◀──▶ busy
        └─────────┴─────────┴──▶ ending: SIGTERM to the group, and SIGKILL after a grace period
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import multiprocessing
import multiprocessing.util
import os
import signal
import socket
import sys
import time
from collections.abc import Sequence
from contextvars import Context, ContextVar
from typing import Any, Final, final

import msgspec

from quorate._system import ChildGuard, count_cores
from quorate.app.core.variables import current, current_headers
from quorate.app.model.retry import GiveUp, RetryAfter, mark_retried
from quorate.app.stats.sentry import add_to_sentry_scope
from quorate.app.tasks.child_enqueuing import StoreRows, serve_child
from quorate.app.tasks.child_process import (
    LOG_RECORD_BYTES_MAX,
    AttemptOutcome,
    AttemptRequest,
    ChildSettings,
    serve,
)
from quorate.app.tasks.frames import receive_frame, to_frame
from quorate.app.tasks.spawning import read_exit_code, start_process
from quorate.app.transport.waiting import wait_for
from quorate.app.values.forwarding import forwarded_result
from quorate.app.values.tracebacks import ChildTraceback
from quorate.errors import CallFailed, ConfigError

__all__ = ["GRACE_SECONDS", "Processes", "run_in_process"]

GRACE_SECONDS: Final = 3.0
"""The default time between SIGTERM and SIGKILL."""
START_SECONDS: Final = 600.0
"""How long a child may take to import the modules of the tasks."""
CHECK_SECONDS: Final = 1.0
"""How often the worker checks that a busy child is alive. A fork of a dead child would keep its connection open."""
EXIT_POLL_SECONDS: Final = 0.01

_acquired_pool: Final[ContextVar[Processes]] = ContextVar("quorate.processes")
"""The pool in which the current attempt has reserved a child process."""


class ProcessDied(Exception):
    """The child process has ended during an attempt."""

    returncode: int | None = None

    def __init__(self, text: str) -> None:
        super().__init__(text)
        mark_retried(self, True)  # the task's code has not raised it, so ``Retry(on=)`` does not apply


@final
class _Child:
    """The worker's end of one child process. The constructor starts the process, and raises OSError if it cannot."""

    def __init__(self, imports: list[tuple[str, str]], store_rows: StoreRows) -> None:
        self.attempt_count = 0
        self._loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as on_error, contextlib.ExitStack() as after_start:
            self._connection, connection = map(on_error.enter_context, socket.socketpair())
            self._logs, logs = map(on_error.enter_context, socket.socketpair(type=socket.SOCK_DGRAM))
            self._rows, rows = map(on_error.enter_context, socket.socketpair())
            self._logs.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * LOG_RECORD_BYTES_MAX)
            logs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * LOG_RECORD_BYTES_MAX)
            arguments = ChildSettings.capture(imports), *map(after_start.enter_context, (connection, logs, rows))
            context = multiprocessing.get_context("spawn")  # a fork would copy locks held by native threads
            self._process = context.Process(target=serve, args=arguments)
            start_process(self._process)
            assert self._process.pid is not None, "it has started"
            self._group = self._process.pid
            # If the program exits without stopping its worker, this runs before multiprocessing waits for the child.
            self._kill = multiprocessing.util.Finalize(None, self._signal, (signal.SIGKILL,), exitpriority=0)
            on_error.callback(self._kill)
            self._guard = ChildGuard(-self._group, always=True)
            on_error.pop_all()
        self._connection.setblocking(False)
        self._logs.setblocking(False)
        self._loop.add_reader(self._logs, self._forward_log_record)
        self._rows.setblocking(False)
        # The child outlives the attempt that has started it, so this task must not see the context of that attempt.
        self._row_server = Context().run(self._loop.create_task, serve_child(self._rows, store_rows))
        self._row_server.add_done_callback(lambda _: self._rows.close())

    @property
    def exit_code(self) -> int | None:
        """The exit code as in :mod:`subprocess`, or None while the process is alive."""
        return read_exit_code(self._process)

    async def exchange(self, request: AttemptRequest | None) -> Any:
        """Send a request, if there is one, and return the child's next message. Raises ProcessDied."""
        self._check_timer = self._loop.call_later(CHECK_SECONDS, self._check_alive)
        try:
            if request is not None:
                await self._loop.sock_sendall(self._connection, to_frame(request))
            return await receive_frame(self._connection)
        except (EOFError, OSError):
            while (code := self.exit_code) is None:
                await asyncio.sleep(EXIT_POLL_SECONDS)
            raise _describe_exit(code) from None
        finally:
            self._check_timer.cancel()

    def _check_alive(self) -> None:
        if self.exit_code is None:
            self._check_timer = self._loop.call_later(CHECK_SECONDS, self._check_alive)
        else:
            self._shut_down(socket.SHUT_RDWR)

    def _shut_down(self, direction: int) -> None:
        with contextlib.suppress(OSError):  # macOS raises if the child has closed its end
            self._connection.shutdown(direction)

    async def end(self, grace_seconds: float) -> None:
        """End the child and its process group, and close the sockets."""
        try:
            self._shut_down(socket.SHUT_WR)
            self._signal(signal.SIGTERM)
            await self._wait_for_group(grace_seconds)
            self._kill()
            while self.exit_code is None:
                await asyncio.sleep(EXIT_POLL_SECONDS)
        finally:
            self._kill()  # in case of a cancel; it acts only once
            self._guard.release()
            while self._forward_log_record():
                pass
            self._loop.remove_reader(self._logs)
            self._logs.close()
            self._row_server.cancel()
            self._connection.close()

    async def _wait_for_group(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while (self.exit_code is None or self._signal(0)) and time.monotonic() < deadline:
            await asyncio.sleep(EXIT_POLL_SECONDS)

    def _signal(self, number: int) -> bool:
        """Send a signal to the child's process group, and return whether that group has a member."""
        try:
            os.killpg(self._group, number)
        except (ProcessLookupError, PermissionError):
            self._process.kill()  # a child that is still starting has no group yet
            return False
        return True

    def _forward_log_record(self) -> bool:
        """Pass one log record from the child to the handlers of this process. Return whether there was a record."""
        try:
            record = logging.makeLogRecord(msgspec.msgpack.decode(self._logs.recv(LOG_RECORD_BYTES_MAX)))
        except (BlockingIOError, ConnectionResetError):  # macOS raises the second when the child has ended
            return False
        logging.getLogger(record.name).handle(record)
        return True


@final
class Processes:
    """The child processes of one worker. A child starts when an attempt needs it, and ends after ``attempts_max``.

    The constructor raises ConfigError if a child could not import one of the ``tasks``. ``store_rows`` stores what the
    children enqueue.
    """

    def __init__(
        self, tasks: Sequence[Any], count: int | None, attempts_max: int | None, store_rows: StoreRows
    ) -> None:
        for task in tasks:
            if getattr(sys.modules.get(task.__module__), task.__qualname__, None) is not task:
                raise ConfigError(
                    f"a child process cannot import the task {task.method.component} as {task.__module__}."
                    f"{task.__qualname__}: write @app.task(process=True) above a `def` at the top level of a module"
                )
        self._imports = sorted((task.__module__, task.__qualname__) for task in tasks)
        self.count = count or count_cores()
        self._free_children = asyncio.Semaphore(self.count)
        self._attempts_max = attempts_max
        self._store_rows = store_rows
        self._reserved_count = 0
        self._children: set[_Child] = set()
        """The children that are starting, idle or busy."""
        self._idle: list[_Child] = []
        self._endings: dict[_Child, asyncio.Task[None]] = {}

    async def close(self) -> None:
        """End the children."""
        for child in list(self._children):
            self._end(child)
        await asyncio.gather(*self._endings.values())

    async def acquire(self, step: str) -> None:
        """Wait until a child is free and has imported the modules of the tasks.

        This wait does not count toward the task's timeout.
        """
        await self._free_children.acquire()
        self._reserved_count += 1
        _acquired_pool.set(self)
        try:
            self._remove_dead_children()
            if len(self._children) < self._reserved_count:
                with contextlib.suppress(ProcessDied):  # the attempt tries again, and reports the failure
                    self._idle.append(await self._start_child())
        except BaseException:
            self.release()
            raise

    def release(self) -> None:
        """Free the child that :meth:`acquire` has reserved."""
        self._reserved_count -= 1
        self._free_children.release()

    async def run(self, request: AttemptRequest, grace_seconds: float) -> AttemptOutcome:
        """Make an attempt in a child. A cancel ends the child, and waits for that. Raises ProcessDied."""
        self._remove_dead_children()
        child = self._idle.pop() if self._idle else await self._start_child()
        try:
            outcome: AttemptOutcome = await child.exchange(request)
        except (Exception, asyncio.CancelledError):
            await self._end_and_wait(child, grace_seconds)
            raise
        child.attempt_count += 1
        if outcome.has_left_programs:
            await self._end_and_wait(child, grace_seconds)
        elif child.attempt_count == self._attempts_max or len(self._children) > self.count:
            self._end(child)
        elif child in self._children:
            self._idle.append(child)
        return outcome

    async def _end_and_wait(self, child: _Child, grace_seconds: float) -> None:
        """End a child and its programs. A cancel is raised only afterward, so that no later step overlaps with them."""
        self._end(child, grace_seconds)
        if (ending := self._endings.get(child)) is not None and not ending.done():
            try:
                await asyncio.wait([ending])
            except asyncio.CancelledError:
                while not ending.done():
                    with contextlib.suppress(asyncio.CancelledError):
                        await asyncio.wait([ending])
                raise

    async def _start_child(self) -> _Child:
        try:
            self._children.add(child := _Child(self._imports, self._store_rows))
            try:
                await wait_for(child.exchange(None), START_SECONDS)
            except (Exception, asyncio.CancelledError):
                self._end(child)
                raise
        except (ProcessDied, OSError, asyncio.TimeoutError) as error:
            raise ProcessDied(
                f"cannot start a child process ({str(error) or 'its imports take too long'}): see the worker's "
                'standard error, and let a script start its worker under `if __name__ == "__main__":`'
            ) from None
        return child

    def _remove_dead_children(self) -> None:
        for child in [child for child in self._idle if child.exit_code is not None]:
            self._end(child)

    def _end(self, child: _Child, grace_seconds: float = GRACE_SECONDS) -> None:
        """Begin to end a child in the background, unless that has been done."""
        if child in self._idle:
            self._idle.remove(child)
        if child in self._children:
            self._children.remove(child)
            self._endings[child] = asyncio.ensure_future(child.end(grace_seconds))
            self._endings[child].add_done_callback(lambda _: self._endings.pop(child))


async def run_in_process(task: Any, input: bytes, grace_seconds: float) -> Any:
    """Run the current attempt at a task in a child process. Return the task's result, or raise its exception."""
    context: Any = current.get()
    headers = dict(current_headers.get() or {})
    request = AttemptRequest(
        task.__module__, task.__qualname__, input, context.run_id, context.step, context.attempt, headers
    )
    outcome = await _acquired_pool.get().run(request, grace_seconds)
    if outcome.kind == "result":
        forwarded_result.set(outcome.value)
        return task.method.decode_result(outcome.value)
    if outcome.kind == "mistake":
        context.mistake = (outcome.value, "")
        return None
    if outcome.kind == "retry_after":
        raise RetryAfter(outcome.value)
    add_to_sentry_scope(outcome.sentry_scope)
    raise _restore_error(outcome, context) from ChildTraceback(outcome.traceback)


def _restore_error(outcome: AttemptOutcome, context: Any) -> Exception:
    """Return the declared error of an outcome, or else an exception with the same name and text."""
    if outcome.kind == "give_up":
        return GiveUp(outcome.value)
    failure = CallFailed(outcome.text, type=outcome.type, text=outcome.text)
    failure._declared = outcome.value
    attributes: dict[str, Any] = dict(zip(("__module__", "__qualname__"), outcome.class_path or (), strict=False))
    if outcome.was_signaled:
        attributes["returncode"] = -signal.SIGTERM  # see is_from_stop_signal()
    declared: Exception | None = context.runtime.extensions.exceptions.restore(failure)
    return declared or mark_retried(type(outcome.type, (Exception,), attributes)(outcome.text), outcome.is_retried)


def _describe_exit(code: int) -> ProcessDied:
    if code >= 0:
        error = ProcessDied(f"the child process exited with the code {code}")
    else:
        advice = "; check whether it ran out of memory" if code == -signal.SIGKILL else ""
        error = ProcessDied(f"the child process was ended by signal {-code} ({signal.strsignal(-code)}){advice}")
    error.returncode = code
    return error
