"""``self.state`` as components use it. :mod:`quorate.app.state` implements it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, overload

from quorate.app.model.listing import Listing
from quorate.errors import Unsupported

__all__ = ["State", "StateMap"]


class StateMap[T](ABC):
    """Values of one type by text keys. Each item is stored separately, so a write touches only that item."""

    @overload
    async def get(self, key: str) -> T | None: ...
    @overload
    async def get(self, key: str, *, default: T) -> T: ...
    @abstractmethod
    async def get(self, key: str, *, default: T | None = None) -> T | None:
        """Return the value of ``key``, or ``default`` if the map does not have it.

        Raises InvalidArgument if the stored value does not fit the type of the map.
        """

    @abstractmethod
    async def put(self, key: str, value: T) -> None:
        """Store ``value`` under ``key``, which is text of at most 512 bytes.

        Raises InvalidArgument for an invalid key, or if the type of the map could not read the value back as it is.
        """

    @abstractmethod
    async def delete(self, key: str) -> None:
        """Delete ``key``, if it exists. Raises InvalidArgument for an invalid key."""

    @abstractmethod
    async def clear(self) -> None:
        """Delete all keys at once. Their space is freed in the background."""

    @abstractmethod
    def items(
        self, prefix: str = "", *, after: str | None = None, reverse: bool = False, limit: int | None = None
    ) -> Listing[tuple[str, T]]:
        """Yield keys with their values, sorted by key: ``async for key, order in orders.items("2025-", limit=20)``.

        * ``prefix``: only keys that start with this text.
        * ``after``: the last key of an earlier listing. This listing continues after it, or below it with ``reverse``.
        * ``reverse``: begin with the highest key.
        * ``limit``: the highest number of items.

        The items are read page by page. Use ``async for``, or ``for`` in a plain ``def`` method.

        Raises InvalidArgument for an invalid option, and Rejected if another call clears the map before the last page
        is read.
        """

    def keys(
        self, prefix: str = "", *, after: str | None = None, reverse: bool = False, limit: int | None = None
    ) -> Listing[str]:
        """Yield only the keys. ``prefix``, ``after``, ``reverse``, ``limit`` and errors are as in :meth:`items`."""
        return Listing(key async for key, _ in self.items(prefix, after=after, reverse=reverse, limit=limit))

    def values(
        self, prefix: str = "", *, after: str | None = None, reverse: bool = False, limit: int | None = None
    ) -> Listing[T]:
        """Yield only the values. ``prefix``, ``after``, ``reverse``, ``limit`` and errors are as in :meth:`items`."""
        return Listing(value async for _, value in self.items(prefix, after=after, reverse=reverse, limit=limit))


class State(ABC):
    """The ``self.state`` of a component: one value, and any number of maps.

    In an idempotent call, all writes are stored together when the method returns. Elsewhere each write is durable when
    it returns. A write raises Moved if this worker does not own the key any more, and ConfigError in a ``@read``.
    """

    __slots__ = ()

    @abstractmethod
    async def get[T](self, type: type[T], *, default: T) -> T:
        """Return the value: ``total = await self.state.get(int, default=0)``. The store is read once per activation.

        * ``type``: the type as which the value is decoded.
        * ``default``: the result if no value is stored.

        Raises InvalidArgument if the stored value does not fit the type, or if one of its fields seems to have been
        renamed. Raises Unsupported if it has a later schema.
        """

    @abstractmethod
    async def put(self, value: Any) -> None:
        """Replace the stored value by ``value``.

        Stored fields that the type of :meth:`get` lacks are kept.

        Raises InvalidArgument if the value could not be read back as it is, by its own class or by a type that
        :meth:`get` has asked for. Raises Unsupported if such a field cannot be kept.
        """

    @abstractmethod
    async def delete(self) -> None:
        """Delete the value. Maps and reminders stay."""

    async def erase(self) -> None:
        """Remove the key: its value, maps, reminders, index rows, set-aside messages and the contents of kept results.

        Messages that it has sent are still delivered. A later write, also in this call, begins a new key, and the next
        call gets a new instance.
        """
        raise Unsupported(f"{type(self).__name__} cannot erase a key: override erase()")

    @abstractmethod
    def map[T](self, name: str, type: type[T]) -> StateMap[T]:
        """Return one of the key's maps: ``await self.state.map("orders", Order).put(order.id, order)``.

        * ``name``: text of at most 100 bytes. A map that was never written is empty.
        * ``type``: the type of its values.

        Raises InvalidArgument for an invalid name, and ConfigError unless the component has ``state="store"``.
        """
