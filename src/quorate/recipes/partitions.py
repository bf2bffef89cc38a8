"""Partitions: a fixed number of shares of some work, each owned by one process. `partitioning/` has the logic."""

from __future__ import annotations

import math
import os
import socket
import weakref
from collections.abc import Callable
from typing import Any, NoReturn, final

from quorate.client.flow import Flow
from quorate.client.keys import Key, Value, value_of
from quorate.errors import InvalidArgument
from quorate.recipes.blocks import TaskBlock
from quorate.recipes.callback_checks import check_callback
from quorate.recipes.calls import TaskCaller
from quorate.recipes.context import NOT_PICKLED, RecipeContext, TaskRunner
from quorate.recipes.endless import wait_limit
from quorate.recipes.names import new_token
from quorate.recipes.options import count_of, lease_of
from quorate.recipes.partitioning._routes import Routes
from quorate.recipes.partitioning.functions import TaskFunction
from quorate.recipes.partitioning.member import Member
from quorate.recipes.partitioning.table import PARTITIONS_MAX, PartitionOwner, Table
from quorate.recipes.partitioning.tenure import Function, MemberOptions, Tenure
from quorate.recipes.registration import ring_member

__all__ = ["AsyncPartition", "AsyncPartitions"]


def member_options(
    function: Function, member: str | None, data: Value, lease: float, stop_seconds: float, wait_for_restart: float
) -> MemberOptions:
    """Return the checked arguments of a member. Raises InvalidArgument."""
    wait_for_restart = 0.0 if wait_for_restart == 0 else lease_of(wait_for_restart, "wait_for_restart")
    stop_seconds = 0.0 if stop_seconds == 0 else lease_of(stop_seconds, "stop_seconds")
    if member is None:
        if wait_for_restart:
            raise InvalidArgument(
                f"wait_for_restart={wait_for_restart:g} needs a name by which the process is known after its restart; "
                "pass member="
            )
        member = f"{socket.gethostname()[:200]}-{os.getpid()}-{new_token()[:6].decode()}"
    name = ring_member(member, 1.0, None).name
    return MemberOptions(name, bytes(value_of(data)), function, lease_of(lease), stop_seconds, wait_for_restart)


def start_routing(table: Table, timeout: float) -> Flow[None]:
    """Follow a table. Before the first member has come, fix the count, so that no member can choose another one."""
    yield from table.open(timeout)
    if not table.plan_revision:
        yield from table.name.write([], [], timeout)


class PartitionView:
    """The properties of an owned partition, the same for threads and for asyncio."""

    __slots__ = ("_runner", "_tenure")

    def __init__(self, tenure: Tenure, runner: Any) -> None:
        self._tenure = tenure
        self._runner = runner

    @property
    def number(self) -> int:
        """The partition's number, from 0 to one less than the count."""
        return self._tenure.number

    @property
    def token(self) -> int:
        """The fencing token. It is higher than that of every earlier owner of this partition."""
        return self._tenure.token

    @property
    def checkpoint(self) -> bytes | None:
        """The last committed checkpoint, or None if no owner has committed one."""
        return self._tenure.checkpoint

    @property
    def stopping(self) -> bool:
        """Whether the function has to return, because the partition moves or is lost. It never becomes false again."""
        return self._tenure.is_stopping()

    @property
    def held(self) -> bool:
        """Whether this process certainly owns the partition. That is still so while it stops for a planned move."""
        return self._tenure.held()

    def __repr__(self) -> str:
        state = "lost or released" if not self.held else "stopping" if self.stopping else "held"
        return f"<Partition {self._tenure.label.removeprefix('partition ')}, token {self.token}, {state}>"


@final
class AsyncPartition(PartitionView):
    """A partition that this process owns: the argument of the function of :meth:`Client.partitions`."""

    __slots__ = ()

    async def commit(self, checkpoint: Value, *, timeout: float | None = None) -> None:
        """Store a checkpoint of up to 64 KiB, at which the next owner begins.

        Raises LockLost if this process does not own the partition any more, and like any write.
        """
        await self._runner.run(self._tenure.commit(bytes(value_of(checkpoint)), timeout))

    async def wait(self, timeout: float = math.inf) -> bool:
        """Sleep until :attr:`stopping` is set, but at most ``timeout`` seconds. Return :attr:`stopping`."""
        stopping: bool = await self._runner.run(self._tenure.waits.until(self._tenure.is_stopping, wait_limit(timeout)))
        return stopping


class PartitionsView(Routes):
    """Look-ups in a set of partitions, the same for threads and for asyncio."""

    __slots__ = ("__weakref__", "_finalizer", "_member", "_runner", "_table")

    def __init__(self, table: Table, member: Member | None, runner: Any) -> None:
        super().__init__(table.routes)
        self._table = table
        self._member = member
        self._runner = runner
        if member is None:  # a member stays until it is closed
            self._finalizer = weakref.finalize(self, table.close)
            self._finalizer.atexit = False

    @property
    def count(self) -> int:
        """The number of partitions."""
        return self._table.count

    @property
    def member(self) -> str | None:
        """The name of this process as a member, or None if it only routes."""
        return None if self._member is None else self._member.options.name

    @property
    def owners(self) -> list[PartitionOwner | None]:
        """For each partition, what :meth:`owner` returns for its keys."""
        return list(self._table.routes)

    @property
    def owned(self) -> list[int]:
        """The numbers of the partitions that this process certainly owns, in order."""
        tenures = [] if self._member is None else list(self._member.tenures.values())
        return sorted(tenure.number for tenure in tenures if tenure.held())

    def _partition(self, key: Key) -> Any:
        number = self.number(key)
        tenure = None if self._member is None else self._member.tenures.get(number)
        return tenure.handle if tenure is not None and not tenure.is_stopping() else None

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)

    def __repr__(self) -> str:
        role = "routing" if self._member is None else f"{len(self.owned)} owned as {self.member!r}"
        return f"<Partitions {self._table.name}: {self.count}, {'closed' if self._table.is_closed else role}>"


@final
class AsyncPartitions(PartitionsView, TaskBlock):
    """Partitions that the members share evenly. A context manager, made by :meth:`Client.partitions`.

    * CONNECTED: each partition has one owner, except for the moment of its move.
    * SUSPENDED: this process keeps its partitions while its lease lasts. Look-ups use the last known owners.
    * LOST: its functions are stopped before the next owners begin. It joins again by itself.

    >>> import quorate.aio
    >>> async def consume(partition):
    ...     await partition.commit(b"position 7")
    ...     await partition.wait()
    >>> async with quorate.aio.local() as client:
    ...     async with client.partitions("orders", 4, consume, member="a", data=b"10.0.0.7:8000") as partitions:
    ...         partitions.owned, partitions.number("user:42"), partitions.owner("user:42")
    ([0, 1, 2, 3], 2, PartitionOwner(name='a', data=b'10.0.0.7:8000'))
    """

    __slots__ = ()

    @classmethod
    async def open(
        cls,
        context: RecipeContext,
        runner: TaskRunner,
        name: Key,
        count: int,
        function: Callable[[AsyncPartition], Any] | None,
        *,
        member: str | None,
        data: Value,
        lease: float,
        stop_seconds: float,
        wait_for_restart: float,
        timeout: float | None,
    ) -> AsyncPartitions:
        """Follow the owners, and join them if there is a function."""
        table, limit = Table(context, name, count_of(count, "count", PARTITIONS_MAX)), context.seconds(timeout)
        joiner = None
        if function is not None:
            check_callback("function", function, ("partition",), runner.can_await)
            calls = TaskFunction(function, lambda tenure: AsyncPartition(tenure, runner))
            options = member_options(calls, member, data, lease, stop_seconds, wait_for_restart)
            joiner = Member(table, options, TaskCaller())
        elif member is not None or data or wait_for_restart:
            raise InvalidArgument(
                "a process without a function is no member; pass one, or omit the options of a member"
            )
        try:
            if joiner is None:
                await runner.run(start_routing(table, limit))
            else:
                await runner.run(joiner.open(timeout))
            return cls(table, joiner, runner)
        except BaseException:
            if joiner is None:
                table.close()
            else:
                joiner.close()
            raise

    def partition(self, key: Key) -> AsyncPartition | None:
        """Return the :class:`Partition` of a key if this process certainly owns it and it is not stopping, or None."""
        partition: AsyncPartition | None = self._partition(key)
        return partition

    async def close(self) -> None:
        """Leave: set ``stopping``, wait for the functions up to ``stop_seconds``, and hand the partitions over.

        Called from one of the functions, this returns without waiting. A second call does nothing.
        """
        if self._member is None:
            self._table.close()
            self._finalizer.detach()  # `weak_values.pyx` says why
        else:
            await self._runner.run(self._member.close())

    async def _end(self, error: BaseException | None) -> None:
        await self.close()

    def _abandon(self) -> None:
        if self._member is None:
            self._table.close()
        else:
            self._member.close()
