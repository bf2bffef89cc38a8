"""A running app: its connection to the cluster, its worker if it has one, and the calls of its code."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, final

import msgspec

from quorate import aio
from quorate.api import node as threaded
from quorate.api import op
from quorate.api.aio_node import client_of
from quorate.app.calling.caller import Caller
from quorate.app.hosting.host import Host
from quorate.app.hosting.problems import Problems
from quorate.app.hosting.reminders import Reminders
from quorate.app.hosting.task_pool import TaskPool
from quorate.app.hosting.topics import Topics
from quorate.app.jobs.component import Clock
from quorate.app.model.component import Component
from quorate.app.model.definition import Definition
from quorate.app.placement.membership import Membership
from quorate.app.placement.table import Worker
from quorate.app.placement.watcher import TableWatcher
from quorate.app.transport.addresses import advertised_address, find_hosts, find_own_host, is_any_host
from quorate.app.transport.deadlines import Deadlines
from quorate.app.transport.encryption import load_encryption, uses_secret
from quorate.app.transport.peers import Peer, Peers
from quorate.app.transport.server import Dispatcher, Server
from quorate.app.transport.wire import as_received
from quorate.errors import ConfigError

if TYPE_CHECKING:
    from quorate.app.application import App

__all__ = ["Running", "Target"]

Target = str | aio.Client | aio.Node | threaded.Node | None

SECRET: Final = "secret"
THREADS: Final = 32
TTL_SECONDS: Final = 5.0
"""After which a silent worker loses its slots, unless the service behind the client keeps sessions for longer."""


@final
class Running:
    """The result of ``app.run()`` and ``app.connect()``. Enter it with ``async with``."""

    def __init__(
        self,
        app: App,
        target: Target,
        *,
        worker: Worker | None,
        listen: str | None = None,
        advertise: str | None = None,
        provide: Iterable[object] = (),
        ttl: float | None = None,
        stop_seconds: float = 30.0,
    ) -> None:
        self.app: Final = app
        self.process: Final = os.getpid()
        self.threads: Final = ThreadPoolExecutor(THREADS, thread_name_prefix=f"{app.name}-handler")
        """Threads for methods that are not coroutine functions."""
        self._target = target
        self._worker = worker
        self._listen = listen
        self._advertise = advertise
        self._provided: Final = list(provide)
        self._ttl = ttl
        self._stop_seconds = stop_seconds
        self._stack = contextlib.AsyncExitStack()
        self.host: Host | None = None
        self.membership: Membership | None = None
        self.clock: Clock | None = None
        """Wakes the jobs of this worker; None if the app has none."""

    # Start and stop

    async def __aenter__(self) -> Running:
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self.threads.shutdown, wait=False)
            self.task_pool = TaskPool()
            stack.callback(self.task_pool.close)
            self.deadlines = Deadlines(self.task_pool.loop)
            client = await self._connect(stack)
            self.client = client.namespace(f".quorate/app/{self.app.name}/")
            secret = await self._secret()
            self.watcher = TableWatcher(self.client)
            await self.watcher.start()
            stack.push_async_callback(self.watcher.stop)
            encryption = None
            if uses_secret(client) if self.app.encrypt is None else self.app.encrypt:
                encryption = await load_encryption(self.client, self.watcher)
            peers = Peers(self.app.name, f"{socket.gethostname()} {os.getpid()}", secret, self.deadlines, encryption)
            stack.callback(peers.close)
            self.caller = Caller(os.urandom(8).hex(), self.watcher, peers)
            stack.callback(
                self.caller.end,
                f"the app {self.app.name} does not run in this process any more: call at() again inside `async with "
                "app.run(...)` or `async with app.connect(...)`",
            )
            if self._worker is not None:
                await self._serve(self._worker, secret, peers, stack)
            self.app.entered(self)
            stack.callback(self.app.left, self)
            self._stack = stack.pop_all()
        return self

    async def _connect(self, stack: contextlib.AsyncExitStack) -> aio.Client:
        if isinstance(self._target, aio.Client):
            return self._target
        if isinstance(self._target, (aio.Node, threaded.Node)):
            return await stack.enter_async_context(client_of(self._target))
        if self._target is None or isinstance(self._target, str):
            return await stack.enter_async_context(aio.connect(self._target))
        raise ConfigError(f"an app runs at a URL, or over a quorate.Node or a quorate.aio.Client, not {self._target!r}")

    async def _secret(self) -> bytes:
        """Return the app's secret, a key of the cluster. Workers prove to each other that they can read it."""
        row = await self.client.get(SECRET)
        if row is None:
            await self.client.transaction().when(op.missing(SECRET)).then(op.put(SECRET, os.urandom(32))).commit()
            row = await self.client.get(SECRET)
            assert row is not None, "it was just written"
        return row.value

    async def _serve(self, worker: Worker, secret: bytes, peers: Peers, stack: contextlib.AsyncExitStack) -> None:
        definitions = self.app.definitions
        for definition in definitions.values():
            for name, kind in definition.dependencies.items():
                self._provide_one(definition.name, name, kind)
        self.problems = Problems(definitions)
        self.host = host = Host(self, self.client, definitions)
        self.reminders = Reminders(self.client, host, self.problems)
        topics = Topics(self, self.app.subscriptions)
        server = Server(self.app.name, secret, host, topics, peers.encryption)
        loop = asyncio.get_running_loop()
        listen, advertise = self._listen, self._advertise
        if listen is None or is_any_host(listen):
            own_host = await loop.run_in_executor(None, find_own_host, await find_hosts(self._target))
            listen, advertise = listen or f"{own_host}:0", advertise or own_host
        address = await server.start(listen)
        stack.push_async_callback(server.stop)
        offers = {definition.name: definition.offer() for definition in definitions.values()}
        listens = tuple(subscription.pattern for subscription in self.app.subscriptions)
        worker = msgspec.structs.replace(
            worker, address=advertised_address(advertise, address), offers=offers, topics=listens,
            encrypted=peers.encryption is not None, takes_over=True,
        )  # fmt: skip
        declarations = {definition.name: definition.declaration for definition in definitions.values()}
        ttl = max(TTL_SECONDS, self.client.capabilities.ttl_range[0]) if self._ttl is None else self._ttl
        self.membership = Membership(
            self.client, self.watcher, host, worker, declarations, ttl=ttl, hand_over=self.caller.hand_over
        )
        await self.membership.start()
        here = peers.here = Peer(self.name, address, self.deadlines)
        here.channel = Dispatcher(host, topics, lambda message: here.received(as_received(message)), eager=False)
        stack.push_async_callback(self.membership.stop, self._stop_seconds)
        publish = self.problems.publish(self.membership.write_problems)
        background = [host.passivate(), self.reminders.read(), topics.handle(), publish]
        if self.app.jobs:
            self.clock = Clock(self, definitions["jobs"])
            background.append(self.clock.run())
        for work in background:
            task = loop.create_task(work)
            stack.callback(task.cancel)

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    @property
    def name(self) -> str:
        """The name of this worker; empty if this process is not a worker."""
        return "" if self.membership is None else self.membership.worker.name

    # Dependencies

    def provide(self, definition: Definition, component: Component[Any]) -> None:
        """Assign the provided objects to the annotated attributes of a new component."""
        for name, kind in definition.dependencies.items():
            setattr(component, name, self._provide_one(definition.name, name, kind))

    def _provide_one(self, component: str, name: str, kind: type) -> object:
        for candidate in self._provided:
            if isinstance(candidate, kind):
                return candidate
        raise ConfigError(
            f"{component}.{name} needs a {kind.__name__}, and none was provided: pass it as app.run(provide=[...])"
        )

    # For the program

    async def broadcast(self, topic: str, value: object) -> int:
        """Send a value to every worker that subscribes to the topic. Returns how many received it.

        Raises Overloaded if one of them has a full queue: publish more slowly.
        """
        return await self.caller.broadcast(topic, msgspec.msgpack.encode((value,)))

    async def health(self) -> dict[str, str]:
        """Return the problems of the components that are active here, by component; empty if there are none.

        Only components that define :meth:`Component.health` are asked.
        """
        return {} if self.host is None else await self.host.health()

    async def wait_for_signal(self) -> signal.Signals:
        """Wait for SIGTERM or SIGINT. Leaving the block of ``app.run()`` afterwards hands all slots over."""
        loop = asyncio.get_running_loop()
        received: asyncio.Future[signal.Signals] = loop.create_future()
        signals = (signal.SIGTERM, signal.SIGINT)

        def receive(number: signal.Signals) -> None:
            if not received.done():
                received.set_result(number)

        for number in signals:
            loop.add_signal_handler(number, receive, number)
        try:
            return await received
        finally:
            for number in signals:
                loop.remove_signal_handler(number)


def check_labels(labels: Sequence[str]) -> tuple[str, ...]:
    """Return labels as a tuple. Raises ConfigError for a single string, which would count as a list of letters."""
    if isinstance(labels, str):
        raise ConfigError(f"labels are a list, not {labels!r}: write [{labels!r}]")
    return tuple(labels)
