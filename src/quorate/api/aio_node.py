"""A node in this process for programs in asyncio: opening and closing, which touch the disk, leave the event loop
free."""

from __future__ import annotations

import contextvars
import threading
from types import TracebackType
from typing import Any, final

from quorate.api import node as threaded
from quorate.api.aio_client import Client
from quorate.api.connect import Connecting
from quorate.client.runner import in_thread
from quorate.recipes.context import TaskRunner
from quorate.recipes.endless import wait_limit

__all__ = ["Node", "local"]


@final
class Node:
    """Like :class:`quorate.Node`, with the same arguments: ``async with Node(...) as node``.

    >>> import asyncio
    >>> import quorate.aio
    >>> async def example():
    ...     async with quorate.aio.Node("a", durability="memory") as node:
    ...         await node.wait_ready()
    ...         async with node.client() as client:
    ...             return await client.increment("starts")
    >>> asyncio.run(example())
    1
    """

    def __init__(self, name: str | None = None, **arguments: Any) -> None:
        self._node = threaded.Node(name, **arguments)

    @property
    def name(self) -> str:
        """The name of this member."""
        return self._node.name

    @property
    def address(self) -> str:
        """The address at which others reach this node. For port 0 it has the port that the system chose."""
        return self._node.address

    @property
    def running(self) -> bool:
        """Whether the node runs: it was started, and has neither stopped nor failed."""
        return self._node.running

    async def start(self) -> Node:
        """Open the data, listen and run. A second call does nothing."""
        has_left = threading.Event()
        try:
            await in_thread(lambda: self._node._start(has_left.is_set))
        finally:
            has_left.set()  # after a cancel, the thread must not go on waiting for the node's name
        return self

    async def stop(self) -> None:
        """Stop the node and close its data. A second call does nothing."""
        context = contextvars.copy_context()  # shows whether a candidate's callback is the caller
        await in_thread(lambda: context.run(self._node.stop))

    async def reload_secret(self) -> bool:
        """Read the file with the secret again, after it was replaced. Return whether it has changed."""
        return await in_thread(self._node.reload_secret)

    async def __aenter__(self) -> Node:
        return await self.start()

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()

    async def wait_ready(self, timeout: float = 10.0) -> None:
        """Wait until this node knows a leader and has applied everything that was acknowledged before."""
        runner = TaskRunner()
        try:
            await runner.run(self._node._ready(wait_limit(timeout)))
        finally:
            runner.close()

    def client(self) -> Client:
        """Return a client of the cluster that uses this node."""
        return client_of(self._node)

    def status(self) -> dict[str, Any]:
        """Return the node's figures. Never waits."""
        return self._node.status()

    def __repr__(self) -> str:
        return f"aio.{self._node!r}"


def client_of(node: Node | threaded.Node) -> Client:
    """Return a client for asyncio that uses a node of either kind."""
    return Client((node._node if isinstance(node, Node) else node)._core())


def local() -> Connecting:
    """Like :func:`quorate.local`: ``async with quorate.aio.local() as client``."""
    return Connecting(lambda: threaded.local()._core)
