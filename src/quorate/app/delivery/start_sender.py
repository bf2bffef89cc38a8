"""Sends the starts of a relay's rows to the owners of their runs, once each. ``row_starts.py`` has the rules."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from typing import Final, NamedTuple, final

import msgspec

from quorate.app.core.records.failures import CallPrevented
from quorate.app.core.records.messages import StoredMessage
from quorate.app.core.records.slots import Claim, Slot
from quorate.app.core.records.wire import ROW, Call, Extra
from quorate.app.delivery.outbox import Outbox
from quorate.app.delivery.row_starts import STARTED
from quorate.app.runtime.tasks import Tasks
from quorate.errors import CallFailed, QuorateError

__all__ = ["RelayedRow", "StartSender"]

ANSWER_SECONDS = 5.0
"""A start that has no answer after this long counts as failed."""
BUSY_STARTS: Final = 32
BUSY_SECONDS: Final = 0.4
"""An owner that has not answered a batch of ``BUSY_STARTS`` is *busy*, for at most ``BUSY_SECONDS``."""
SPARE_STARTS: Final = BUSY_STARTS - 1


class RelayedRow(NamedTuple):
    """A row of a relay's source. ``id`` is what the relay needs to delete it."""

    id: Hashable
    message: StoredMessage
    start: bytes
    """The value for ``RunRecord.row``, or empty if the row starts no run."""
    has_random_id: bool = False


@final
class StartSender:
    """Sends starts, and keeps their answers until the relay takes them. Calls ``on_answer`` after each batch."""

    def __init__(self, outbox: Outbox, tasks: Tasks, on_answer: Callable[[], None]) -> None:
        self.open: Final[dict[tuple[str, bytes], RelayedRow]] = {}
        """The sent rows that :meth:`take_answers` has not returned yet, by the workflow and key of their runs."""
        self.counts: Final = Counter[str]()
        self.sizes: Final = Counter[str]()
        """By workflow: the number of rows in ``open``, and the total bytes of their arguments."""
        self._outbox, self._tasks, self._on_answer = outbox, tasks, on_answer
        self._batches: dict[asyncio.Task[None], tuple[str, float]] = {}
        """The unanswered batches, each with its workflow and the time until which its owner counts as busy."""
        self._started: list[RelayedRow] = []
        self._failed: list[RelayedRow] = []

    def send(self, rows: Sequence[RelayedRow]) -> list[asyncio.Task[None]]:
        """Send the starts of rows that are not in ``open``. Return a task to wait for, for each owner."""
        definitions, table = self._outbox.definitions, self._outbox.table
        claims: dict[tuple[str, Slot], Claim | None] = {}
        batches: dict[tuple[str, str], tuple[list[RelayedRow], list[Call]]] = {}
        for row in rows:
            message = row.message
            workflow, key = message.component, message.key
            self.open[workflow, key] = row
            self.counts[workflow] += 1
            self.sizes[workflow] += len(message.arguments)
            slot = (definition := definitions[workflow]).slot_of(key)
            if (claim := claims.get((workflow, slot)) or table.claim(workflow, slot)) is None:
                self._failed.append(row)
                continue
            claims[workflow, slot] = claim
            batch_rows, calls = batches.setdefault((workflow, claim.worker), ([], []))
            batch_rows.append(row)
            calls.append(Call(
                0, definition.methods[message.method].path, key, slot, claim.epoch, ANSWER_SECONDS, message.arguments,
                extra=Extra(message.headers, 0.0, row.start, ROW), signature=message.signature,
            ))  # fmt: skip
        tasks = []
        for (workflow, worker), (batch_rows, calls) in batches.items():
            # Nobody waits for the last starts of a large batch. The owner executes them while the next rows are read.
            count = len(calls) - SPARE_STARTS * (len(calls) >= BUSY_STARTS + SPARE_STARTS)
            tasks.append(self._start_batch(workflow, worker, batch_rows[:count], calls[:count]))
            if count < len(calls):
                self._start_batch(workflow, worker, batch_rows[count:], calls[count:])
        return tasks

    def _start_batch(self, workflow: str, worker: str, rows: list[RelayedRow], calls: list[Call]) -> asyncio.Task[None]:
        task = self._tasks.start(self._send_batch(worker, rows, calls))
        self._batches[task] = workflow, time.monotonic() + BUSY_SECONDS * (len(calls) >= BUSY_STARTS)
        task.add_done_callback(self._batches.pop)
        return task

    def has_busy_owner(self, workflow: str) -> bool:
        """Return whether an owner may be holding many starts of a task. More of them would only wait there longer."""
        now = time.monotonic()
        return any(
            name == workflow and now < until and not task.done() for task, (name, until) in self._batches.items()
        )

    async def _send_batch(self, worker: str, rows: list[RelayedRow], calls: list[Call]) -> None:
        try:
            outcomes = await self._outbox.caller.send_to_worker(worker, calls)
        except QuorateError:
            outcomes = []
        for row, outcome in zip(rows, outcomes, strict=False):
            if outcome == STARTED:
                self._started.append(row)
            elif isinstance(outcome, CallFailed) and not isinstance(outcome, CallPrevented):
                self._failed.append(row._replace(message=msgspec.structs.replace(row.message, failures=1)))
            else:
                self._failed.append(row)
        self._failed += rows[len(outcomes) :]
        self._on_answer()

    async def wait(self, seconds: float) -> None:
        """Wait for all answers, at most ``seconds``."""
        if self._batches:
            await asyncio.wait(self._batches, timeout=seconds)

    def take_answers(self) -> tuple[list[RelayedRow], list[RelayedRow]]:
        """Remove the finished starts from ``open``, and return their rows in two lists: succeeded and failed.

        The run of a successful start is durable. A failed start may or may not have created a run.
        """
        started, failed, self._started, self._failed = self._started, self._failed, [], []
        for message in [row.message for row in started + failed]:
            del self.open[message.component, message.key]
            self.counts[message.component] -= 1
            self.sizes[message.component] -= len(message.arguments)
        return started, failed

    def forget(self) -> None:
        """Stop waiting for all starts. Their rows remain, and are read again."""
        for batch in self._batches:
            batch.cancel()
        self._started, self._failed = [], []
        self.open.clear()
        self.counts.clear()
        self.sizes.clear()
