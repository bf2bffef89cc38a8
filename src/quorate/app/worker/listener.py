"""The port or the tunnel through which a worker receives calls and shows that it is alive."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import FunctionType
from typing import Any, Final, final

from quorate.app.admin.handler import RequestHandler
from quorate.app.core.records.routes import NO_ADDRESS
from quorate.app.core.records.wire import End, HandOver, SendAnswer
from quorate.app.model.component import Component
from quorate.app.model.members import members_of
from quorate.app.placement.certificates import Certificates
from quorate.app.placement.membership import Membership
from quorate.app.placement.tunnels import is_sweeper, new_tunnel_service
from quorate.app.placement.writers import Writers
from quorate.app.runtime.endpoint import Endpoint, Recipients, RemoteEndpoint
from quorate.app.runtime.topics import Topics
from quorate.app.runtime.watchdog import Watchdog
from quorate.app.stores.binding import Binding
from quorate.app.transport.addresses import advertised_address, choose_addresses, is_loopback, wants_port
from quorate.app.transport.connection import Connection
from quorate.app.transport.life_signs import LifeSigns
from quorate.app.transport.peers import Peer
from quorate.app.transport.server import Server
from quorate.app.transport.stamps import Stamper
from quorate.app.tunnel.signs import CombinedLifeSigns
from quorate.app.worker.components import WorkerComponents
from quorate.app.worker.gate import Gate
from quorate.app.worker.setup import Blueprint, WorkerSetup
from quorate.app.workflows.replay.program import programs_of
from quorate.errors import SessionLost

__all__ = ["WorkerListener", "new_listener"]


async def new_listener(
    setup: WorkerSetup, components: WorkerComponents, binding: Binding, certificates: Certificates
) -> WorkerListener:
    """Choose the worker's addresses and its encryption, and return a listener that has not started yet."""
    options, addresses = setup.options, None
    if wants_port(options.listen, options.advertise, has_tunnel=setup.peers.tunnel is not None):
        addresses = await choose_addresses(setup.target, options.listen, options.advertise)
    is_local = addresses is not None and all(map(is_loopback, filter(None, addresses)))
    # Nodes without a secret would give the certificate, like all state, to anyone who asks.
    if setup.app.encrypt is None and not is_local and setup.client.capabilities.service != "quorate":
        setup.peers.encryption = await certificates.load()
    return WorkerListener(setup, components, binding, addresses)


@final
class WorkerListener:
    """How other processes reach this worker. ``addresses`` are where it listens and what it advertises, or None."""

    def __init__(
        self, setup: WorkerSetup, components: WorkerComponents, binding: Binding,
        addresses: tuple[str, str | None] | None,
    ) -> None:  # fmt: skip
        options, tunnel = setup.options, setup.peers.tunnel
        self._setup, self._components, self._addresses = setup, components, addresses
        self.membership: Membership | None = None
        """None at first, because a worker listens before it joins."""
        self.stamper: Final = Stamper(self._write_stamp, tunnel and tunnel.stamp_id)
        self.has_port: Final = addresses is not None
        self._tunnel_service = tunnel and new_tunnel_service(tunnel, setup.client, binding)
        is_forwarded = bool(options.advertise) or not self.has_port
        self.signs: Final = LifeSigns(setup.target, setup.peers.encryption, is_forwarded=is_forwarded)

    def combine_life_signs(self) -> LifeSigns | CombinedLifeSigns:
        """Return the signs of life of other workers, both from their ports and through the tunnel."""
        if self._tunnel_service is None:
            return self.signs
        return CombinedLifeSigns(self.signs.watch, self._tunnel_service.signs.watch)

    async def listen(self, handler: RequestHandler, secret: bytes) -> Server:
        """Accept connections from the processes that know the app's secret."""
        setup, components = self._setup, self._components
        for subscription in setup.app.subscriptions:
            subscription.method.check_types()
        self.topics = Topics(setup.runtime, setup.app.subscriptions, setup.resources)
        self.watchdog = Watchdog(_user_functions(setup.app), components.poison.note_blocker)
        setup.stack.callback(self.watchdog.close)
        self.watchdog.threads = setup.runtime.threads.activity
        self._recipients = Recipients(components.host, self.topics, handler.receive, self._take_over)

        writers = Writers(setup.client, setup.watcher.table)
        await writers.create_spare_row()

        def accept(connection: Connection) -> Gate:
            endpoint = RemoteEndpoint(self._recipients, self.watchdog, connection)
            return Gate(connection, endpoint, writers, components.host.definitions)

        server = Server(setup.app.name, secret, accept, setup.peers.encryption, self.stamper)
        self._address, advertise = NO_ADDRESS, None
        if self._addresses is not None:
            listen, advertise = self._addresses
            self._address = await server.start(listen)
        setup.stack.push_async_callback(server.stop)
        if self._tunnel_service is not None:
            await self._tunnel_service.start(server.adopt, has_port=self.has_port)
            setup.cancel_at_stop(components.tasks.repeat(self._tunnel_service.poll_for_callers))
        self.advertised_address = advertised_address(advertise, self._address)
        return server

    def accept_own_calls(self) -> None:
        """Let this worker call its own components without a connection."""
        deadlines = self._components.host.environment.deadlines
        here = self._setup.peers.here = Peer(self._setup.get_name(), self._address, deadlines)
        here.channel = endpoint = Endpoint(self._recipients, here.receive)
        self._setup.stack.callback(endpoint.leave)

    def start_background_work(self) -> None:
        """Pass broadcasts to their subscriptions, and clean up the tunnel's table."""
        setup, tasks = self._setup, self._components.tasks
        setup.cancel_at_stop(tasks.start(self.topics.handle()))
        if self._tunnel_service is not None:
            sweep = self._tunnel_service.sweep
            setup.cancel_at_stop(tasks.repeat(lambda: sweep(is_sweeper(setup.watcher.table, setup.get_name()))))

    async def _write_stamp(self, stamp: bytes) -> str | None:
        if self.membership is None:
            raise SessionLost("the worker has not joined yet")
        return await self.membership.write_stamp(stamp)

    def _take_over(self, message: HandOver, answer: SendAnswer) -> None:
        if self.membership is None:
            answer(End(message.id))
        else:
            self.membership.receive_slots(message, answer)


def _user_functions(app: Blueprint) -> Iterator[tuple[str, Callable[..., Any]]]:
    """Yield the functions that a worker calls, with their names for the log."""
    for name, definition in app.definitions.items():
        if definition.is_workflow:  # its component is Quorate's own, and its program has the user's functions
            continue
        for attribute, function in members_of(definition.cls, FunctionType).items():
            if getattr(Component, attribute, None) is not function:
                yield f"{name}.{attribute}()", function
    for program in programs_of(app.definitions):
        yield from program.functions()
    for name, job in app.jobs.items():
        yield f"the job {name}", job.function
    for subscription in app.subscriptions:
        yield subscription.method.shown, subscription.method.function
