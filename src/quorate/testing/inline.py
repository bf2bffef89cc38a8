"""``run_inline``: tasks run inside ``enqueue``, for tests whose data no worker can see."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any, final

from quorate.app import App, Task  # first, because it says what to install if msgspec is missing

# isort: split
from quorate.app.tasks.intake.writing import Rows
from quorate.app.tasks.task import call_directly
from quorate.errors import ConfigError

__all__ = ["run_inline"]


@contextlib.contextmanager
def run_inline(app: App, *, provide: Mapping[str, Any] | None = None) -> Iterator[None]:
    """Let ``enqueue`` call the tasks of an ``app`` at once, in the caller's thread and so in its database transaction.

    >>> import quorate.app as q
    >>> app = q.App("greetings")
    >>> @app.task
    ... def greet(name: str) -> None:
    ...     print(f"Hello, {name}")
    >>> with run_inline(app):
    ...     id = greet.enqueue("Anna")
    Hello, Anna

    The arguments are checked, encoded and decoded as for a worker, and an id runs only once. ``provide`` has the
    resources by name. There is one attempt, without a delay, a time limit or middleware, and ``enqueue`` raises its
    error. It raises ConfigError for a missing resource, and for a task with ``transaction=``.
    """
    enqueuer = app._enqueuer
    outer, enqueuer.substitute = enqueuer.substitute, _InlineDestination(app, provide or {})
    try:
        yield
    finally:
        enqueuer.substitute = outer


@final
class _InlineDestination:
    """Calls the task of each row instead of storing the row."""

    def __init__(self, app: App, resources: Mapping[str, Any]) -> None:
        self._app = app
        self._resources = resources
        self._taken_ids: set[tuple[str, str]] = set()

    def store(self, rows: Rows, timeout: float | None) -> Rows:
        for task, call in self._prepare_calls(rows):
            if not task._is_async:
                call()
            elif asyncio._get_running_loop() is None:
                asyncio.run(call())
            else:
                name = task.workflow.__name__
                raise ConfigError(f"cannot run the async task {name} inline here: write `await {name}.aenqueue(...)`")
        return ()

    async def astore(self, rows: Rows, timeout: float | None) -> Rows:
        for task, call in self._prepare_calls(rows):
            await (call() if task._is_async else asyncio.to_thread(call))
        return ()

    def _prepare_calls(self, rows: Rows) -> Iterator[tuple[Task[Any, Any], Callable[[], Any]]]:
        """Yield the task and the call for each row with a new id."""
        for row in rows:
            name = row.task
            workflow: Any = self._app.definitions[name].cls
            task = workflow.__quorate_program__.task
            if task._has_connection:
                raise ConfigError(f"the task {name} has transaction=, which needs a worker: test it with run_app()")
            for missing in sorted(task._resource_names - self._resources.keys()):
                raise ConfigError(f"the task {name} needs the resource {missing!r}: pass provide= to run_inline()")
            if (name, row.id) not in self._taken_ids:
                self._taken_ids.add((name, row.id))
                resources = {resource: self._resources[resource] for resource in task._resource_names}
                yield task, functools.partial(call_directly, row.id, task._call_function, row.input, (), resources)
