"""A child process of ``@app.task(process=True)``, and its messages. ``pool.py`` has the worker's side.

A child imports the modules of the tasks, and then makes one attempt after another. Only plain values and bytes that the
app's codec has encoded pass between the worker and the child, so none of the user's objects has to be picklable. The
child sends each log record at once, over a separate socket, so a later crash of the child does not lose it.

To end a child, the worker shuts its own direction of the connection down, and then sends SIGTERM. A SIGTERM without
that comes from elsewhere, such as systemd stopping the whole service. The child then lets its attempt finish.
"""

from __future__ import annotations

import asyncio
import contextvars
import importlib
import inspect
import logging
import logging.handlers
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable
from typing import Any, Final, Literal, NamedTuple, NoReturn, final

import msgspec

from quorate._process.inherited import reset_process
from quorate._process.system import die_with_parent
from quorate.app.common.django_internals import is_django_test
from quorate.app.common.forks import resetting_signals_in_forks
from quorate.app.common.variables import current, current_headers
from quorate.app.core._core import StepContext
from quorate.app.core.records.failures import ENCODING_ERRORS
from quorate.app.model.clock import Clock
from quorate.app.model.context import Runtime
from quorate.app.model.extensions import CallInfo
from quorate.app.model.functions import resolve
from quorate.app.model.retry import GiveUp, Interrupted, RetryAfter
from quorate.app.stats.sentry import export_sentry_scope, fork_sentry_scopes
from quorate.app.tasks.children.forwarding import WorkerDestination
from quorate.app.tasks.children.frames import read_frame, to_frame
from quorate.app.tasks.children.process_groups import GroupChange, OwnGroup
from quorate.app.tasks.children.settings import ChildState
from quorate.app.tasks.intake.enqueuing import enqueue_through
from quorate.app.values.exceptions import free_locals, is_outage_or_refusal
from quorate.app.values.tracebacks import format_traceback
from quorate.errors import CallFailed, ConfigError, LockBusy, NotHappened

__all__ = ["LOG_RECORD_BYTES_MAX", "AttemptOutcome", "AttemptRequest", "ChildSettings", "serve", "was_interrupted"]

MESSAGE_CHARACTERS_MAX: Final = 16_000
"""A child truncates a log message to this many characters."""
LOG_RECORD_BYTES_MAX: Final = 100_000
"""The maximum size of an encoded log record that a child sends to the worker."""

was_interrupted: Final = threading.Event()
"""Set once this child has raised :class:`Interrupted`, which the task may have caught. No further attempt follows."""


class AttemptRequest(NamedTuple):
    """What a child process needs in order to import a task and make one attempt at it."""

    module: str
    attribute: str
    input: bytes
    run_id: str
    step: tuple[Any, ...]
    attempt: int
    headers: dict[str, str]
    deadline: float | None = None
    """The attempt's time limit. All processes of a machine share the clock of ``time.monotonic()``."""


class _DjangoState(NamedTuple):
    """The settings that Django's test runner changes at run time. Without them, a child would use the real database."""

    database_names: dict[str, Any]
    is_test: bool


class AttemptOutcome(NamedTuple):
    """How an attempt in a child process has ended. The kind "mistake" is a bug in the task that makes the run stuck."""

    kind: Literal["result", "mistake", "retry_after", "give_up", "error", "obstacle"]
    value: Any
    """The encoded result for "result", the reason for "mistake" and "give_up", and the seconds for "retry_after".

    For "error", it is the encoded exception if that is declared with ``@app.error``, and otherwise empty. For
    "obstacle", it is the reason why the task's code has not begun.
    """
    type: str = ""
    text: str = ""
    traceback: str = ""
    was_signaled: bool = False
    """Whether the child has got a SIGTERM during the attempt."""
    ends_child: bool = False
    """Whether the child has to end: the attempt failed and left subprocesses running, or damaged the child's state."""
    group_change: GroupChange | None = None
    is_retried: bool = True
    """Whether the task's ``Retry(on=)`` covers the error. Only the child has the error's class."""
    sentry_scope: bytes = b""
    class_path: tuple[str, str] | None = None
    """The module and the qualified name of the error's class."""
    is_prevented: bool = False
    """Whether the error comes from an outage or a refusal, and so uses up no attempt."""


class ChildSettings(NamedTuple):
    """What a child process takes over from its worker."""

    worker_pid: int
    imports: dict[str, tuple[str, str]]
    """Maps each task's name to the module and the attribute from which the child imports the task."""
    log_levels: dict[str, int]
    django: _DjangoState | None

    @classmethod
    def capture(cls, imports: dict[str, tuple[str, str]]) -> ChildSettings:
        """Return the present settings of this process, for a child that imports these tasks."""
        levels = {logger.name: logger.level for logger in _loggers() if logger.level or logger is logging.root}
        return cls(os.getpid(), imports, levels, _capture_django_state())


def _has_django() -> bool:
    return "django.apps" in sys.modules and bool(sys.modules["django.apps"].apps.ready)


def _capture_django_state() -> _DjangoState | None:
    if not (_has_django() and "DJANGO_SETTINGS_MODULE" in os.environ):
        return None
    databases = importlib.import_module("django.db").connections.settings
    return _DjangoState({alias: entry["NAME"] for alias, entry in databases.items()}, is_django_test())


def _loggers() -> list[logging.Logger]:
    named_loggers = list(logging.root.manager.loggerDict.values())
    return [logging.root, *(logger for logger in named_loggers if isinstance(logger, logging.Logger))]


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


def serve(
    settings: ChildSettings, connection: socket.socket, log_socket: socket.socket, row_socket: socket.socket,
    begin_socket: socket.socket,
) -> None:  # fmt: skip
    """The main function of a child.

    The child's first message is a pair: the import errors by task, and a :class:`GroupChange` or None. Before each
    attempt, the child sends one byte over ``begin_socket``, so that the worker knows that the attempt has begun.
    """
    die_with_parent(settings.worker_pid)
    group = OwnGroup()
    reset_process()
    for inherited in (connection, log_socket, row_socket, begin_socket):
        inherited.set_inheritable(False)
        inherited.setblocking(True)  # the program may have set a default timeout
    with resetting_signals_in_forks(), connection, connection.makefile("rb") as requests:
        import_errors = _prepare(settings, log_socket)
        signals, worker, state = _Signals(connection), WorkerDestination(row_socket), ChildState()
        change = group.leave()._replace(serves_child=True) if group.has_subprocesses() else None
        connection.sendall(to_frame((import_errors, change)))
        while (request := read_frame(requests)) is not None:
            begin_socket.sendall(b"\0")
            try:
                outcome = signals.run_interruptibly(request, worker)
            except Interrupted:
                return
            connection.sendall(to_frame(_clean_up(outcome, state, group, connection)))
            del request, outcome  # an idle child keeps no data


def _clean_up(outcome: AttemptOutcome, state: ChildState, group: OwnGroup, connection: socket.socket) -> AttemptOutcome:
    """Prepare the child for its next attempt. Return the outcome with any clean-up that is left to the worker."""
    state.stop_timers()
    has_subprocesses = group.has_subprocesses()
    if not state.restore():
        outcome = outcome._replace(ends_child=True)
    if has_subprocesses and outcome.kind == "result" and not _is_shut_down(connection):
        return outcome._replace(group_change=group.leave())
    return outcome._replace(ends_child=True) if has_subprocesses else outcome


def _is_shut_down(connection: socket.socket) -> bool:
    try:
        return not connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except BlockingIOError:
        return False


@final
class _Signals:
    """Raises :class:`Interrupted` in an attempt if a SIGTERM comes from the worker, and notes any other SIGTERM."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._is_interruptible = False
        own_handler = signal.getsignal(signal.SIGTERM)  # a module of the app may have set one
        self._handler = own_handler if callable(own_handler) else self._interrupt_if_asked
        # Python writes the number of each signal to this pipe, whichever handler the signal has.
        self._received, self._wakeup = os.pipe()
        os.set_blocking(self._received, False)
        os.set_blocking(self._wakeup, False)
        self._reset()

    def run_interruptibly(self, request: AttemptRequest, worker: WorkerDestination) -> AttemptOutcome:
        self._reset()  # ignore the signals that arrived while the child was idle
        self._is_interruptible = True
        self._interrupt_if_asked()
        outcome = contextvars.copy_context().run(_run_attempt, request, worker)
        self._is_interruptible = False
        return outcome._replace(was_signaled=signal.SIGTERM in self._reset())

    def _reset(self) -> bytes:
        """Undo what an attempt has changed about SIGTERM, and return the signals since the last call."""
        signal.signal(signal.SIGTERM, self._handler)
        signal.set_wakeup_fd(self._wakeup, warn_on_full_buffer=False)
        try:
            return os.read(self._received, 1 << 16)
        except BlockingIOError:
            return b""

    def _interrupt_if_asked(self, *_: object) -> None:
        if self._is_interruptible and _is_shut_down(self._connection):
            self._is_interruptible = False  # let the clean-up finish
            was_interrupted.set()
            raise Interrupted("the attempt has timed out, or was canceled")


def _import_task(name: str, module: str, attribute: str) -> str:
    """Import a task, whose file may have changed since the worker started. Return the error, or an empty string."""
    try:
        task = getattr(importlib.import_module(module), attribute)
        if not (hasattr(task, "workflow") and task.method.component == name and getattr(task, "_in_process", True)):
            return f"{module}.{attribute} is no longer the task {name} with process=True"
    except (Exception, SystemExit) as error:
        return f"cannot import {module} ({type(error).__name__}: {error})"
    return ""


def _prepare(settings: ChildSettings, log_socket: Any) -> dict[str, str]:
    """Import the tasks, and set up logging. Return the error of each task that this child cannot execute."""
    if settings.django is not None:  # set up Django first, because the modules may import its models
        try:
            _set_up_django(settings.django)
        except Exception as error:
            return dict.fromkeys(settings.imports, f"cannot set up Django ({type(error).__name__}: {error})")
    errors = {name: text for name, path in settings.imports.items() if (text := _import_task(name, *path))}
    for name, level in settings.log_levels.items():
        logging.getLogger(name).setLevel(level)
    for logger in _loggers():  # the worker has the same handlers, so keeping them here would log each record twice
        logger.handlers, logger.propagate = [], True
    logging.root.addHandler(_LogRecordSender(log_socket))
    return errors


def _set_up_django(django: _DjangoState) -> None:
    databases = importlib.import_module("django.db").connections.settings
    for alias in databases.keys() & django.database_names.keys():
        databases[alias]["NAME"] = django.database_names[alias]
    importlib.import_module("django").setup()
    if django.is_test:
        importlib.import_module("django.test.utils").setup_test_environment()  # keeps Django from sending real mail


def _refuse_call(*_: object) -> NoReturn:
    raise ConfigError("a task with process=True cannot make calls: use enqueue(), or let a workflow make them")


def _call(function: Callable[[], Any]) -> Any:
    """Return the result of a task's function. A fork exits when the function ends, so it never answers the worker."""
    child, exit_code = os.getpid(), 0
    try:
        result = function()
        return asyncio.run(resolve(result)) if inspect.isawaitable(result) else result
    except BaseException as error:
        code = (error.code or 0) if isinstance(error, SystemExit) else 1
        exit_code = code if isinstance(code, int) else 1
        free_locals(error)
        raise
    finally:
        if os.getpid() != child:
            os._exit(exit_code)


def _is_prevented(error: BaseException) -> bool:
    """Return whether an error uses up no attempt. A wait for a lock or a barrier that times out does."""
    if isinstance(error, LockBusy) or (type(error) is NotHappened and not error._is_from_store):
        return False
    return is_outage_or_refusal(error)


def _describe_error(error: BaseException, program: Any) -> AttemptOutcome:
    exceptions = program.extensions.exceptions
    return AttemptOutcome(
        "error", b"", type(error).__name__, exceptions.text_of(error), format_traceback(error, exceptions),
        is_retried=program.task_step.policy.retry.covers(error), sentry_scope=export_sentry_scope(),
        class_path=(type(error).__module__, type(error).__qualname__), is_prevented=_is_prevented(error),
    )  # fmt: skip


def _run_attempt(request: AttemptRequest, worker: WorkerDestination) -> AttemptOutcome:
    task = getattr(importlib.import_module(request.module), request.attribute)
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
    context.deadline = request.deadline
    fork_sentry_scopes(is_child=True)
    enqueue_through(worker, task.workflow.__quorate__.app.name)
    current.set(context)
    current_headers.set(request.headers)
    try:
        task._decode_input(request.input)
    except Exception as error:  # the worker has accepted this input, so the code on disk must have changed
        return AttemptOutcome("obstacle", extensions.exceptions.text_of(error))
    call = CallInfo("step", name, request.run_id, name, request.headers)
    try:
        result = _call(extensions.apply_thread_middleware(lambda: task._call_function(request.input, (), {}), call))
    except RetryAfter as error:
        return AttemptOutcome("retry_after", error.seconds)
    except GiveUp as error:
        return _describe_error(error, program)._replace(kind="give_up", value=str(error))
    except BaseException as error:
        exceptions, error_name = extensions.exceptions, type(error).__name__
        if not (encoded_error := exceptions.encode(error)) and exceptions.is_declared(error):
            return AttemptOutcome(
                "mistake", f"{name} raised {error_name}, which cannot be stored: correct its attributes"
            )
        return _describe_error(error, program)._replace(value=encoded_error)
    finally:
        context.deadline = None  # threads that outlive the attempt do not wait for an outage
        # Close stale Django connections here. In a worker, Quorate's Django middleware does this, but a child process
        # does not have that middleware.
        if _has_django():
            importlib.import_module("django.db").close_old_connections()
    try:
        task.method.decode_result(value := task.method.encode_result(result))
    except (CallFailed, *ENCODING_ERRORS) as error:
        return AttemptOutcome(
            "mistake", f"the result of {name} cannot be stored: {error}; correct it or its annotation"
        )
    return AttemptOutcome("result", value)
