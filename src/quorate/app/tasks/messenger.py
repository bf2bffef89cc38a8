"""Sends the requests about queues: to another worker, or to the owner of a task's run."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable
from typing import Any, Final, NoReturn, final

import msgspec

from quorate.app.calling.caller import Caller
from quorate.app.core.records.runs import AttemptToken, JournalEntry
from quorate.app.core.records.slots import Declaration
from quorate.app.core.records.wire import ADMIN, Call, Reply
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.extensions import Extensions
from quorate.app.tasks.records import QueueRequest, TaskRow
from quorate.app.workflows.attempts.admission import Lease
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.operations.leasing import TaskRuns
from quorate.errors import Unreachable

__all__ = ["Messenger", "ask_worker"]

WORKER_SECONDS: Final = 5.0
OWNER_SECONDS: Final = 10.0
"""The timeout of a request to an owner. It allows for a failover."""


async def ask_worker(caller: Caller, worker: str, request: QueueRequest, result: Any, seconds: float) -> Any:
    """Send a request to a worker, and return its answer as the type ``result``."""
    answer = await caller.ask(worker, Call(0, ADMIN, b"", 0, 0, seconds, msgspec.msgpack.encode(request)), seconds)
    assert isinstance(answer, Reply), "a request has one answer"
    return msgspec.msgpack.decode(answer.value, type=result)


@final
class Messenger:
    """The requests of one worker. ``serve`` answers those to itself. All methods raise the errors of a call."""

    def __init__(self, engine: Engine, serve: Callable[[QueueRequest], Awaitable[Any]]) -> None:
        self._engine = engine
        self._serve = serve

    async def ask(self, worker: str, request: QueueRequest, result: Any) -> Any:
        """Send a request to a worker, and return its answer as the type ``result``."""
        if worker == self._engine.worker_name():
            return await self._serve(request)
        return await ask_worker(self._engine.caller, worker, request, result, WORKER_SECONDS)

    async def take(self, row: TaskRow, runner: AttemptToken) -> Lease | None:
        """See :meth:`TaskRuns.take`."""
        lease: Lease | None = await self._call_owner(row, "take", row.name, runner)
        return lease

    async def check_times(self, row: TaskRow) -> bool:
        """See :meth:`TaskRuns.check_times`."""
        return bool(await self._call_owner(row, "check_times", row.name))

    async def store_entry(self, row: TaskRow, runner: AttemptToken, entry: JournalEntry) -> None:
        """See :meth:`TaskRuns.store_entry`."""
        await self._call_owner(row, "store_entry", msgspec.structs.replace(entry, runner=runner))

    async def _call_owner(self, row: TaskRow, method: str, *arguments: object) -> Any:
        caller, declaration = self._engine.caller, self._engine.table.declarations.get(row.task)
        if declaration is None:
            raise Unreachable(f"no worker hosts {row.task}: start one")
        definition = self._engine.definitions.get(row.task) or _stand_in_definition(row.task, declaration)
        reference = caller.reference(definition, row.key, definition.slot_of(row.key), OWNER_SECONDS)
        return await caller.call(reference, definition.methods[method], arguments, {})


@functools.lru_cache(maxsize=256)
def _stand_in_definition(task: str, declaration: Declaration) -> Definition:
    """Return the definition of a task that only other versions of the app declare."""

    def no_runtime() -> NoReturn:
        raise AssertionError("references to runs are made by their caller")

    declarer = Declarer("", Extensions(), no_runtime)
    return Definition(declarer, type(task, (TaskRuns,), {}), declaration, is_internal=True)
