"""Classes for threads. Generated from recipes/ring.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from types import TracebackType
from typing import final

from quorate.client.keys import Key
from quorate.recipes.context import RecipeContext, ThreadRunner
from quorate.recipes.ring import (
    LiveRingView,
    RingFollower,
)

__all__ = ["LiveRing"]


@final
class LiveRing(LiveRingView):
    """The hash ring of a group, which follows its members. A context manager, made by :meth:`Client.ring`.

    ``live[key]`` returns the owner of a key without asking anyone. It raises EmptyRing if the group is empty.

    * CONNECTED: the ring is current within milliseconds.
    * SUSPENDED and LOST: look-ups continue with the last ring, and ``age`` grows. It catches up when the cluster is
      back.

    Two processes may briefly have different rings. Where only one may act, use a lock.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     with client.group("cache").join("c1"), client.ring("cache") as live:
    ...         live["user:42"], live.nodes("user:42", 1), live.ring.names
    ('c1', ('c1',), ('c1',))
    """

    __slots__ = ()

    @classmethod
    def open(
        cls, context: RecipeContext, runner: ThreadRunner, name: Key, vnodes: int, seed: int, timeout: float | None
    ) -> LiveRing:
        """Read the group, and follow it."""
        follower = RingFollower(context, name, vnodes, seed, runner)
        try:
            runner.run(follower.start(timeout))
        except BaseException:
            follower.close()
            raise
        return cls(follower)

    def close(self) -> None:
        """Stop following the group. The last ring stays usable. A second call does nothing."""
        self._close()

    def __enter__(self) -> LiveRing:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
