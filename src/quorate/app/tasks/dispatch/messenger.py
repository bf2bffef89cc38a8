"""Sends the requests about queues: to another worker, or to the owner of a task's run."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, final

import msgspec

from quorate.app.calling.caller import Caller
from quorate.app.core.cancel_scope import CancelScope
from quorate.app.core.records.runs import AttemptToken, JournalEntry
from quorate.app.core.records.wire import ADMIN, Call, Reply
from quorate.app.model.definition import Definition
from quorate.app.placement.clock_offsets import owner_of
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.environment import Environment
from quorate.app.tasks.dispatch.messages import Nudge, QueueRequest, TaskRow
from quorate.app.tasks.dispatch.pings import CHECK_SECONDS, Pings
from quorate.app.tasks.stand_ins import stand_in_definition
from quorate.app.workflows.attempts.admission import Lease
from quorate.errors import QuorateError, Unreachable

__all__ = ["Messenger", "ask_worker"]

WORKER_SECONDS: Final = 5.0
OWNER_SECONDS: Final = 10.0
"""The timeout of a request to an owner. It allows for a failover."""
CONNECT_SECONDS: Final = 0.2
"""How long a worker keeps room free for a task whose owner is not connected."""
PROMPT_SECONDS: Final = 0.3
"""An owner that gives a task out within this time is not slow."""
SILENCE_SECONDS: Final = 6.0
"""How long an owner that does not answer is not asked for tasks, unless it answers or leaves earlier. Then its offers
are given back, in case other workers reach it. That takes many polls, so a dead owner's lease should end first."""


async def ask_worker(caller: Caller, worker: str, request: msgspec.Struct, result: Any, seconds: float) -> Any:
    """Send a request to a worker, and return its answer as the type ``result``."""
    answer = await caller.ask(worker, Call(0, ADMIN, b"", 0, 0, seconds, msgspec.msgpack.encode(request)), seconds)
    assert isinstance(answer, Reply), "a request has one answer"
    return msgspec.msgpack.decode(answer.value, type=result)


@final
class Messenger:
    """The requests of one worker. ``serve`` answers those to itself. All methods raise the errors of a call."""

    def __init__(
        self, environment: Environment, watcher: TableWatcher, caller: Caller, worker_name: Callable[[], str],
        definitions: Mapping[str, Definition], pings: Pings, serve: Callable[[QueueRequest], Awaitable[Any]],
    ) -> None:  # fmt: skip
        self._tasks, self._deadlines = environment.tasks, environment.deadlines
        self._clock_offsets = environment.clock_offsets
        self._watcher, self._table = watcher, watcher.table
        self._caller, self._worker_name = caller, worker_name
        self._definitions = definitions
        self._pings = pings
        self._serve = serve
        self._silences: dict[str, asyncio.Task[None]] = {}
        """For each owner that does not answer, an asyncio task that ends when it may be asked again."""
        self._slow_owners: set[str] = set()
        """The owners that have not been prompt since their last silence. An overdue ping does not end a request to
        them, or else an owner that is always slow could never give a task out."""

    async def ask(self, worker: str, request: QueueRequest, result: Any) -> Any:
        """Send a request to a worker, and return its answer as the type ``result``."""
        if worker == self._worker_name():
            return await self._serve(request)
        return await ask_worker(self._caller, worker, request, result, WORKER_SECONDS)

    async def nudge(self, worker: str, nudge: Nudge) -> None:
        """Send a nudge. Unlike the other methods, this ignores errors."""
        with contextlib.suppress(QuorateError):
            await self.ask(worker, nudge, None)

    async def take(self, row: TaskRow, runner: AttemptToken) -> Lease | None:
        """See :meth:`TaskRuns.take`. Does not wait for a frozen or dead owner, because the sender keeps room free."""
        if (owner := self._owner_of(row)) == runner.worker:
            return await self._request_lease(row, runner)
        if self.find_silence(row) is None:
            scope, began = CancelScope(), time.monotonic()
            self._check_later(row, began, scope)
            try:
                with scope:
                    lease = await self._request_lease(row, runner)
                    if time.monotonic() < began + PROMPT_SECONDS:
                        self._slow_owners.discard(owner)
                    return lease
            finally:
                self._deadlines.remove(scope)
        raise Unreachable(f"the worker that stores {row.task} {row.key.decode()!r} does not answer: try again")

    def _request_lease(self, row: TaskRow, runner: AttemptToken) -> Awaitable[Lease | None]:
        return self._call_owner(row, "take", row.name, runner)

    def find_silence(self, row: TaskRow) -> asyncio.Task[None] | None:
        """If the owner of a row does not answer, return an asyncio task that ends when it may be asked again."""
        return self._silences.get(self._owner_of(row)) if self._silences else None

    def _owner_of(self, row: TaskRow) -> str:
        return owner_of(self._table, row.task, row.key)

    def clock_offset(self, row: TaskRow) -> float:
        """Return how many seconds the clock of a row's owner is ahead of this worker's."""
        return self._clock_offsets.of_owner(self._table, row.task, row.key)

    def _check_later(self, row: TaskRow, began: float, scope: CancelScope) -> None:
        check = functools.partial(self._check_owner, row, began)
        self._deadlines.add(time.monotonic() + CHECK_SECONDS, check, scope)

    def _check_owner(self, row: TaskRow, began: float, scope: CancelScope) -> None:
        """Cancel the request in ``scope`` if the row's owner has stopped answering. Otherwise check again later."""
        owner = self._owner_of(row)
        if owner not in self._silences and owner != self._worker_name() and self._is_silent(owner, began):
            self._slow_owners = self._table.workers.keys() & {owner, *self._slow_owners}
            silence = self._silences[owner] = self._tasks.start(self._wait_for_end_of_silence(owner))
            silence.add_done_callback(lambda _: self._silences.pop(owner))
        if owner in self._silences:
            scope.cancel()
        else:
            self._check_later(row, began, scope)

    def _is_silent(self, owner: str, asked_at: float) -> bool:
        if owner not in self._slow_owners and self._pings.is_overdue(owner):
            return True
        return time.monotonic() >= asked_at + CONNECT_SECONDS and self._caller.is_silent(owner)

    async def _wait_for_end_of_silence(self, owner: str) -> None:
        until = time.monotonic() + SILENCE_SECONDS
        while time.monotonic() < until and owner in self._table.workers and not await self._pings.answers(owner):
            await self._watcher.change(CHECK_SECONDS)

    async def check_times(self, row: TaskRow) -> bool:
        """See :meth:`TaskRuns.check_times`."""
        return bool(await self._call_owner(row, "check_times", row.name))

    async def store_entry(self, row: TaskRow, runner: AttemptToken, entry: JournalEntry) -> None:
        """See :meth:`TaskRuns.store_entry`."""
        await self._call_owner(row, "store_entry", msgspec.structs.replace(entry, runner=runner))

    async def _call_owner(self, row: TaskRow, method: str, *arguments: object) -> Any:
        caller, declaration = self._caller, self._table.declarations.get(row.task)
        if declaration is None:
            raise Unreachable(f"no worker hosts {row.task}: start one")
        definition = self._definitions.get(row.task) or stand_in_definition(row.task, declaration)
        reference = caller.reference(definition, row.key, definition.slot_of(row.key), OWNER_SECONDS)
        return await caller.call(reference, definition.methods[method], arguments, {})
