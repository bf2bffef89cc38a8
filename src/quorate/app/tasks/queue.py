"""What a program declares and uses: ``app.queue()`` returns a :class:`TaskQueue`."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol, final

from quorate.aio import Client
from quorate.api import op
from quorate.app.calling.caller import Caller
from quorate.app.calling.outage_wait import begin_outage_wait
from quorate.app.calling.worker_requests import ask_worker
from quorate.app.common.durations import Duration, to_seconds
from quorate.app.common.names import list_names
from quorate.app.core.records.slots import BEHIND_SECONDS
from quorate.app.model.context import current
from quorate.app.placement.table import PAUSES
from quorate.app.placement.watcher import TableWatcher
from quorate.app.stores.binding import VARIABLE
from quorate.app.stores.reserve import commit_with_reserve
from quorate.app.tasks.counting.figures import CountQueues, Overview, QueueStatus, describe_queues, with_pauses
from quorate.app.tasks.counting.offline import MeasureOutboxAt, count_without_workers
from quorate.app.tasks.programs import ProgramEntry, Programs
from quorate.app.tasks.roster import counters_of, pause_name
from quorate.errors import ConfigError, InvalidArgument

__all__ = [
    "DEFAULT_QUEUE", "TaskQueue", "check_queue_name", "parse_behind", "select_queues", "store_pause",
]  # fmt: skip

DEFAULT_QUEUE: Final = "default"
COUNT_SECONDS: Final = 30.0
WATCH_SECONDS: Final = 5.0
"""How long a pause waits until this process has seen it."""


class AppConnection(Protocol):
    """The attributes of :class:`Running` that a queue uses."""

    client: Client
    watcher: TableWatcher
    caller: Caller
    _measure_outbox_at: MeasureOutboxAt


@final
class TaskQueue:
    """Tasks that share a number of places in each worker, and wait for them in one order. See :meth:`App.queue`."""

    def __init__(self, app: str, name: str, connection: Callable[[], AppConnection]) -> None:
        check_queue_name(name)
        self.name: Final = str.__str__(name)
        self.concurrency: int | None = None
        """How many of its tasks each worker executes at a time. None for a queue ``default`` that is not declared."""
        self.behind = BEHIND_SECONDS
        """The app needs attention if one of its tasks has waited for more seconds than this."""
        self._app = app
        self._connection = connection
        self._defaults: Mapping[str, Any] = {}
        self._task_names: dict[object, str] = {}

    def _declare(self, concurrency: int, behind: Duration, defaults: Mapping[str, Any]) -> None:
        if self.concurrency is not None:
            raise ConfigError(f"the app {self._app} has a queue {self.name} already: use that one, or another name")
        if type(concurrency) is not int or concurrency < 1:
            raise ConfigError(
                f"invalid concurrency={concurrency!r} of the queue {self.name}: expected a whole number, at least 1"
            )
        if defaults and self._task_names:
            raise ConfigError(
                f"{min(defaults)}= of the queue {self.name} comes too late for the task "
                f"{next(iter(self._task_names.values()))}: declare the queue above its tasks"
            )
        self.behind = parse_behind(behind)
        self.concurrency, self._defaults = concurrency, defaults

    async def pause(self, task: object = None) -> None:
        """Let no worker begin a task of this queue, or only no run of ``task``, until :meth:`resume`.

        Running attempts go on, and starts are still accepted. The pause is stored, and needs no worker. Raises
        InvalidArgument for a task of another queue.
        """
        await self._set_paused(task, True)

    async def resume(self, task: object = None) -> None:
        """End the pause of this queue, or that of one ``task``. Raises the errors of :meth:`pause`."""
        await self._set_paused(task, False)

    async def status(self) -> QueueStatus:
        """Return how many tasks are in each stage. In a large app, the counts are some seconds old; see its ``age``.

        Without workers, this process counts in the store, and needs ``QUORATE_APP_STORE`` for a separate database.
        Raises Unreachable if it cannot.
        """
        wait = begin_outage_wait()
        return await (self._count() if wait is None else wait.read(self._count))

    async def _count(self) -> QueueStatus:
        connection = await self._connect()
        return await connection.caller.home.run(self._count_through(connection))

    async def _count_through(self, connection: AppConnection) -> QueueStatus:
        table = connection.watcher.table
        if counters := counters_of(table):
            request = CountQueues(self.name, wants_fresh=True)
            queues = (await ask_worker(connection.caller, counters[0].name, request, Overview, COUNT_SECONDS)).queues
        else:
            own = Programs({task: ProgramEntry(self.name, self.behind) for task in self._task_names.values()})
            url = os.environ.get(VARIABLE, "")
            census = await count_without_workers(
                connection.client, self._app, table, url, connection._measure_outbox_at, own=own
            )
            queues = describe_queues(census, table, 0.0)
        status = next((one for one in queues if one.name == self.name), QueueStatus(self.name, behind=self.behind))
        return with_pauses(status, table)

    async def _set_paused(self, task: object, is_paused: bool) -> None:
        if task is not None and not (callable(task) and task in self._task_names):
            raise InvalidArgument(f"invalid task {task!r}: expected a task of the queue {self.name}, or None for all")
        connection, name = await self._connect(), pause_name(self.name, self._task_names.get(task))
        await connection.caller.home.run(store_pause(connection.client, connection.watcher, name, is_paused=is_paused))

    async def _connect(self) -> AppConnection:
        if (context := current.get()) is not None and context.barrier is not None:
            await context.barrier()  # in a workflow's run(), this refuses the request
        return self._connection()

    def __repr__(self) -> str:
        return f"<TaskQueue {self.name}>"


def check_queue_name(name: object) -> None:
    """Raise ConfigError if no queue can have this name."""
    if not (isinstance(name, str) and re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name)):
        raise ConfigError(f"invalid name of a queue {name!r}: use 1 to 64 letters, digits, '-' and '_'")


def parse_behind(behind: Duration) -> float:
    """Return the option ``behind=`` in seconds. Raises ConfigError."""
    try:
        return to_seconds(behind, "behind", may_be_infinite=True)
    except InvalidArgument as error:
        raise ConfigError(str(error)) from None


async def store_pause(client: Client, watcher: TableWatcher, name: str, *, is_paused: bool) -> None:
    """Store or delete the pause with a :func:`pause_name`, and wait until this process has seen that."""
    write = op.put(PAUSES + name, b"") if is_paused else op.delete(PAUSES + name)

    async def commit(timeout: float | None) -> None:
        await commit_with_reserve(client.transaction().then(write), timeout=timeout)

    wait = begin_outage_wait()
    await (commit(None) if wait is None else wait.write(commit))
    until = time.monotonic() + WATCH_SECONDS
    while (name in watcher.table.pauses) != is_paused and time.monotonic() < until:
        await watcher.change(WATCH_SECONDS)


def select_queues(declared: Mapping[str, TaskQueue], names: Sequence[str]) -> tuple[str, ...]:
    """Return the names that ``queues=`` or ``--queue`` lists, also with commas. Raises ConfigError."""
    items = [names] if isinstance(names, (str, TaskQueue)) else names
    texts = [item.name if isinstance(item, TaskQueue) else str(item) for item in items]
    selected = tuple(name.strip() for text in texts for name in text.strip(", ").split(","))
    for name in selected:
        if name not in declared:
            raise ConfigError(f"unknown queue {name!r}: expected one of {list_names(declared, like=name)}")
    return selected
