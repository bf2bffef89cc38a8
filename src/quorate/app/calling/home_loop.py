"""Moves requests from the event loops of other threads, such as those of Django's async views, to the app's loop.

An app's connections, table and client belong to its *home loop*, in which it was started.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterator
from threading import get_ident
from typing import Any, Final, final

from quorate.errors import ConfigError

__all__ = ["HomeLoop"]


@final
class HomeLoop:
    """The event loop in which this object was created."""

    def __init__(self) -> None:
        self.ended = ""
        """Why the app has ended, after which its loop may no longer run. Empty until then."""
        self._loop: Final = asyncio.get_running_loop()
        self._thread: Final = get_ident()

    @property
    def is_here(self) -> bool:
        """Whether the current thread is that of the home loop."""
        return get_ident() == self._thread

    async def run[T](self, request: Coroutine[Any, Any, T]) -> T:
        """Await a coroutine in the home loop, from any thread."""
        return await (request if self.is_here else self.move(request))

    async def move[T](self, request: Coroutine[Any, Any, T]) -> T:
        """Await a coroutine in a new task of the home loop, which gets the current context variables."""
        if self.ended:
            request.close()
            raise ConfigError(self.ended)
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(request, self._loop))

    @contextlib.contextmanager
    def reading[T](self, values: AsyncGenerator[T]) -> Iterator[Callable[[], Awaitable[list[T]]]]:
        """Run a generator in the home loop until the end of the block.

        The block gets a function that returns a list of the next value, or an empty list after the last one.
        """
        turn = asyncio.Lock()  # a canceled read must end before the generator can be closed

        async def read() -> list[T]:
            async with turn:
                async for value in values:
                    return [value]
                return []

        async def close() -> None:
            async with turn:
                await values.aclose()

        try:
            yield lambda: self.move(read())
        finally:
            # Do not wait, because either loop may be about to end. A loop that has ended has closed its generators.
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(lambda: self._loop.create_task(close()))
