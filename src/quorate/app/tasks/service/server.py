"""Runs the requests to tasks that reach a worker. They need no slot and no activation, so the host passes them here."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections.abc import Awaitable
from typing import Any, Final, final

import msgspec

from quorate.app.common.transient import is_transient
from quorate.app.common.variables import current_headers
from quorate.app.core.records.runs import JournalEntry
from quorate.app.core.records.wire import Reply
from quorate.app.delivery.inbox import IncomingMessage
from quorate.app.delivery.receipts import is_in_outbox
from quorate.app.delivery.row_starts import DECLINED, RowStart
from quorate.app.delivery.step_calls import DIFFERENT, SKIPPED, StepCall, encode_verdict
from quorate.app.model.context import current
from quorate.app.runtime.host import Host
from quorate.app.runtime.incoming import Incoming
from quorate.app.runtime.invocation import Refused
from quorate.app.state.store import Address
from quorate.app.stores.batcher import Batcher
from quorate.app.tasks import view
from quorate.app.tasks.row import RowKey, TaskRow
from quorate.app.tasks.service.component import AnotherInput, ServiceParts, TaskRuns
from quorate.app.tasks.service.requests import RowRequest
from quorate.app.tasks.service.waiting import Watch
from quorate.errors import CallFailed, Moved, Overloaded, QuorateError, RequestTimeout

__all__ = ["TaskService"]

CHANGES_MAX: Final = 10_000
"""How many requests that change a run may be open in a worker. Callers pace theirs, so this takes many callers."""
EXECUTE_SECONDS: Final = 30.0
"""The answer to ``execute`` waits for the outcome at most this long, and at most half of the call's timeout."""
_NO_TIMEOUT: Final = contextlib.nullcontext()
_NONE, _FALSE, _TRUE = (msgspec.Raw(msgspec.msgpack.encode(value)) for value in (None, False, True))


@final
class TaskService:
    """Serves the tasks that a worker declares."""

    def __init__(self, host: Host, parts: ServiceParts) -> None:
        self._host, self._parts, self._runtime = host, parts, host.environment.runtime
        self._inserts = Batcher(parts.editor.insert)
        self._stored_starts = Batcher(functools.partial(parts.editor.insert, may_use_reserve=True))
        """A start that is a stored message has been accepted, and takes room until it has become a row."""
        self._last_changes: dict[RowKey, asyncio.Future[None]] = {}
        """The end of each run's latest request that changes it. Such requests keep the order of their arrival."""
        self._change_count = 0

    async def close(self) -> None:
        """Fail the starts that are not stored yet."""
        await self._inserts.close()
        await self._stored_starts.close()

    def receive(self, incoming: Incoming) -> None:
        """Begin a request. Raises an error only if it was not started."""
        if incoming.is_transaction and self._change_count >= CHANGES_MAX:
            raise Overloaded(f"{CHANGES_MAX:,} requests to tasks wait for the store in this worker: try again later")
        self._change_count += incoming.is_transaction
        incoming.task = self._host.environment.tasks.start(self._serve(incoming))

    async def _serve(self, incoming: Incoming) -> None:
        definition, name = self._host.definitions[incoming.method.component], incoming.name
        run: TaskRuns = definition.cls.__new__(definition.cls)  # type: ignore[assignment]
        run.key, run._parts, run._incoming = incoming.call.key.decode(errors="replace"), self._parts, incoming
        incoming.runtime, incoming.deadline = self._runtime, None if incoming.is_stream else incoming.start_by
        current.set(incoming)
        current_headers.set(incoming.headers)
        watch = self._parts.waiters.watch(run._row_key) if run._is_execute else None
        result, error = None, None
        try:
            try:
                result = await self._run(run, incoming)
            finally:
                self._change_count -= incoming.is_transaction
            if watch is not None:
                result = await self._wait_for_outcome(run, incoming, watch)
            result = incoming.seal(result) if not incoming.is_stream else None
        except Refused as refusal:
            error = refusal.error
        except asyncio.CancelledError:
            error = RequestTimeout(f"{run._shown}: {name}() was interrupted; it may have happened")
            raise
        except Exception as raised:
            has_caller = incoming.kind != "message"
            error = definition.extensions.exceptions.capture(raised, f"{run._shown}: {name}()", has_caller=has_caller)
        finally:
            if watch is not None:
                self._parts.waiters.unwatch(run._row_key, watch)
            incoming.task = incoming.deadline = None
            _conclude(incoming, result, error)

    async def _run(self, run: TaskRuns, incoming: Incoming) -> Any:
        """Call a method inside the middleware, and return the answer for its kind of sender."""
        if type(incoming) is RowStart:
            return DECLINED
        if incoming.is_transaction:
            now, editor = self._parts.now(), self._parts.editor
            run._request = RowRequest(incoming, run._row_key, now, editor, functools.partial(self._insert, incoming))
            if incoming.kind == "message":
                await _refusing(self._check_sender(incoming))
            if incoming._is_skipped if type(incoming) is IncomingMessage else incoming.extra.skip:
                return await _refusing(self._skip(run, incoming))
        extensions = self._runtime.extensions
        info = extensions.describe(incoming.kind, incoming.method.component, run.key, incoming.name, incoming.headers)
        if info is not None:
            incoming.observers, incoming.info = extensions.observe(info), info if extensions.middleware else None
        proceed = functools.partial(self._call_method, run, incoming, incoming._arguments())
        timeout = None if incoming.info is None else asyncio.timeout_at(incoming.deadline)
        try:
            async with timeout or _NO_TIMEOUT:  # middleware may hang
                result = await incoming.around(lambda: _refusing(proceed()))
        except TimeoutError:
            if timeout is not None and timeout.expired():
                raise asyncio.CancelledError from None
            raise
        except Refused as refusal:
            if isinstance(refusal.error, AnotherInput):
                return encode_verdict(DIFFERENT)
            raise
        return _FALSE if type(incoming) is IncomingMessage else result

    def _insert(self, incoming: Incoming, row: TaskRow) -> Awaitable[bool]:
        batcher = self._stored_starts if type(incoming) is IncomingMessage else self._inserts
        return batcher.submit(row, row.key, len(row.input))

    async def _call_method(self, run: TaskRuns, incoming: Incoming, arguments: tuple[Any, ...]) -> Any:
        if incoming.is_stream:
            async with contextlib.aclosing(incoming.method.start(run, arguments)) as values:
                incoming.send(Reply(incoming.call.id, incoming.seal(await anext(values))))
            return None
        if (earlier := self._last_changes.get(key := run._row_key)) is not None and not incoming.is_transaction:
            await asyncio.shield(earlier)
        if not incoming.is_transaction:
            return await incoming.method.start(run, arguments)
        end = self._last_changes[key] = asyncio.Future()
        try:
            if earlier is not None:
                await asyncio.shield(earlier)
            return await incoming.method.start(run, arguments)
        finally:
            end.set_result(None)
            if self._last_changes.get(key) is end:
                del self._last_changes[key]

    async def _check_sender(self, incoming: Incoming) -> None:
        """Refuse a late copy of a step's call or of a message, as their receivers in ``delivery/`` do."""
        extra = incoming.extra
        if type(incoming) is StepCall:
            incoming.check_sender()
        elif extra.sender is None or not await is_in_outbox(
            self._host.storage, Address(*extra.sender), extra.message, incoming.id.caller
        ):
            raise Moved("this is a late copy of a message that has left its outbox; it was not run again")

    async def _skip(self, run: TaskRuns, incoming: Incoming) -> msgspec.Raw:
        """Answer a sender that gives up on its request. Unless that has taken effect, it cannot do so later."""
        if type(incoming) is IncomingMessage:  # the message then leaves its outbox, so it needs no receipt
            return _FALSE if await run._request.has_taken_effect() else _TRUE
        outcome = (await run._request.apply(lambda row: row)).outcome
        if outcome == "skipped":
            return encode_verdict(SKIPPED, incoming.call.arguments)
        return _TRUE if outcome == "created" else _NONE

    async def _wait_for_outcome(self, run: TaskRuns, incoming: Incoming, watch: Watch) -> JournalEntry | None:
        """Return the answer to ``execute``. After None, the caller asks for the result in a second request."""
        until = min(incoming.arrived_at + incoming.timeout / 2, time.monotonic() + EXECUTE_SECONDS)
        incoming.is_read = True  # so the wait ends if its caller leaves
        try:
            row = run._started and await self._parts.waiters.wait(run._started, watch, until)
        except QuorateError:
            return None
        if row is None or row.ended is None or not row.incarnation:
            return None
        return view.outcome_of(row) if await self._may_reveal_outcome(run, incoming) else None

    async def _may_reveal_outcome(self, run: TaskRuns, incoming: Incoming) -> bool:
        """Let the middleware see a call of ``result``, so that it can refuse to hand out the outcome."""
        extensions, is_allowed = self._runtime.extensions, False
        if incoming.info is None:
            return True

        async def proceed() -> None:
            nonlocal is_allowed
            is_allowed = True

        info = extensions.describe("stream", incoming.method.component, run.key, "result", incoming.headers)
        finishes, failure = extensions.observe(info), None
        try:
            await extensions.around(info, proceed)
        except Exception as error:
            failure = extensions.exceptions.capture(error, f"{run._shown}: result()", has_caller=True)
            if not (is_allowed or is_transient(error)):
                raise Refused(failure) from None
        finally:
            for finish in finishes:
                finish(failure)
        return is_allowed


async def _refusing[T](request: Awaitable[T]) -> T:
    """Pass the errors of Quorate's own code on to the caller unchanged, and not as those of a method."""
    try:
        return await request
    except CallFailed:
        raise
    except QuorateError as error:
        raise Refused(error) from None


def _conclude(incoming: Incoming, result: object, error: QuorateError | None) -> None:
    if error is not None:
        incoming.fail(error)
    elif not incoming.is_answered:
        incoming.answer(result, None)
        incoming.is_answered = True
        for finish in incoming.observers or ():
            finish(None)
