"""Reports outgoing calls to observers. If the app is traced, references send their calls through ``ObservedCalls``."""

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

    def _notify_observers(self, method: Method) -> list[Outgoing]:
        return [
            outgoing
            for observer in self._extensions.injectors
            if (outgoing := observer.send(method.kind, method.component, method.name)) is not None
        ]

    async def call(self, reference: Reference, method: Method, arguments: Any, named: Any) -> Any:
        """See :meth:`Caller.call`."""
        observed, failure = self._notify_observers(method), None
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
        observed, failure = self._notify_observers(method), None
        try:
            async with contextlib.aclosing(values):
                try:
                    first = await anext(values, values)
                finally:  # restore the caller's tracing context now, because its code runs between the values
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
