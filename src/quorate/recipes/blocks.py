"""The base of handles that hold one thing in the cluster, from their creation to the end of a block."""

from __future__ import annotations

from types import TracebackType
from typing import NoReturn, Self

from quorate.errors import QuorateError
from quorate.recipes._blocks import SafeBlock
from quorate.recipes.context import NOT_PICKLED

__all__ = ["TaskBlock", "ThreadBlock"]


class _Holding:
    """What the handles for threads and for asyncio share."""

    __slots__ = ()

    def _abandon(self) -> None:
        """Let go after an interruption of ``_end``, however far that came."""
        raise NotImplementedError

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)


class ThreadBlock(_Holding, SafeBlock):
    """A context manager for threads that lets go wherever Ctrl-C arrives."""

    __slots__ = ()

    def _end(self, error: BaseException | None) -> None:
        """Let go, and wait for the cluster. ``error`` is the exception that leaves the block, or None."""
        raise NotImplementedError


class TaskBlock(_Holding):
    """A context manager for asyncio that lets go even if its end is canceled."""

    __slots__ = ()

    async def _end(self, error: BaseException | None) -> None:
        """See :class:`ThreadBlock`."""
        raise NotImplementedError

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self._end(value)
        except QuorateError:
            raise
        except BaseException:
            self._abandon()
            raise
