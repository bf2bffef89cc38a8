"""Handles that are opened by asking the cluster, in asyncio: to be awaited, or entered with ``async with``."""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine, Generator
from types import TracebackType
from typing import Any, Protocol

__all__ = ["Opening", "opening"]


class _Entered(Protocol):
    async def __aenter__(self) -> Any: ...

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None: ...


class Opening[M: _Entered]:
    """A handle that is being opened: ``handle = await opening``, or ``async with opening as handle``.

    Nothing is sent before.
    """

    def __init__(self, open: Callable[[], Coroutine[Any, Any, M]]) -> None:
        self._open = open
        self._handle: M | None = None

    def __await__(self) -> Generator[Any, Any, M]:
        return self._open().__await__()

    async def __aenter__(self) -> M:
        handle = self._handle = await self._open()
        await handle.__aenter__()
        return handle

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._handle is not None, "a block is entered before it is left"
        await self._handle.__aexit__(kind, value, trace)


def opening[**P, M: _Entered](method: Callable[P, Coroutine[Any, Any, M]]) -> Callable[P, Opening[M]]:
    """Let the result of a coroutine function also be entered with ``async with``."""

    @functools.wraps(method)
    def opened(*arguments: P.args, **named: P.kwargs) -> Opening[M]:
        return Opening(lambda: method(*arguments, **named))

    return opened
