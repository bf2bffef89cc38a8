"""``self.state`` as components use it. :mod:`quorate.app.state` implements it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, Generic, TypeVar, overload

from quorate.app.model.listing import Listing
from quorate.errors import Unsupported

__all__ = ["State", "StateMap"]

T = TypeVar("T")


class StateMap(ABC, Generic[T]):
    """Values of one type by text keys. Each item is stored separately, so a write touches only that item."""

    @overload
    async def get(self, key: str) -> T | None: ...
    @overload
    async def get(self, key: str, *, default: T) -> T: ...
    @abstractmethod
    async def get(self, key: str, *, default: T | None = None) -> T | None:
        """Return the value of a key, or ``default``."""

    @abstractmethod
    async def put(self, key: str, value: T) -> None:
        """Store the value of a key. Raises InvalidArgument if the type of the map could not read it back as it is."""

    @abstractmethod
    async def delete(self, key: str) -> None:
        """Delete a key, if it exists."""

    @abstractmethod
    async def clear(self) -> None:
        """Delete all keys at once. Their space is freed in the background."""

    @abstractmethod
    def items(
        self, prefix: str = "", *, after: str | None = None, reverse: bool = False, limit: int | None = None
    ) -> Listing[tuple[str, T]]:
        """Yield at most ``limit`` keys with a prefix and their values, sorted by key. They are read page by page.

        ``after`` is the last key of an earlier listing: this listing continues after it, or below it with ``reverse``.
        Use ``async for``, or ``for`` in a plain ``def`` method.

        Raises Rejected if another call clears the map before the last page is read.
        """

    def keys(
        self, prefix: str = "", *, after: str | None = None, reverse: bool = False, limit: int | None = None
    ) -> Listing[str]:
        """Yield the keys of :meth:`items`."""
        return Listing(key async for key, _ in self.items(prefix, after=after, reverse=reverse, limit=limit))

    def values(
        self, prefix: str = "", *, after: str | None = None, reverse: bool = False, limit: int | None = None
    ) -> Listing[T]:
        """Yield the values of :meth:`items`."""
        return Listing(value async for _, value in self.items(prefix, after=after, reverse=reverse, limit=limit))


class State(ABC):
    """The ``self.state`` of a component: one value, and any number of maps.

    In an idempotent call, all writes are stored together when the method returns. Elsewhere each write is durable when
    it returns. A write raises Moved if this worker does not own the key any more.
    """

    __slots__ = ()

    @abstractmethod
    async def get(self, type: type[T], *, default: T) -> T:
        """Return the value as ``type``, or ``default`` if there is none. The store is read once per activation.

        Raises InvalidArgument if the stored value does not fit the type, and Unsupported if it has a later schema.
        """

    @abstractmethod
    async def put(self, value: Any) -> None:
        """Store the value. Raises InvalidArgument if its own class could not read it back as it is.

        Logs a warning if it does not fit the type that :meth:`get` last asked for.
        """

    @abstractmethod
    async def delete(self) -> None:
        """Delete the value. Maps and reminders stay."""

    async def erase(self) -> None:
        """Remove the key: its value, maps, reminders, index rows, set-aside messages and the contents of kept results.

        Messages that it has sent are still delivered. A later write, also in this call, begins a new key, and the next
        call gets a new instance. Raises Unsupported while a worker of Quorate 0.2 or older runs.
        """
        raise Unsupported(f"{type(self).__name__} cannot erase a key: override erase()")

    @abstractmethod
    def map(self, name: str, type: type[T]) -> StateMap[T]:
        """Return the map with this name, whose values have this type."""
