"""Calls the function of a Django task, and sends Django's signals. This happens in a thread, or in a child process."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import json
import sys
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Final, NamedTuple, final

import msgspec
from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.db import connections
from django.tasks import base, signals, task_backends
from django.utils.json import normalize_json

import quorate.app as q
from quorate._nesting import TOO_DEEP, is_too_deep
from quorate.app.django.results import Enqueued, TaskState
from quorate.app.model.introspection import read_signature
from quorate.app.model.methods import Method
from quorate.app.model.threads import current_place
from quorate.app.stats.sentry import uses_sentry
from quorate.app.tasks.children.child import was_interrupted
from quorate.app.workflows.replay.program import Program

__all__ = ["ChildQueue", "TaskCaller", "TaskCanceled", "run_async_task"]

_SEPARATOR: Final = " of the backend "


class TaskCanceled(Exception):
    """Replaces an async task's CancelledError, whose traceback would not reach the thread that waits for the task."""


@final
class TaskCaller(NamedTuple):
    """Calls the tasks of the backend ``alias``. ``sender`` is the backend's class, for Django's signals."""

    alias: str
    sender: type
    find_task: Callable[[str], Any]

    def call(self, state: TaskState, size_max: int, wait: Callable[[Coroutine[Any, Any, Any]], Any]) -> str:
        """Send ``task_started``, call the task, and return the JSON of its result. ``wait`` runs a coroutine."""
        task = self.find_task(state.enqueued.task)
        result = state.to_result(task, self.alias)
        signals.task_started.send_robust(self.sender, task_result=result)
        context_argument = [base.TaskContext(task_result=result)] if task.takes_context else []
        value = task.func(*context_argument, *result.args, **result.kwargs)
        value = wait(value) if inspect.iscoroutine(value) else value
        if is_too_deep(value):
            raise q.GiveUp(f"the task's result cannot be stored: {TOO_DEEP}")
        encoded = json.dumps(normalize_json(value))
        # A result that cannot be stored would leave the run stuck, and each new worker would repeat the task.
        if (size := len(msgspec.msgpack.encode(encoded))) > size_max:
            raise q.GiveUp(
                f"the task's result has {size:,} bytes, and at most {size_max:,} fit: store the data elsewhere, and "
                "return a reference to it"
            )
        return encoded

    def describe(self, enqueued: Enqueued) -> tuple[Any, str, dict[str, Any]]:
        """Return the Django task that was enqueued, its module path, and its arguments by parameter name."""
        task, (args, kwargs) = self.find_task(enqueued.task), json.loads(enqueued.arguments)
        try:
            function = functools.partial(task.func, None) if task.takes_context else task.func
            bound = read_signature(function).bind(*args, **kwargs)
        except TypeError:  # Django does not check the arguments, and a decorator may add some
            return task, enqueued.task, {"args": tuple(args), "kwargs": kwargs}
        bound.apply_defaults()
        return task, enqueued.task, bound.arguments

    def send_success(self, state: TaskState, value: str) -> None:
        """Send ``task_finished`` for a task that has returned this JSON."""
        self._send_finished(state._replace(status="SUCCESSFUL", value=value))

    def send_failure(self, state: TaskState, error: BaseException) -> None:
        """Send ``task_finished`` after the last attempt. The receivers find the error in ``sys.exc_info()``."""
        traceback = error.__traceback__
        try:
            raise error
        except BaseException:
            error.__traceback__ = traceback
            with _one_sentry_event(state.enqueued.task):
                self._send_finished(state._replace(status="FAILED"))

    def _send_finished(self, state: TaskState) -> None:
        task = self.find_task(state.enqueued.task)
        result = state._replace(finished_at=q.now().timestamp()).to_result(task, self.alias)
        signals.task_finished.send_robust(self.sender, task_result=result)


@contextlib.contextmanager
def _one_sentry_event(task: str) -> Iterator[None]:
    """Both Django and Quorate log a last failure as an error. Let Sentry get only Quorate's, with the task's path."""
    if not uses_sentry():
        yield
        return
    sdk = sys.modules["sentry_sdk"]
    sdk.set_tag("task", task)
    with sdk.new_scope() as scope:
        # Drop the event from Django's logger in an error processor. An event processor would run after the SDK has
        # marked the error as seen, so the SDK would drop our own event as a duplicate.
        scope.add_error_processor(lambda event, _: None if event.get("logger") == "django.tasks" else event)
        yield


async def run_async_task(code: Coroutine[Any, Any, Any]) -> Any:
    """Run the code of an async task. Its ORM queries get their own thread and connection, as an ASGI request's do.

    If a plain function waits for this coroutine in a worker thread, canceling that function also cancels ``code``.
    """
    place = current_place.get()

    async def run() -> Any:
        if place is not None:
            if place.is_canceled:
                code.close()
                raise TaskCanceled("the task was canceled before it began")
            place.coroutine_task = asyncio.current_task()
        try:
            return await code
        except (SystemExit, KeyboardInterrupt) as error:  # asyncio would let these end the worker
            raise RuntimeError(f"the task has raised {error!r}") from error
        except asyncio.CancelledError as error:
            if place is None or not place.is_canceled:
                raise
            raise TaskCanceled("the task was canceled here") from error
        finally:
            if place is not None:
                place.coroutine_task = None

    async with ThreadSensitiveContext():
        try:
            return await run()
        finally:
            # In this task, asgiref would pass the error on to the thread, and so put it into a reference cycle.
            await asyncio.create_task(sync_to_async(connections.close_all)())


@final
class ChildQueue:
    """A queue with ``process``, in the role that a :class:`Task` has for the pool of child processes.

    A child imports a task by its module and its name. This module has such an attribute for each queue.
    """

    workflow: Any

    def __init__(self, caller: TaskCaller, queue: str) -> None:
        self.__qualname__ = f"{queue}{_SEPARATOR}{caller.alias}"
        self._caller = caller

    @property
    def method(self) -> Method:
        """The step, which encodes the result."""
        program: Program = self.workflow.__quorate__.cls.__quorate_program__
        return program.method(program.task_step.policy)

    @staticmethod
    def encode_input(state: TaskState, size_max: int) -> bytes:
        """Return what the worker sends to a child for the arguments of :meth:`TaskCaller.call`."""
        return msgspec.msgpack.encode((state, size_max))

    def _decode_input(self, input: bytes) -> tuple[TaskState, int]:
        state, size_max = msgspec.msgpack.decode(input, type=tuple[TaskState, int])
        if self._caller.find_task(state.enqueued.task) is None:
            causes = task_backends[self._caller.alias]._task_app.import_tasks()
            raise LookupError("; ".join([f"a child process has no task {state.enqueued.task!r}", *map(str, causes)]))
        return state, size_max

    def _call_function(self, input: bytes, *_: object) -> str:
        state, size_max = self._decode_input(input)
        value = self._caller.call(state, size_max, lambda code: asyncio.run(run_async_task(code)))
        if not was_interrupted.is_set():  # after an interruption, the worker reports a failure instead
            self._caller.send_success(state, value)
        return value


def __getattr__(name: str) -> ChildQueue:
    """Return the :class:`ChildQueue` of this name, once the backend's tasks are imported."""
    queue, separator, alias = name.partition(_SEPARATOR)
    if not separator:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    task_app = task_backends[alias]._task_app
    task_app.import_tasks()
    child: ChildQueue = task_app.children[queue]
    return child
