"""The backend of Django's tasks. ``enqueue`` inserts a row into the outbox, and ``get_result`` looks the task up."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import importlib
import json
import os
import re
from collections.abc import Coroutine, Iterable
from typing import Any, Final, final

from django.apps import apps
from django.core import checks
from django.db import connections
from django.tasks import base, exceptions, signals
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.exceptions import InvalidTask
from django.utils.json import normalize_json
from django.utils.module_loading import module_has_submodule

import quorate.app as q
from quorate._nesting import TOO_DEEP, is_too_deep
from quorate.app.common.django_tests import inherited_url, is_django_test, is_refused
from quorate.app.common.durations import CALL_TIMEOUT
from quorate.app.common.entropy import random_id
from quorate.app.core.records.tasks import RANDOM_ID_SLOT
from quorate.app.database.drivers import connection_of
from quorate.app.database.rows import app_column_value, first_message
from quorate.app.database.tables import explaining_missing_tables
from quorate.app.django.calls import ChildQueue, TaskCaller
from quorate.app.django.connections import database, dialect_of, url
from quorate.app.django.options import QUEUE_PATTERN, parse_options
from quorate.app.django.outages import wait_for_database, wait_for_workers
from quorate.app.django.pools import THREADS
from quorate.app.django.queues import define_queue
from quorate.app.django.results import VERSION, Enqueued, TaskState, state_of
from quorate.app.sync import SyncRunning
from quorate.app.tasks.queue import parse_behind
from quorate.errors import ConfigError, InvalidArgument, NoQuorum, Unreachable

__all__ = ["Backend", "TaskApp"]


_ID_PATTERN: Final = re.compile(rf"({QUEUE_PATTERN})-[0-9a-f]{{30}}")
"""A task's id begins with the name of its queue, and has fewer than 64 characters."""

_apps: Final[dict[str, TaskApp]] = {}
"""The ``TaskApp`` for each combination of backend settings.

Django creates a backend for each thread. Backends with equal settings share one Quorate app and one connection to it.
"""


class Backend(BaseTaskBackend):  # type: ignore[misc]
    """Runs Django's tasks in ``manage.py quorate_worker``. Name it as the ``BACKEND`` in the setting ``TASKS``."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    @property
    def app(self) -> q.App:
        """The app in which the tasks run, for example for ``run_app_sync``.

        Raises ConfigError for an invalid option.
        """
        return self._task_app.app

    @property
    def _task_app(self) -> TaskApp:
        key = repr((self.alias, type(self), sorted(self.queues, key=str), self.options))
        return _apps.get(key) or _apps.setdefault(key, TaskApp(self))

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Store a ``task`` with ``args`` and ``kwargs`` in the current transaction, and return its ``TaskResult``.

        Raises Django's ``InvalidTask`` for a task that workers do not import, TypeError for arguments that are not
        JSON, InvalidArgument if they are nested too deeply, and LimitExceeded if they are too large.
        """
        self.validate_task(task)
        task_app, now = self._task_app, q.now().timestamp()
        if getattr(task_app.find_task(task.module_path), "func", None) is not task.func:
            raise InvalidTask(
                f"workers do not import the task {task.module_path}: declare it in the module `tasks` of an installed "
                f'app, or add "{task.func.__module__}" to OPTIONS["modules"] of the backend {self.alias}'
            )
        if is_too_deep((args, kwargs), wrappers=2):
            raise InvalidArgument(f"an argument of {task.module_path} cannot be encoded: {TOO_DEEP}")
        arguments = json.dumps(normalize_json([args, kwargs]))
        run_after = None if task.run_after is None else task.run_after.timestamp()
        enqueued = Enqueued(VERSION, task.module_path, arguments, task.queue_name, int(task.priority), now, run_after)
        result = TaskState(task_app.send(enqueued), enqueued).to_result(task, self.alias)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        """Return the ``TaskResult`` with a ``result_id``.

        Raises Django's ``TaskResultDoesNotExist``, and Unreachable if the task is not in the outbox table and no
        worker answers.
        """
        state = self._task_app.find_state(result_id)
        if state is None:
            raise exceptions.TaskResultDoesNotExist(result_id)
        if (task := self._task_app.find_task(state.enqueued.task)) is None:
            raise exceptions.TaskResultDoesNotExist(f"{result_id}: this process has no task {state.enqueued.task!r}")
        return state.to_result(task, self.alias)

    def check(self, **kwargs: Any) -> list[Any]:
        """Return the problems of the options. ``manage.py check`` calls this, and its ``kwargs`` are ignored."""
        try:
            dialect_of(self._task_app.database.name)
            import_problems = self._task_app.import_tasks()
        except (ConfigError, ImportError) as error:
            return [checks.Error(str(error), obj=f'TASKS["{self.alias}"]', id="quorate.E001")]
        if not apps.is_installed("quorate.app.django"):
            text = 'the tables and the worker are missing: add "quorate.app.django" to INSTALLED_APPS'
            return [checks.Error(text, obj=f'TASKS["{self.alias}"]', id="quorate.E002")]
        # These are only warnings, because an error would also block `migrate`.
        place = f'TASKS["{self.alias}"]'
        return [checks.Warning(f"workers {problem}", obj=place, id="quorate.W004") for problem in import_problems]


@final
class TaskApp:
    """The Quorate app of one backend, its declared tasks, and this process's connection to the app's workers."""

    def __init__(self, backend: Backend) -> None:
        self._options = options = parse_options(backend.options, backend.queues)
        self._declared_tasks: dict[str, Any] = {}
        self.app: Final = q.App(options.name)
        self.app._is_django = True
        self.database: Final = database(self.app, options.database)
        self.queues: Final[dict[str, type[q.Workflow[Enqueued, str]]]] = {}
        self.children: Final[dict[str, ChildQueue]] = {}
        caller = TaskCaller(backend.alias, type(backend), self.find_task)
        for queue, own in options.queues.items():
            name = f"queue-{queue}"  # also the label that a worker needs to run this queue's tasks
            declare = self.app.workflow(
                name=name,
                retention=own.retention,
                failed_retention=own.failed_retention,
                min_retention=own.min_retention,
                where=[name],
            )
            shared = self.app.queues[queue] = q.TaskQueue(self.app.name, queue, lambda: self.app.running)
            shared.behind = parse_behind(own.behind)
            child = self.children[queue] = ChildQueue(caller, queue)
            child.workflow = self.queues[queue] = declare(define_queue(caller, shared, own, child))
        self._connection: Final = SyncRunning(lambda: self.app.connect(url(self.database.name)))

    def count_threads(self, queues: Iterable[str]) -> int:
        """Return how many threads a worker needs for these queues, so that none of them delays another."""
        return sum(self._options.queues[queue].concurrency or THREADS for queue in queues)

    def import_tasks(self) -> list[ConfigError]:
        """Import the modules that the settings name, and register the tasks at their top level.

        Returns an error for each installed app whose module ``tasks`` cannot be imported.
        """
        problems = []
        for config in apps.get_app_configs():
            name = f"{config.name}.tasks"
            if module_has_submodule(config.module, "tasks") and {config.name, name}.isdisjoint(self._options.exclude):
                try:
                    self._import_module(name)
                except Exception as error:
                    advice = f'correct it, or add "{config.name}" to OPTIONS["exclude"]'
                    problems.append(ConfigError(f"cannot import {name} ({type(error).__name__}: {error}): {advice}"))
                    problems[-1].__cause__ = error
        for name in self._options.modules:
            self._import_module(name)
        return problems

    def _import_module(self, name: str) -> None:
        for attribute, task in list(vars(importlib.import_module(name)).items()):
            if issubclass(type(task), base.Task):  # isinstance() would evaluate Django's lazy objects
                self._declared_tasks[task.module_path] = task
                self._declared_tasks.setdefault(f"{name}.{attribute}", task)  # it may have been renamed or moved

    def find_task(self, path: str) -> Any:
        """Return the declared task with this module path, or None.

        The path may come from the database, so it is not trusted: only the modules in the settings are imported.
        """
        if path not in self._declared_tasks:
            self.import_tasks()
        return self._declared_tasks.get(path)

    def send(self, enqueued: Enqueued) -> str:
        """Insert the outbox row of a task, and return the task's id.

        If the setting ``QUEUES`` is empty, Django allows any queue name, and all tasks go to the queue "default".
        """
        queue = enqueued.queue if enqueued.queue in self.queues else "default"
        definition, key = self.queues[queue].__quorate__, f"{queue}-{random_id(15)}".encode()
        # Build the run's handle directly. In a forked process, Workflow.at() would reconnect to the app, which fails if
        # no worker is running. Inserting the row needs no connection to the app.
        run: Any = q.WorkflowHandle(definition, self.app._detached_caller, key, RANDOM_ID_SLOT, CALL_TIMEOUT, None)
        after = None if enqueued.run_after is None else enqueued.run_after - enqueued.enqueued_at
        connection = connections[self.database.name]
        wait_for_database(  # a second row has the same id and input, so it starts no second run
            connection,
            lambda: self.database.send_sync(connection, run.start, enqueued, priority=enqueued.priority, after=after),
        )
        return key.decode()

    def find_state(self, id: object) -> TaskState | None:
        """Return the state of a task, or None if it does not exist.

        A task is first a row in the outbox table, then perhaps a message of the component that relays those rows, and
        then a run. The search follows that order, so it cannot miss a task that moves on meanwhile.
        """
        if not (isinstance(id, str) and (match := _ID_PATTERN.fullmatch(id)) and match[1] in self.queues):
            return None
        workflow = self.queues[match[1]]
        if (recorder := self.app._enqueuer.recorder) and (input := recorder.find_input(workflow.__quorate__.name, id)):
            return TaskState(id, input)
        connection, name = connections[self.database.name], workflow.__quorate__.name
        receiver = app_column_value(self.app.name, self.database.name), name, id.encode()
        with explaining_missing_tables(self.database.name):
            arguments = wait_for_database(
                connection, lambda: connection_of(connection).run_sync(first_message(*receiver))
            )
        if arguments is not None:
            return _undelivered_state(workflow, id, arguments)
        try:
            return wait_for_workers(
                lambda: self._run_blocking(self._find_in_relay_or_run(workflow, id)), lambda: self._lacks_workers(name)
            )
        except (NoQuorum, Unreachable) as error:  # with SQLite, the Quorate node runs inside a worker and stops with it
            raise Unreachable(
                f"cannot read the result {id}: no worker of the queue {match[1]!r} answers; start one with "
                "`python manage.py quorate_worker`, and check that this process can reach it and the cluster"
            ) from error

    def _lacks_workers(self, workflow: str) -> bool:
        """Return whether this process is connected to the app, and knows of no worker for a queue's workflow."""
        workers = [worker for running in self.app._running for worker in list(running.watcher.table.workers.values())]
        return bool(self.app._running) and not any(workflow in worker.offers for worker in workers)

    async def _find_in_relay_or_run(self, workflow: type[q.Workflow[Enqueued, str]], id: str) -> TaskState | None:
        with contextlib.suppress(q.NoSuchRun):  # most tasks already have a run, so try that before asking the relay
            return await _read_state(workflow.at(id))
        relay: Any = self.database.definition.cls
        if arguments := await relay.at().first_message(workflow.__quorate__.name, id.encode()):
            return _undelivered_state(workflow, id, arguments)
        with contextlib.suppress(q.NoSuchRun):
            return await _read_state(workflow.at(id))
        return None

    def _run_blocking[T](self, call: Coroutine[Any, Any, T]) -> T | None:
        """Run the coroutine ``call`` and wait for it: in this process's worker, or else through a client connection.

        The call gets empty context variables. Otherwise, if a step is running in this thread, Quorate would treat the
        call as made by that step. Returns None in a test without a worker, which must not ask the real workers.
        """
        context = contextvars.Context()
        for running in self.app._running:
            if running.host is not None and running.process == os.getpid():
                return context.run(asyncio.run_coroutine_threadsafe, call, running.runtime.loop).result()
        with contextlib.closing(call):
            if not is_django_test():
                return context.run(lambda: self._connection.open().call(call))
            if is_refused(inherited_url(target := url(self.database.name))):
                return None
            # Do not keep the connection: the next test may have another URL, and Django cannot drop a test database
            # that has open connections.
            with contextlib.closing(context.run(self.app.connect_sync(target).open)) as connection:
                return context.run(connection.call, call)


async def _read_state(run: q.WorkflowHandle[Enqueued, str]) -> TaskState:
    """Return the state of a task from its row. Raises NoSuchRun."""
    return state_of(run._program, await run._call("row"))


def _undelivered_state(workflow: Any, id: str, arguments: bytes) -> TaskState:
    """Return the state of a task that is enqueued, but has no run yet."""
    return TaskState(id, workflow.__quorate__.methods["start_with"].decode_arguments(arguments)[0])
