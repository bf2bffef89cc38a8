"""Incoming calls: decoded, run as invocations of an activation, and answered."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeAlias, final

import msgspec

from quorate.app.model.component import Component
from quorate.app.model.methods import Method
from quorate.app.transport.peers import encode_error
from quorate.app.transport.wire import Call, End, Message, Reply
from quorate.errors import Indeterminate, InvalidArgument, NotHappened, QuorateError

__all__ = ["Incoming", "SendAnswer"]

SendAnswer: TypeAlias = Callable[[Message], None]
"""Sends an answer to the caller."""

CREDITS: Final = 16
"""How many values of a stream are sent before its caller has requested more."""


@final
class Incoming:
    """A call, a read, a cast or a stream of another process; a :class:`Invocation`."""

    __slots__ = (
        "_credits", "_room", "answer", "call", "chain", "deadline", "is_over", "is_read", "is_stream", "method", "task",
    )  # fmt: skip

    def __init__(self, call: Call, method: Method, answer: SendAnswer) -> None:
        self.call = call
        self.method = method
        self.answer = answer
        self.is_read = method.is_read
        self.is_stream = method.is_stream
        self.chain = call.chain
        self.deadline = time.monotonic() + call.seconds
        self.is_over = False
        """Whether the call has been answered, and cannot be cancelled any more."""
        self.task: asyncio.Task[None] | None = None
        if method.is_stream:
            self._credits = CREDITS
            self._room: asyncio.Future[None] | None = None

    @property
    def name(self) -> str:
        """See :class:`Invocation`."""
        return self.method.name

    def start(self, component: Component[Any]) -> Coroutine[Any, Any, Any] | None:
        """See :class:`Invocation`."""
        try:
            arguments = self.method.decode_arguments(self.call.arguments)
        except InvalidArgument as error:
            self.fail(error)
            return None
        started = self.method.start(component, arguments)
        if self.is_stream:
            return self._stream(started)
        if self.call.idempotency_key is not None:
            return self._once(component, started)
        coroutine: Coroutine[Any, Any, Any] = started
        return coroutine

    def done(self, result: Any) -> None:
        """See :class:`Invocation`. Streams and idempotent calls have answered already."""
        if not self.is_over:
            self.is_over = True
            if self.call.id:
                self.answer(Reply(self.call.id, result))

    async def _once(self, component: Component[Any], coroutine: Coroutine[Any, Any, Any]) -> None:
        """Run an idempotent call, unless it has been done before. Its result is stored together with the state that it
        writes."""
        state, key = component.state, self.call.idempotency_key
        assert key is not None, "an idempotent call has a key"
        try:
            earlier_result = await state.begin(key)
        except BaseException:
            coroutine.close()
            raise
        if earlier_result is not None:
            coroutine.close()
            self.is_over = True
            self.answer(Reply(self.call.id, earlier_result))
            return
        try:
            data = self.method.encode_result(await coroutine)
        except BaseException:
            state.abandon()
            raise
        try:
            await state.finish(data, self.deadline - time.monotonic())
        except (NotHappened, Indeterminate) as error:
            self.fail(error)  # unchanged, because the class tells the caller whether to send the call again
            return
        self.is_over = True
        self.answer(Reply(self.call.id, msgspec.Raw(data)))

    async def _stream(self, values: Any) -> None:
        """Send the values of a stream, as many as the caller has requested."""
        id = self.call.id
        try:
            async for value in values:
                while self._credits <= 0:
                    self._room = asyncio.get_running_loop().create_future()
                    await self._room
                self._credits -= 1
                self.answer(Reply(id, value))
        finally:
            await values.aclose()
        self.is_over = True
        self.answer(End(id))

    def add_credit(self, values: int) -> None:
        """The caller of the stream accepts further values."""
        self._credits = min(self._credits + values, CREDITS)
        if self._room is not None and not self._room.done():
            self._room.set_result(None)

    def fail(self, error: QuorateError) -> None:
        """Answer with an error. A cast has no answer."""
        self.is_over = True
        if self.call.id:
            self.answer(encode_error(self.call.id, error))

    def cancel(self) -> None:
        """Cancel the call, because its caller does not wait any more."""
        self.deadline = 0.0
        if self.task is not None:
            self.task.cancel()
