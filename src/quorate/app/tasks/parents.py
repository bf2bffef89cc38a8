"""Sends the outcome of a task to the runs and schedules that wait for it.

A parent stays in ``TaskRow.parents`` until it has stored the outcome, and the row is neither erased nor resumed
meanwhile. The worker that has ended the row sends the outcome at once. If it dies, the upkeep does.

So an outcome may arrive twice, and late. A result is final, and its copies do no harm. A failure may be followed by a
``resume()``, so it is sent with an idempotency key, which differs for each subscription.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Final, final

import msgspec
from msgspec.structs import replace

from quorate.aio import Client
from quorate.app.calling.caller import Caller
from quorate.app.common.batches import in_batches
from quorate.app.common.transient import is_transient
from quorate.app.core._core import slot_of
from quorate.app.core.records.call_id import fingerprint
from quorate.app.core.records.runs import JournalEntry
from quorate.app.core.records.wire import Call, Extra
from quorate.app.model.retry import backoff
from quorate.app.placement.table import Table, component_key
from quorate.app.runtime.tasks import Tasks
from quorate.app.state.runs import HOLD_SECONDS
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.row import ParentRun, RowKey, TaskRow
from quorate.app.tasks.view import outcome_of
from quorate.errors import QuorateError, Unreachable

__all__ = ["ParentMail"]

SEND_SECONDS: Final = 10.0
"""How long a worker keeps trying to reach a parent, before it leaves that to the upkeep."""
PAUSE_SECONDS: Final = (0.02, 1.0)
PARENTS_AT_A_TIME: Final = 32
ROWS_MAX: Final = 4096
"""How many rows a worker delivers at a time without being asked. Further ones wait for the upkeep."""

_log = logging.getLogger("quorate.app")


@final
class ParentMail:
    """Delivers the outcomes of the rows that this worker has ended, or is asked to deliver."""

    def __init__(self, editor: RowEditor, caller: Caller, client: Client, table: Table, tasks: Tasks) -> None:
        self._editor, self._caller, self._client, self._table, self._tasks = editor, caller, client, table, tasks
        self._deliveries: dict[tuple[RowKey, tuple[ParentRun, ...]], asyncio.Task[None]] = {}
        editor.listeners.append(self._note_change)

    @property
    def is_idle(self) -> bool:
        """Whether no outcome is on its way."""
        return not self._deliveries

    def _note_change(self, old: TaskRow | None, new: TaskRow) -> None:
        if new.parents and new.ended is not None and len(self._deliveries) < ROWS_MAX:
            known = () if old is None or old.ended is None else old.parents
            if parents := tuple(parent for parent in new.parents if parent not in known):
                self._begin(new, parents)

    async def deliver(self, row: TaskRow) -> None:
        """Send an ended row's outcome to its parents, and remove those that have it. The others stay in the row."""
        await asyncio.wait([self._begin(row, row.parents)])

    def _begin(self, row: TaskRow, parents: tuple[ParentRun, ...]) -> asyncio.Task[None]:
        if (delivery := self._deliveries.get(id := (row.key, parents))) is None:
            delivery = self._deliveries[id] = self._tasks.start(self._deliver(row, parents))
            delivery.add_done_callback(lambda _: self._deliveries.pop(id))
        return delivery

    async def _deliver(self, row: TaskRow, parents: tuple[ParentRun, ...]) -> None:
        outcome, reached = outcome_of(row), set[ParentRun]()

        async def send(parent: ParentRun) -> None:
            try:
                await self.send(parent, outcome, row.headers)
                reached.add(parent)
            except QuorateError as error:
                level = logging.DEBUG if is_transient(error) else logging.WARNING
                _log.log(level, "%s %r cannot tell %s of its end yet: %s", *row.key, parent.workflow, error)

        def remove_reached(latest: TaskRow) -> TaskRow:
            remaining = tuple(parent for parent in latest.parents if parent not in reached)
            if latest.ended is None or (remaining == latest.parents and (remaining or latest.remind_at is None)):
                return latest
            return replace(latest, parents=remaining, remind_at=latest.remind_at if remaining else None)

        for batch in in_batches(parents, PARENTS_AT_A_TIME):
            await (send(batch[0]) if len(batch) == 1 else asyncio.gather(*map(send, batch)))
        try:
            await self._editor.update(row.key, remove_reached)
        except QuorateError as error:  # the health report shows the outage, and the upkeep sends the outcome again
            _log.debug("%s %r cannot note that its parents have its outcome: %s", *row.key, error)

    async def send(self, parent: ParentRun, outcome: JournalEntry, headers: dict[str, str] | None = None) -> None:
        """Return when a parent has stored an outcome, or its workflow was removed. Raises QuorateError."""
        table, deadline, failure_count = self._table, time.monotonic() + SEND_SECONDS, 0
        arguments = msgspec.msgpack.encode((parent.incarnation, parent.step, outcome))
        method = f"{parent.workflow}.{'child_completed' if outcome.error is None else 'child_ended'}"
        key = None if outcome.error is None else (fingerprint(parent, outcome.ended), 0, 0)
        while (declaration := table.declarations.get(parent.workflow)) is not None:
            slot = slot_of(parent.key, declaration.slots)
            extra = Extra(headers, HOLD_SECONDS)
            try:
                if (owner := table.claim(parent.workflow, slot)) is None:
                    raise Unreachable(f"no worker hosts {parent.workflow}")
                call = Call(0, method, parent.key, slot, 0, SEND_SECONDS, arguments, (), key, extra)
                if isinstance(answer := (await self._caller.send_once(owner, [call]))[0], QuorateError):
                    raise answer
                return
            except QuorateError as error:
                if not is_transient(error) or time.monotonic() >= deadline:
                    raise
            await asyncio.sleep(backoff(failure_count := failure_count + 1, *PAUSE_SECONDS))
        if await self._client.get(component_key(parent.workflow)) is not None:
            raise Unreachable(f"this worker does not know {parent.workflow} yet")
