"""Outgoing calls as observers see them. References use this path only if the app is traced."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any, final

from quorate.app.calling.reference import Calls, Reference
from quorate.app.model.extensions import Extensions, Outgoing
from quorate.app.model.methods import Method

__all__ = ["ObservedCalls"]


@final
class ObservedCalls:
    """Wraps the calls and streams of a caller."""

    def __init__(self, calls: Calls, extensions: Extensions) -> None:
        self._calls = calls
        self._extensions = extensions

    def _observe(self, stack: contextlib.ExitStack, method: Method) -> list[Outgoing]:
        return [
            stack.enter_context(observer.send(method.kind, method.component, method.name))
            for observer in self._extensions.injectors
        ]

    async def call(self, reference: Reference, method: Method, arguments: Any, named: Any) -> Any:
        """See :meth:`Caller.call`."""
        with contextlib.ExitStack() as stack:
            for outgoing in self._observe(stack, method):
                stack.enter_context(outgoing())
            return await self._calls.call(reference, method, arguments, named)

    async def stream(self, reference: Reference, method: Method, arguments: Any, named: Any) -> AsyncIterator[Any]:
        """See :meth:`Caller.stream`."""
        values: Any = self._calls.stream(reference, method, arguments, named)
        with contextlib.ExitStack() as stack:
            async with contextlib.aclosing(values):
                with contextlib.ExitStack() as opening:  # the code between two values is not a part of the stream
                    for outgoing in self._observe(stack, method):
                        opening.enter_context(outgoing())
                    first = await anext(values, values)
                if first is not values:
                    yield first
                    async for value in values:
                        yield value
