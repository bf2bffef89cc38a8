"""Classes for threads. Generated from recipes/partitions.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, final

from quorate.client.keys import Key, Value, value_of
from quorate.errors import InvalidArgument
from quorate.recipes.blocks import ThreadBlock
from quorate.recipes.callback_checks import check_callback
from quorate.recipes.calls import ThreadCaller
from quorate.recipes.context import RecipeContext, ThreadRunner
from quorate.recipes.endless import wait_limit
from quorate.recipes.options import count_of
from quorate.recipes.partitioning.functions import ThreadFunction
from quorate.recipes.partitioning.member import Member
from quorate.recipes.partitioning.table import PARTITIONS_MAX, Table
from quorate.recipes.partitions import PartitionsView, PartitionView, member_options, start_routing

__all__ = ["Partition", "Partitions"]


@final
class Partition(PartitionView):
    """A partition that this process owns: the argument of the function of :meth:`Client.partitions`."""

    __slots__ = ()

    def commit(self, checkpoint: Value, *, timeout: float | None = None) -> None:
        """Store a checkpoint of up to 64 KiB, at which the next owner begins.

        Raises LockLost if this process does not own the partition any more, and like any write.
        """
        self._runner.run(self._tenure.commit(bytes(value_of(checkpoint)), timeout))

    def wait(self, timeout: float = math.inf) -> bool:
        """Sleep until :attr:`stopping` is set, but at most ``timeout`` seconds. Return :attr:`stopping`."""
        stopping: bool = self._runner.run(self._tenure.waits.until(self._tenure.is_stopping, wait_limit(timeout)))
        return stopping


@final
class Partitions(PartitionsView, ThreadBlock):
    """Partitions that the members share evenly. A context manager, made by :meth:`Client.partitions`.

    * CONNECTED: each partition has one owner, except for the moment of its move.
    * SUSPENDED: this process keeps its partitions while its lease lasts. Look-ups use the last known owners.
    * LOST: its functions are stopped before the next owners begin. It joins again by itself.

    >>> import quorate
    >>> def consume(partition):
    ...     partition.commit(b"position 7")
    ...     partition.wait()
    >>> with quorate.local() as client:
    ...     with client.partitions("orders", 4, consume, member="a", data=b"10.0.0.7:8000") as partitions:
    ...         partitions.owned, partitions.number("user:42"), partitions.owner("user:42")
    ([0, 1, 2, 3], 2, PartitionOwner(name='a', data=b'10.0.0.7:8000'))
    """

    __slots__ = ()

    @classmethod
    def open(
        cls,
        context: RecipeContext,
        runner: ThreadRunner,
        name: Key,
        count: int,
        function: Callable[[Partition], Any] | None,
        *,
        member: str | None,
        data: Value,
        lease: float,
        stop_seconds: float,
        wait_for_restart: float,
        timeout: float | None,
    ) -> Partitions:
        """Follow the owners, and join them if there is a function."""
        table, limit = Table(context, name, count_of(count, "count", PARTITIONS_MAX)), context.seconds(timeout)
        joiner = None
        if function is not None:
            check_callback("function", function, ("partition",), runner.can_await)
            calls = ThreadFunction(function, lambda tenure: Partition(tenure, runner))
            options = member_options(calls, member, data, lease, stop_seconds, wait_for_restart)
            joiner = Member(table, options, ThreadCaller())
        elif member is not None or data or wait_for_restart:
            raise InvalidArgument(
                "a process without a function is no member; pass one, or omit the options of a member"
            )
        try:
            if joiner is None:
                runner.run(start_routing(table, limit))
            else:
                runner.run(joiner.open(timeout))
            return cls(table, joiner, runner)
        except BaseException:
            if joiner is None:
                table.close()
            else:
                joiner.close()
            raise

    def partition(self, key: Key) -> Partition | None:
        """Return the :class:`Partition` of a key if this process certainly owns it and it is not stopping, or None."""
        partition: Partition | None = self._partition(key)
        return partition

    def close(self) -> None:
        """Leave: set ``stopping``, wait for the functions up to ``stop_seconds``, and hand the partitions over.

        Called from one of the functions, this returns without waiting. A second call does nothing.
        """
        if self._member is None:
            self._table.close()
            self._finalizer.detach()  # `weak_values.pyx` says why
        else:
            self._runner.run(self._member.close())

    def _end(self, error: BaseException | None) -> None:
        self.close()

    def _abandon(self) -> None:
        if self._member is None:
            self._table.close()
        else:
            self._member.close()
