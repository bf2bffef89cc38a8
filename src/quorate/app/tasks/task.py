"""Implements ``@app.task``. A task is declared and called as a workflow of one step, whose input has the arguments.

That class is never replayed: a run of the task is a row, which ``execution/`` executes and ``service/`` serves.
"""

from __future__ import annotations

import functools
import inspect
import re
import types
from collections.abc import AsyncIterable, Callable, Coroutine, Iterable, Sequence
from functools import cached_property
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Final,
    Literal,
    Protocol,
    TypedDict,
    final,
    overload,
)

import msgspec

from quorate.app.calling.detached import DetachedCaller
from quorate.app.common.durations import CALL_TIMEOUT, Duration, to_seconds
from quorate.app.common.variables import DirectCall, direct_call
from quorate.app.core._core import new_message, new_message_id
from quorate.app.core.records.messages import StoredMessage
from quorate.app.core.records.tasks import RANDOM_ID_SLOT
from quorate.app.limits.limit import Limit
from quorate.app.model.context import current
from quorate.app.model.function_types import FunctionTypes
from quorate.app.model.functions import resolve
from quorate.app.model.introspection import read_signature
from quorate.app.model.methods import Method, call, without_parameters
from quorate.app.model.resources import RESOURCE
from quorate.app.model.retry import Retry, mark_retried
from quorate.app.tasks.children.pool import GRACE_SECONDS, run_in_process
from quorate.app.tasks.ids import depends_on_input, is_id_random, new_id
from quorate.app.tasks.intake.enqueuing import Enqueuer, Enqueuing, Recorder
from quorate.app.tasks.queue import TaskQueue
from quorate.app.tasks.variadic import VariadicParameters, is_variadic
from quorate.app.values.codec import Codec
from quorate.app.values.names import define_arguments
from quorate.app.values.shapes import has_default
from quorate.app.workflows.handle import WorkflowHandle, start_message, start_options
from quorate.app.workflows.journal import old_rules
from quorate.app.workflows.journal.records import StartOptions, WorkflowStatus
from quorate.app.workflows.replay.program import POLICY, QueuedStep
from quorate.app.workflows.replay.replay import RunContext
from quorate.app.workflows.workflow import Workflow, check_run_id
from quorate.client.reporting.exits import hides_locals
from quorate.client.reporting.frames import hide_own_locals
from quorate.errors import ConfigError, InvalidArgument, Unreachable
from quorate.values import models
from quorate.values.annotations import NO_DEFAULT, Field

__all__ = [
    "AsyncTask", "PlainTask", "Task", "TaskDecorator", "TaskDefaults", "TaskHandle", "TaskOptions",
    "TransactionalTaskDecorator", "call_directly", "workflow_of",
]  # fmt: skip


_NO_WORKER_ADVICE: Final = "To store a task while no worker runs, use enqueue(), or send it through app.database()"
_NO_OPTIONS: Final = StartOptions()
_DETACHED_CALLER: Final = DetachedCaller()
_STEP_SIGNATURE: Final = inspect.signature(lambda self: None)
_TRANSACTION_SIGNATURE: Final = inspect.signature(lambda self, connection: None)
_CELERY_METHODS: Final = {"delay": "enqueue(...)", "apply_async": "at(after=..., priority=...).enqueue(...)"}


class Task[**P, R]:
    """A function that workers run later. :meth:`App.task` creates it. A direct call runs the function locally.

    >>> import asyncio
    >>> import quorate.app as q
    >>> from quorate.testing import run_app
    >>> app = q.App("greetings")
    >>> @app.task
    ... def greet(name: str, mark: str = "!") -> str:
    ...     return f"Hello, {name}{mark}"
    >>> async def main() -> str:
    ...     async with run_app(app):
    ...         run = await greet.start("Anna")
    ...         return await run.result(timeout=30)
    >>> asyncio.run(main())
    'Hello, Anna!'
    """

    _enqueuer: Enqueuer

    def __init__(
        self, function: Callable[..., Any], name: str | None, codec: Codec, step: Callable[[Any], Any],
        has_connection: bool, in_process: bool = False, grace_seconds: float = GRACE_SECONDS,
        queue: TaskQueue | None = None,
    ) -> None:  # fmt: skip
        inner = inspect.unwrap(function)
        if not inspect.isfunction(inner) or inspect.isasyncgenfunction(inner) or inspect.isgeneratorfunction(inner):
            raise ConfigError(f"@app.task decorates a function that returns, not {function!r}: write it above `def`")
        functools.update_wrapper(self, function, updated=())
        name = function.__name__ if name is None else str(name)
        if not re.fullmatch(r"[\w-]{1,100}", name):
            raise ConfigError(f"a task has the invalid name {name!r}: use 1 to 100 letters, digits, '-' and '_'")
        parameters = list(read_signature(function).parameters.values())
        self.function: Final = function
        self.queue: Final = queue
        """The :class:`TaskQueue` of the task."""
        self._is_async: Final = inspect.iscoroutinefunction(inspect.unwrap(function, stop=inspect.iscoroutinefunction))
        self._codec: Final = codec
        self._resource_names: Final = [parameter.name for parameter in parameters if parameter.default is RESOURCE]
        if "self" in (parameter.name for parameter in parameters):
            raise ConfigError(f"the task {name} takes self, but no worker has that instance: write a plain function")
        if has_connection and (not parameters or is_variadic(parameters[0])):
            raise ConfigError(f"the task {name} has transaction=, so its first parameter must take the connection")
        if in_process and (has_connection or self._resource_names):
            raise ConfigError(
                f"the task {name} has process=True, so it can take neither a resource nor transaction=: open what it "
                "needs inside the function"
            )
        self._has_connection: Final = has_connection
        self._in_process: Final = in_process
        self._grace_seconds: Final = grace_seconds
        injected_names = [parameters[0].name, *self._resource_names] if has_connection else self._resource_names
        self._positional_names: Final = [
            one.name for one in parameters if one.kind is one.POSITIONAL_ONLY and one.name not in injected_names
        ]
        sent = [parameter for parameter in parameters if parameter.name not in injected_names]
        self._types: Final = FunctionTypes(f"{name}.start()", function, sent, codec, may_be_variadic=True)
        fields = list(map(_input_field, self._types.parameters, self._types.adapted, strict=False))
        variadic = VariadicParameters(name, parameters, injected_names) if any(map(is_variadic, sent)) else None
        self._variadic: Final = variadic
        self._input_type: Final = variadic.define_input(fields) if variadic else define_arguments(name, fields)
        self.workflow: Final = self._create_workflow(name, codec, step, has_connection)
        """The one-step workflow that implements this task."""

    @cached_property
    def method(self) -> Method:
        """Describes the parameters that callers pass: all except the connection and the resources."""
        function = call(without_parameters(self.function, ()))  # mark a wrapper, and not the user's function
        return Method(self.workflow.__name__, "start", function, self._codec, types=self._types)

    @cached_property
    def _decode_input(self) -> Callable[[bytes], Any]:
        return self._codec.decoder_for(self._input_type).decode

    def _create_workflow(
        self, name: str, codec: Codec, step_decorator: Callable[[Any], Any], has_connection: bool
    ) -> type[Workflow[Any, R]]:
        task, function, input_type = self, self.function, self._input_type

        # The step takes no arguments. It decodes `self.input`, so each attempt gets a fresh copy.
        async def run(self: Any, input: Any) -> Any:
            return await self.perform()

        def perform(self: Any, *connection: Any) -> Any:
            return task._call_function(self.input, connection, self.resources)

        async def perform_async(self: Any, *connection: Any) -> Any:
            return await resolve(task._call_function(self.input, connection, self.resources))

        async def perform_in_process(self: Any) -> Any:
            return await run_in_process(task, self.input, task._grace_seconds)

        member: Any = perform_in_process if self._in_process else perform_async if self._is_async else perform
        member.__signature__ = _TRANSACTION_SIGNATURE if has_connection else _STEP_SIGNATURE
        result = self._types.result  # functools.wraps() copies __annotate__, and not __annotations__
        member.__name__, member.__annotate__ = name, lambda format: {"return": result}
        members = {"run": run, "perform": step_decorator(member), "__quorate_task__": self, "__doc__": function.__doc__}
        members["__quorate_queued__"] = QueuedStep(
            self.queue, name, getattr(members["perform"], POLICY), self._is_async,
            lambda input: (self, name, self._arguments_in(input)), self if self._in_process else None,
        )  # fmt: skip
        base = types.GenericAlias(Workflow, (input_type, self._types.result))
        return types.new_class(name, (base,), exec_body=lambda body: body.update(members, __module__=__name__))

    def _check_wait_for(self, awaited: Task[Any, Any]) -> None:
        """Raise ConfigError if this task waits for a task of its declared queue. Such waits could fill the queue."""
        if self.queue is not None and self.queue is awaited.queue and self.queue.concurrency is not None:
            error = ConfigError(
                f"the task {self.workflow.__name__} waits for {awaited.workflow.__name__}, and meanwhile counts toward "
                f"the concurrency of their queue {self.queue.name}: let a workflow that no task awaits execute both, "
                "or use another queue"
            )
            raise mark_retried(error, False)  # each attempt would end in the same way

    def _arguments_in(self, input: Any) -> dict[str, Any]:
        """Return the value of each parameter in a decoded input."""
        arguments = msgspec.structs.asdict(input)
        if self._types.unsent_defaults:
            self._types.restore_defaults(arguments)
        return arguments

    def _call_function(self, input: bytes, connection: tuple[Any, ...], resources: dict[str, Any]) -> Any:
        """Call the function with an encoded input."""
        named = self._arguments_in(self._decode_input(input))
        if self._variadic is not None:
            arguments, named = self._variadic.unpack(named)
            return self.function(*connection, *arguments, **named, **resources)
        return self.function(*connection, *map(named.pop, self._positional_names), **named, **resources)

    def __call__(self, /, *arguments: Any, **named: Any) -> Any:
        """Call the function."""
        if self._enqueuer.substitute is None:  # outside of run_inline() and capture()
            return self.function(*arguments, **named)
        return call_directly(None, self.function, *arguments, **named)

    def input(self, /, *arguments: P.args, **named: P.kwargs) -> Any:
        """Pack ``arguments`` and ``named`` into the input of :attr:`workflow`. For errors, see :meth:`start`."""
        for name in named.keys() & self._resource_names if named else ():
            raise InvalidArgument(
                f"{self.method.shown}: {name!r} is a resource, which the worker provides: leave it out"
            )
        method, context = self.method, current.get()
        if isinstance(context, RunContext) and old_rules.accepts_lossy_values(context.replay._record):
            method = method.with_old_rules
        try:
            if self._variadic is not None:
                return self._input_type(**method.check_arguments((), self._variadic.pack(arguments, named)))
            return self._input_type(**method.check_arguments(arguments, named))
        except Exception as error:
            hide_own_locals(error)
            raise

    def _input_from_checked_arguments(self, arguments: dict[str, Any]) -> Any:
        """Return the workflow's input for ``arguments``, which are complete, keyed by name, and already checked."""
        return self._input_type(**arguments)

    def at(
        self, id: str | None = None, /, *, group: str | None = None, priority: int | None = None,
        after: Duration | None = None, deadline: Duration | None = None, timeout: Duration = CALL_TIMEOUT,
    ) -> TaskHandle[P, R]:  # fmt: skip
        """Return the handle of one run, which need not exist yet: ``await resize.at("c.png", after=60).start(path)``.

        * ``id``: the id of the run, which is text of 1 to 256 bytes. By default a new id is generated.
        * ``group``, ``priority``, ``after``, ``deadline``: as in :meth:`WorkflowHandle.start`.
        * ``timeout``: as in :meth:`Component.at`, for each request of the handle.

        Raises InvalidArgument for an invalid id or option.
        """
        if group is None and priority is None and after is None and deadline is None:
            return TaskHandle(self, id, timeout, {})
        all_options: dict[str, Any] = {"group": group, "priority": priority, "after": after, "deadline": deadline}
        options = {name: value for name, value in all_options.items() if value is not None}
        start_options(**options)
        return TaskHandle(self, id, timeout, options)

    def start(self, /, *arguments: P.args, **named: P.kwargs) -> Coroutine[Any, Any, WorkflowHandle[Any, R]]:
        """Start a run under a new id, and return its handle once the run is stored.

        ``arguments`` and ``named`` are those of the function, without its resources. Raises InvalidArgument if they do
        not fit its signature, LimitExceeded if they are too large, and Unreachable if no worker runs.
        """
        return self.at().start(*arguments, **named)

    def execute(self, /, *arguments: P.args, **named: P.kwargs) -> Coroutine[Any, Any, R]:
        """Start a run with ``arguments`` and ``named`` as :meth:`start` does, and return its result.

        Raises the errors of :meth:`start`, and any ``@app.error`` exception that the function raises. Raises StepFailed
        if the last attempt fails with another error.
        """
        return self.at().execute(*arguments, **named)

    @hides_locals
    def enqueue(self, /, *arguments: P.args, **named: P.kwargs) -> str:
        """Store a run with ``arguments`` and ``named``, and return its id. It will be started once.

        This needs no worker, and works in any thread or process. It uses the app's connection if this process has one,
        and otherwise connects to QUORATE_URL.

        Raises InvalidArgument or LimitExceeded as :meth:`start` does, LimitExceeded if the store is full, NotHappened
        if the cluster refuses or cannot be reached, and Indeterminate, with the ``id``, if the outcome is unknown.
        Raises ConfigError without a URL, in ``run()``, in an idempotent call, and under ``transaction=``.
        """
        return self._begin_enqueuing(self._prepare_new_run).store_one(arguments, named)

    @hides_locals
    async def aenqueue(self, /, *arguments: P.args, **named: P.kwargs) -> str:
        """Do the same as :meth:`enqueue` with ``arguments`` and ``named`` in an event loop. Raises the same errors."""
        return await self._begin_enqueuing(self._prepare_new_run).astore_one(arguments, named)

    @hides_locals
    def enqueue_many(self, items: Iterable[Sequence[Any]], /) -> int:
        """Store a run for each tuple or database row in ``items``, in batches and in order, and return their number.

        Raises the errors of :meth:`enqueue`. An error's ``stored`` says how many of the first are certainly stored.
        """
        return self._begin_enqueuing(self._prepare_new_run).store_many(items)

    @hides_locals
    async def aenqueue_many(self, items: Iterable[Sequence[Any]] | AsyncIterable[Sequence[Any]], /) -> int:
        """Do the same as :meth:`enqueue_many` in an event loop. ``items`` may be async. Raises the same errors."""
        return await self._begin_enqueuing(self._prepare_new_run).astore_many(items)

    def _begin_enqueuing(
        self, prepare: Callable[..., tuple[str, Any]], options: dict[str, Any] | None = None,
        timeout: Duration = CALL_TIMEOUT, has_own_id: bool = False,
    ) -> Enqueuing:  # fmt: skip
        checked = start_options(**options or {}) if options or current.get() else _NO_OPTIONS
        has_random_id = not has_own_id and is_id_random(current.get())
        return Enqueuing(self._enqueuer, self.workflow.__quorate__, checked, timeout, prepare, has_random_id)

    def _prepare_new_run(self, /, *arguments: Any, **named: Any) -> tuple[str, Any]:
        """Return a new id, and the input for these arguments."""
        input = self.input(*arguments, **named)
        return new_id(current.get(), self.method.component, self._codec, input), input

    def _create_start_message(self, sender: Any, /, *arguments: Any, **named: Any) -> StoredMessage:
        return self.at()._create_start_message(sender, *arguments, **named)

    start.__quorate_message__ = _create_start_message  # type: ignore[attr-defined]
    start.__quorate_call__ = lambda self, /, *arguments, **named: self.at()._workflow_start_call(arguments, named)  # type: ignore[attr-defined]

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            if name in _CELERY_METHODS:
                raise AttributeError(f"a task has no {name}(): write {self.__name__}.{_CELERY_METHODS[name]}")
            raise AttributeError(f"'Task' object has no attribute {name!r}", name=name, obj=self)

    def __repr__(self) -> str:
        return f"<Task {self.workflow.__name__}>"


def call_directly(run_id: str | None, function: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
    """Call a task's function without a worker. ``q.run_id()``, ``q.step_id()`` and ``q.attempt()`` work inside it.

    If ``run_id`` is None, the call inherits the run id of the calling task, as it would in a worker. If no task is
    calling, it gets a random run id.
    """
    if run_id is None:
        run_id = new_message_id() if (outer := direct_call.get()) is None else outer.run_id
    token = direct_call.set(ids := DirectCall(run_id, new_message_id()))
    try:
        result = function(*arguments, **named)
    finally:
        direct_call.reset(token)
    return _await_directly(result, ids) if inspect.iscoroutine(result) else result


async def _await_directly[T](coroutine: Coroutine[Any, Any, T], ids: DirectCall) -> T:
    outer_ids = direct_call.get()
    direct_call.set(ids)
    try:
        return await coroutine
    finally:
        direct_call.set(outer_ids)  # reset() would raise if the garbage collector closed this in another context


def workflow_of(target: Any) -> Any:
    """Return the workflow of a task. Anything else is returned as it is."""
    return target.workflow if isinstance(target, Task) else target


def _input_field(parameter: Field, annotation: Any) -> tuple[Any, ...]:
    """Return the ``msgspec.defstruct()`` field for a parameter of a task's function."""
    name, default = parameter.name, parameter.default
    if default is NO_DEFAULT:
        return name, annotation
    # msgspec refuses most mutable default values, so pass those through a factory.
    is_mutable = isinstance(default, (list, dict, set, bytearray, msgspec.Struct))
    return name, annotation, msgspec.field(default_factory=lambda: default) if is_mutable and default else default


def _forward_to_workflow_handle[T](method: T) -> T:
    """Let ``send()`` and ``on_failure()`` accept the decorated method of TaskHandle.

    ``send()`` and ``on_failure()`` then call the method of the same name on the run's WorkflowHandle.
    """
    name = method.__name__  # type: ignore[attr-defined]

    def as_call(handle: Any, /, *arguments: Any, **named: Any) -> tuple[Any, tuple[Any, ...], dict[str, Any]]:
        return getattr(handle.run, name), arguments, named

    def as_message(handle: Any, sender: Any, /, *arguments: Any, **named: Any) -> StoredMessage:
        return new_message(sender, *as_call(handle, *arguments, **named))

    vars(method).update(__quorate_call__=as_call, __quorate_message__=as_message)
    return method


@final
class TaskHandle[**P, R]:
    """A handle to one run of a task, with its start options. The run need not exist yet. See :meth:`Task.at`."""

    def __init__(self, task: Task[P, R], id: str | None, timeout: Duration, options: dict[str, Any]) -> None:
        self._task = task
        self._timeout = timeout
        self._options = options
        self._context = current.get()
        self._run: WorkflowHandle[Any, R] | None = None
        self._has_own_id = id is not None
        self._is_enqueued = False
        self._enqueued_digest: bytes | None = None
        if id is not None:
            self._run = self._handle_of(id)
        # Generate an id now, except in a step or a job. There the id depends on the task's arguments, which are not
        # known until start() or execute() is called.
        elif not depends_on_input(self._context):
            self._get_or_create_run()

    def _get_or_create_run(self, input: Any = None) -> WorkflowHandle[Any, R]:
        if self._run is None:
            self._run = self._handle_of(new_id(self._context, self._task.method.component, self._task._codec, input))
            if is_id_random(self._context):
                self._run.slot = RANDOM_ID_SLOT
        return self._run

    def _handle_of(self, id: str) -> WorkflowHandle[Any, R]:
        try:
            return self._task.workflow.at(id, timeout=self._timeout)
        except ConfigError:  # the app does not run here. That is enough for enqueue(), and any call raises this again
            definition = self._task.workflow.__quorate__
            key = check_run_id(definition.encode_key(id), definition.name)
            seconds = to_seconds(self._timeout, "timeout", may_be_infinite=True)
            return WorkflowHandle(
                definition, _DETACHED_CALLER, key, definition.slot_of(key),
                self._timeout if self._timeout is CALL_TIMEOUT else seconds, None,
            )  # fmt: skip

    @property
    def run(self) -> WorkflowHandle[Any, R]:
        """The :class:`WorkflowHandle` of this run."""
        return self._get_or_create_run()

    @property
    def id(self) -> str:
        """The id of the run."""
        return self.run.id

    def start(self, /, *arguments: P.args, **named: P.kwargs) -> Coroutine[Any, Any, WorkflowHandle[Any, R]]:
        """Start the run with ``arguments`` and ``named``, and return its handle. A second start does nothing.

        Raises the errors of :meth:`Task.start`, and InvalidArgument if the run was started with other arguments.
        """
        run = self._get_or_create_run(input := self._task.input(*arguments, **named))
        if self._task._enqueuer.substitute is not None and (recorder := self._find_recorder()):
            return recorder.start(run, input, start_options(**self._options))
        return _start_and_return(run.start(input, **self._options), run)

    def execute(self, /, *arguments: P.args, **named: P.kwargs) -> Coroutine[Any, Any, R]:
        """Call :meth:`start` with ``arguments`` and ``named``, and then :meth:`result`. Raises the errors of both."""
        run = self._get_or_create_run(input := self._task.input(*arguments, **named))
        if self._task._enqueuer.substitute is not None and self._find_recorder():
            raise ConfigError(f"cannot execute {run!r}, because capture() only lists tasks: test this with run_app()")
        return _await_with_worker_advice(run.execute(input, **self._options))

    def _find_recorder(self) -> Recorder | None:
        """Return the recorder of the active ``capture()``, or None.

        A start inside a workflow's ``run()`` is never captured, because it has to be written to the journal.
        """
        return None if isinstance(current.get(), RunContext) else self._task._enqueuer.recorder

    @hides_locals
    def enqueue(self, /, *arguments: P.args, **named: P.kwargs) -> str:
        """Store the run with ``arguments`` and ``named``, and return its id. Raises as :meth:`Task.enqueue` does.

        If the id has a run already, nothing more is started. If that run has other arguments, this raises
        InvalidArgument. With a separate database for the app's state, the new task becomes a failed run instead.
        """
        id, self._is_enqueued = self._begin_enqueuing().store_one(arguments, named), True
        return id

    @hides_locals
    async def aenqueue(self, /, *arguments: P.args, **named: P.kwargs) -> str:
        """Do the same as :meth:`enqueue` with ``arguments`` and ``named`` in an event loop. Raises the same errors."""
        id, self._is_enqueued = await self._begin_enqueuing().astore_one(arguments, named), True
        return id

    @hides_locals
    def enqueue_many(self, items: Iterable[Sequence[Any]], /) -> int:
        """See :meth:`Task.enqueue_many`, also for ``items`` and what it raises. All runs get the handle's options."""
        return self._begin_enqueuing_many().store_many(items)

    @hides_locals
    async def aenqueue_many(self, items: Iterable[Sequence[Any]] | AsyncIterable[Sequence[Any]], /) -> int:
        """Do the same as :meth:`enqueue_many` in an event loop. ``items`` may be async. Raises the same errors."""
        return await self._begin_enqueuing_many().astore_many(items)

    def _begin_enqueuing(self) -> Enqueuing:
        return self._task._begin_enqueuing(self._prepare_run, self._options, self._timeout, self._has_own_id)

    def _begin_enqueuing_many(self) -> Enqueuing:
        if self._has_own_id:
            raise InvalidArgument(f"cannot enqueue many tasks under the one id {self.id!r}: call at() without an id")
        return self._task._begin_enqueuing(self._task._prepare_new_run, self._options, self._timeout)

    def _prepare_run(self, /, *arguments: Any, **named: Any) -> tuple[str, Any]:
        """Return the id of this run, and the input for these arguments."""
        input = self._task.input(*arguments, **named)
        # Refuse what looks like a second task. It would never run, and the caller would not know.
        digest = self._task._codec.digest(input, models.is_generated, has_default)
        if self._enqueued_digest not in (None, digest) or (self._is_enqueued and not self._has_own_id):
            raise InvalidArgument(f"{self!r} is enqueued already, and has only one id: call at() once for each task")
        self._enqueued_digest = digest
        return self._get_or_create_run(input).id, input

    def result(
        self, *, timeout: Duration | None = None, missing: Literal["raise", "wait"] | None = None
    ) -> Coroutine[Any, Any, R]:
        """See :meth:`WorkflowHandle.result`, also for ``timeout``, ``missing`` and what it raises."""
        return self.run.result(timeout=timeout, missing=missing)

    def status(self) -> Coroutine[Any, Any, WorkflowStatus]:
        """Return the status of the run. Raises NoSuchRun."""
        return self.run.status()

    @_forward_to_workflow_handle
    def cancel(self) -> Coroutine[Any, Any, None]:
        """Cancel the run. Does nothing if it has ended. Raises NoSuchRun for an unknown id."""
        return self.run.cancel()

    @_forward_to_workflow_handle
    def resume(self, *, from_step: int | None = None, deadline: Duration | None = None) -> Coroutine[Any, Any, None]:
        """See :meth:`WorkflowHandle.resume`, also for ``from_step``, ``deadline`` and what it raises."""
        return self.run.resume(from_step=from_step, deadline=deadline)

    def _create_start_message(self, sender: Any, /, *arguments: Any, **named: Any) -> StoredMessage:
        run = self._get_or_create_run(input := self._task.input(*arguments, **named))
        return start_message(run, sender, input, **self._options)

    def _workflow_start_call(
        self, arguments: tuple[Any, ...], named: dict[str, Any]
    ) -> tuple[Any, tuple[Any], dict[str, Any]]:
        """Return the equivalent call on the WorkflowHandle: its ``start`` method, arguments and keyword arguments."""
        run = self._get_or_create_run(input := self._task.input(*arguments, **named))
        return run.start, (input,), self._options

    start.__quorate_message__ = _create_start_message  # type: ignore[attr-defined]
    start.__quorate_call__ = lambda self, /, *arguments, **named: self._workflow_start_call(arguments, named)  # type: ignore[attr-defined]

    def __repr__(self) -> str:
        return f"<TaskHandle {self._run or self._task.method.component!r}>"


async def _start_and_return[T](start: Coroutine[Any, Any, None], run: T) -> T:
    try:
        await start
    except Unreachable as error:
        error.args = (f"{error}. {_NO_WORKER_ADVICE}",)
        raise
    return run


async def _await_with_worker_advice[T](request: Coroutine[Any, Any, T]) -> T:
    """Await ``request``. If it raises Unreachable, add advice on starting a task while no worker runs."""
    try:
        return await request
    except Unreachable as error:
        error.args = (f"{error}. {_NO_WORKER_ADVICE}",)
        raise


if TYPE_CHECKING:  # these subclasses only tell type checkers what a direct call takes and returns

    class PlainTask[**P, R](Task[P, R]):
        def __call__(self, *arguments: P.args, **named: P.kwargs) -> R: ...

    class AsyncTask[**P, R](Task[P, R]):
        def __call__(self, *arguments: P.args, **named: P.kwargs) -> Coroutine[Any, Any, R]: ...

else:
    PlainTask = AsyncTask = Task


class TaskDefaults(TypedDict, total=False):
    """The options that a queue can set for its tasks."""

    retention: Duration
    failed_retention: Duration | None
    min_retention: Duration | None
    where: Sequence[str]
    process: bool
    grace: Duration
    retry: Retry
    timeout: Duration
    limit: Limit | None
    on_exhausted: Literal["fail", "stuck"]
    keep_late: bool


class TaskOptions(TaskDefaults, total=False):
    """The options of ``@app.task``, for type checkers."""

    name: str | None
    queue: TaskQueue | None
    concurrency: int | None


class TaskDecorator(Protocol):
    """The type of ``@app.task(...)`` with options."""

    @overload
    def __call__[**P, R](self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncTask[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> PlainTask[P, R]: ...


class TransactionalTaskDecorator(Protocol):
    """The type of ``@app.task(transaction=...)``. Callers do not pass the connection parameter."""

    @overload
    def __call__[**P, R](self, function: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]], /) -> Task[P, R]: ...
    @overload
    def __call__[**P, R](self, function: Callable[Concatenate[Any, P], R], /) -> Task[P, R]: ...
