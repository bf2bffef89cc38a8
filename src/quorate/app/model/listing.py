"""An iterator that supports ``async for`` in coroutines, and ``for`` in plain ``def`` methods."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from typing import Any, NoReturn, TypeVar

from quorate.app.model.functions import wait
from quorate.client.reporting.frames import hide_own_locals
from quorate.errors import ConfigError, QuorateError

__all__ = ["Listing"]

T_co = TypeVar("T_co", covariant=True)


class Listing(AsyncGenerator[T_co]):
    """Values that are read page by page: use ``async for``, or ``for`` in a plain ``def`` method."""

    def __init__(self, values: AsyncIterator[T_co]) -> None:
        self._values = values

    async def __anext__(self) -> T_co:
        try:
            return await anext(self._values)
        except QuorateError as error:
            hide_own_locals(error)
            raise

    async def asend(self, value: None) -> T_co:
        """Return the next value, as an async generator does. ``value`` is ignored."""
        return await anext(self)

    async def athrow(self, error: Any, value: Any = None, traceback: Any = None, /) -> NoReturn:
        """End the iteration and raise an exception, as an async generator does.

        ``error`` is the exception, or its class with ``value`` as the argument. ``traceback`` is ignored.
        """
        await self.aclose()
        if isinstance(error, type):
            error = value if isinstance(value, error) else error() if value is None else error(value)
        raise error

    async def aclose(self) -> None:
        """End the iteration early. Dropping the iterator does the same."""
        if (close := getattr(self._values, "aclose", None)) is not None:
            await close()

    def __iter__(self) -> Iterator[T_co]:
        if asyncio._get_running_loop() is not None:
            raise ConfigError("a listing is read page by page: use `async for` in `async def`")
        while values := wait(self._next()):
            yield values[0]

    async def _next(self) -> list[T_co]:
        async for value in self:
            return [value]
        return []
