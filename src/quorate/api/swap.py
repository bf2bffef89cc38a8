"""The result of a compare-and-set."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["Swap"]


@dataclass(frozen=True)
class Swap:
    """The result of :meth:`Client.compare_and_set`. True if the key was written.

    ``revision`` is the key's current ``mod_revision``, or 0 if the key does not exist.
    """

    done: bool
    revision: int

    def __bool__(self) -> bool:
        return self.done
