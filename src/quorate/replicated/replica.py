"""The public class of a replicated object."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import Any, Concatenate, Literal, final

from quorate.client.keys import Key, Value, value_of
from quorate.errors import InvalidArgument
from quorate.recipes.callback_checks import check_callback
from quorate.recipes.context import TaskRunner
from quorate.replicated.follower import Follower
from quorate.replicated.hosts import TaskFuture, TaskHost, TaskReading
from quorate.replicated.listener import Listener
from quorate.replicated.storage import Context, Storage

__all__ = ["AsyncReplica"]


@final
class AsyncReplica[S]:
    """This process's copy of a replicated object. A context manager, made by :meth:`Client.replicated`.

    Every replica applies the same commands in the same order, each once. Any number of tasks may share one. It
    follows the cluster until it or its client is closed. If it cannot, its reads and calls raise ReplicaStopped.

    >>> import dataclasses
    >>> import quorate.aio
    >>> @dataclasses.dataclass
    ... class Total:
    ...     value: int = 0
    ...
    ...     @quorate.command
    ...     def add(self, amount: int) -> None:
    ...         self.value += amount
    >>> async with quorate.aio.local() as client, client.replicated("total", Total) as replica:
    ...     await replica.call(Total.add, 5)
    ...     with replica.read() as total:
    ...         total.value
    5
    """

    def __init__(self, follower: Follower, host: TaskHost) -> None:
        self._follower = follower
        self._host = host
        self._reading = host.reading

    @staticmethod
    async def _open[R](
        context: Context,
        runner: TaskRunner,
        name: Key,
        cls: Callable[[], R],
        version: int,
        log_bytes: int,
        timeout: float | None,
    ) -> AsyncReplica[R]:
        if type(log_bytes) is not int or log_bytes < 1:
            raise InvalidArgument(f"invalid log_bytes {log_bytes!r}: expected a positive integer")
        storage = Storage(context, name, context.seconds(timeout))
        host = TaskHost(runner, storage)
        follower = Follower(storage, host, cls, version, log_bytes)
        await runner.run(follower.open())
        return AsyncReplica(follower, host)

    async def call[**P, R](self, method: Callable[Concatenate[S, P], R], /, *arguments: P.args, **named: P.kwargs) -> R:
        """Run a command on all replicas. Return a copy of its result once it is durable and applied here.

        Raises the command's own exception, InvalidArgument if the arguments do not fit their annotations, Rejected if
        the command needs an :meth:`upgrade`, and otherwise like :meth:`Client.put`.
        """
        command, version = self._follower.machine.encode(method, arguments, named)
        future: TaskFuture[R] = self._follower.submit(command, version, True)
        return await future

    def submit[**P, R](
        self, method: Callable[Concatenate[S, P], R], /, *arguments: P.args, **named: P.kwargs
    ) -> TaskFuture[R]:
        """Like :meth:`call`, but return a future at once. Commands that succeed are applied in the order of submission.

        Raises Overloaded if too many are pending.
        """
        command, version = self._follower.machine.encode(method, arguments, named)
        future: TaskFuture[R] = self._follower.submit(command, version, False)
        return future

    async def propose(self, command: Value) -> Any:
        """Like :meth:`call`, for a class with ``apply(index, command)``. Return the result of that method."""
        data = value_of(command)
        future = self._follower.submit(data, self._follower.machine.check(data), True)
        return await future

    def read(self, consistency: Literal["local", "linearizable"] = "local") -> TaskReading[S]:
        """Return a context manager for the state between two commands. Do not change the state, or keep parts of it.

        A local read sends no request, never goes back, and includes this replica's finished calls. A linearizable read
        first catches up with the cluster. This replica applies no command during the block, so keep it short.

        asyncio: A linearizable read needs ``async with``. So does a block that awaits something, or overlapping blocks
        could keep commands out forever.
        """
        if consistency == "local":
            return self._reading
        if consistency != "linearizable":
            raise InvalidArgument(f"invalid consistency {consistency!r}: expected 'linearizable' or 'local'")
        return self._host.read_after(self._follower.catch_up)

    @property
    def index(self) -> int:
        """The number of the last command that was applied here. The object's first command has number 1."""
        return self._follower.position.index

    @property
    def version(self) -> int:
        """The version of the object, as far as this replica has applied its log. A new object has version 1."""
        return self._follower.position.version

    @property
    def stale(self) -> bool:
        """Whether this replica is loading, has ended, or its client has no leader."""
        return self._follower.is_stale

    def on_change(self, callback: Callable[[int], Any]) -> Callable[[], None]:
        """Call ``callback(index)`` after commands were applied. Return a function that removes the callback.

        One call may stand for several commands. The calls come in order, in a thread of their own, or in the event loop
        with asyncio, and never overlap. A callback may use the replica.
        """
        check_callback("callback", callback, ("index",), self._host.runner.can_await)
        listener = Listener(self._follower, self._host.runner, callback)
        self._follower.listeners.append(listener)
        return listener.remove

    async def upgrade(self, version: int) -> None:
        """Raise the object to a version, unless it has reached it. Replicas with older code stop."""
        await self._host.runner.run(self._follower.upgrade(version))

    async def delete(self) -> None:
        """Close this replica, and remove the object from the cluster. Its other replicas stop."""
        await self._host.runner.run(self._follower.delete())

    async def close(self) -> None:
        """Stop following the cluster. The last state can still be read. A second call does nothing.

        It first waits for pending commands and for a snapshot that it is writing, at most for the replica's timeout.
        """
        await self._host.runner.run(self._follower.close())

    async def __aenter__(self) -> AsyncReplica[S]:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<Replica {self._follower.storage.name}, {self._follower.phase.value}, index {self.index}>"
