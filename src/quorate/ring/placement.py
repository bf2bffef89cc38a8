"""The protocol that all placement algorithms implement, so that they are interchangeable."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Protocol, TypeAlias, runtime_checkable

__all__ = ["Key", "Placement"]

Key: TypeAlias = str | bytes | bytearray | memoryview
"""A str or a bytes-like object. A str has the same owner as its UTF-8 encoding."""


@runtime_checkable
class Placement(Protocol):
    """Maps keys to named nodes.

    All placements raise TypeError for a key that is neither a str nor bytes-like, :class:`quorate.errors.EmptyRing` for
    a lookup without nodes, and :class:`quorate.errors.InvalidArgument` if ``n`` is out of range. A placement is
    immutable: each change returns a new one, and any thread may read it at any time.

    >>> from quorate.ring import Ring
    >>> isinstance(Ring(["a", "b"]), Placement)
    True
    """

    def __getitem__(self, key: Key, /) -> str:
        """Return the node that owns the key."""

    def node(self, key: Key, /) -> str:
        """Return the node that owns the key, like ``self[key]``."""

    def nodes(self, key: Key, n: int, *, zones: bool = False) -> tuple[str, ...]:
        """Return the first ``n`` distinct nodes for the key, in order of preference. The first is the owner.

        With ``zones``, the nodes are spread over as many zones as possible.
        """

    def node_many(self, keys: Iterable[Key]) -> list[str]:
        """Return the owner of each key, in order."""

    def __len__(self) -> int:
        """Return the number of nodes."""

    def __iter__(self) -> Iterator[str]:
        """Iterate over the names of the nodes."""

    def __contains__(self, name: object, /) -> bool:
        """Return whether there is a node with this name."""
