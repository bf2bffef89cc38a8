"""``client.services`` on Consul's own catalog, for URLs with ``catalog=yes``.

These classes replace `KeyListing` and `PrefixFollower`. The Consul backend makes the requests.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import threading
import time
from collections.abc import Callable
from typing import Any, Final, final

from quorate.backends.consul.blocking import BlockingQuery
from quorate.backends.consul.catalog import Catalog, check_metadata
from quorate.client.flow import Flow, Pause
from quorate.engine.shutdown import is_over
from quorate.errors import QuorateError
from quorate.mapping.follower import (
    CONFIRM_SECONDS,
    DEBOUNCE_SECONDS,
    IDLE_SECONDS,
    RETRY_SECONDS,
    KeyChange,
    Subscriber,
)
from quorate.mapping.spawner import Spawner
from quorate.mapping.wakeup import Wakeup
from quorate.recipes.context import RecipeContext
from quorate.services.instance import Instance, encoded, escaped

__all__ = ["CatalogFollower", "CatalogListing", "read_rows"]

RENEWALS_PER_TTL: Final = 3

_log = logging.getLogger("quorate.services")


def _consul(context: RecipeContext) -> Any:
    backend: Any = context.backend
    return backend.service


def _catalog(context: RecipeContext) -> Catalog:
    """Return the catalog of this process. A forked child has another one."""
    return Catalog(_consul(context))


def read_rows(context: RecipeContext, service: str | None, timeout: float | None) -> Flow[dict[bytes, KeyChange]]:
    """Return the instances of a service, or of all, as the keys that a directory expects."""
    records = yield from _catalog(context).read(service, context.seconds(timeout))
    rows = {}
    for number, record in enumerate(records):
        instance = Instance(**record)
        prefix = f"{escaped(instance.service)}/" if service is None else ""
        rows[f"{prefix}{str(instance).replace('/', '%2F')}/{number}".encode()] = KeyChange(encoded(instance), number)
    return rows


@final
class CatalogListing:
    """A service of a Consul agent. See :class:`~quorate.services.listing.Listing`."""

    def __init__(self, context: RecipeContext, spawner: Spawner, ttl: float) -> None:
        self._context = context
        self._catalog = _catalog(context)
        self._may_block = spawner.may_block
        self._ttl = ttl
        self._id = f"quorate-{os.urandom(8).hex()}"
        self._registered: tuple[int, Instance] | None = None  # with the agent that has it
        self._due_at = 0.0

    def validate(self, instance: Instance) -> None:
        check_metadata(instance.metadata)

    def due_at(self) -> float:
        return self._due_at

    def write(self, instance: Instance, on_lost: Callable[[], None], timeout: float | None) -> Flow[None]:
        seconds = self._context.seconds(timeout)
        started = time.monotonic()
        is_current = self._registered == (self._catalog.agent, instance)
        self._registered, self._due_at = None, 0.0  # in case a request fails
        if not (is_current and (yield from self._catalog.renew(self._id, seconds))):
            yield from self._catalog.register(self._id, vars(instance), self._ttl, seconds)
        self._registered = self._catalog.agent, instance
        self._due_at = started + self._ttl / RENEWALS_PER_TTL

    def remove(self, timeout: float | None) -> Flow[None]:
        yield from self._catalog.deregister(self._id, self._context.seconds(timeout))

    def abandon(self) -> None:
        if self._may_block:
            self._catalog.abandon(self._id)
        else:  # not a daemon, so that a program that ends now still sends the request
            threading.Thread(target=self._catalog.abandon, args=[self._id], name="quorate-consul", daemon=False).start()


@final
class CatalogFollower:
    """Like :class:`~quorate.mapping.follower.PrefixFollower`, but with blocking queries of the catalog."""

    def __init__(self, context: RecipeContext, service: str | None, spawner: Spawner, subscriber: Subscriber) -> None:
        self.closed = False
        self.confirmed_at = -math.inf
        self._context = context
        self._service = service
        self._spawner = spawner
        self._subscriber = subscriber
        self._process = os.getpid()
        self._rows: dict[bytes, KeyChange] = {}
        self._connection: BlockingQuery | None = None
        self._stop_job: Callable[[], None] | None = None

    def start(self, timeout: float | None) -> Flow[None]:
        """Read the instances, then follow them in the background."""
        yield from self._read(timeout)
        self._stop_job = self._spawner.start(self._follow, f"quorate follows {self._service!r}", after_fork=True)

    def close(self) -> None:
        """Stop following. Any thread may call this, and it does not wait."""
        if self.closed:
            return
        self.closed = True
        if self._process == os.getpid() and self._connection is not None:  # a child must not end its parent's socket
            self._connection.interrupt()
        if self._stop_job is not None:
            self._stop_job()
        self._subscriber.on_close()

    def _read(self, timeout: float | None) -> Flow[None]:
        began = time.monotonic()
        rows = yield from read_rows(self._context, self._service, timeout)
        if rows != self._rows:
            self._subscriber.apply(dict.fromkeys(self._rows, KeyChange(None, 0)) | rows, 0)
            self._rows = rows
        self.confirmed_at = began

    def _wait(self, seen: tuple[int, ...]) -> Flow[tuple[int, ...]]:
        """Return the next version. The query blocks a thread of its own."""
        catalog, wakeup = _catalog(self._context), Wakeup()
        connection = self._connection = catalog.connection()
        outcomes: list[Any] = []

        def done(outcome: Any) -> None:
            connection.close()
            outcomes.append(outcome)
            wakeup.set()

        self._spawner.call(lambda: seen if self.closed else catalog.wait(connection, self._service, seen), done)
        while not outcomes:
            yield from wakeup.wait(CONFIRM_SECONDS)
            if not outcomes and not self.closed:
                with contextlib.suppress(QuorateError):  # a query that waits confirms nothing
                    yield from self._read(None)
        if isinstance(outcomes[0], Exception):
            return ()  # the next read finds another agent, or raises the cause
        return tuple(outcomes[0])

    def _follow(self) -> Flow[None]:
        if self._process != os.getpid():
            self._connection, self._process = None, os.getpid()
            self._subscriber.on_fork()
        seen: tuple[int, ...] = ()
        has_warned = False
        idle_check_at = time.monotonic() + IDLE_SECONDS
        while not self.closed:
            version = yield from self._wait(seen)
            try:
                if not self.closed and (version != seen or not version):
                    yield from self._read(None)
                seen, has_warned = version, False
            except QuorateError as error:
                if _consul(self._context).over or is_over():
                    self.close()
                elif not has_warned:
                    _log.warning("cannot follow the catalog of Consul; trying again: %s", error)
                seen, has_warned = (), True
            if time.monotonic() >= idle_check_at:
                idle_check_at = time.monotonic() + IDLE_SECONDS
                if not self._subscriber.is_needed():
                    self.close()
            if not self.closed:
                yield Pause(DEBOUNCE_SECONDS if seen else RETRY_SECONDS)
