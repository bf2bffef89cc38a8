"""What all subsystems of a worker start from."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

from quorate import aio
from quorate.api import node as threaded
from quorate.app.calling.caller import Caller
from quorate.app.core.records.slots import Declaration
from quorate.app.database.database import Database
from quorate.app.jobs.job import Job
from quorate.app.limits.limit import Limit, retired_limits
from quorate.app.model.context import Runtime
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.extensions import Extensions
from quorate.app.model.resources import Lifespan, Provided, Resources
from quorate.app.model.topics import Subscription
from quorate.app.placement.table import Worker
from quorate.app.placement.watcher import TableWatcher
from quorate.app.schedules.client import Schedules
from quorate.app.state.store import StateStore
from quorate.app.tasks.queue import TaskQueue
from quorate.app.transport.peers import Peers
from quorate.app.workflows.replay.program import programs_of

__all__ = ["Blueprint", "Target", "WorkerOptions", "WorkerSetup"]

Target = str | aio.Client | aio.Node | threaded.Node | None
TTL_SECONDS: Final = 5.0
"""A silent worker loses its slots after this long, unless the backend's minimum session lifetime is longer."""


class Blueprint(Protocol):
    """The attributes of :class:`App` that a running app uses."""

    name: str
    encrypt: bool | None
    extensions: Extensions
    definitions: dict[str, Definition]
    subscriptions: list[Subscription]
    jobs: dict[str, Job]
    limits: dict[str, Limit]
    queues: dict[str, TaskQueue]
    databases: dict[str, Database]
    lifespans: list[Lifespan]
    _declarer: Declarer
    _is_django: bool
    _schedules: Schedules | None
    _running: list[Any]


class WorkerOptions(NamedTuple):
    """The arguments of :meth:`App.run`. Durations are in seconds."""

    worker: Worker
    listen: str | None
    advertise: str | None
    provide: Provided
    ttl: float | None
    stop_seconds: float
    store: str | StateStore | None
    threads: int | None
    processes: int | None
    child_tasks: int | None
    frozen_seconds: float


@dataclass(repr=False)
class WorkerSetup:
    """An app that is connected to its cluster, and is about to become a worker."""

    app: Blueprint
    options: WorkerOptions
    target: Target
    client: aio.Client
    """Its namespace is that of the app."""
    watcher: TableWatcher
    peers: Peers
    caller: Caller
    runtime: Runtime
    resources: Resources
    stack: AsyncExitStack
    """Unwinds when the worker stops."""
    get_name: Callable[[], str]
    """Returns the worker's name, which is empty until the worker joins."""

    def __post_init__(self) -> None:
        self.definitions = dict(self.app.definitions)
        self.programs = programs_of(self.definitions)
        self.definitions |= self.find_undeclared()

    @property
    def ttl(self) -> float:
        """The lease of the worker's sessions, in seconds."""
        ttl = self.options.ttl
        return max(TTL_SECONDS, self.client.capabilities.ttl_range[0]) if ttl is None else ttl

    @property
    def has_tasks(self) -> bool:
        return any(program.task for program in self.programs)

    @property
    def declarations(self) -> dict[str, Declaration]:
        return {definition.name: definition.declaration for definition in self.definitions.values()}

    def find_undeclared(self) -> dict[str, Definition]:
        """Return those of Quorate's own components that the app needs, although this program declares none."""
        declarer, table = self.app._declarer, self.watcher.table
        return retired_limits(declarer, self.definitions, table.declarations)

    def cancel_at_stop(self, task: asyncio.Task[None]) -> None:
        """Cancel a background task before the subsystems that have started earlier stop."""
        self.stack.callback(task.cancel)
