"""The caller's side of ``enqueue``: where it may be called, its rows, and the connection that it uses.

A write is a flow, so it runs in the calling thread or event loop. It needs neither a table of workers nor a thread.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import os
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Protocol, final

from quorate import aio
from quorate.api.client import Client
from quorate.api.connect import connect
from quorate.api.core import Core
from quorate.app.calling.outage_wait import begin_blocking_wait, begin_outage_wait
from quorate.app.common.django_tests import environment_url, inherited_url, is_refused, refuse_real_url
from quorate.app.common.durations import FOREVER_SECONDS, DefaultTimeout, Duration, to_seconds
from quorate.app.core._core import StepContext
from quorate.app.model.clock import outside_clock
from quorate.app.model.context import Runtime, current, read_only_refusal
from quorate.app.model.definition import Definition
from quorate.app.model.functions import resolve, wait
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.intake.shared_writes import store_rows_batched
from quorate.app.tasks.intake.writing import Rows, store_rows
from quorate.app.tasks.new_rows import check_same_input, input_in, new_row
from quorate.app.tasks.row import TaskRow
from quorate.app.workflows.handle import WorkflowHandle
from quorate.app.workflows.journal.records import StartOptions
from quorate.app.workflows.replay.program import Program
from quorate.app.workflows.replay.replay import RunContext
from quorate.client.embedded import EmbeddedBackend
from quorate.client.urls import VARIABLE
from quorate.errors import (
    ConfigError,
    Indeterminate,
    InvalidArgument,
    LimitExceeded,
    NotHappened,
    QuorateError,
    after_effect,
)
from quorate.recipes.context import TaskRunner, ThreadRunner

__all__ = [
    "Destination", "Enqueuer", "Enqueuing", "Recorder", "enqueue_through", "store_with_client", "transaction_hooks",
    "url_finders",
]  # fmt: skip

BATCH_ROWS: Final = 1000
BATCH_BYTES: Final = 1 << 20
"""``enqueue_many`` keeps this many rows, or about this many bytes, in memory."""

_thread_runner: Final = ThreadRunner()
_clients: Final[dict[str, Client]] = {}
"""The client for each URL. All apps share it, and it connects again after a fork."""
_workers: Final[dict[tuple[str, int], Destination]] = {}
"""In a child of ``process=True``, the way through its worker, by app and process id. A fork cannot share it."""
_loop_runners: Final[dict[asyncio.AbstractEventLoop, TaskRunner]] = {}
url_finders: Final[set[Callable[[str], str | None]]] = set()
"""Functions of frameworks that take the name of an app, and return its URL if their settings have it."""
transaction_hooks: Final[set[Callable[[Enqueuer, Rows], bool]]] = set()
"""Functions of frameworks that store rows in the calling thread's transaction, and return False if it has none."""


class Destination(Protocol):
    """Stores the rows of one app. Both methods return and raise what :func:`store_rows` does."""

    def store(self, rows: Rows, timeout: float | None) -> Rows: ...
    async def astore(self, rows: Rows, timeout: float | None) -> Rows: ...


class Recorder(abc.ABC):
    """Records the tasks inside ``quorate.testing.capture()``, whether they are enqueued or started in another way."""

    @abc.abstractmethod
    async def start(self, run: WorkflowHandle[Any, Any], input: Any, options: StartOptions) -> WorkflowHandle[Any, Any]:
        """Record a start in place of :meth:`TaskHandle.start`."""

    @abc.abstractmethod
    def record(self, task: str, id: str, method: str, arguments: bytes) -> WorkflowHandle[Any, Any]:
        """Record the message that would start a task, and return a handle that refuses all requests."""

    @abc.abstractmethod
    def find_input(self, task: str, id: str) -> Any:
        """Return the input of a recorded task, or None."""


class _Engine(Protocol):
    @property
    def editor(self) -> RowEditor: ...


class RunningApp(Protocol):
    """The attributes of :class:`Running` that an :class:`Enqueuer` uses."""

    client: aio.Client
    runtime: Runtime

    @property
    def process(self) -> int: ...
    @property
    def inherited_url(self) -> str: ...
    @property
    def tasks(self) -> _Engine | None: ...


def enqueue_through(worker: Destination, app: str) -> None:
    """Let this child process send the tasks of an app to its worker."""
    _workers[app, os.getpid()] = worker


async def store_with_client(client: aio.Client, rows: Rows, timeout: float | None) -> Rows:
    """Store rows with a client in an app's namespace that belongs to the running event loop."""
    return await client._runner.run(store_rows(client._core, rows, timeout))


@final
class Enqueuer:
    """The :class:`Destination` of one app. ``connections`` are the app's running instances, of any process."""

    def __init__(self, app: str, connections: Sequence[RunningApp]) -> None:
        self.app: Final = app
        self.substitute: Destination | None = None
        """The destination that receives the rows instead of the cluster, inside ``capture()`` or ``run_inline()``."""
        self.outboxes: Final[dict[str, Callable[[Any, Rows], None]]] = {}
        """For each declared database of Django, by alias: inserts rows on one of its connections."""
        self._connections = connections
        self._namespace = f".quorate/app/{app}/"

    @property
    def recorder(self) -> Recorder | None:
        """The recorder of the active ``capture()``, or None."""
        return self.substitute if self.substitute is not None and isinstance(self.substitute, Recorder) else None

    def store(self, rows: Rows, timeout: float | None) -> Rows:
        """See :class:`Destination`."""
        if (other := self.substitute or _workers.get((self.app, os.getpid()))) is not None:
            return other.store(rows, timeout)
        running = self._find_running()
        return _thread_runner.run(
            store_rows(self._connect() if running is None else running.client._core, rows, timeout)
        )

    async def astore(self, rows: Rows, timeout: float | None) -> Rows:
        """See :class:`Destination`."""
        if (other := self.substitute or _workers.get((self.app, os.getpid()))) is not None:
            return await other.astore(rows, timeout)
        loop, running = asyncio.get_running_loop(), self._find_running()
        if running is not None and running.client._runner._loop is loop:
            # The editor has no timeout for a single request.
            editor = running.tasks.editor if running.tasks is not None and timeout is None else None
            return await store_rows_batched(running.client, editor, rows, timeout)
        core = self._connect() if running is None else running.client._core
        return await _runner_of(loop).run(store_rows(core, rows, timeout))

    def _find_running(self) -> RunningApp | None:
        """Return the newest running instance in this thread's event loop, or else the newest of all.

        Its client survives a fork, unless its node runs in the parent.
        """
        loop, newest = asyncio._get_running_loop(), None
        for connection in self._connections[::-1]:
            if is_refused(connection.inherited_url):
                continue
            if connection.process == os.getpid() or not isinstance(connection.client._core.backend, EmbeddedBackend):
                if connection.runtime.loop is loop:
                    return connection
                newest = newest or connection
        return newest

    def _connect(self) -> Core:
        configured = next(filter(None, (find(self.app) for find in url_finders)), "")
        if not configured or is_refused(inherited_url(configured)):  # a test may have set QUORATE_URL
            configured = environment_url() or configured
            refuse_real_url(configured)
        if not (url := configured.strip()):
            raise ConfigError(
                f"cannot enqueue a task of the app {self.app} without a URL: set {VARIABLE} to that of the cluster or "
                "the database, or connect with app.connect_sync(url). In a test, use "
                "quorate.testing.run_app_sync(app), capture(app) or run_inline(app)"
            )
        if url not in _clients and _clients.setdefault(url, client := connect(url)) is not client:
            client.close()  # another thread was faster
        return _clients[url]._core.inside(self._namespace)


def _runner_of(loop: asyncio.AbstractEventLoop) -> TaskRunner:
    """Return the runner for a loop that has no client of the app. A new loop frees the runners of closed loops."""
    if loop not in _loop_runners:
        for closed in [other for other in list(_loop_runners) if other.is_closed()]:
            if (runner := _loop_runners.pop(closed, None)) is not None:
                runner.close()
        _loop_runners[loop] = TaskRunner()
    return _loop_runners[loop]


@final
class Enqueuing:
    """One call of ``enqueue`` or of its relatives. The constructor raises if the current code must not enqueue.

    ``prepare`` takes the arguments of the task's function, and returns the id and the input of a run. ``has_random_id``
    says that those ids are neither chosen by the program nor derived.
    """

    def __init__(
        self, enqueuer: Enqueuer, definition: Definition, options: StartOptions, timeout: Duration,
        prepare: Callable[..., tuple[str, Any]], has_random_id: bool = False,
    ) -> None:  # fmt: skip
        self._context = context = current.get()
        self._task = definition.name
        if context is not None:
            _check_context(context, self._task)
        self._enqueuer, self._options, self._prepare = enqueuer, options, prepare
        self._timeout: float | None = None
        """None stands for the timeout of the client, which its URL may set."""
        if not isinstance(timeout, DefaultTimeout):
            self._timeout = min(to_seconds(timeout, "timeout", may_be_infinite=True), FOREVER_SECONDS - 1)
        self._clock = outside_clock() if context is None else context.runtime.clock
        self._program: Program = definition.cls.__quorate_program__  # type: ignore[attr-defined]
        self._method, self._has_random_id = definition.methods["start"], has_random_id
        self._headers = definition.extensions.outgoing_headers()
        self._rows: list[TaskRow] = []
        self._rivals: Rows = ()
        self._size = self._stored = 0

    def _add(self, arguments: Sequence[Any], named: dict[str, Any]) -> tuple[str, Any]:
        """Add the row for one run, and return the id and the input of that run."""
        try:
            id, input = self._prepare(*arguments, **named)
            data = input_in(self._method.encode_message((input,), {}))
        except (InvalidArgument, LimitExceeded) as error:  # the checks are those of start(), and name that method
            error.args = (str(error).replace(f"{self._task}.start()", f"{self._task}.enqueue()", 1),)
            raise
        row = new_row(
            self._program, id, data, self._options, self._clock.now(), headers=self._headers,
            signature=self._method.signature, has_random_id=self._has_random_id,
        )  # fmt: skip
        self._rows.append(row)
        self._size += len(data)
        return id, input

    def _store(self) -> None:
        if self._context is not None and (barrier := self._context.barrier) is not None:
            if asyncio._get_running_loop() is not None:
                raise ConfigError(f"{self._task}.enqueue() cannot wait for this key's commits here: await aenqueue()")
            wait(resolve(barrier()))
        if transaction_hooks and any(store(self._enqueuer, self._rows) for store in transaction_hooks):
            return
        if (outage_wait := begin_blocking_wait(self._timeout)) is None:
            self._write(self._timeout)
        else:
            outage_wait.write_sync(self._write)

    def _write(self, timeout: float | None) -> None:
        try:
            self._rivals = self._enqueuer.store(self._rows, timeout)
        except QuorateError as error:
            self._drop_stored_rows(error)
            raise

    async def _astore(self) -> None:
        # With pipeline=True, the arguments may follow from state that is not durable yet.
        if self._context is not None and self._context.barrier is not None:
            await self._context.barrier()
        outage_wait = begin_outage_wait(self._timeout)
        await (self._awrite(self._timeout) if outage_wait is None else outage_wait.write(self._awrite))

    async def _awrite(self, timeout: float | None) -> None:
        try:
            self._rivals = await self._enqueuer.astore(self._rows, timeout)
        except QuorateError as error:
            self._drop_stored_rows(error)
            raise

    def _drop_stored_rows(self, error: QuorateError) -> None:
        """Keep only the rows that may be missing. They keep their ids, so writing them again adds no run."""
        count = error.stored or 0
        self._stored, self._rows = self._stored + count, self._rows[count:]

    # One task

    def store_one(self, arguments: Sequence[Any], named: dict[str, Any]) -> str:
        """Store one task, and return its id."""
        id, input = self._add(arguments, named)
        try:
            self._store()
        except Indeterminate as error:
            self._name_run(error, id)
            raise
        self._check_rivals(id, input)
        return id

    async def astore_one(self, arguments: Sequence[Any], named: dict[str, Any]) -> str:
        """Do the same as :meth:`store_one` in an event loop."""
        id, input = self._add(arguments, named)
        try:
            await self._astore()
        except Indeterminate as error:
            self._name_run(error, id)
            raise
        self._check_rivals(id, input)
        return id

    def _check_rivals(self, id: str, input: Any) -> None:
        """Raise InvalidArgument if the id belongs to a run with other arguments."""
        for row in self._rivals:
            if row.id == id:  # a shared write returns the rivals of all its rows
                check_same_input(self._program, input, row)

    def _name_run(self, error: Indeterminate, id: str) -> None:
        error.id = id
        error.args = (f"{self._task} {id!r} may or may not be stored: {error}; enqueue it again with at(error.id)",)

    # Many tasks

    def store_many(self, items: Iterable[Sequence[Any]]) -> int:
        """Store a task for each tuple of arguments, and return their number."""
        with self._counting_stored():
            for item in self._iterate(items):
                if self._add_item(item):
                    self._store()
                    self._begin_batch()
            if self._rows:
                self._store()
        return self._stored + len(self._rows)

    async def astore_many(self, items: Iterable[Sequence[Any]] | AsyncIterable[Sequence[Any]]) -> int:
        """Do the same as :meth:`store_many` in an event loop."""
        with self._counting_stored():
            async for item in items if isinstance(items, AsyncIterable) else _as_async(self._iterate(items)):
                if self._add_item(item):
                    await self._astore()
                    self._begin_batch()
            if self._rows:
                await self._astore()
        return self._stored + len(self._rows)

    def _iterate(self, items: Iterable[Sequence[Any]]) -> Iterator[Sequence[Any]]:
        if not (isinstance(items, Iterable) or hasattr(items, "__getitem__")):
            raise InvalidArgument(
                f"{self._task}.enqueue_many(): cannot iterate over {type(items).__name__}: pass tuples of arguments, "
                "or await aenqueue_many() for an async iterable"
            )
        return iter(items)

    def _add_item(self, item: Sequence[Any]) -> bool:
        """Add the row for a tuple of arguments, and return whether the batch is full."""
        if not isinstance(item, (tuple, list)) and not _is_row(item):
            raise InvalidArgument(
                f"{self._task}.enqueue_many(): an item is of type {type(item).__name__}: expected a tuple of "
                "arguments, as in `((order,) for order in orders)`"
            )
        try:
            self._add(item, {})
        except (InvalidArgument, LimitExceeded) as error:
            error.args = (f"item {self._stored + len(self._rows) + 1:,}: {error}",)
            raise
        return len(self._rows) == BATCH_ROWS or self._size >= BATCH_BYTES

    def _begin_batch(self) -> None:
        self._stored, self._rows, self._size = self._stored + len(self._rows), [], 0

    @contextlib.contextmanager
    def _counting_stored(self) -> Iterator[None]:
        """Let an error say how many tasks are stored. That includes the errors of the caller's iterable."""
        try:
            yield
        except BaseException as error:
            count = self._stored
            may_have_more = isinstance(error, Indeterminate) or not isinstance(error, Exception)
            note = f"the first {count:,} tasks are stored, and {'some more may be' if may_have_more else 'no others'}"
            if count and isinstance(error, NotHappened):
                partial = after_effect(error, f"enqueue_many: {note}")
                partial.stored = count
                raise partial from error
            with contextlib.suppress(AttributeError):  # the class of the caller's error may forbid new attributes
                error.stored = count  # type: ignore[attr-defined]
                if isinstance(error, QuorateError):
                    error.args = (f"{error} (enqueue_many: {note})",)
                else:
                    error.__notes__ = [*getattr(error, "__notes__", ()), f"enqueue_many: {note}"]
            raise


def _is_row(item: object) -> bool:
    """Return whether an item can serve as positional arguments, as a tuple or a database row can.

    ``isinstance(item, Sequence)`` would reject the rows of some database drivers.
    """
    cls = type(item)
    is_text = hasattr(cls, "splitlines") or cls is memoryview  # this includes bytes and lazy translations
    return hasattr(cls, "__len__") and hasattr(cls, "__getitem__") and not (is_text or isinstance(item, Mapping))


async def _as_async(items: Iterable[Sequence[Any]]) -> AsyncIterator[Sequence[Any]]:
    for item in items:
        yield item


def _check_context(context: Any, task: str) -> None:
    """Raise if the current code may be replayed or rolled back, which would not undo its rows."""
    if isinstance(context, RunContext):
        reason, advice = "a replay of run() would store it again", f"`await {task}.start(...)`"
    elif context.call_id is not None:
        reason, advice = "it would not be part of this idempotent call's commit", f"`self.send({task}.start, ...)`"
    elif isinstance(context, StepContext) and context.transaction is not None:
        reason, advice = "it would not be part of this transaction", f"`DATABASE.send(connection, {task}.start, ...)`"
    elif (refusal := read_only_refusal(context)) is not None:
        raise refusal
    else:
        return
    raise ConfigError(f"cannot enqueue {task} here, because {reason}: write {advice}")
