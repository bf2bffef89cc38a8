"""Incoming calls as invocations: plain calls and reads, casts, streams and idempotent calls."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
from collections.abc import Awaitable, Callable
from typing import Any, Final, final

import msgspec

from quorate.app.hosting.capacity import Line
from quorate.app.hosting.invocation import Invocation, Refused
from quorate.app.model.component import Component
from quorate.app.model.context import CallId
from quorate.app.model.functions import resolve
from quorate.app.model.methods import Method
from quorate.app.state.changes import Changes
from quorate.app.state.key import TooLarge
from quorate.app.state.results import find_result, keep_result
from quorate.app.state.view import StateView
from quorate.app.transport.failures import encode_error
from quorate.app.transport.wire import CREDITS, Call, End, Extra, Reply, SendAnswer
from quorate.errors import (
    CallFailed,
    Indeterminate,
    InvalidArgument,
    LimitExceeded,
    QuorateError,
    RequestTimeout,
    Unsupported,
)

__all__ = ["Cast", "Idempotent", "Incoming", "Stream", "Transaction"]

_NO_EXTRA: Final = Extra()


class Incoming(Invocation):
    """A plain call or a read, and the base class of the others."""

    __slots__ = ("call", "is_started", "method", "send")

    def __init__(self, call: Call, method: Method, line: Line, send: SendAnswer, arrived_at: float) -> None:
        Invocation.__init__(self, method.kind, method.name, method.timeout, arrived_at + call.seconds)
        self.line, self.arrived_at, self.timeout = line, arrived_at, call.seconds
        self.call = call
        self.method = method
        self.send = send
        self.is_read = method.is_read
        self.chain = call.chain
        self.is_started = False
        """Whether the method has begun to run."""
        if call.extra is not None:
            self.headers = call.extra.headers

    def run(self, component: Component[Any], state: StateView) -> Awaitable[Any]:
        """See :class:`Invocation`."""
        method, call = self.method, self.call
        try:
            is_same_version = call.signature == method.signature
            arguments = method.exact_arguments.decode(call.arguments) if is_same_version else self._arguments()
            self.is_started = True
        except msgspec.DecodeError:
            arguments = self._arguments()
        if self.info is not None:
            return self.around(functools.partial(method.start, component, arguments))
        if method.keywords:
            return method.start(component, arguments)  # type: ignore[no-any-return]
        return method.function(component, *arguments)  # type: ignore[no-any-return]

    def _arguments(self) -> tuple[Any, ...]:
        try:
            arguments = self.method.receive_arguments(self.call.arguments, self.call.signature)
        except (InvalidArgument, Unsupported) as error:
            raise Refused(error) from None
        self.is_started = True
        return arguments

    def seal(self, result: Any) -> msgspec.Raw:
        """See :class:`Invocation`."""
        return msgspec.Raw(self.method.encode_result(result))

    def answer(self, result: Any, error: QuorateError | None) -> None:
        """See :class:`Invocation`."""
        if error is None:
            self.send(Reply(self.call.id, msgspec.Raw(self.method.encode_result(result)), self.open_calls > 0))
            return
        if self.has_called and not isinstance(error, (CallFailed, Indeterminate)):
            error = Indeterminate(f"{error}; the calls that {self.name}() has made may have happened")
        is_open = self.open_calls > 0 or self.task is not None
        self.send(msgspec.structs.replace(encode_error(self.call.id, error), is_open=is_open))

    def abandon(self) -> None:
        """The caller does not wait any more. A call that has started goes on; a read or a stream ends."""
        self.start_by = 0.0
        if self.task is not None and (self.is_read or self.is_stream) and not self.is_answered:
            self.task.cancel()
            self.fail(RequestTimeout(f"the caller of {self.method.shown} does not wait any more"))


@final
class Cast(Incoming):
    """A call without a caller. ``not_run`` is called with the reason if it does not start here."""

    def __init__(
        self, call: Call, method: Method, line: Line, not_run: Callable[[Call, QuorateError], None], arrived_at: float
    ) -> None:
        super().__init__(call, method, line, lambda message: None, arrived_at)
        self.start_by, self.timeout = math.inf, 0.0
        self.limit = call.seconds if self.limit is None else self.limit  # the caller's version may declare a cast
        self._not_run = not_run

    def run(self, component: Component[Any], state: StateView) -> Awaitable[Any]:
        """See :class:`Invocation`. Nobody would notice a result that still has to be awaited."""
        return resolve(Incoming.run(self, component, state))

    def answer(self, result: Any, error: QuorateError | None) -> None:
        """See :class:`Invocation`."""
        if error is not None and not self.is_started:
            self._not_run(self.call, error)


@final
class Stream(Incoming):
    """Sends as many values as the caller has asked for."""

    def __init__(self, call: Call, method: Method, line: Line, send: SendAnswer, arrived_at: float) -> None:
        super().__init__(call, method, line, send, arrived_at)
        self.is_stream = True
        self._credits = CREDITS
        self._room: asyncio.Future[None] | None = None

    def run(self, component: Component[Any], state: StateView) -> Awaitable[Any]:
        """See :class:`Invocation`."""
        arguments = self._arguments()
        return self.around(lambda: self._send_values(self.method.start(component, arguments), state))

    async def _send_values(self, values: Any, state: StateView) -> None:
        try:
            async with contextlib.aclosing(values):
                async for value in values:
                    data = self.seal(value)
                    await state.wait_until_durable()  # the value may come from an attribute that a call has just set
                    while self._credits <= 0:
                        self._room = asyncio.Future()
                        await self._room
                    self._credits -= 1
                    self.send(Reply(self.call.id, data))
        except QuorateError as error:
            if state.refusal is None:
                raise
            raise Refused(Indeterminate(str(error))) from None  # a write that it has waited for was dropped

    def add_credit(self, values: int) -> None:
        """The caller accepts further values."""
        self._credits = min(self._credits + values, CREDITS)
        if self._room is not None and not self._room.done():
            self._room.set_result(None)

    def answer(self, result: Any, error: QuorateError | None) -> None:
        """See :class:`Invocation`."""
        self.send(End(self.call.id) if error is None else encode_error(self.call.id, error))


class Transaction(Incoming):
    """A call whose writes are one commit.

    This class serves callers whose version of the app declares an idempotent method as plain. They never repeat a call,
    so no result is kept.
    """

    __slots__ = ()

    def __init__(self, call: Call, method: Method, line: Line, send: SendAnswer, arrived_at: float) -> None:
        Incoming.__init__(self, call, method, line, send, arrived_at)
        self.is_transaction = True

    async def run(self, component: Component[Any], state: StateView) -> Any:
        """See :class:`Invocation`. The commit is only queued; the activation holds the answer back until it ends."""
        try:
            if not state.key.is_loaded:
                await state.key.load()
            earlier = await self._find_earlier(state)
        except QuorateError as error:
            raise Refused(error) from None
        if earlier is not None:
            return earlier
        changes = state.begin(self)
        try:
            result = self._encode(await self._run_method(component, state))
            try:
                await self._record(state, changes, result)
                state.commit()
            except QuorateError as error:
                raise Refused(error) from None
        except BaseException:
            state.abort()
            raise
        return msgspec.Raw(result)

    def _find_earlier(self, state: StateView) -> Awaitable[Any]:
        """Return the result of an earlier attempt, or None."""
        return resolve(None)

    def _run_method(self, component: Component[Any], state: StateView) -> Awaitable[Any]:
        return Incoming.run(self, component, state) if self.info is None else self._run_middleware(component, state)

    async def _run_middleware(self, component: Component[Any], state: StateView) -> Any:
        """Once the method has raised after a write, middleware can neither repeat it nor have its writes committed."""
        arguments = self._arguments()
        failure: BaseException | None = None

        async def proceed() -> Any:
            nonlocal failure
            if failure is not None:
                raise failure
            writes = state.attempted_writes
            try:
                return await self.method.start(component, arguments)
            except BaseException as error:
                if state.attempted_writes > writes:
                    failure = error
                raise

        result = await self.around(proceed)
        if failure is not None:
            raise failure
        return result

    def _encode(self, result: Any) -> bytes:
        data = self.method.encode_result(result)
        try:
            self.method.decode_result(data)  # a call whose caller would see an error must store nothing
        except CallFailed as error:
            raise Refused(error) from None
        return data

    async def _record(self, state: StateView, changes: Changes, result: bytes) -> None:
        """Add to the changes what a later attempt needs to find."""

    def answer(self, result: Any, error: QuorateError | None) -> None:
        """See :class:`Invocation`. A refused commit is reported like a refused write in a plain call."""
        if isinstance(error, LimitExceeded):
            is_full = not isinstance(error, TooLarge)
            error = CallFailed(f"{self.name}() was not stored: {error}", type="LimitExceeded", text=str(error))
            error._is_prevented = is_full
        Incoming.answer(self, result, error)


class Idempotent(Transaction):
    """A transaction that runs unless its result is stored already."""

    __slots__ = ("extra", "id")

    def __init__(self, call: Call, method: Method, line: Line, send: SendAnswer, arrived_at: float) -> None:
        Incoming.__init__(self, call, method, line, send, arrived_at)
        self.is_transaction = True
        assert call.idempotency_key is not None, "an idempotent call has a key"
        self.extra = extra = call.extra or _NO_EXTRA
        expires = self.start_by + max(extra.retention - call.seconds, 0.0) + (self.limit or 0.0)
        self.id = self.call_id = CallId(
            *call.idempotency_key, expires, extra.digest, None, extra.still_open, call.lowest_of_key,
            extra.is_for_message, extra.request_digest,
        )  # fmt: skip

    def _find_earlier(self, state: StateView) -> Awaitable[Any]:
        return find_result(state.key, self.id)

    async def _record(self, state: StateView, changes: Changes, result: bytes) -> None:
        # A call without any effect can simply run again, unless a repeated outer call relies on its answer.
        if changes or self.has_called or not self.id.number or "/" in self.id.caller:
            await keep_result(state.key, changes, self.id, result)
