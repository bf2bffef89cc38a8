"""The base of handles that hold one thing in the cluster, from their creation to the end of a block."""

from __future__ import annotations

from types import TracebackType
from typing import Self

from quorate.errors import QuorateError
from quorate.recipes._blocks import ThreadBlock

__all__ = ["TaskBlock", "ThreadBlock"]


class TaskBlock:
    """A context manager for asyncio that lets go even if its end is canceled. :class:`ThreadBlock` is for threads."""

    __slots__ = ()

    async def _end(self, error: BaseException | None) -> None:
        """Let go, and wait for the cluster. ``error`` is the exception that leaves the block, or None."""
        raise NotImplementedError

    def _abandon(self) -> None:
        """Let go in the background, however far :meth:`_end` came."""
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
