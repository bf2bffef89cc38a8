"""``client.services`` on Consul's own catalog, for URLs with ``catalog=yes``.

These classes take the place of the key of a registration and of the follower of keys. `backends/consul_catalog.py` has
the requests.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable
from typing import Any, Final, final

from quorate.backends.consul_catalog import Catalog, check_metadata
from quorate.backends.consul_wire import Connection
from quorate.errors import QuorateError
from quorate.mapping.follower import CALM_SECONDS, LOOK_SECONDS, RETRY_SECONDS, Reader, Row
from quorate.mapping.scripts import Runner, Script, ThreadScripts
from quorate.services.instance import SERVICES, Instance, encoded, prefix_of

__all__ = ["CatalogFollower", "CatalogListing", "read_rows"]

RENEWALS_PER_TTL: Final = 3

_log = logging.getLogger("quorate.services")


def _catalog(client: Any) -> Catalog:
    """Return the catalog of this process. A forked child has another one."""
    return Catalog(client._core.backend.service)


def read_rows(client: Any, service: str | None, timeout: float | None) -> Script[dict[bytes, Row]]:
    """Return the instances of a service, or of all, as the keys that a directory expects."""
    records = yield client._runner.run(_catalog(client).read(service, client._core.seconds(timeout)))
    rows = {}
    for number, record in enumerate(records):
        instance = Instance(**record)
        prefix = prefix_of(instance.service).removeprefix(SERVICES) if service is None else ""
        rows[f"{prefix}{str(instance).replace('/', '%2F')}/{number}".encode()] = Row(encoded(instance), number)
    return rows


@final
class CatalogListing:
    """A service of a Consul agent. See :class:`~quorate.services.listing.Listing`."""

    def __init__(self, client: Any, runner: Runner, ttl: float) -> None:
        self._client = client
        self._catalog = _catalog(client)
        self._may_block = isinstance(runner, ThreadScripts)
        self._ttl = ttl
        self._id = f"quorate-{os.urandom(8).hex()}"
        self._registered: tuple[int, Instance] | None = None  # with the agent that has it
        self._due_at = 0.0

    def check(self, instance: Instance) -> None:
        check_metadata(instance.metadata)

    def due_at(self) -> float:
        return self._due_at

    def write(self, instance: Instance, on_lost: Callable[[], None], timeout: float | None) -> Script[None]:
        run, seconds = self._client._runner.run, self._client._core.seconds(timeout)
        started = time.monotonic()
        is_current = self._registered == (self._catalog.agent, instance)
        self._registered, self._due_at = None, 0.0  # in case a request fails
        if not (is_current and (yield run(self._catalog.renew(self._id, seconds)))):
            yield run(self._catalog.register(self._id, vars(instance), self._ttl, seconds))
        self._registered = self._catalog.agent, instance
        self._due_at = started + self._ttl / RENEWALS_PER_TTL

    def remove(self, timeout: float | None) -> Script[None]:
        yield self._client._runner.run(self._catalog.deregister(self._id, self._client._core.seconds(timeout)))

    def abandon(self) -> None:
        if self._may_block:
            self._catalog.abandon(self._id)
        else:  # not a daemon, so that a program that ends now still sends the request
            threading.Thread(target=self._catalog.abandon, args=[self._id], name="quorate-consul", daemon=False).start()


@final
class CatalogFollower:
    """Keeps a reader up to date with blocking queries, as :class:`~quorate.mapping.follower.Follower` does for keys."""

    def __init__(self, client: Any, service: str | None, runner: Runner, reader: Reader) -> None:
        self.closed = False
        self._client = client
        self._service = service
        self._runner = runner
        self._reader = reader
        self._process = os.getpid()
        self._rows: dict[bytes, Row] = {}
        self._connection: Connection | None = None
        self._job: Any = None

    def begin(self, timeout: float | None) -> Script[None]:
        """Read the instances, and follow them in the background from then on."""
        yield from self._read(timeout)
        self._job = self._runner.start(self._follow, f"quorate follows {self._service!r}", after_fork=True)

    def close(self) -> None:
        """Stop. Returns at once, and may be called from any thread."""
        if self.closed:
            return
        self.closed = True
        if self._process == os.getpid() and self._connection is not None:  # a child must not end its parent's socket
            self._connection.interrupt()
        if self._job is not None:
            self._runner.stop(self._job, None)
        self._reader.ended()

    def _read(self, timeout: float | None) -> Script[None]:
        rows = yield from read_rows(self._client, self._service, timeout)
        if rows != self._rows:
            self._reader.changed(dict.fromkeys(self._rows, Row(None, 0)) | rows, 0)
            self._rows = rows

    def _wait(self, seen: tuple[int, ...]) -> Script[tuple[int, ...]]:
        """Return the next version. The query blocks a thread of its own."""
        catalog, bell = _catalog(self._client), self._runner.bell()
        connection = self._connection = catalog.connection()
        outcomes: list[Any] = []

        def done(outcome: Any) -> None:
            connection.close()
            outcomes.append(outcome)
            bell.ring()

        self._runner.call(lambda: seen if self.closed else catalog.wait(connection, self._service, seen), done)
        yield bell.wait(None)
        if isinstance(outcomes[0], Exception):
            return ()  # the next read finds another agent, or raises the cause
        return tuple(outcomes[0])

    def _follow(self) -> Script[None]:
        if self._process != os.getpid():
            self._connection, self._process = None, os.getpid()
            self._reader.forked()
        seen: tuple[int, ...] = ()
        has_warned = False
        idle_at = time.monotonic() + LOOK_SECONDS
        while not self.closed:
            version = yield from self._wait(seen)
            try:
                if not self.closed and (version != seen or not version):
                    yield from self._read(None)
                seen, has_warned = version, False
            except QuorateError as error:
                if self._client._core.backend.service.over:
                    self.close()
                elif not has_warned:
                    _log.warning("cannot follow the catalog of Consul; trying again: %s", error)
                seen, has_warned = (), True
            if time.monotonic() >= idle_at:
                idle_at = time.monotonic() + LOOK_SECONDS
                if not self._reader.is_needed():
                    self.close()
            if not self.closed:
                yield self._runner.bell().wait(CALM_SECONDS if seen else RETRY_SECONDS)
