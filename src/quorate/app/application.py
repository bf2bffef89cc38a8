"""``App``: the components, subscriptions and jobs that a program declares, and how it starts."""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import re
import socket
from collections.abc import Callable, Coroutine, Sequence
from datetime import timedelta, tzinfo
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, final, overload

from quorate._switches import check_switch, refuse_boolean
from quorate.app.calling.detached import DetachedCaller
from quorate.app.common.django_tests import inherited_url, refuse_real_url, register_environment_url
from quorate.app.common.durations import Duration, to_seconds
from quorate.app.common.names import is_printable, list_names
from quorate.app.core._core import RuntimeFinder
from quorate.app.core.records.processes import FROZEN_SECONDS
from quorate.app.core.records.runs import Stage, Status
from quorate.app.core.records.slots import Declaration
from quorate.app.database.database import Database
from quorate.app.health.metrics import CallStatistics, Source, add_to_registry
from quorate.app.health.monitor import HealthMonitor
from quorate.app.jobs.component import define_jobs
from quorate.app.jobs.control import JobControl
from quorate.app.jobs.job import Job, create_job
from quorate.app.jobs.record import JobPolicy, Missed, Overlap, Record, create_policy
from quorate.app.jobs.schedule import CronRule, IntervalRule, Schedule
from quorate.app.limits.limit import Limit, Rate
from quorate.app.model.component import Component
from quorate.app.model.definition import Declarer, Definition, StateMode
from quorate.app.model.extensions import Extensions, Middleware, ThreadMiddleware
from quorate.app.model.index import list_keys
from quorate.app.model.introspection import read_signature
from quorate.app.model.listing import Listing
from quorate.app.model.methods import Method, cast
from quorate.app.model.resources import Lifespan, Provided
from quorate.app.model.topics import Subscription
from quorate.app.placement.certificates import replace_certificate
from quorate.app.placement.table import Worker
from quorate.app.running import Running, Target, WorkerOptions, check_labels
from quorate.app.schedules.client import Schedules
from quorate.app.schedules.component import define_schedules
from quorate.app.state.store import StateStore
from quorate.app.sync import SyncRunning
from quorate.app.tasks.children.pool import GRACE_SECONDS
from quorate.app.tasks.intake.enqueuing import Enqueuer
from quorate.app.tasks.queue import DEFAULT_QUEUE, TaskQueue, select_queues
from quorate.app.tasks.service.component import TaskRuns
from quorate.app.tasks.service.listing import find_runs
from quorate.app.tasks.task import (
    AsyncTask,
    PlainTask,
    Task,
    TaskDecorator,
    TaskDefaults,
    TaskOptions,
    TransactionalTaskDecorator,
    workflow_of,
)
from quorate.app.workflows.definition import (
    RUN_RETENTION,
    define_workflow,
    parse_retentions,
)
from quorate.app.workflows.operations.listing import RunListing
from quorate.app.workflows.replay.program import Isolation, Transactions
from quorate.app.workflows.workflow import Workflow, step
from quorate.errors import ConfigError, InvalidArgument
from quorate.limits import SLOTS_MAX
from quorate.ring import Member

if TYPE_CHECKING:
    from typing import Unpack

__all__ = ["App"]


_WORKFLOW_OPTIONS: Final = {"retention", "failed_retention", "min_retention", "where"}
_STEP_OPTIONS: Final = frozenset(inspect.signature(step).parameters)


@final
class App:
    """A named set of components. Every process that runs the app is a worker.

    >>> import asyncio
    >>> import quorate.aio
    >>> import quorate.app as q
    >>> app = q.App("shop")
    >>> @app.sharded(slots=64)
    ... class Cart(q.Component[str]):
    ...     @q.call(idempotent=True)
    ...     async def add(self, cents: int) -> int:
    ...         total = await self.state.get(int, default=0) + cents
    ...         await self.state.put(total)
    ...         return total
    >>> async def main() -> int:
    ...     async with quorate.aio.local() as client, app.run(client):
    ...         await Cart.at("anna").add(1290)
    ...         return await Cart.at("anna").add(10)
    >>> asyncio.run(main())
    1300

    ``name``: 1 to 64 letters, digits, ``-``, ``_`` and ``.``. Processes with the same name form one app.

    ``encrypt``: whether the processes of the app encrypt the connections between them. On Quorate's nodes, the default
    is to encrypt if they use a secret. On other services, a worker encrypts unless it listens only on loopback.

    ``version``: any text that names this build of the program, such as a tag. ``quorate app status``, the console and
    the metrics show it for each worker.

    Raises ConfigError for an invalid name or version.
    """

    def __init__(self, name: str, *, encrypt: bool | None = None, version: str = "") -> None:
        check_switch("encrypt", encrypt, ConfigError)
        if not isinstance(name, str) or not re.fullmatch(r"[A-Za-z0-9_.-]{1,64}", name):
            raise ConfigError(f"invalid app name {name!r}: use 1 to 64 letters, digits, '-', '_' and '.'")
        if not isinstance(version, str) or len(version) > 100 or not is_printable(version):
            raise ConfigError(f"invalid version={version!r}: expected printable text of at most 100 characters")
        self.name = name
        self.version = version
        self.encrypt = encrypt
        self.definitions: dict[str, Definition] = {}
        self.subscriptions: list[Subscription] = []
        self.jobs: dict[str, Job] = {}
        self.limits: dict[str, Limit] = {}
        self.queues = {DEFAULT_QUEUE: TaskQueue(name, DEFAULT_QUEUE, lambda: self.running)}
        self.databases: dict[str, Database] = {}
        self._schedules: Schedules | None = None
        self.lifespans: list[Lifespan] = []
        self.extensions = Extensions()
        self._statistics = CallStatistics()
        self._is_django = False
        register_environment_url()
        self._running: list[Running] = []
        runtime = RuntimeFinder(self._running, lambda: self.running.runtime)
        self._enqueuer = Enqueuer(name, self._running)
        self._detached_caller = DetachedCaller()
        self._declarer = Declarer(
            name, self.extensions, runtime, RuntimeFinder(self._running, self._runtime_for_references)
        )

    def _runtime_for_references(self) -> object:
        """Return the runtime for ``at()``.

        If the app is not running but has a database, return a stand-in, because ``Database.send`` needs references
        even then.
        """
        try:
            return self.running.runtime
        except ConfigError:
            if not self.databases:
                raise
            return self._detached_caller

    # Declaring

    def _define(self, definition: Definition) -> None:
        if definition.name in self.definitions:
            raise ConfigError(f"the app {self.name} has a component {definition.name} already: rename one of them")
        self.definitions[definition.name] = definition
        definition.cls.__quorate__ = definition

    @overload
    def sharded[C: type[Component[Any]]](self, cls: C, /) -> C: ...
    @overload
    def sharded[C: type[Component[Any]]](
        self,
        *,
        name: str | None = None,
        slots: int = 256,
        passivate: Duration = 600.0,
        state: StateMode = "store",
        max_active: int = 100_000,
        where: Sequence[str] = (),
        pipeline: bool = False,
        expire: Duration | None = None,
    ) -> Callable[[C], C]: ...
    def sharded(
        self,
        cls: Any = None,
        *,
        name: str | None = None,
        slots: int = 256,
        passivate: Duration = 600.0,
        state: StateMode = "store",
        max_active: int = 100_000,
        where: Sequence[str] = (),
        pipeline: bool = False,
        expire: Duration | None = None,
    ) -> Any:
        """Declare a component with one activation for each key. Its keys are spread over ``slots``, and workers own
        slots.

        * ``cls``: the class, which derives from ``Component[KeyType]``.
        * ``name``: the name under which state is stored and calls are sent; by default that of the class.
        * ``slots``: a few times the highest number of workers that you expect. Only ``quorate app migrate`` changes it.
        * ``passivate``: seconds after which an idle key is deactivated.
        * ``state``: "store" keeps ``self.state`` in the app's store, and "memory" in the worker; "own" has none.
        * ``max_active``: how many keys one worker keeps active. Beyond it, the least recently used keys are
          deactivated.
        * ``where``: labels that a worker needs to own slots.
        * ``pipeline``: the next idempotent call of a key starts while the previous commit is in flight, and commits are
          merged. Replies and nested calls wait until the state that they read is durable; side effects outside Quorate
          do not wait.
        * ``expire``: a key that has not been written for this long is erased, at most a day later.

        Raises InvalidArgument for an invalid duration, and ConfigError for another mistake or a name that is taken.
        """
        check_switch("pipeline", pipeline, ConfigError)
        if not isinstance(slots, int) or not 1 <= slots <= SLOTS_MAX:
            raise ConfigError(f"invalid slots={slots!r}: expected an integer from 1 to {SLOTS_MAX}")
        refuse_boolean("slots", slots)
        refuse_boolean("max_active", max_active)
        refuse_boolean("expire", expire)

        def decorate[C: type[Component[Any]]](cls: C) -> C:
            self._define(
                Definition(
                    self._declarer, cls, Declaration("sharded", slots), name=name, passivate=passivate, state=state,
                    max_active=max_active, where=check_labels(where), pipeline=pipeline, expire=expire,
                )
            )  # fmt: skip
            return cls

        return decorate if cls is None else decorate(cls)

    @overload
    def singleton[C: type[Component[Any]]](self, cls: C, /) -> C: ...
    @overload
    def singleton[C: type[Component[Any]]](self, *, name: str | None = None) -> Callable[[C], C]: ...
    def singleton(self, cls: Any = None, *, name: str | None = None) -> Any:
        """Declare a component with one activation in the whole app. Callers reach it with ``Billing.at()``.

        * ``cls``: the class.
        * ``name``: the name under which state is stored and calls are sent; by default that of the class.

        Raises ConfigError for an invalid option, for a class that does not derive from ``Component[None]``, or if the
        name is taken.
        """
        if cls is None:
            return functools.partial(self.singleton, name=name)
        self._define(Definition(self._declarer, cls, Declaration("singleton"), name=name))
        return cls

    @overload
    def daemon[C: type[Component[Any]]](self, cls: C, /) -> C: ...
    @overload
    def daemon[C: type[Component[Any]]](
        self, *, per: Literal["node", "worker"] = "node", name: str | None = None
    ) -> Callable[[C], C]: ...
    def daemon(self, cls: Any = None, *, per: Literal["node", "worker"] = "node", name: str | None = None) -> Any:
        """Declare a component with one activation on each node, or in each worker.

        * ``cls``: the class.
        * ``per``: "node" or "worker". Callers select an activation with ``Metrics.at(node=NAME)`` or ``worker=NAME``.
        * ``name``: the name under which state is stored and calls are sent; by default that of the class.

        Raises ConfigError for an invalid option, for a class that does not derive from ``Component[None]``, or if the
        name is taken.
        """
        if per not in ("node", "worker"):
            raise ConfigError(f"invalid per={per!r}: expected 'node' or 'worker'")

        def decorate[C: type[Component[Any]]](cls: C) -> C:
            self._define(Definition(self._declarer, cls, Declaration(f"daemon per {per}"), name=name))
            return cls

        return decorate if cls is None else decorate(cls)

    @overload
    def workflow[W: type[Workflow[Any, Any]]](self, cls: W, /) -> W: ...
    @overload
    def workflow[W: type[Workflow[Any, Any]]](
        self, *, name: str | None = None, retention: Duration = ..., slots: int = 64, where: Sequence[str] = (),
        limit: Limit | None = None, failed_retention: Duration | None = None, min_retention: Duration | None = None,
    ) -> Callable[[W], W]: ...  # fmt: skip
    def workflow(
        self,
        cls: Any = None,
        *,
        name: str | None = None,
        retention: Duration = RUN_RETENTION,
        failed_retention: Duration | None = None,
        min_retention: Duration | None = None,
        slots: int = 64,
        where: Sequence[str] = (),
        limit: Limit | None = None,
    ) -> Any:
        """Declare a :class:`~quorate.app.Workflow`.

        * ``cls``: the class.
        * ``retention``: how long after its end a run is erased.
        * ``failed_retention``: the same for a failed run; by default ``retention``.
        * ``min_retention``: while the nodes are nearly full, completed and canceled runs that have ended this long ago
          are erased early, oldest first. By default, no run of a workflow is.
        * ``limit``: a run is queued until it has a permit of this limit, and holds the permit until it ends.
        * ``name``, ``slots``, ``where``: as in :meth:`sharded`.

        Raises InvalidArgument for an invalid duration, and ConfigError for another mistake or a name that is taken.
        """

        def decorate[W: type[Workflow[Any, Any]]](cls: W) -> W:
            retentions = parse_retentions(retention, failed_retention, min_retention)
            service = TaskRuns if "__quorate_queued__" in getattr(cls, "__dict__", ()) else None
            labels = check_labels(where)
            self._define(define_workflow(self._declarer, cls, name, retentions, slots, labels, limit, service))
            return cls

        return decorate if cls is None else decorate(cls)

    @overload
    def task[**P, T](self, function: Callable[P, Coroutine[Any, Any, T]], /) -> AsyncTask[P, T]: ...  # type: ignore[overload-overlap]
    @overload
    def task[**P, T](self, function: Callable[P, T], /) -> PlainTask[P, T]: ...
    @overload
    def task(self, **options: Unpack[TaskOptions]) -> TaskDecorator: ...
    @overload
    def task(
        self, *, transaction: Transactions, isolation: Isolation | None = None, **options: Unpack[TaskOptions]
    ) -> TransactionalTaskDecorator: ...
    def task(
        self,
        function: Any = None,
        *,
        name: str | None = None,
        queue: TaskQueue | None = None,
        retention: Duration | None = None,
        grace: Duration | None = None,
        **options: Any,
    ) -> Any:
        """Declare a :class:`~quorate.app.Task`, a function that workers run later: ``@app.task(timeout=60)``.

        * ``function``: the function. It runs at least once; a plain ``def`` runs in a thread.
        * ``name``: the name under which its runs are stored; by default that of the function.
        * ``queue``: the result of :meth:`queue`, which may set defaults for the other options; by default ``default``.
        * ``retention``, ``failed_retention``, ``min_retention``, ``where``: as in :meth:`workflow`. But without
          ``min_retention``, a task with a random id may be erased early from 10 seconds after its end.
        * ``process``: run each attempt in a child process, which a timeout or a cancel ends. The function then cannot
          call components.
        * ``grace``: how long that child may clean up after :class:`Interrupted`, until it is killed; by default 3 s.
        * ``options``: those of :func:`~quorate.app.step`. A ``limit`` is held for each attempt.

        Raises InvalidArgument for an invalid duration, and ConfigError for another mistake or a name that is taken.
        """
        # These two have no default in the signature, because `where=()` and `process=False` override those of a queue.
        where, process = options.pop("where", None), options.pop("process", None)
        check_switch("process", process, ConfigError)
        if unknown := options.keys() - _STEP_OPTIONS - _WORKFLOW_OPTIONS:
            known = sorted([*TaskOptions.__annotations__, "transaction", "isolation"])
            raise ConfigError(f"@app.task has no option {min(unknown)}=: use one of {', '.join(known)}")
        queue = self.queues[DEFAULT_QUEUE] if queue is None else queue
        if not isinstance(queue, TaskQueue) or self.queues.get(queue.name) is not queue:
            raise ConfigError(f"invalid queue={queue!r}: pass the result of app.queue(NAME) of the app {self.name}")
        given = {"retention": retention, "where": where, "process": process, "grace": grace}
        options |= {key: value for key, value in given.items() if value is not None}
        options = {**queue._defaults, **options}
        in_process, grace_seconds = bool(options.pop("process", False)), options.pop("grace", GRACE_SECONDS)
        if grace is not None and not in_process:
            raise ConfigError("grace= applies only to a child process: add process=True, or remove it")
        declare_workflow = self.workflow(**{key: options.pop(key) for key in _WORKFLOW_OPTIONS if key in options})
        step_decorator, grace_seconds = step(**options), to_seconds(grace_seconds, "grace")

        def decorate(function: Callable[..., Any]) -> Task[Any, Any]:
            has_connection = options.get("transaction") is not None
            task: Task[Any, Any] = Task(
                function, name, self.extensions.codec, step_decorator, has_connection, in_process, grace_seconds, queue
            )
            if (taken := task.workflow.__name__) in self.definitions:
                raise ConfigError(
                    f"the app {self.name} has a component {taken} already: pass another name= for the task "
                    f"{function.__module__}.{function.__qualname__}"
                )
            task._enqueuer = self._enqueuer
            queue._task_names[task] = declare_workflow(task.workflow).__name__
            return task

        return decorate if function is None else decorate(function)

    def queue(
        self, name: str, *, concurrency: int = 16, behind: Duration = 300.0, **defaults: Unpack[TaskDefaults]
    ) -> TaskQueue:
        """Declare a queue of tasks: ``pdf = app.queue("pdf", concurrency=2)``, and then ``@app.task(queue=pdf)``.

        * ``name``: its name. The queue ``default`` has the tasks that name no queue.
        * ``concurrency``: how many of its tasks each worker executes at a time.
        * ``behind``: the app needs attention if one of its tasks has waited longer than this.
        * ``defaults``: options of :meth:`task` for its tasks, except ``name``, ``transaction`` and ``isolation``.

        Raises ConfigError for an invalid option or a name that is taken.
        """
        if unknown := defaults.keys() - TaskDefaults.__annotations__.keys():
            known = ", ".join(["concurrency", "behind", *sorted(TaskDefaults.__annotations__)])
            raise ConfigError(f"app.queue() has no option {min(unknown)}=: use one of {known}")
        for option in ("process", "keep_late"):
            check_switch(option, defaults.get(option), ConfigError)
        queue = TaskQueue(self.name, name, lambda: self.running)
        queue = self.queues.get(queue.name, queue)
        queue._declare(concurrency, behind, defaults)
        self.queues[queue.name] = queue
        return queue

    def runs(
        self, workflow: type[Workflow[Any, Any]] | Task[Any, Any], *, status: Status | None = None,
        group: str | None = None, reverse: bool = False, limit: int | None = None, cursor: str | None = None,
        stage: Stage | None = None,
    ) -> RunListing:  # fmt: skip
        """Yield the runs of a ``workflow`` or a task, by status and start time.

        * ``status``, ``group``: only the runs with this status, or of this group.
        * ``stage``: only the tasks that are "delayed", "waiting", "executing" or "retrying".
        * ``reverse``: begin with the last run. With a ``status``, that is the newest one.
        * ``limit``: the maximum number of runs.
        * ``cursor``: the ``cursor`` of an earlier listing with the same conditions, which this one continues.

        Raises InvalidArgument.
        """
        check_switch("reverse", reverse)
        return find_runs(
            workflow_of(workflow), status=status, group=group, reverse=reverse, limit=limit, cursor=cursor, stage=stage
        )

    def limit(
        self, name: str, *, concurrency: int | None = None, per_group: int | None = None, rate: Rate | None = None
    ) -> Limit:
        """Declare a limit for all workers together. Steps and workflows take it as ``limit=``.

        * ``name``: the name under which its queue is stored.
        * ``concurrency``: how many holders it has at a time.
        * ``per_group``: how many of them belong to one group.
        * ``rate``: how many may start in any window of time; see :class:`~quorate.app.Rate`.

        While versions of the program disagree, the stricter value holds. Raises ConfigError without any bound.
        """
        limit = Limit(self._declarer, name, concurrency, per_group, rate)
        if name in self.limits:
            raise ConfigError(f"the app {self.name} has a limit {name} already: use that one, or another name")
        self._define(limit.definition)
        self.limits[name] = limit
        return limit

    def database(self, name: str) -> Database:
        """Declare your own database, so that its transactions can start work: ``shop = app.database("shop")``.

        Each worker provides a resource with this ``name``: a pool, an engine, or the alias of a Django database.

        Raises ConfigError if the name is invalid or taken.
        """
        database = Database(self._declarer, name, self.definitions, self._enqueuer)
        if name in self.databases:
            raise ConfigError(f"the app {self.name} has a database {name} already: use that one, or another name")
        self._define(database.definition)
        self.databases[name] = database
        return database

    @overload
    def error[E: type[Exception]](self, cls: E, /) -> E: ...
    @overload
    def error[E: type[Exception]](self, /, *, status: int | None = None) -> Callable[[E], E]: ...
    def error(self, cls: Any = None, /, *, status: int | None = None) -> Any:
        """Declare an exception that callers receive with its own class and attributes. Workers do not log it.

        * ``cls``: the class of the exception.
        * ``status``: its HTTP status, from 400 to 599. The default is that of a declared base class, or else 409.

        Raises ConfigError for another status, or if the app has an error of that name.
        """
        if cls is None:
            return functools.partial(self.error, status=status)
        self.extensions.exceptions.declare(cls, status)
        return cls

    def codec[T](self, type: type[T], *, encode: Callable[[T], Any], decode: Callable[[Any], T]) -> None:
        """Declare how a class becomes plain data and back: ``app.codec(Fraction, encode=str, decode=Fraction)``.

        * ``type``: the class.
        * ``encode``: returns plain data for an instance.
        * ``decode``: returns the instance for that data.

        Raises ConfigError if the class has an encoding already.
        """
        self.extensions.codec.register(type, encode, decode)

    def settings[T](self, type: type[T]) -> type[T]:
        """Return ``type`` with the codecs of this app, so that the fields of live settings may use them.

        Write ``client.mapping(type=app.settings(Limits))``.
        """
        return Annotated[type, self.extensions.codec]  # type: ignore[return-value]

    def lifespan[F: Callable[..., Any]](self, function: F, /) -> F:
        """Declare a generator that opens the resources of each worker, yields them, and closes them afterwards.

        ``function`` yields a dict by name or a list, as for ``provide=``. It starts before the worker joins, and ends
        after the last ``on_deactivate``. If it raises, :meth:`run` raises CallFailed.

        Raises ConfigError if the function does not yield.
        """
        self.lifespans.append(Lifespan(function))
        return function

    def middleware[M: Middleware](self, function: M, /) -> M:
        """Declare ``async def function(call, proceed)``, which runs around calls, messages, reminders and jobs.

        ``function`` receives a :class:`CallInfo`. It returns ``await proceed()``, or raises to refuse the call. The
        first middleware is the outermost.

        Raises ConfigError if the function does not take two arguments.
        """
        try:
            read_signature(function).bind(None, None)
        except TypeError:
            raise ConfigError(f"invalid middleware {function!r}: expected `async def name(call, proceed)`") from None
        self.extensions.middleware.append(function)
        return function

    def thread_middleware[H: ThreadMiddleware](self, function: H, /) -> H:
        """Declare ``def function(call, proceed)``, which runs in the thread of each plain method, step, job and task.

        ``function`` receives a :class:`CallInfo`, and returns ``proceed()``. It is the place to check and close the
        connections that a library keeps for each thread. The middleware declared first is the outermost.

        Raises ConfigError if the function is ``async def``, or does not take two arguments.
        """
        advice = f"invalid thread middleware {function!r}: expected a plain `def name(call, proceed)`"
        try:
            read_signature(function).bind(None, None)
        except TypeError:
            raise ConfigError(advice) from None
        if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
            raise ConfigError(f"{advice} that returns proceed()")
        self.extensions.add_thread_middleware(function)
        return function

    def on[**P](
        self, topic: str
    ) -> Callable[[Callable[P, Coroutine[Any, Any, None]]], Callable[P, Coroutine[Any, Any, None]]]:
        """Declare a function that every worker calls with each value that is broadcast on a topic.

        ``topic`` is a name such as ``"prices/eur"``, or a prefix such as ``"prices/*"``. The first parameter of the
        function receives the value, and further ones receive resources.

        Raises ConfigError for an invalid topic.
        """

        def decorate(function: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, Coroutine[Any, Any, None]]:
            method = Method(f"on {topic}", function.__name__, cast(function), self.extensions.codec, sent=1)
            self.subscriptions.append(Subscription(topic, method))
            return function

        return decorate

    def every[F: Callable[..., Any]](
        self,
        seconds: Duration,
        *,
        name: str = "",
        missed: Missed = "once",
        overlap: Overlap = "skip",
        retry: int = 3,
        jitter: Duration = 0.0,
    ) -> Callable[[F], F]:
        """Declare a job that runs at a fixed interval, once in the whole cluster: ``@app.every(60)``.

        ``seconds`` is the interval, as a number or a timedelta. ``name``, ``missed``, ``overlap``, ``retry`` and
        ``jitter`` are as in :meth:`cron`.

        Raises ConfigError for an invalid interval or option, or if the name is taken.
        """
        return self._job(name, IntervalRule(seconds), create_policy(missed, overlap, retry, jitter))

    def cron[F: Callable[..., Any]](
        self,
        expression: str,
        *,
        tz: str | tzinfo = "UTC",
        name: str = "",
        missed: Missed = "once",
        overlap: Overlap = "skip",
        retry: int = 3,
        jitter: Duration = 0.0,
    ) -> Callable[[F], F]:
        """Declare a job that runs by a cron expression. Each due time runs once in the whole cluster.

        The function may take its :class:`~quorate.app.Run` and resources as parameters.

        * ``expression``: the schedule, such as ``"30 2 * * *"`` for 02:30 each day.
        * ``tz``: the time zone of the expression, such as ``"Europe/Berlin"``, or a ``ZoneInfo``.
        * ``name``: the name of the job; by default that of the function.
        * ``missed``: due times at which no worker ran. "once" runs the last of them, "all" runs each, "skip" none.
        * ``overlap``: what happens to a run that is due while the previous one is active: "skip", "queue" or "allow".
        * ``retry``: how many times a run is retried under the same id after it raised or its worker stopped.
        * ``jitter``: start up to this many seconds late, so that jobs do not all start at the same time.

        Raises ConfigError for an invalid expression, time zone or option, or if the name is taken.
        """
        return self._job(name, CronRule(expression, tz), create_policy(missed, overlap, retry, jitter))

    def _job[F: Callable[..., Any]](self, name: str, schedule: Schedule, policy: JobPolicy) -> Callable[[F], F]:
        def decorate(function: F) -> F:
            job = create_job(name or function.__name__, function, schedule, policy)
            if job.name in self.jobs:
                raise ConfigError(f"the app {self.name} has a job {job.name} already: give one of them another name")
            if not self.jobs:
                self._define(define_jobs(self._declarer))
            self.jobs[job.name] = job
            return function

        return decorate

    def schedules(self) -> Schedules:
        """Enable schedules, and return the object that creates them at run time. They start tasks and workflows.

        Call this before the workers start, such as at the top level of the module. Later calls return the same object.
        Raises ConfigError if the app is running already, or has a component called ``schedules``.
        """
        if self._schedules is None:
            if self._running:
                raise ConfigError(f"the app {self.name} is running without schedules: call app.schedules() before")
            self._define(definition := define_schedules(self._declarer, self.definitions))
            self._schedules = Schedules(definition)
        return self._schedules

    async def trigger(self, job: str) -> str:
        """Run a job now, in addition to its schedule, and return the id of the run.

        ``job`` is its name. Raises InvalidArgument if the app declares no such job, and Unsupported if no running
        worker has it.
        """
        return await self._control(job).trigger(job)

    async def record(self, job: str) -> Record:
        """Return the record of a job: its active runs, its waiting runs, and the last hundred that ended.

        ``job`` is its name. Raises InvalidArgument if the app declares no such job, and Unsupported if no running
        worker has it.
        """
        return await self._control(job).record(job)

    async def pause(self, job: str) -> None:
        """Ignore the due times of a job on all workers until :meth:`resume`. Active runs finish.

        ``job`` is its name. Raises InvalidArgument if the app declares no such job, and Unsupported if no running
        worker has it.
        """
        await self._control(job).set_paused(job, True)

    async def resume(self, job: str) -> None:
        """Let a paused job continue with its next due time.

        ``job`` is its name. Raises InvalidArgument if the app declares no such job, and Unsupported if no running
        worker has it.
        """
        await self._control(job).set_paused(job, False)

    def _control(self, job: str) -> JobControl:
        if job not in self.jobs:
            raise InvalidArgument(f"unknown job {job!r}: the app {self.name} has {list_names(self.jobs, like=job)}")
        return JobControl(self.name, self.running.caller, self.running.watcher.table)

    # Observing

    def enable_tracing(self, tracer_provider: Any = None) -> None:
        """Record OpenTelemetry spans, and pass traces on with calls and messages. Callers and workers both need it.

        ``tracer_provider`` receives the spans; by default it is the global one. Raises ConfigError without
        opentelemetry-api.
        """
        try:
            from quorate.app.health.tracing import Tracing
        except ImportError as error:
            raise ConfigError("tracing needs OpenTelemetry: pip install opentelemetry-api") from error
        self.extensions.add_observer(Tracing(tracer_provider))

    def enable_metrics(self, registry: Any = None) -> None:
        """Add the metrics of this process's workers to a Prometheus ``registry``, by default the global one.

        In the multiprocess mode of prometheus-client, pass the registry that has the ``MultiProcessCollector``. It then
        shows the workers of all processes. Raises ConfigError without prometheus-client.
        """
        add_to_registry(registry, Source(self.name, self.version, self.statistics(), self._monitor))

    def _monitor(self) -> list[HealthMonitor]:
        return [one.monitor for one in self._running if one.monitor is not None and one.process == os.getpid()]

    def statistics(self) -> CallStatistics:
        """Return the statistics that the metrics export. Counting starts at the first call of this method."""
        self.extensions.add_observer(self._statistics)
        return self._statistics

    # Running

    def run(
        self,
        target: Target = None,
        *,
        name: str = "",
        node: str = "",
        zone: str | None = None,
        weight: float = 1.0,
        labels: Sequence[str] = (),
        dedicated: bool = False,
        listen: str | None = None,
        advertise: str | None = None,
        provide: Provided = (),
        ttl: Duration | None = None,
        stop_seconds: Duration = 30.0,
        frozen_seconds: Duration = FROZEN_SECONDS,
        store: str | StateStore | None = None,
        threads: int | None = None,
        processes: int | None = None,
        child_tasks: int | None = None,
        queues: Sequence[str] | None = None,
    ) -> Running:
        """Make this process a worker: ``async with app.run("quorate://h1:7400")``.

        * ``target``: the cluster, as a URL, a :class:`quorate.Node` or an asyncio client. By default the URL in
          QUORATE_URL.
        * ``name``: stable name of the worker; by default the node's name with a number.
        * ``node``: name of this machine, by default its host name. ``zone``, ``weight`` and ``labels`` guide placement.
        * ``dedicated``: host only the components whose ``where=`` names one of the ``labels``. Limits, jobs and
          schedules run here only while no other worker can take them.
        * ``listen``, ``advertise``: the address at which the worker listens, and the address that other workers use if
          it is a different one. By default the worker listens at the address from which this machine reaches the
          cluster. On PostgreSQL alone, ``listen="none"`` opens no port, and connections pass through the database.
        * ``provide``: resources for components, jobs and subscriptions: a dict by name, or a list by type.
        * ``ttl``: seconds without contact after which the cluster gives the worker's slots to others. The default is 5,
          or the shortest lease that the service behind the URL accepts.
        * ``stop_seconds``: how long the worker may take to stop, which includes the hand-over of all slots, and
          the wait for running steps of workflows. Steps that take longer are repeated elsewhere.
        * ``frozen_seconds``: how long the others wait for this worker's tasks and steps if it has lost its session but
          still shows signs of life. With 0, a lost session or a failed commit ends them, and they are repeated.
        * ``store``: where state lives, such as ``"postgresql://db/shop"``. By default QUORATE_APP_STORE or the cluster.
        * ``threads``: how many plain functions run at a time in the whole worker. By default 32 of each component.
        * ``processes``: how many child processes run the tasks with ``process=True``. By default one for each core.
        * ``child_tasks``: after how many attempts such a child is replaced. By default it stays.
        * ``queues``: the names of the queues whose tasks this worker executes. By default all.

        Raises ConfigError or InvalidArgument for an invalid option. Entering the block raises CallFailed if a lifespan
        fails.
        """
        check_switch("dedicated", dedicated, ConfigError)
        Member(name or "worker", weight, zone)  # raises if the other workers could not plan with these values
        node, labels = node or socket.gethostname(), check_labels(labels)
        if dedicated and not labels:
            raise ConfigError("a dedicated worker without a label would host nothing: add --label, or labels=[...]")
        for option, count in (("threads", threads), ("processes", processes), ("child_tasks", child_tasks)):
            if count is not None and (type(count) is not int or count < 1):
                raise ConfigError(f"invalid {option}={count!r}: expected a whole number of at least 1, or None")
        worker = Worker(
            name, "", node, zone, weight, labels, version=self.version, dedicated=bool(dedicated),
            queues=None if queues is None else select_queues(self.queues, queues), is_django=self._is_django,
        )  # fmt: skip
        refuse_boolean("ttl", ttl)
        refuse_boolean("stop_seconds", stop_seconds)
        ttl = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
        stop_seconds = stop_seconds.total_seconds() if isinstance(stop_seconds, timedelta) else stop_seconds
        options = WorkerOptions(
            worker, listen, advertise, provide, ttl, stop_seconds, store, threads, processes, child_tasks,
            to_seconds(frozen_seconds, "frozen_seconds", may_be_infinite=True),
        )  # fmt: skip
        refuse_real_url(inherited_url(target))
        return Running(self, target, options)

    def connect(self, target: Target = None) -> Running:
        """Call components from a process that hosts none: ``async with app.connect("quorate://h1:7400")``.

        ``target`` is the cluster, as a URL, a :class:`quorate.Node` or an asyncio client. By default the URL in
        QUORATE_URL. Entering the block raises ConfigError if it is invalid.
        """
        refuse_real_url(inherited_url(target))
        return Running(self, target, None)

    def connect_sync(self, target: str | None = None) -> SyncRunning:
        """Do the same as :meth:`connect` for programs without an event loop, with a loop in a thread of its own.

        ``with app.connect_sync(url) as running: running.call(Cart.at("anna").add(item))``

        ``target`` is the URL of the cluster; by default the one in QUORATE_URL. Entering the block raises ConfigError
        if it is invalid.
        """
        # Unlike connect(), do not call refuse_real_url() yet, because a module may call this method at import time. A
        # Django test gets the error only when it uses the connection.
        return SyncRunning(functools.partial(Running, self, target, None))

    async def broadcast(self, topic: str, value: object) -> int:
        """Send ``value`` to every worker that subscribes to ``topic`` with :meth:`on`, and return how many received it.

        Raises Overloaded if a subscriber's queue is full, and ConfigError if the app is not running in this process.
        """
        return await self.running.broadcast(topic, value)

    def keys[T](self, component: type[Component[T]], *, prefix: str | bytes = "") -> Listing[T]:
        """Return the keys that have a value or map items, in byte order: ``async for key in app.keys(Order)``.

        * ``component``: the class whose keys are listed. No key is activated.
        * ``prefix``: only keys that start with it. This needs keys of type str or bytes.

        Raises ConfigError if the class is not a component of an app, and InvalidArgument if the prefix does not fit.
        """
        return list_keys(component, prefix)

    async def replace_certificate(self) -> None:
        """Replace the certificate that encrypts the connections of this app. This takes ten seconds, and no call fails.

        Raises ConfigError if the app has none.
        """
        await replace_certificate(self.running.client, self.running.watcher.table, self.name)

    @property
    def running(self) -> Running:
        """The running instance of the app in this process. Raises ConfigError if there is none."""
        if not self._running:
            raise ConfigError(
                f"the app {self.name} is not running in this process: call components inside `async with app.run(...)` "
                "or `async with app.connect(...)`"
            )
        running = self._running[-1] if len(self._running) == 1 else self._nearest()
        if running.process != os.getpid():
            if running.reconnect is not None:
                return running.reconnect()
            raise ConfigError(f"the app {self.name} runs in the parent of this process: connect again after the fork")
        return running

    def _nearest(self) -> Running:
        """Return the newest running app in this thread's event loop, or else the newest of all."""
        loop = asyncio._get_running_loop()
        for running in reversed(self._running):
            if running.runtime.loop is loop:
                return running
        return self._running[-1]

    def __repr__(self) -> str:
        return f"<App {self.name}: {list_names(self.definitions) if self.definitions else 'no components'}>"
