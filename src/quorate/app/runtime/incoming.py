"""Incoming calls, reads, casts and streams as invocations. They extend ``core/worker/invocation.pxi``."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
from collections.abc import Awaitable, Callable
from typing import Any, final

import msgspec

from quorate.app.core._core import Line, TooLarge, new_message_id
from quorate.app.core.records.call_id import CallId, fingerprint
from quorate.app.core.records.failures import CallPrevented, encode_error
from quorate.app.core.records.wire import CREDITS, Call, End, Reply, SendAnswer
from quorate.app.model.component import Component
from quorate.app.model.context import read_only_refusal
from quorate.app.model.functions import resolve
from quorate.app.model.methods import Method
from quorate.app.runtime.invocation import Invocation, Refused
from quorate.app.state.results import reserve
from quorate.app.state.view import StateView
from quorate.errors import (
    AccessDenied,
    CallFailed,
    Indeterminate,
    InvalidArgument,
    LimitExceeded,
    QuorateError,
    RequestTimeout,
    Unsupported,
)

__all__ = ["Cast", "Incoming", "Stream"]


@final
class _Reservation:
    """The barrier of a call that has drawn a salt. Its first use stores the salt."""

    def __init__(self, state: StateView, call_id: CallId) -> None:
        self._state, self._call_id = state, call_id
        self._storing, self._is_stored = asyncio.Lock(), False

    async def __call__(self) -> None:
        await self._state.wait_until_durable()
        async with self._storing:
            if not self._is_stored:
                await reserve(self._state.key, self._call_id)
                self._is_stored = True


class Incoming(Invocation):
    """A call or a read, and the base class of the others."""

    __slots__ = ()

    method: Method

    def __init__(self, call: Call, method: Method, line: Line, send: SendAnswer, arrived_at: float) -> None:
        self._accept(call, method, line, send, arrived_at)

    def _start_method(self, component: Component[Any], arguments: tuple[Any, ...]) -> Awaitable[Any]:
        return self.around(functools.partial(self.method.start, component, arguments))

    async def _run_middleware(self, component: Component[Any], state: StateView) -> Any:
        """Once the method has raised after a write, middleware can neither repeat it nor have its writes committed.

        A call with an ``idempotency_key`` keeps what its method has returned, because a repetition passes through the
        middleware again. It keeps nothing if the middleware has answered in place of the method.
        """
        arguments = self._arguments()
        failure: BaseException | None = None
        is_from_key = self.id is not None and self.id.is_from_key
        self.kept = False if is_from_key else None

        async def proceed() -> Any:
            nonlocal failure
            if failure is not None:
                raise failure
            writes, self.kept = state.attempted_writes, None
            try:
                result = await self.method.start(component, arguments)
            except BaseException as error:
                if state.attempted_writes > writes:
                    failure = error
                raise
            if is_from_key:
                with contextlib.suppress(CallFailed, Refused):  # the middleware may yet convert the result
                    self.kept = msgspec.Raw(self._encode(result))
            return result

        result = await self.around(proceed)
        if failure is not None:
            raise failure
        return result

    async def _repeat(self, earlier: msgspec.Raw | QuorateError) -> Any:
        """Answer a repeated call through the middleware, whose ``proceed()`` gets the outcome of the lookup."""
        unchanged = None

        async def proceed() -> Any:
            nonlocal unchanged
            if isinstance(earlier, QuorateError):
                raise Refused(earlier)
            result = self.method.decode_result(bytes(earlier))
            unchanged = self.method.encode_result(result)
            return result

        data = self.method.encode_result(await self.around(proceed))
        return earlier if data == unchanged else msgspec.Raw(data)  # only the stored bytes mark all secrets

    def derive_id(self, name: str) -> str:
        """Return an id that is the same in each attempt at this call, and differs for any other call.

        An ``idempotency_key`` can be used for a new call once its result has expired. So the first attempt draws a
        salt, and stores that in place of its result before it can pass the id on.
        """
        call_id = self.call_id
        assert call_id is not None, "this call is idempotent, and is running"
        nested = call_id.nested(name)
        if not call_id.is_from_key:
            return fingerprint(nested.caller, nested.number)
        if not call_id.salt:
            call_id.salt, self.barrier = new_message_id().encode(), _Reservation(self.activation.state, call_id)
        return fingerprint(nested.caller, call_id.salt)

    def _arguments(self) -> tuple[Any, ...]:
        try:
            arguments = self.method.receive_arguments(self.call.arguments, self.call.signature)
        except (InvalidArgument, Unsupported) as error:
            raise Refused(error) from None
        self.is_started = True
        return arguments

    def _answer_error(self, error: QuorateError) -> None:
        if self.is_transaction and isinstance(error, LimitExceeded):  # as for a refused write in a plain call
            cls = CallFailed if isinstance(error, TooLarge) else CallPrevented
            error = cls(f"{self.name}() was not stored: {error}", type="LimitExceeded", text=str(error))
        if self.has_called and not isinstance(error, (CallFailed, Indeterminate)):
            error = Indeterminate(f"{error}; the calls that {self.name}() has made may have happened")
        is_open = self.open_calls > 0 or self.task is not None
        self.send(msgspec.structs.replace(encode_error(self.call.id, error), is_open=is_open))

    def abandon(self) -> None:
        """Handle a caller that has stopped waiting. A started call continues; a read or a stream is canceled."""
        self.start_by = 0.0
        if self.task is not None and (self.is_read or self.is_stream) and not self.is_answered:
            self.task.cancel()
            self.fail(RequestTimeout(f"the caller of {self.method.shown} is no longer waiting"))


@final
class Cast(Incoming):
    """A call without a caller. ``not_run`` is called with the reason if it does not start here."""

    def __init__(
        self, call: Call, method: Method, line: Line, not_run: Callable[[Call, QuorateError], None], arrived_at: float
    ) -> None:
        super().__init__(call, method, line, lambda message: None, arrived_at)
        self.start_by, self.timeout, self.is_transaction, self.call_id = math.inf, 0.0, False, None
        self.limit = call.seconds if self.limit is None else self.limit  # the caller's version may declare a cast
        self._not_run = not_run

    def run(self, component: Component[Any], state: StateView) -> Awaitable[Any]:
        """See :class:`Invocation`. An awaitable result is awaited here, because a cast has no caller to notice it."""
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
        self.is_stream, self.is_transaction = True, False
        self._credits = CREDITS
        self._has_credits: asyncio.Future[None] | None = None

    def run(self, component: Component[Any], state: StateView) -> Awaitable[Any]:
        """See :class:`Invocation`."""
        arguments = self._arguments()
        self.refusal: QuorateError | None = self.refusal or read_only_refusal(self)
        return self.around(lambda: self._send_values(self.method.start(component, arguments), state))

    async def _send_values(self, values: Any, state: StateView) -> None:
        try:
            async with contextlib.aclosing(values):
                async for value in values:
                    data = self.seal(value)
                    await state.wait_until_durable()  # the value may come from an attribute that a call has just set
                    while self._credits <= 0:
                        self._has_credits = asyncio.Future()
                        await self._has_credits
                    self._credits -= 1
                    self.send(Reply(self.call.id, data))
        except QuorateError as error:
            # Also re-raise the AccessDenied that a read-only request gets when it tries to write.
            if state.refusal is None or type(error) is type(self.refusal) is AccessDenied:
                raise
            raise Refused(Indeterminate(str(error))) from None  # the stream waited for a write that was then lost

    def add_credit(self, values: int) -> None:
        """Allow the stream to send this many more values."""
        self._credits = min(self._credits + values, CREDITS)
        if self._has_credits is not None and not self._has_credits.done():
            self._has_credits.set_result(None)

    def answer(self, result: Any, error: QuorateError | None) -> None:
        """See :class:`Invocation`."""
        self.send(End(self.call.id) if error is None else encode_error(self.call.id, error))
