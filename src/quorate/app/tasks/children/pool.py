"""``@app.task(process=True)``: the worker's pool of child processes. ``child.py`` has the code of a child.

Each child has its own sockets and its own process group. So nothing that happens to one child holds up another, and the
subprocesses of a failed attempt end with its child; see ``process_groups.py``.

An attempt counts only once a child has begun it. Any earlier failure is an *obstacle*: the task returns to its queue,
and the worker keeps starting children, with backoff, until one of them can execute the task.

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
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextvars import Context, ContextVar
from dataclasses import dataclass
from typing import Any, Final, final

import msgspec

from quorate._process.system import count_cores
from quorate.app.common.variables import current, current_headers
from quorate.app.core.records.failures import ENCODING_ERRORS
from quorate.app.model.definition import Definition
from quorate.app.model.retry import GiveUp, RetryAfter, backoff, mark_retried
from quorate.app.stats.problems import first_line
from quorate.app.stats.sentry import add_to_sentry_scope
from quorate.app.tasks.children.child import (
    LOG_RECORD_BYTES_MAX,
    AttemptOutcome,
    AttemptRequest,
    ChildSettings,
    serve,
)
from quorate.app.tasks.children.forwarding import StoreRows, serve_child
from quorate.app.tasks.children.frames import receive_frame, to_frame
from quorate.app.tasks.children.process_groups import EXIT_POLL_SECONDS, GroupChange, ProcessGroup
from quorate.app.tasks.children.spawning import read_exit_code, start_process
from quorate.app.tasks.processes import ProcessDied
from quorate.app.values.exceptions import PreventedInChild
from quorate.app.values.forwarding import forwarded_result
from quorate.app.values.tracebacks import ChildTraceback
from quorate.app.workflows.attempts.transaction import Obstacle
from quorate.errors import CallFailed, ConfigError

__all__ = ["GRACE_SECONDS", "Processes", "TaskChildren", "run_in_process"]

GRACE_SECONDS: Final = 3.0
"""The default time between SIGTERM and SIGKILL."""
START_SECONDS: Final = 600.0
"""How long a child may take to import the modules of the tasks."""
CHECK_SECONDS: Final = 1.0
"""How often the worker checks that a busy child is alive. A fork of a dead child would keep its connection open."""
WAIT_SECONDS: Final = 60.0
"""How long an attempt waits for a child, before it leaves its task to other workers."""
RETRY_SECONDS: Final = 1.0
RETRY_SECONDS_MAX: Final = 10.0
"""The first and the longest pause before the pool starts another child, while new children cannot execute some task."""

_ADVICE: Final = "complete the deployment, or restart the worker"

_reservation: Final[ContextVar[_Reservation]] = ContextVar("quorate.processes")
_log = logging.getLogger("quorate.app")


@final
class _Child:
    """The worker's end of one child process. The constructor starts the process, and raises OSError if it cannot."""

    def __init__(self, imports: dict[str, tuple[str, str]], store_rows: StoreRows) -> None:
        self.attempt_count = 0
        self.started_at: Final = time.monotonic()
        self.tasks: set[str] = set()
        """The tasks that the child has imported."""
        self.helper_groups: Final[set[ProcessGroup]] = set()
        """The child's former process groups that have to end with it; see ``GroupChange.serves_child``."""
        self.group: ProcessGroup | None = None
        self._loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as on_error, contextlib.ExitStack() as after_start:
            self._connection, connection = map(on_error.enter_context, socket.socketpair())
            self._logs, logs = map(on_error.enter_context, socket.socketpair(type=socket.SOCK_DGRAM))
            self._rows, rows = map(on_error.enter_context, socket.socketpair())
            self._begin_socket, begin_socket = map(on_error.enter_context, socket.socketpair())
            self._logs.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * LOG_RECORD_BYTES_MAX)
            logs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * LOG_RECORD_BYTES_MAX)
            sockets = map(after_start.enter_context, (connection, logs, rows, begin_socket))
            arguments = ChildSettings.capture(imports), *sockets
            context = multiprocessing.get_context("spawn")  # a fork would copy locks held by native threads
            self._process = context.Process(target=serve, args=arguments)
            start_process(self._process)
            assert self._process.pid is not None, "it has started"
            # If the program exits without stopping its worker, this runs before multiprocessing waits for the child.
            self._kill = multiprocessing.util.Finalize(None, self._signal, (signal.SIGKILL,), exitpriority=0)
            on_error.callback(self._kill)
            self.group = ProcessGroup(self._process.pid)
            on_error.pop_all()
        self._connection.setblocking(False)
        self._begin_socket.setblocking(False)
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
        except EOFError, OSError:
            while (code := self.exit_code) is None:
                await asyncio.sleep(EXIT_POLL_SECONDS)
            raise _describe_exit(code) from None
        finally:
            self._check_timer.cancel()

    def has_begun_new_attempt(self) -> bool:
        """Return whether the child has begun an attempt since the last call."""
        try:
            return bool(self._begin_socket.recv(1))
        except OSError:
            return False

    def forbid_attempts(self) -> None:
        """Keep the child from calling a task, by shutting down the worker's sending side of the connection.

        The child first reports that an attempt begins, and then checks for the shutdown. So if no report has arrived
        after this call, the task's code will not run.
        """
        self._shut_down(socket.SHUT_WR)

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
            self.forbid_attempts()
            self._signal(signal.SIGTERM)
            await self._wait_for_group(grace_seconds)
            self._kill()
            while self.exit_code is None:
                await asyncio.sleep(EXIT_POLL_SECONDS)
        finally:
            self._kill()  # in case this was canceled; a second call does nothing
            if self.group is not None:
                self.group.kill()
            while self._forward_log_record():
                pass
            self._loop.remove_reader(self._logs)
            self._logs.close()
            self._row_server.cancel()
            self._connection.close()
            self._begin_socket.close()

    async def _wait_for_group(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while (self.exit_code is None or self._signal(0)) and time.monotonic() < deadline:
            await asyncio.sleep(EXIT_POLL_SECONDS)

    def _signal(self, number: int) -> bool:
        """Send a signal to the child's group and its helper groups, and return whether any of them has a member."""
        reached = [group for group in (self.group, *self.helper_groups) if group is not None and group.send(number)]
        if number == signal.SIGKILL or self.group not in reached:
            self._process.kill()  # the child may have no group yet, or may just have left its group
        return bool(reached)

    def _forward_log_record(self) -> bool:
        """Pass one log record from the child to the handlers of this process. Return whether there was a record."""
        try:
            record = logging.makeLogRecord(msgspec.msgpack.decode(self._logs.recv(LOG_RECORD_BYTES_MAX)))
        except BlockingIOError, ConnectionResetError:  # macOS resets the socket when the child has ended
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
        paths = sorted((task.__module__, task.__qualname__, task.method.component) for task in tasks)
        self._imports = {name: (module, attribute) for module, attribute, name in paths}
        self.count = count or count_cores()
        self.places: Final = asyncio.Semaphore(self.count)
        self.obstacles: Final[dict[str, str]] = {}
        """By task: why the most recently started child cannot execute it."""
        self.blocked: set[str] = set()
        """The tasks in ``obstacles`` that none of the older children can execute either."""
        self.on_blocked: Callable[[], None] = lambda: None
        """Called when ``blocked`` has changed."""
        self._attempts_max = attempts_max
        self._store_rows = store_rows
        self._waiting_count = 0
        self._changed = asyncio.Event()
        self._children: set[_Child] = set()
        """The children that are idle or busy."""
        self._idle: list[_Child] = []
        self._starts: set[asyncio.Task[None]] = set()
        self._retrying: asyncio.Task[None] | None = None
        self._endings: dict[_Child, asyncio.Task[None]] = {}
        self._former_groups: dict[ProcessGroup, asyncio.Task[None]] = {}
        """The children's former process groups, each with the task that waits for the group's last process to end."""

    async def close(self) -> None:
        """End the children and all their subprocesses."""
        await _cancel([*self._starts, *filter(None, [self._retrying])])
        for child in list(self._children):
            self._end(child)
        await asyncio.gather(*self._endings.values(), *(group.end(GRACE_SECONDS) for group in self._former_groups))
        await _cancel(list(self._former_groups.values()))

    async def wait_for_endings(self) -> None:
        """Return when the children that have been told to end are gone."""
        if self._endings:
            await asyncio.wait(self._endings.values())

    # Attempts

    async def take(self, task: str) -> _Child:
        """Wait for an idle child that has imported a task. The caller holds one of ``places``. Raises Obstacle."""
        for child in [child for child in self._idle if child.exit_code is not None]:
            self._end(child)
        deadline = time.monotonic() + WAIT_SECONDS
        self._waiting_count += 1
        try:
            while not (suitable := [child for child in self._idle if task in child.tasks]):
                is_late = time.monotonic() >= deadline
                if is_late and task not in self.obstacles:
                    reason = f"its imports take more than {WAIT_SECONDS:g} s: check whether a module hangs"
                    self._set_obstacles(self.obstacles | {task: reason})
                if is_late or task in self.blocked:
                    raise Obstacle(f"no child process can execute it: {self.obstacles[task]}")
                if task not in self.obstacles and len(self._starts) < self._waiting_count:
                    self._end_idle_children(self.count - len(self._starts) - 1)
                    self._start_in_background()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._changed.wait(), deadline - time.monotonic())
        finally:
            self._waiting_count -= 1
        self._idle.remove(suitable[-1])
        return suitable[-1]

    def put_back(self, child: _Child) -> None:
        """Make a child idle, unless it is ending."""
        if child in self._children:
            self._idle.append(child)
            self._end_idle_children(self.count)
            self._note_change()

    async def run(self, child: _Child, request: AttemptRequest, grace: float, deadline: float) -> AttemptOutcome:
        """Make an attempt in a child. A cancel ends the child, and waits for that. Raises ProcessDied and Obstacle."""
        # Even a healthy child may not begin within a very short timeout. If that counted as an obstacle, the attempt
        # would be repeated forever.
        deadline = max(deadline, time.monotonic() + CHECK_SECONDS)
        try:
            outcome: AttemptOutcome = await child.exchange(request)
        except (Exception, asyncio.CancelledError) as error:
            child.forbid_attempts()
            has_begun, is_late = child.has_begun_new_attempt(), time.monotonic() >= deadline
            await self._end_and_wait(child, grace)
            if has_begun or not (is_late or isinstance(error, ProcessDied)):
                raise
            reason = error if isinstance(error, ProcessDied) else "the child process has not answered in time"
            raise Obstacle(f"the task has not begun: {reason}") from None
        child.has_begun_new_attempt()
        child.attempt_count += 1
        self._apply_group_change(child, outcome.group_change)
        # An obstacle here means that the child imported other code than the worker. Replace the child unless it is new,
        # because the code on disk may have been restored since the child started.
        is_outdated = outcome.kind == "obstacle" and time.monotonic() > child.started_at + RETRY_SECONDS_MAX
        if outcome.ends_child:
            await self._end_and_wait(child, grace)
        elif child.attempt_count == self._attempts_max or child.group is None or is_outdated:
            self._end(child)
        else:
            self.put_back(child)
        return outcome

    def _apply_group_change(self, child: _Child, change: GroupChange | None) -> None:
        """Watch the process group that a child has left, and record the child's new group.

        If ``child.group`` is None afterward, the caller must end the child.
        """
        if change is None or (former := child.group) is None:
            return
        watch = self._former_groups[former] = Context().run(asyncio.create_task, former.watch())
        watch.add_done_callback(lambda _: self._former_groups.pop(former))
        if change.serves_child:
            child.helper_groups.add(former)
            watch.add_done_callback(lambda _: child.helper_groups.discard(former))
        try:
            child.group = None if change.group is None else ProcessGroup(change.group)
        except OSError:
            child.group = None

    # Starting children

    def _start_in_background(self) -> None:
        # Starting a child may outlast the attempt that needed the child, so it must not see that attempt's context.
        self._starts.add(Context().run(asyncio.create_task, self._start()))

    async def _start(self) -> None:
        try:
            errors = {task: f"{first_line(error)}: {_ADVICE}" for task, error in (await self._add_child()).items()}
        except ProcessDied as error:
            advice = 'see the standard error, and let a script start its worker under `if __name__ == "__main__":`'
            errors = dict.fromkeys(self._imports, f"during its imports, {error}: {advice}")
        except TimeoutError:
            errors = dict.fromkeys(self._imports, f"its imports have not ended within {START_SECONDS:g} s: {_ADVICE}")
        except Exception as error:
            advice = "check the worker's directory, and its limits on memory, processes and open files"
            errors = dict.fromkeys(self._imports, f"cannot start a process ({error}): {advice}")
        finally:
            self._starts -= {asyncio.current_task()}
        self._set_obstacles(errors)

    async def _add_child(self) -> dict[str, str]:
        """Start a child, and keep it if it can execute any task. Return the errors of the other tasks."""
        child = _Child(self._imports, self._store_rows)
        try:
            ready: tuple[dict[str, str], GroupChange | None] = await asyncio.wait_for(
                child.exchange(None), START_SECONDS
            )
            errors, change = ready
            self._apply_group_change(child, change)
            if child.group is None:
                raise OSError("the system has refused a process group")
            child.tasks = self._imports.keys() - errors.keys()
        finally:
            self._children.add(child)
            if not child.tasks:
                self._end(child)
        self.put_back(child)
        return errors

    def _set_obstacles(self, obstacles: dict[str, str]) -> None:
        for reason in sorted(set(obstacles.values()) - set(self.obstacles.values())):
            tasks = first_line(", ".join(task for task in obstacles if obstacles[task] == reason))
            _log.warning("no new child process can execute %s, and this worker keeps trying: %s", tasks, reason)
        if self.obstacles and not obstacles:
            _log.info("child processes can execute all tasks again")
        self.obstacles.clear()
        self.obstacles.update(obstacles)
        if obstacles and (self._retrying is None or self._retrying.done()):
            self._retrying = Context().run(asyncio.create_task, self._retry_starts())
        self._note_change()

    async def _retry_starts(self) -> None:
        failures = 0
        while self.obstacles:
            await asyncio.sleep(backoff(failures := failures + 1, RETRY_SECONDS, RETRY_SECONDS_MAX))
            if self.obstacles and not self._starts:
                self._start_in_background()
                await asyncio.wait(self._starts)

    def _note_change(self) -> None:
        if self._waiting_count:
            self._changed.set()
            self._changed = asyncio.Event()
        blocked = {task for task in self.obstacles if not any(task in child.tasks for child in self._children)}
        if blocked != self.blocked:
            self.blocked = blocked
            self.on_blocked()

    # Ending children

    def _end_idle_children(self, count_max: int) -> None:
        """End idle children while there are too many: first those with the fewest tasks, and of those the newest."""
        while self._idle and len(self._children) > count_max:
            self._end(min(self._idle, key=lambda child: (len(child.tasks), -child.started_at)))

    async def _end_and_wait(self, child: _Child, grace_seconds: float) -> None:
        """End a child and its subprocesses, and wait until they have exited.

        A cancellation of this call is delayed until then, so that no later step runs while they are still alive.
        """
        self._end(child, grace_seconds)
        if (ending := self._endings.get(child)) is not None and not ending.done():
            try:
                await asyncio.wait([ending])
            except asyncio.CancelledError:
                while not ending.done():
                    with contextlib.suppress(asyncio.CancelledError):
                        await asyncio.wait([ending])
                raise

    def _end(self, child: _Child, grace_seconds: float = GRACE_SECONDS) -> None:
        """Begin to end a child in the background, unless that has been done."""
        if child in self._idle:
            self._idle.remove(child)
        if child in self._children:
            self._children.remove(child)
            self._endings[child] = asyncio.ensure_future(child.end(grace_seconds))
            self._endings[child].add_done_callback(lambda _: self._endings.pop(child))
            self._note_change()


async def _cancel(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@dataclass
class _Reservation:
    """An attempt's place in the pool. ``child`` is the reserved child, or None once the attempt has used it."""

    owner: TaskChildren
    child: _Child | None


@final
class TaskChildren:
    """Reserves children for the attempts at one task. It implements ``StepPool``."""

    def __init__(self, processes: Processes, definition: Definition, require_session: Callable[[], None]) -> None:
        self.processes: Final = processes
        self._definition, self._task = definition, definition.name
        self._require_session = require_session

    async def acquire(self, step: str) -> None:
        """Wait until a child is ready, which does not count toward the task's timeout. Raises Obstacle."""
        await self.processes.places.acquire()
        try:
            _reservation.set(_Reservation(self, await self.processes.take(self._task)))
        except BaseException:
            self.processes.places.release()
            raise

    def release(self) -> None:
        """Free what :meth:`acquire` has reserved in the current asyncio task."""
        if (reservation := _reservation.get(None)) is not None and reservation.owner is self and reservation.child:
            self.processes.put_back(reservation.child)
            reservation.child = None
        self.processes.places.release()

    async def run(self, request: AttemptRequest, grace_seconds: float, deadline: float) -> AttemptOutcome:
        """Make an attempt in the reserved child. Raises ProcessDied and Obstacle."""
        reservation = _reservation.get()
        reservation.child = reservation.child or await self.processes.take(self._task)  # middleware may call twice
        self._require_session()
        child, reservation.child = reservation.child, None
        try:
            outcome = await self.processes.run(child, request, grace_seconds, deadline)
            if outcome.kind == "obstacle":
                raise Obstacle(f"the code on disk does not fit this task ({outcome.value}): {_ADVICE}")
        except Obstacle as obstacle:
            self._definition.warn_once(f"will repeat an attempt: {obstacle}", about="child")
            raise
        return outcome


async def run_in_process(task: Any, input: bytes, grace_seconds: float) -> Any:
    """Run the current attempt at a task in a child process. Return the task's result, or raise its exception."""
    context: Any = current.get()
    headers = dict(current_headers.get() or {})
    request = AttemptRequest(
        task.__module__, task.__qualname__, input, context.run_id, context.step, context.attempt, headers,
        context.deadline,
    )  # fmt: skip
    outcome = await _reservation.get().owner.run(request, grace_seconds, context.deadline)
    if outcome.kind == "result":
        forwarded_result.set(outcome.value)
        try:
            return task.method.decode_result(outcome.value)
        except (CallFailed, *ENCODING_ERRORS):  # the task has succeeded, so a retry would only repeat its effects
            reason = f"the code on disk has changed the result type of {task.method.component}: restart the worker"
            outcome = AttemptOutcome("mistake", reason)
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
    declared: Exception | None = (
        None if outcome.is_prevented else context.runtime.extensions.exceptions.restore(failure)
    )
    base = PreventedInChild if outcome.is_prevented else Exception
    return declared or mark_retried(type(outcome.type, (base,), attributes)(outcome.text), outcome.is_retried)


def _describe_exit(code: int) -> ProcessDied:
    if code >= 0:
        error = ProcessDied(f"the child process exited with the code {code}")
    else:
        advice = "; check whether it ran out of memory" if code == -signal.SIGKILL else ""
        error = ProcessDied(f"the child process was ended by signal {-code} ({signal.strsignal(-code)}){advice}")
    error.returncode = code
    return error
