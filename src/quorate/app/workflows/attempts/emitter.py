"""Stores the output items that one attempt at a step emits. If the run is elsewhere, they go to its owner."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, final

from quorate.app.common.entropy import random_id
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.journal.output_log import BATCH_BYTES, TOO_MANY_ITEMS, take_batch
from quorate.app.workflows.journal.stored import StoredRun
from quorate.app.workflows.replay.program import StepContext
from quorate.app.workflows.replay.steps import Step
from quorate.errors import ConfigError, InvalidArgument, LimitExceeded, QuorateError

__all__ = ["Emitter"]

PENDING_BYTES_MAX: Final = 2 * BATCH_BYTES
"""``emit()`` waits while more than this many bytes of items are not stored yet."""
SEND_TIMEOUT_SECONDS: Final = 5.0
RETRY_SECONDS: Final = 0.1


@final
class Emitter:
    """Stores the output items of one attempt.

    One batch is in flight at a time, and items that arrive meanwhile form the next batch.
    """

    def __init__(
        self, engine: Engine, stored: StoredRun, run_id: str, step: Step, context: StepContext,
        is_stopped: Callable[[], bool],
    ) -> None:  # fmt: skip
        self._output_log = stored.outputs
        self._run_key = run_id.encode()
        self._engine = engine
        self._stored = stored
        self._step = step
        self._context = context
        self._is_stopped = is_stopped
        self._attempt_id = random_id(6)
        self._pending: list[tuple[str, bytes]] = []
        self._pending_bytes = self._sent_count = 0
        self._sending_task: asyncio.Task[None] | None = None
        self._is_open = True

    async def run(self, proceed: Callable[[], Awaitable[Any]], flush: Callable[[Emitter], Awaitable[None]]) -> Any:
        """Run the step's code, and await ``flush`` if items are not durable yet. Pass on the code's result or error."""
        attempts, key = {} if self._output_log is None else self._output_log.attempts, self._step.key
        self._context.emit, attempts[key] = self._emit, self._attempt_id
        try:
            if self._context.transaction is None:
                await self.retract()
            else:
                # The items of an earlier attempt must stay if that attempt has committed its SQL. That is known only
                # inside the step's transaction, so the transaction calls retract() itself.
                self._context.transaction.emitter = self
            return await proceed()
        finally:
            self._is_open = False
            try:
                if self._sending_task is not None:
                    await flush(self)
            finally:
                self._pending.clear()
                if attempts.get(key) == self._attempt_id:
                    del attempts[key]

    async def retract(self) -> None:
        """Withdraw the output items that the step has emitted so far, because its code is about to start over."""
        await self.flush()
        if self._output_log is not None and self._output_log.has_items_of(key := self._step.key):
            # Write in a separate asyncio task, because an interrupted write would force the worker to reload the run.
            # Do not use asyncio.shield(): if this attempt is interrupted and the write then fails, shield() would log
            # that error, although it no longer matters.
            write = asyncio.ensure_future(self._output_log.retract_step(key))
            write.add_done_callback(lambda _: write.cancelled() or write.exception())
            await asyncio.wait([write])
            write.result()
        self._sent_count = 0

    async def flush(self) -> None:
        """Wait until the items that were emitted so far are durable."""
        if self._sending_task is not None and not self._is_stopped():
            await self._wait_for(self._sending_task)

    @staticmethod
    async def _wait_for(sending: asyncio.Task[None]) -> None:
        """Wait for the sending task. If that task fails or is canceled, raise, so that a retry emits the items."""
        await asyncio.wait([sending])
        sending.result()

    async def _emit(self, name: str, data: bytes) -> None:
        while self._pending_bytes > PENDING_BYTES_MAX and self._sending_task is not None:
            await self._wait_for(self._sending_task)
        if self._context.mistake is not None:
            raise LimitExceeded(self._context.mistake[0])
        if not self._is_open:
            raise ConfigError(f"the step {self._step.name}() has ended, so its tasks cannot emit: await them in it")
        self._pending.append((name, data))
        self._pending_bytes += len(data) + 16
        if self._sending_task is None:
            self._sending_task = self._engine.environment.tasks.start(self._send_all())

    async def _send_all(self) -> None:
        workflow = self._context.program.name
        while self._pending and not self._is_stopped() and (self._stored is None or self._stored.record.ended is None):
            if not self._engine.is_alive() or self._engine.detached.is_in_doubt(workflow, self._run_key):
                await asyncio.sleep(RETRY_SECONDS)  # another attempt may have replaced this one
                continue
            items = take_batch(self._pending)
            try:
                has_room = await self._send(items)
            except InvalidArgument:  # the run has ended
                break
            except QuorateError:
                # Retry any error, because the items must not be lost.
                await asyncio.sleep(RETRY_SECONDS)
                continue
            if not has_room:
                self._context.mistake = TOO_MANY_ITEMS, self._step.line
                break
            del self._pending[: len(items)]
            self._sent_count += len(items)
            self._pending_bytes -= sum(len(data) + 16 for _, data in items)
        self._pending.clear()
        self._sending_task, self._pending_bytes = None, 0

    async def _send(self, items: list[tuple[str, bytes]]) -> bool:
        """Store a batch, directly or through the run's current owner. Return False if the run has too many items."""
        stored, arguments = self._stored, (self._step.key, self._attempt_id, self._sent_count, items)
        if stored.outputs is not None and stored.state.refusal is None:
            return await stored.outputs.append(*arguments)
        definition, key = self._engine.definitions[self._context.program.name], self._run_key
        run = self._engine.caller.reference(definition, key, definition.slot_of(key), SEND_TIMEOUT_SECONDS)
        incarnation, _, _ = self._context.step
        return bool(await run.add_items(incarnation, *arguments))
