"""The way to a cluster by its address. Knows which backend an address means, and nothing of how it works."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, final

from quorate._paths import pin_address
from quorate._process.fork_delay import lazy_import
from quorate.api.aio_client import Client as AsyncClient
from quorate.api.client import Client
from quorate.api.core import TIMEOUT, Core
from quorate.backends.urls import ServiceUrl, is_service_url, parse_service_url
from quorate.client.flow import seconds
from quorate.client.keys import key_of
from quorate.client.reporting.exits import hides_locals
from quorate.client.urls import parse_cluster, parse_url
from quorate.engine.secret import pin_secret, secret_of
from quorate.errors import ConfigError
from quorate.recipes.context import TaskRunner
from quorate.recipes.opening import Opening

__all__ = ["Connecting", "aio_connect", "connect", "core_of"]


def core_of(
    url: str | None,
    timeout: float | None,
    cluster: str | None = None,
    secret: str | os.PathLike[str] | None = None,
    *,
    inherited: Core | None = None,
) -> Core:
    """What a client of an address stands on. Raises ConfigError that says what to do.

    In a forked child, it begins with what ``inherited`` had learned about the cluster at the same addresses.
    """
    if is_service_url(url):
        if secret is not None:
            raise ConfigError("secret= is the secret of a Quorate cluster, and this URL names another service")
        return _core_of_service(parse_service_url(url), timeout, cluster)
    target = parse_url(url)
    if cluster is not None:
        target = dataclasses.replace(target, cluster=parse_cluster(cluster, "connect()"))
    if timeout is None:
        timeout = TIMEOUT if target.timeout is None else target.timeout
    limit = seconds(timeout)
    prefix = key_of(target.namespace) if target.namespace else b""
    addresses = [pin_address(address) for address in target.addresses]
    secret = pin_secret(target.secret if secret is None else secret)
    with lazy_import():
        from quorate.client._client import NativeClient
        from quorate.client.remote import RemoteBackend

    def open(parent: NativeClient | None) -> NativeClient:
        return NativeClient(
            addresses, cluster=target.cluster, label=target.label, near=target.near, follow=target.follow,
            secret=secret_of(secret), parent=parent,
        )  # fmt: skip

    backend = inherited.backend if inherited is not None and isinstance(inherited.backend, RemoteBackend) else None
    return Core(RemoteBackend(open, backend), prefix, limit)


def _core_of_service(url: ServiceUrl, timeout: float | None, cluster: str | None) -> Core:
    if cluster is not None:
        raise ConfigError(f"cluster= is the id of a Quorate cluster, and {url.shown} is another service")
    if timeout is None:
        timeout = TIMEOUT if url.timeout is None else url.timeout
    limit = seconds(timeout)
    with lazy_import():
        from quorate.backends.connect import backend_of

    return Core(backend_of(url), url.namespace.encode(), limit)


@hides_locals
def connect(
    url: str | None = None,
    *,
    timeout: float | None = None,
    cluster: str | None = None,
    secret: str | os.PathLike[str] | None = None,
) -> Client:
    """Return a client of the cluster at ``url``, such as ``quorate://host:port,host:port`` or ``unix:/path``.

    Without ``url`` it uses the environment variable QUORATE_URL. ``timeout`` is how many seconds each call waits (5).
    ``cluster`` is the id of the cluster, as ``status()`` shows it; nodes of another cluster are then refused.
    ``secret`` is a file with the secret of the cluster or with a grant, like ``?secret=FILE`` in the URL; without both,
    the one in QUORATE_SECRET is used.

    This returns at once. The client connects by itself, again after a failure and to all members of the cluster. Call
    ``client.wait_ready()`` to know whether the cluster answers. Raises ConfigError for an invalid URL, or if there is
    none.

    >>> import quorate
    >>> quorate.connect("http://127.0.0.1")
    Traceback (most recent call last):
    quorate.errors.ConfigError: invalid URL 'http://127.0.0.1': unknown scheme 'http'; expected quorate://host:7400,...
    """
    return Client(core_of(url, timeout, cluster, secret))


@final
class Connecting(Opening[AsyncClient]):
    """An asyncio client that is being made: ``await`` it, or enter it with ``async with``."""

    def __init__(self, make: Callable[[], Core]) -> None:
        @hides_locals
        async def open() -> AsyncClient:
            runner = TaskRunner()
            return AsyncClient(await runner.call(make))  # it starts threads, and perhaps a node

        super().__init__(open)

    if not TYPE_CHECKING:  # a type checker finds the mistake by itself

        def __getattr__(self, name: str) -> Any:
            raise AttributeError(
                f"this is not a client yet, so it has no {name!r}: write `client = await quorate.aio.connect(...)`, "
                "or `async with`"
            )


def aio_connect(
    url: str | None = None,
    *,
    timeout: float | None = None,
    cluster: str | None = None,
    secret: str | os.PathLike[str] | None = None,
) -> Connecting:
    """Like :func:`quorate.connect`: ``client = await connect(url)``, or ``async with connect(url) as client``."""
    return Connecting(lambda: core_of(url, timeout, cluster, secret))
