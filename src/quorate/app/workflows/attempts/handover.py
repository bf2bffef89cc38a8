"""Lets a run's owner get the result of an attempt that runs in another worker, the *runner*.

The runner is a former owner of the run. Its name, its process and a token are stored in the step's journal entry. The
owner sends the token to the runner to ask for the result, replaces the journal entry with the result, and then tells
the runner to forget the attempt. The token identifies one attempt, and is no longer in the journal afterward. So only
that attempt's result is accepted, and only once.

An owner that loses a run unexpectedly cannot store tokens. The run's record names that owner as the *holder*. The next
owner, which may be the same worker, asks the holder for the tokens of the attempts that it has kept, and stores them.

While a runner or holder has no session, the owner waits as ``placement/patience.py`` says. If the absent worker does
not come back, or does not know the token, the step is repeated.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final, final

import msgspec

from quorate.app.core.cancel_scope import CancelScope
from quorate.app.core.records.runs import AttemptToken, JournalEntry
from quorate.app.core.records.wire import ADMIN, Call, Reply
from quorate.app.workflows.attempts.detached import Collect, Collected, Forget, ListKept, token_of
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.machine.decision import CollectAttempt, FindKeptAttempts
from quorate.app.workflows.machine.events import AttemptResult
from quorate.app.workflows.replay.replay import Fault
from quorate.errors import QuorateError

__all__ = ["RemoteAttempt", "find_kept_attempts", "forget_attempt"]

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
        self, engine: Engine, action: CollectAttempt, on_end: Callable[[RemoteAttempt], None], epoch: int
    ) -> None:
        assert action.entry.runner is not None, "it has a token"
        super().__init__(action.key, action.entry, has_result=False)
        self.is_stopped = False
        self._engine = engine
        self._on_end = on_end
        self._epoch = epoch
        self._attempt_token = action.entry.runner
        self._is_abandoned, self._time_limit = action.is_abandoned, action.time_limit
        self._request_scope = CancelScope()

    def abandon(self) -> None:
        """Ask the other worker to interrupt the attempt, and keep waiting for its result."""
        if not self._is_abandoned:
            self._is_abandoned = True
            self._request_scope.cancel()

    def stop(self) -> None:
        """Stop waiting. The attempt continues, and its result is requested again the next time the run is loaded."""
        self.is_stopped = True
        self._request_scope.cancel()

    async def run(self) -> None:
        """Wait until the attempt ends, or is given away."""
        try:
            await self._wait()
        finally:
            self._on_end(self)

    async def _wait(self) -> None:
        engine, runner = self._engine, self._attempt_token
        while not self.is_stopped:
            worker = engine.table.workers.get(runner.worker)
            self.is_inherited = worker is None or worker.session != runner.session
            is_back = worker is not None and worker.process == runner.process != ""
            is_absent = self.is_inherited and not is_back
            # If this worker's table is older than its claim on the slot, a runner that has just joined may be missing
            # from the table.
            is_table_behind = engine.table.revision < self._epoch
            if is_absent and (is_table_behind or engine.absences.is_awaited(runner.process, self._time_limit)):
                await engine.watcher.change(RETRY_SECONDS)
                continue
            answer = Collected() if is_absent else await self._request_result()
            if not answer.is_running:
                self.entry = answer.entry or msgspec.structs.replace(self.entry, runner=None)
                self.has_result, self.fault = answer.entry is not None, answer.fault and Fault(*answer.fault)
                self.setback = answer.setback
                offset = self._engine.environment.clock_offsets.of(self._attempt_token.worker)
                if offset and self.has_result:
                    self._convert_times(offset)
                if not (self.has_result or is_absent):
                    forget_attempt(self._engine, self._attempt_token)
                return

    def _convert_times(self, offset: float) -> None:
        """Convert the result's times to this worker's clock, which decides when a retry is due."""
        entry = self.entry
        entry.started -= offset
        entry.until = None if entry.until is None else entry.until - offset
        entry.ended = None if entry.ended is None else entry.ended - offset
        if self.setback is not None:
            self.setback = msgspec.structs.replace(self.setback, at=self.setback.at - offset)

    async def _request_result(self) -> Collected:
        request = Collect(self._attempt_token.token, self._is_abandoned)
        with self._request_scope:
            with contextlib.suppress(QuorateError):
                reply = await _ask_worker(self._engine, self._attempt_token.worker, request)
                return msgspec.msgpack.decode(reply, type=Collected)
            await self._engine.watcher.change(RETRY_SECONDS)
        return Collected(is_running=True)


async def find_kept_attempts(
    engine: Engine, action: FindKeptAttempts, epoch: int, is_wanted: Callable[[], bool]
) -> dict[str, JournalEntry]:
    """Wait for a run's holder to list the attempts that it has kept. The result is empty if they were given away."""
    table, (process, _) = engine.table, action.holder
    while is_wanted():
        kept, worker = None, next((worker for worker in table.workers.values() if worker.process == process), None)
        if process == engine.process:
            kept = engine.detached.list_kept(action.holder)
        elif table.revision < epoch:
            # Wait for the table to catch up. It may still show an old session of the holder, in which the holder could
            # begin more attempts.
            pass
        elif worker is not None:
            with contextlib.suppress(QuorateError):
                reply = await _ask_worker(engine, worker.name, ListKept(action.holder))
                kept = msgspec.msgpack.decode(reply, type=dict[str, JournalEntry] | None)
        elif not engine.absences.is_awaited(process, action.time_limit):
            kept = _assume_attempts_kept(action, table.processes[process].worker) if process in table.processes else {}
        if kept is not None:
            return kept
        await engine.watcher.change(RETRY_SECONDS)
    return {}


def _assume_attempts_kept(action: FindKeptAttempts, worker: str) -> dict[str, JournalEntry]:
    holder = action.holder
    return {
        key: msgspec.structs.replace(entry, runner=AttemptToken(worker, 0, token_of(holder, key), holder[0]))
        for key, entry in action.longer_steps.items()
    }


async def _ask_worker(engine: Engine, worker: str, request: Collect | Forget | ListKept) -> bytes:
    call = Call(0, ADMIN, b"", 0, 0, POLL_SECONDS, msgspec.msgpack.encode(request))
    answer = await engine.caller.ask(worker, call, POLL_SECONDS)
    assert isinstance(answer, Reply), "a request has one answer"
    return bytes(answer.value)


def forget_attempt(engine: Engine, runner: AttemptToken) -> None:
    """In the background, tell the worker ``runner`` to drop its attempt, whose result is stored or no longer needed."""
    if runner.token in engine.detached.attempts:
        engine.detached.forget(runner.token)
    elif runner.worker in engine.detached.tokens_to_forget:
        engine.detached.tokens_to_forget[runner.worker].append(runner.token)
    else:
        engine.detached.tokens_to_forget[runner.worker] = [runner.token]
        engine.environment.tasks.start(_send_tokens_to_forget(engine, runner.worker))


async def _send_tokens_to_forget(engine: Engine, name: str) -> None:
    """Send the tokens that are waiting for a worker. Those that come up during a request share the next one."""
    tokens = engine.detached.tokens_to_forget[name]
    try:
        while tokens and name in engine.table.workers:
            forgotten = tokens[:FORGOTTEN_AT_ONCE]
            del tokens[:FORGOTTEN_AT_ONCE]
            with contextlib.suppress(QuorateError):  # that worker then drops them after RESULT_RETENTION_SECONDS
                await _ask_worker(engine, name, Forget(forgotten))
    finally:
        del engine.detached.tokens_to_forget[name]
