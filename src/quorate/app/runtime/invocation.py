"""Invocations, and those that the worker itself starts. ``core/worker/invocation.pxi`` has their life cycle."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, final

from quorate.app.core._core import BaseInvocation, Refused
from quorate.app.model.component import Component
from quorate.app.model.context import Runtime
from quorate.app.model.extensions import CallInfo, Proceed
from quorate.app.model.functions import resolve
from quorate.app.state.view import StateView
from quorate.errors import Overloaded, QuorateError, TooLate

__all__ = ["Hold", "Holder", "InternalCall", "Invocation", "Refused"]


class Invocation(BaseInvocation):
    """A call, read, cast, stream, message, reminder, timer or hook. Its activation decides when it runs."""

    __slots__ = ()

    runtime: Runtime
    info: CallInfo | None

    def overloaded(self, key: object, reason: str) -> Overloaded:
        """Return the error for not starting the invocation."""
        return TooLate(f"{key}: {self.name}() was not started, because it could not finish in time: {reason}")

    def around(self, proceed: Proceed) -> Awaitable[Any]:
        """Run the user's code inside the app's middleware."""
        return proceed() if self.info is None else resolve(self.runtime.extensions.around(self.info, proceed))


@final
class InternalCall(Invocation):
    """An invocation that the worker itself starts. ``outcome`` becomes its error, or None."""

    def __init__(
        self, kind: str, name: str, limit: float, function: Callable[[InternalCall, Component[Any], StateView], object]
    ) -> None:
        super().__init__(kind, name, limit)
        self.outcome: asyncio.Future[QuorateError | None] = asyncio.Future()
        self._function = function

    def run(self, component: Component[Any], state: StateView) -> Awaitable[Any]:
        """See :class:`Invocation`."""
        return resolve(self._function(self, component, state))

    def answer(self, result: Any, error: QuorateError | None) -> None:
        """See :class:`Invocation`."""
        if not self.outcome.done():
            self.outcome.set_result(error)


class Holder(Protocol):
    """Background work that keeps a key active; see :meth:`Activation.hold`."""

    def close(self) -> None:
        """The key is being deactivated, and starts no more transactions. Other writes may still succeed."""

    async def finish(self, deadline: float) -> None:
        """The key's calls have ended. Its writes are refused when this returns, which should be by ``deadline``."""


@final
class Hold(Invocation):
    """Keeps its key active in the way of an open stream, which also ends with the deactivation."""

    def __init__(self, holder: Holder) -> None:
        super().__init__("hook", "hold", None)
        self.holder = holder

    def answer(self, result: Any, error: QuorateError | None) -> None:
        """See :class:`Invocation`."""
        self.holder.close()
