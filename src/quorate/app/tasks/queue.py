"""What a program declares and uses: ``app.queue()`` returns a :class:`TaskQueue`."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol, final

from quorate.aio import Client
from quorate.api import op
from quorate.app.calling.caller import Caller
from quorate.app.core.names import list_names
from quorate.app.model.context import current
from quorate.app.placement.table import PAUSES, QUEUES_FORMAT
from quorate.app.placement.watcher import TableWatcher
from quorate.app.stores.reserve import commit_with_reserve
from quorate.app.tasks.messenger import ask_worker
from quorate.app.tasks.records import CountQueue, QueueStatus
from quorate.app.tasks.roster import Roster, pause_name
from quorate.errors import ConfigError, InvalidArgument, Unreachable, Unsupported

__all__ = ["DEFAULT_QUEUE", "TaskQueue", "select_queues"]

DEFAULT_QUEUE: Final = "default"
COUNT_SECONDS: Final = 30.0
WATCH_SECONDS: Final = 5.0
"""How long a pause waits until this process has seen it."""


class AppConnection(Protocol):
    """The attributes of :class:`Running` that a queue uses."""

    client: Client
    watcher: TableWatcher
    caller: Caller


@final
class TaskQueue:
    """Tasks that share a number of places in each worker, and wait for them in one order. See :meth:`App.queue`."""

    def __init__(self, app: str, name: str, connection: Callable[[], AppConnection]) -> None:
        if not (isinstance(name, str) and re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name)):
            raise ConfigError(f"invalid name of a queue {name!r}: use 1 to 64 letters, digits, '-' and '_'")
        self.name: Final = str.__str__(name)
        self.concurrency: int | None = None
        """How many of its tasks each worker executes at a time. None for a queue ``default`` that is not declared."""
        self._app = app
        self._connection = connection
        self._defaults: Mapping[str, Any] = {}
        self._task_names: dict[object, str] = {}

    def _declare(self, concurrency: int, defaults: Mapping[str, Any]) -> None:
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
        self.concurrency, self._defaults = concurrency, defaults

    async def pause(self, task: object = None) -> None:
        """Let no worker begin a task of this queue, or only no run of ``task``, until :meth:`resume`.

        Running attempts go on, and starts are still accepted. The pause is stored, and needs no worker. Raises
        InvalidArgument for a task of another queue, and Unsupported until the app is finalized.
        """
        await self._set_paused(task, True)

    async def resume(self, task: object = None) -> None:
        """End the pause of this queue, or that of one ``task``. Raises the errors of :meth:`pause`."""
        await self._set_paused(task, False)

    async def status(self) -> QueueStatus:
        """Count the tasks in each stage. Raises Unreachable without a worker, and Unsupported as :meth:`pause` does."""
        connection = await self._connect()
        if not (roster := Roster(connection.watcher.table)).members:
            raise Unreachable(f"no worker can count the queue {self.name}: start one with `quorate app run MODULE:APP`")
        worker, request = roster.dispatcher_of(self.name).name, CountQueue(self.name)
        status: QueueStatus = await ask_worker(connection.caller, worker, request, QueueStatus, COUNT_SECONDS)
        return status

    async def _set_paused(self, task: object, is_paused: bool) -> None:
        if task is not None and not (callable(task) and task in self._task_names):
            raise InvalidArgument(f"invalid task {task!r}: expected a task of the queue {self.name}, or None for all")
        connection, name = await self._connect(), pause_name(self.name, self._task_names.get(task))
        write = op.put(PAUSES + name, b"") if is_paused else op.delete(PAUSES + name)
        await commit_with_reserve(connection.client.transaction().then(write))
        until = time.monotonic() + WATCH_SECONDS
        while (name in connection.watcher.table.pauses) != is_paused and time.monotonic() < until:
            await connection.watcher.change(WATCH_SECONDS)

    async def _connect(self) -> AppConnection:
        if (context := current.get()) is not None and context.barrier is not None:
            await context.barrier()  # in a workflow's run(), this refuses the request
        connection = self._connection()
        table = connection.watcher.table
        if table.declarations and table.format < QUEUES_FORMAT:
            raise Unsupported(
                f"the queue {self.name} needs an app that is finalized for Quorate 0.6: upgrade all workers, and run "
                f"`quorate app finalize {self._app}`"
            )
        names = set(self._task_names.values())
        if any(task in names and offer.task is None for task, offer in table.offers()):
            raise Unsupported(f"the queue {self.name} needs a store with indexes: give it the methods of q.IndexStore")
        return connection

    def __repr__(self) -> str:
        return f"<TaskQueue {self.name}>"


def select_queues(declared: Mapping[str, TaskQueue], names: Sequence[str]) -> tuple[str, ...]:
    """Return the names that ``queues=`` or ``--queue`` lists, also with commas. Raises ConfigError."""
    items = [names] if isinstance(names, (str, TaskQueue)) else names
    texts = [item.name if isinstance(item, TaskQueue) else str(item) for item in items]
    selected = tuple(name.strip() for text in texts for name in text.strip(", ").split(","))
    for name in selected:
        if name not in declared:
            raise ConfigError(f"unknown queue {name!r}: expected one of {list_names(declared, like=name)}")
    return selected
