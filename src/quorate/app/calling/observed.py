"""Outgoing calls as observers see them. References wrap their caller in this class if the app is traced."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any, Final, final

from quorate.app.calling.reference import Calls, Reference
from quorate.app.model.extensions import Extensions, Outgoing
from quorate.app.model.methods import Method

__all__ = ["ObservedCalls"]

_FAILURES: Final = (Exception, asyncio.CancelledError)  # not GeneratorExit: leaving a stream early is not a failure


@final
class ObservedCalls:
    """Wraps the calls and streams of a caller."""

    def __init__(self, calls: Calls, extensions: Extensions) -> None:
        self._calls = calls
        self._extensions = extensions

    def _begin(self, method: Method) -> list[Outgoing]:
        return [
            outgoing
            for observer in self._extensions.injectors
            if (outgoing := observer.send(method.kind, method.component, method.name)) is not None
        ]

    async def call(self, reference: Reference, method: Method, arguments: Any, named: Any) -> Any:
        """See :meth:`Caller.call`."""
        observed, failure = self._begin(method), None
        try:
            return await self._calls.call(reference, method, arguments, named)
        except _FAILURES as error:
            failure = error
            raise
        finally:
            for leave, finish in reversed(observed):
                leave()
                finish(failure)

    async def stream(self, reference: Reference, method: Method, arguments: Any, named: Any) -> AsyncIterator[Any]:
        """See :meth:`Caller.stream`."""
        values: Any = self._calls.stream(reference, method, arguments, named)
        observed, failure = self._begin(method), None
        try:
            async with contextlib.aclosing(values):
                try:
                    first = await anext(values, values)
                finally:  # the caller's code between two values runs outside of the stream's context
                    for leave, _ in reversed(observed):
                        leave()
                if first is not values:
                    yield first
                    async for value in values:
                        yield value
        except _FAILURES as error:
            failure = error
            raise
        finally:
            for _, finish in reversed(observed):
                finish(failure)
