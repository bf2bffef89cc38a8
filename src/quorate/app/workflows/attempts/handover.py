"""Lets a run's owner get the result of an attempt that runs in another worker, the *runner*.

The runner is a former owner of the run, or a worker that has taken a task from its queue. Its name, its session and a
token are stored in the step's journal entry. The owner sends the token to the runner to ask for the result, replaces
the journal entry with the result, and then tells the runner to forget the attempt. The token identifies one attempt,
and is no longer in the journal afterward. So only that attempt's result is accepted, and only once. If the runner's
session has ended, or if it does not know the token, the step is repeated.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final, final

import msgspec

from quorate.app.core.records.runs import AttemptToken, JournalEntry
from quorate.app.core.records.wire import ADMIN, Call, Reply
from quorate.app.placement.table import QUEUES_FORMAT
from quorate.app.workflows.attempts.detached import Collect, Collected, Forget
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.machine.events import AttemptResult
from quorate.app.workflows.replay.replay import Fault
from quorate.errors import QuorateError

__all__ = ["RemoteAttempt", "forget_attempt"]

POLL_SECONDS: Final = 5.0
"""The timeout of one request to the worker that runs the attempt."""
RETRY_SECONDS: Final = 0.2
FORGOTTEN_AT_ONCE: Final = 1000


@final
class RemoteAttempt(AttemptResult):
    """Represents an attempt that runs in another worker. It has the same interface as :class:`Attempt`."""

    task: asyncio.Task[None]
    can_outlast_move: Final = False
    is_executing: Final = True

    def __init__(
        self,
        engine: Engine,
        key: str,
        entry: JournalEntry,
        on_end: Callable[[RemoteAttempt], None],
        epoch: int,
        *,
        is_abandoned: bool,
    ) -> None:
        assert entry.runner is not None, "a token is stored"
        super().__init__(key, entry, has_result=False)
        self.is_stopped = False
        self.warning = ""
        self._engine = engine
        self._on_end = on_end
        self._epoch = epoch
        self._attempt_token = entry.runner
        self._is_abandoned = is_abandoned
        self._request_task: asyncio.Task[bytes] | None = None

    def abandon(self) -> None:
        """Ask the other worker to interrupt the attempt, and keep waiting for its result."""
        if not self._is_abandoned:
            self._is_abandoned = True
            self._cancel_request()

    def stop(self) -> None:
        """Stop waiting. The attempt continues, and its result is requested again the next time the run is loaded."""
        self.is_stopped = True
        self._cancel_request()

    def _cancel_request(self) -> None:
        if self._request_task is not None:
            self._request_task.cancel()

    async def run(self) -> None:
        """Wait until the attempt ends, or until its worker loses its session."""
        try:
            await self._wait()
        finally:
            self._on_end(self)

    async def _wait(self) -> None:
        while not self.is_stopped:
            worker = self._engine.table.workers.get(self._attempt_token.worker)
            self.is_inherited = worker is None or worker.session != self._attempt_token.session
            if self.is_inherited and self._engine.table.revision < self._epoch:
                # This worker's table is older than its claim, so it may lack a runner that has just joined.
                await self._engine.watcher.change(RETRY_SECONDS)
                continue
            answer = Collected() if self.is_inherited else await self._request_result()
            self.warning = answer.warning
            if not answer.is_running:
                self.entry = answer.entry or msgspec.structs.replace(self.entry, runner=None)
                self.has_result, self.fault = answer.entry is not None, answer.fault and Fault(*answer.fault)
                self.setback = answer.setback
                offset = self._engine.environment.clock_offsets.of(self._attempt_token.worker)
                if offset and self.has_result:
                    self._convert_times(offset)
                if not (self.has_result or self.is_inherited):
                    forget_attempt(self._engine, self._attempt_token)
                return

    def _convert_times(self, offset: float) -> None:
        """Express the result by this worker's clock, which decides when a retry is due."""
        entry = self.entry
        entry.started -= offset
        entry.until = None if entry.until is None else entry.until - offset
        entry.ended = None if entry.ended is None else entry.ended - offset
        if self.setback is not None:
            self.setback = msgspec.structs.replace(self.setback, at=self.setback.at - offset)

    async def _request_result(self) -> Collected:
        request = Collect(self._attempt_token.token, self._is_abandoned, takes_setback=True)
        request_task = self._request_task = asyncio.ensure_future(
            _ask_worker(self._engine, self._attempt_token.worker, request)
        )
        try:
            await asyncio.wait([request_task])
        finally:
            request_task.cancel()
        if not request_task.cancelled():
            with contextlib.suppress(QuorateError):
                return msgspec.msgpack.decode(request_task.result(), type=Collected)
            await self._engine.watcher.change(RETRY_SECONDS)
        return Collected(is_running=True)


async def _ask_worker(engine: Engine, worker: str, request: Collect | Forget) -> bytes:
    call = Call(0, ADMIN, b"", 0, 0, POLL_SECONDS, msgspec.msgpack.encode(request))
    answer = await engine.caller.ask(worker, call, POLL_SECONDS)
    assert isinstance(answer, Reply), "a request has one answer"
    return bytes(answer.value)


def forget_attempt(engine: Engine, runner: AttemptToken) -> None:
    """In the background, tell the worker ``runner`` to drop its attempt, whose result is stored or no longer needed."""
    if runner.token in engine.detached.attempts:
        engine.detached.forget(runner.token)
    elif runner.worker in engine.tokens_to_forget:
        engine.tokens_to_forget[runner.worker].append(runner.token)
    else:
        engine.tokens_to_forget[runner.worker] = [runner.token]
        engine.environment.tasks.start(_send_tokens_to_forget(engine, runner.worker))


async def _send_tokens_to_forget(engine: Engine, name: str) -> None:
    """Send the tokens that are waiting for a worker. Those that come up during a request share the next one."""
    tokens = engine.tokens_to_forget[name]
    try:
        while tokens and (worker := engine.table.workers.get(name)) is not None:
            count = FORGOTTEN_AT_ONCE if worker.format >= QUEUES_FORMAT else 1
            first, *others = tokens[:count]
            del tokens[:count]
            with contextlib.suppress(QuorateError):  # that worker then drops them after RESULT_RETENTION_SECONDS
                await _ask_worker(engine, name, Forget(first, others))
    finally:
        del engine.tokens_to_forget[name]
