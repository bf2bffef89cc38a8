"""``@app.task(process=True)``: runs attempts in child processes, from a pool that the library Pebble manages.

A child imports the module of the task. Only plain values and bytes that the app's codec has encoded pass between the
worker and the child, so none of the user's objects has to be picklable. The child sends each log record at once, over
a separate socket, so a later crash of the child does not lose it.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import inspect
import logging
import logging.handlers
import multiprocessing
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import BrokenExecutor
from contextvars import ContextVar
from typing import Any, Final, Literal, NamedTuple, NoReturn, final

import msgspec

from quorate._system import count_cores, die_with_parent
from quorate.app.core._core import StepContext
from quorate.app.core.records.failures import ENCODING_ERRORS
from quorate.app.core.variables import current, current_headers
from quorate.app.model.clock import Clock
from quorate.app.model.context import Runtime
from quorate.app.model.extensions import CallInfo
from quorate.app.model.functions import resolve
from quorate.app.model.retry import GiveUp, RetryAfter
from quorate.errors import CallFailed, ConfigError

__all__ = ["Processes", "run_in_process"]

MESSAGE_CHARACTERS_MAX: Final = 16_000
"""A child truncates a log message to this many characters."""
LOG_RECORD_BYTES_MAX: Final = 100_000
"""The maximum size of an encoded log record that a child sends to the worker."""
POOL_CHECK_SECONDS: Final = 1.0
"""How often a call that waits for its result checks that the pool still works."""

_acquired_pool: Final[ContextVar[Processes]] = ContextVar("quorate.processes")
"""The pool in which the current attempt has reserved a child process."""


class ProcessDied(Exception):
    """The child process has ended during an attempt."""


class _AttemptRequest(NamedTuple):
    """What a child process needs in order to import a task and make one attempt at it."""

    module: str
    attribute: str
    input: bytes
    run_id: str
    step: tuple[Any, ...]
    attempt: int
    headers: dict[str, str]


class _DjangoState(NamedTuple):
    """The settings that Django's test runner changes at run time. Without them, a child would use the real database."""

    database_names: dict[str, Any]
    is_test: bool


class _AttemptOutcome(NamedTuple):
    """How an attempt in a child process has ended. The kind "mistake" is a bug in the task that makes the run stuck."""

    kind: Literal["result", "mistake", "retry_after", "give_up", "error"]
    value: Any
    """The encoded result for "result", the reason for "mistake" and "give_up", and the seconds for "retry_after".

    For "error", it is the encoded exception if that is declared with ``@app.error``, and otherwise empty.
    """
    type: str = ""
    text: str = ""
    traceback: str = ""


# The worker's side


@final
class Processes:
    """The pool of child processes of one worker. The children start with the first attempt that needs one.

    The constructor raises ConfigError if Pebble is not installed, or if a child could not import one of the ``tasks``.
    """

    def __init__(self, tasks: Sequence[Any], count: int | None) -> None:
        try:
            self._pebble = importlib.import_module("pebble")
        except ImportError:
            raise ConfigError(
                f"the task {tasks[0].method.component} has process=True, which needs Pebble: pip install pebble"
            ) from None
        for task in tasks:
            if getattr(sys.modules.get(task.__module__), task.__qualname__, None) is not task:
                raise ConfigError(
                    f"a child process cannot import the task {task.method.component} as {task.__module__}."
                    f"{task.__qualname__}: write @app.task(process=True) above a `def` at the top level of a module"
                )
        self._modules = sorted({task.__module__ for task in tasks})
        self._count = count or count_cores()
        self._free_children = asyncio.Semaphore(self._count)
        self._pool: Any = None
        self._log_receiver, self._log_sender = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._log_receiver.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * LOG_RECORD_BYTES_MAX)
        self._log_sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * LOG_RECORD_BYTES_MAX)
        self._log_receiver.setblocking(False)
        asyncio.get_running_loop().add_reader(self._log_receiver, self._forward_log_record)

    async def close(self) -> None:
        """Kill the children."""
        if self._pool is not None:
            await asyncio.to_thread(_stop_pool, self._pool)
        while self._forward_log_record():
            pass
        asyncio.get_running_loop().remove_reader(self._log_receiver)
        self._log_receiver.close()
        self._log_sender.close()

    async def acquire(self, step: str) -> None:
        """Wait until a child is free and has imported the modules of the tasks.

        This wait does not count toward the task's timeout.
        """
        await self._free_children.acquire()
        _acquired_pool.set(self)
        try:
            # Wait for a child to be ready by making a trivial call. If the pool is broken, that call fails and a second
            # call gets a new pool. If both calls fail, the call that runs the task will report the failure.
            for _ in range(2):
                with contextlib.suppress(ProcessDied, OSError):
                    await self.call(os.getpid)
                    break
        except asyncio.CancelledError:
            self.release()
            raise

    def release(self) -> None:
        """Free the child that :meth:`acquire` has reserved."""
        self._free_children.release()

    async def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function in a child. Canceling the call kills the child. Raises ProcessDied if the child dies."""
        if self._pool is None:
            levels = {logger.name: logger.level for logger in _loggers()}
            initializer_arguments = (os.getpid(), self._modules, self._log_sender, levels, _capture_django_state())
            # multiprocessing forbids a daemon process to have children, because they would outlive it. These children
            # exit with their parent, so it is safe to clear the daemon flag.
            multiprocessing.current_process().daemon = False
            context = multiprocessing.get_context("spawn")  # a fork would copy locks held by native threads
            self._pool = self._pebble.ProcessPool(
                self._count, initializer=_prepare_child, initargs=initializer_arguments, context=context
            )
        pool = self._pool
        try:
            return await _call_in_pool(pool, function, arguments)
        except self._pebble.ProcessExpired as error:
            raise ProcessDied(_describe_exit(error.exitcode)) from None
        except (BrokenExecutor, RuntimeError) as error:
            # Pebble marks a pool as broken if a child dies while no child has work.
            if self._pool is pool:
                self._pool = None
                await asyncio.to_thread(_stop_pool, pool)
            raise ProcessDied(
                f"the child processes have failed ({error}); if they cannot start, see the worker's standard error, "
                'and let a script start its worker under `if __name__ == "__main__":`'
            ) from None

    def _forward_log_record(self) -> bool:
        """Pass one log record from a child to the handlers of this process. Return whether there was a record."""
        try:
            record = logging.makeLogRecord(msgspec.msgpack.decode(self._log_receiver.recv(LOG_RECORD_BYTES_MAX)))
        except BlockingIOError:
            return False
        logging.getLogger(record.name).handle(record)
        return True


async def run_in_process(task: Any, input: bytes) -> Any:
    """Run the current attempt at a task in a child process. Return the task's result, or raise its exception."""
    context: Any = current.get()
    headers = dict(current_headers.get() or {})
    request = _AttemptRequest(
        task.__module__, task.__qualname__, input, context.run_id, context.step, context.attempt, headers
    )
    outcome: _AttemptOutcome = await _acquired_pool.get().call(_run_attempt, request)
    if outcome.kind == "result":
        return task.method.decode_result(outcome.value)
    if outcome.kind == "mistake":
        context.mistake = (outcome.value, "")
        return None
    if outcome.kind != "error":
        raise (RetryAfter if outcome.kind == "retry_after" else GiveUp)(outcome.value)
    failure = CallFailed(outcome.text, type=outcome.type, text=outcome.text)
    failure._declared = outcome.value
    error = context.runtime.extensions.exceptions.restore(failure) or type(outcome.type, (Exception,), {})(outcome.text)
    raise error from Exception(f"in the child process:\n{outcome.traceback}")


async def _call_in_pool(pool: Any, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    """Return the result of a call in a child. Raises BrokenExecutor if the pool breaks or stops first.

    Pebble never answers a call that was still in its queue at that moment, so this function watches the pool too.
    """
    future = asyncio.wrap_future(pool.schedule(function, arguments))
    try:
        while pool.active and not future.done():
            await asyncio.wait([future], timeout=POOL_CHECK_SECONDS)
        if not future.done():
            raise BrokenExecutor("the pool has stopped")
        return future.result()
    finally:
        future.cancel()


def _stop_pool(pool: Any) -> None:
    pool.stop()
    pool.join()


def _describe_exit(code: int) -> str:
    if code >= 0:
        return f"the child process exited with the code {code}"
    advice = "; check whether it ran out of memory" if code == -signal.SIGKILL else ""
    return f"the child process was ended by signal {-code} ({signal.strsignal(-code)}){advice}"


def _has_django() -> bool:
    return "django.apps" in sys.modules and bool(sys.modules["django.apps"].apps.ready)


def _capture_django_state() -> _DjangoState | None:
    if not (_has_django() and "DJANGO_SETTINGS_MODULE" in os.environ):
        return None
    databases = importlib.import_module("django.db").connections.settings
    test_state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)  # Django has no public API for this
    return _DjangoState({alias: entry["NAME"] for alias, entry in databases.items()}, hasattr(test_state, "saved_data"))


def _loggers() -> list[logging.Logger]:
    named_loggers = list(logging.root.manager.loggerDict.values())
    return [logging.root, *(logger for logger in named_loggers if isinstance(logger, logging.Logger))]


# The child's side


class _LogRecordSender(logging.handlers.QueueHandler):
    """Sends each log record as one datagram, so that a killed child never leaves a partial record."""

    queue: Any

    def enqueue(self, record: logging.LogRecord) -> None:
        fields = vars(record) | {
            "msg": record.msg[:MESSAGE_CHARACTERS_MAX].encode(errors="replace").decode(),
            "message": None,
        }
        data = msgspec.msgpack.encode(fields, enc_hook=repr)
        if len(data) > LOG_RECORD_BYTES_MAX:
            raise ValueError(
                f"a log record has {len(data):,} bytes: pass less as extra="
            )  # logging prints this to stderr
        self.queue.send(data)


def _prepare_child(
    worker_pid: int, modules: list[str], log_socket: Any, log_levels: dict[str, int], django: _DjangoState | None
) -> None:
    die_with_parent(worker_pid)
    threading.Thread(target=_exit_with_worker, daemon=True).start()  # die_with_parent() works only on Linux
    if django is not None:  # set up Django first, because the modules may import its models
        _set_up_django(django)
    for module in modules:
        with contextlib.suppress(Exception):  # the attempt imports it again, and reports the error
            importlib.import_module(module)
    # Let SIGTERM kill the child at once. Pebble's handler is written in Python, so it would not run until a long call
    # into compiled code had returned.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    for name, level in log_levels.items():
        logging.getLogger(name).setLevel(level)
    for logger in _loggers():  # the worker has the same handlers, so keeping them here would log each record twice
        logger.handlers, logger.propagate = [], True
    logging.root.addHandler(_LogRecordSender(log_socket))


def _set_up_django(django: _DjangoState) -> None:
    databases = importlib.import_module("django.db").connections.settings
    for alias in databases.keys() & django.database_names.keys():
        databases[alias]["NAME"] = django.database_names[alias]
    importlib.import_module("django").setup()
    if django.is_test:
        importlib.import_module("django.test.utils").setup_test_environment()  # keeps Django from sending real mail


def _exit_with_worker() -> None:
    if (worker := multiprocessing.parent_process()) is not None:
        worker.join()
        os._exit(1)


def _refuse_call(*_: object) -> NoReturn:
    raise ConfigError("a task with process=True cannot make calls: return a value, and let a workflow make them")


def _run_attempt(request: _AttemptRequest) -> _AttemptOutcome:
    try:
        task = getattr(importlib.import_module(request.module), request.attribute)
    except Exception as error:
        return _AttemptOutcome("error", b"", type(error).__name__, str(error), traceback.format_exc())
    program, name = task.workflow.__quorate__.cls.__quorate_program__, task.method.component
    extensions, context = program.extensions, StepContext(name)
    unused: Any = None
    context.runtime = Runtime(extensions, unused, unused, Clock(), _refuse_call, _refuse_call)
    context.program, context.run_id, context.step, context.attempt = (
        program,
        request.run_id,
        request.step,
        request.attempt,
    )
    current.set(context)
    current_headers.set(request.headers)
    call = CallInfo("step", name, request.run_id, name, request.headers)
    try:
        result = extensions.apply_thread_middleware(lambda: task._call_function(request.input, (), {}), call)()
        if inspect.isawaitable(result):
            result = asyncio.run(resolve(result))
    except RetryAfter as error:
        return _AttemptOutcome("retry_after", error.seconds)
    except GiveUp as error:
        return _AttemptOutcome("give_up", str(error))
    except BaseException as error:
        exceptions, error_name = extensions.exceptions, type(error).__name__
        if not (encoded_error := exceptions.encode(error)) and exceptions.is_declared(error):
            return _AttemptOutcome(
                "mistake", f"{name} raised {error_name}, which cannot be stored: correct its attributes"
            )
        return _AttemptOutcome("error", encoded_error, error_name, exceptions.text_of(error), traceback.format_exc())
    finally:
        sys.stdout.flush()  # a child never exits normally: it is killed, and would lose buffered output
        # Close stale Django connections here. In a worker, Quorate's Django middleware does this, but a child process
        # does not have that middleware.
        if _has_django():
            importlib.import_module("django.db").close_old_connections()
    try:
        task.method.decode_result(value := task.method.encode_result(result))
    except (CallFailed, *ENCODING_ERRORS) as error:
        return _AttemptOutcome(
            "mistake", f"the result of {name} cannot be stored: {error}; correct it or its annotation"
        )
    return _AttemptOutcome("result", value)
