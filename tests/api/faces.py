"""Embedded and remote clients, synchronous and asyncio, so that one set of tests covers all of them.

With ``--over zookeeper-3.8``, the tests use a cluster of that service, and all clients are remote.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import quorate
import quorate.aio
from backends.conftest import SETTINGS
from backends.servers import Cluster
from node.clusters import PATIENT, free_sockets
from quorate.testing import PostgresServer

WAYS = ("embedded", "remote")
FACES = ("threads", "asyncio")


class Driven:
    """An object of `quorate.aio` that a thread can use: each call waits for its coroutine."""

    def __init__(self, thing: Any, loop: asyncio.AbstractEventLoop) -> None:
        self._thing = thing
        self._loop = loop

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._thing, name)
        return self._blocking(attribute) if callable(attribute) else self._wrap(attribute)

    def _wrap(self, thing: Any) -> Any:
        """Wrap an object of an asyncio client too, and return anything else unchanged."""
        kind = type(thing)
        if kind.__module__.startswith(("quorate.api.aio", "asyncio", "_asyncio")) or (
            kind.__module__.startswith("quorate.") and kind.__name__.startswith("Async")
        ):
            return DrivenFuture(thing, self._loop) if hasattr(thing, "result") else Driven(thing, self._loop)
        return thing

    def _blocking(self, method: Any) -> Any:
        def call(*arguments: Any, **named: Any) -> Any:
            unwrapped = {key: value._thing if isinstance(value, Driven) else value for key, value in named.items()}

            async def run_call() -> Any:
                answer = method(*arguments, **unwrapped)
                return await answer if hasattr(answer, "__await__") and not hasattr(answer, "result") else answer

            answer = asyncio.run_coroutine_threadsafe(run_call(), self._loop).result(60)
            return self._wrap(answer)

        return call

    def __enter__(self) -> Driven:
        self._blocking(self._thing.__aenter__)()
        return self

    def __exit__(self, *exception: object) -> None:
        self._blocking(self._thing.__aexit__)(None, None, None)

    def __iter__(self) -> Driven:
        return self

    def __next__(self) -> Any:
        try:
            return self._blocking(self._thing.__anext__)()
        except StopAsyncIteration:
            raise StopIteration from None

    def __repr__(self) -> str:
        return repr(self._thing)


class DrivenFuture:
    """The future that ``submit`` returns, for use in a thread."""

    def __init__(self, future: Any, loop: asyncio.AbstractEventLoop) -> None:
        self._future = future
        self._loop = loop

    def result(self) -> Any:
        async def awaited() -> Any:
            return await self._future

        return asyncio.run_coroutine_threadsafe(awaited(), self._loop).result(60)


@contextmanager
def event_loop() -> Iterator[asyncio.AbstractEventLoop]:
    """Run an event loop in its own thread."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name="event-loop")
    thread.start()
    try:
        yield loop
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join(30)
        left = asyncio.all_tasks(loop)
        for task in left:
            task.cancel()
        if left:
            loop.run_until_complete(asyncio.wait(left))
        loop.run_until_complete(loop.shutdown_asyncgens())
        loop.run_until_complete(loop.shutdown_default_executor())
        loop.close()


class ExternalService:
    """An external service that replaces the node that the tests share."""

    def __init__(self, url: str) -> None:
        self.url = url

    def client(self) -> quorate.Client:
        return quorate.connect(self.url)


@contextmanager
def shared_node(over: str | None) -> Iterator[Any]:
    """Yield what the tests of a folder share: a node, or the service that ``--over`` names by its kind or address."""
    if over is not None and "://" in over:
        yield ExternalService(over)
    elif over == "postgres":
        with PostgresServer({"fsync": "off", "max_connections": 500}) as server:
            yield ExternalService(f"{server.url}?max_lease=3600&namespace=")  # tests append a prefix
    elif over is not None:
        with Cluster(over, settings=SETTINGS.get(over)) as cluster:
            yield ExternalService(cluster.url)
    else:
        (listener,) = free_sockets(1)
        members = {"alone": f"127.0.0.1:{listener.getsockname()[1]}"}
        with quorate.Node("alone", members=members, listen=listener, durability="memory", config=PATIENT) as node:
            node.wait_ready(30)
            yield node


def url_of(node: Any) -> str:
    """Return the URL of the shared node or service."""
    return node.url if isinstance(node, ExternalService) else f"quorate://{node.address}"


@contextmanager
def client_of(node: Any, way: str, face: str) -> Iterator[Any]:
    """Yield a client of the node's cluster: ``embedded`` or ``remote``, for threads or asyncio."""
    if face == "threads":
        with node.client() if way == "embedded" else quorate.connect(url_of(node)) as client:
            yield client
        return
    with event_loop() as loop:

        async def made() -> Any:
            if way == "embedded":
                return quorate.aio.Client(node.client()._core)
            return await quorate.aio.connect(url_of(node))

        with Driven(asyncio.run_coroutine_threadsafe(made(), loop).result(60), loop) as client:
            yield client
