"""``capture``: tasks are checked and listed, but neither stored nor run."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import sys
import threading
import warnings
from collections.abc import Iterator
from typing import Any, NoReturn, final

from quorate.app import App  # first, because it says what to install if msgspec is missing

# isort: split
from quorate.app.calling.reference import Reference
from quorate.app.core.records.runs import RunRecord
from quorate.app.tasks.intake.enqueuing import Recorder
from quorate.app.tasks.intake.writing import Rows, check_sizes, input_bytes_max
from quorate.app.tasks.new_rows import input_in, new_row, start_with_arguments
from quorate.app.workflows.handle import WorkflowHandle
from quorate.app.workflows.journal.records import StartOptions
from quorate.app.workflows.replay.program import Program
from quorate.client.capabilities import QUORATE
from quorate.client.reporting.frames import is_own_frame
from quorate.errors import ConfigError, InvalidArgument

__all__ = ["CapturedTask", "capture"]


@dataclasses.dataclass(frozen=True)
class CapturedTask:
    """A task that :func:`capture` has accepted."""

    task: Any = dataclasses.field(repr=False)
    """The :class:`~quorate.app.Task`, or Django's task."""
    name: str
    """The name of the task, or the module path of Django's task."""
    id: str
    """The id of the run."""
    arguments: dict[str, Any]
    """The value of each parameter, as a worker would decode it. Defaults are included."""
    options: dict[str, Any]
    """The options that were set among ``group``, ``priority``, ``after`` and ``deadline``. Durations are in seconds."""
    queue: str
    """The name of the queue."""


@contextlib.contextmanager
def capture(app: App) -> Iterator[list[CapturedTask]]:
    """List the tasks of an ``app`` that any thread enqueues, starts or sends through a database. None of them runs.

    >>> import quorate.app as q
    >>> app = q.App("greetings")
    >>> @app.task
    ... def greet(name: str) -> None:
    ...     print(f"Hello, {name}")
    >>> with capture(app) as tasks:
    ...     id = greet.at("first", after=60).enqueue("Anna")
    >>> tasks
    [CapturedTask(name='greet', id='first', arguments={'name': 'Anna'}, options={'after': 60.0}, queue='default')]

    This needs no cluster. The arguments are checked, encoded and decoded as for a worker, and an id is listed only
    once. If it comes again with other arguments, ``start`` raises as usual, and the other ways issue a RuntimeWarning.
    Waiting for a result raises ConfigError. Raises InvalidArgument if ``app`` is not an app.
    """
    if not isinstance(app, App):
        raise InvalidArgument(f"cannot capture the tasks of {app!r}: pass a q.App, or the `app` of Django's backend")
    enqueuer, recorder = app._enqueuer, _ListRecorder(app)
    outer, enqueuer.substitute = enqueuer.substitute, recorder
    try:
        yield recorder.tasks
    finally:
        enqueuer.substitute = outer


@final
class _ListRecorder(Recorder):
    """Appends each task with a new id to ``tasks``."""

    def __init__(self, app: App) -> None:
        self.tasks: list[CapturedTask] = []
        self._app = app
        self._inputs: dict[tuple[str, str], Any] = {}
        self._lock = threading.Lock()
        self._process = os.getpid()

    def store(self, rows: Rows, timeout: float | None) -> Rows:
        check_sizes(rows, input_bytes_max(QUORATE))
        for row in rows:
            self.record(row.task, row.id, "start_with", start_with_arguments(row))
        return ()

    async def astore(self, rows: Rows, timeout: float | None) -> Rows:
        return self.store(rows, timeout)

    async def start(self, run: WorkflowHandle[Any, Any], input: Any, options: StartOptions) -> WorkflowHandle[Any, Any]:
        name, method = run.definition.name, run.definition.methods["start_with"]
        data = method.encode_message((input, options), {})
        check_sizes([new_row(run._program, run.id, input_in(data), options, 0.0)], input_bytes_max(QUORATE))
        handle, has_conflict = self._add(name, run.id, "start_with", data)
        if has_conflict:
            raise InvalidArgument(f"{run!r} was started with other arguments: use another id")
        return handle

    def record(self, task: str, id: str, method: str, arguments: bytes) -> WorkflowHandle[Any, Any]:
        handle, has_conflict = self._add(task, id, method, arguments)
        # Warn instead of raising, because a real caller cannot always tell. A log record would not do, because pytest
        # hides the logs of passing tests.
        if has_conflict:
            warnings.warn(
                f"{handle!r} exists with other arguments, so this task would not run: use another id",
                RuntimeWarning, stacklevel=_find_user_stacklevel(),
            )  # fmt: skip
        return handle

    def _add(self, task: str, id: str, method: str, arguments: bytes) -> tuple[WorkflowHandle[Any, Any], bool]:
        """List a task if its id is new. Return its handle, and whether the id is listed with other arguments."""
        if os.getpid() != self._process:
            raise ConfigError(f"capture() cannot list the task {task} of a forked process: call capture() in that one")
        definition = self._app.definitions[task]
        handle: WorkflowHandle[Any, Any] = WorkflowHandle(definition, _RefusingCaller(), id.encode(), 0, 0.0, None)
        input, *options = definition.methods[method].decode_arguments(arguments)
        step = handle._program.task_step
        declared, name, values = step.describe(input)
        captured = CapturedTask(declared, name, id, values, _to_dict(*options) if options else {}, step.queue.name)
        with self._lock:
            if (task, id) not in self._inputs:
                self._inputs[task, id] = input
                self.tasks.append(captured)
                return handle, False
        return handle, _differs(handle._program, self._inputs[task, id], input)

    def find_input(self, task: str, id: str) -> Any:
        return self._inputs.get((task, id))


@final
class _RefusingCaller:
    """The caller in the handle of a captured task."""

    def call(self, reference: Reference, *request: object) -> NoReturn:
        raise ConfigError(f"{reference!r} has no run, because capture() only lists tasks: test this with run_app()")


def _find_user_stacklevel() -> int:
    """Return the ``stacklevel`` at which the caller's warning names the innermost line of the user's code."""
    frame, level = sys._getframe(1), 1
    while frame.f_back is not None and is_own_frame(frame.f_globals.get("__name__"), is_caller_own=True):
        frame, level = frame.f_back, level + 1
    return level


def _differs(program: Program, first: Any, second: Any) -> bool:
    """Compare two inputs as a worker does, which ignores the fields that a ``default_factory`` has filled."""
    digest, shape = program.describe_input(first)
    record = RunRecord("", version=0, status="running", started=0, epoch=0, digest=digest, shape=shape)
    return program.input_difference(second, record, program.extensions.codec.encode(first)) is not None


def _to_dict(options: StartOptions) -> dict[str, Any]:
    given = {name: value for name in ("group", "priority", "after") if (value := getattr(options, name))}
    return given if options.deadline is None else given | {"deadline": options.deadline}
