"""Creates the backend for the URL of another service. Only this file imports the client libraries of services."""

from __future__ import annotations

import os
from dataclasses import replace

from quorate._paths import absolute_if_exists
from quorate._process.fork_delay import lazy_import
from quorate.backends.backend import ServiceBackend
from quorate.backends.environment import with_environment
from quorate.backends.service import Service
from quorate.backends.urls import ServiceUrl
from quorate.errors import ConfigError

__all__ = ["backend_of"]


def backend_of(url: ServiceUrl) -> ServiceBackend:
    """Return a backend that connects in the background. Raise ConfigError if the client library is missing."""
    url = with_environment(url, os.environ)
    files = {name: absolute_if_exists(url.options[name]) for name in ("ca", "cert", "key") if name in url.options}
    url = replace(url, options={**url.options, **files})  # a forked child reads them again
    return ServiceBackend(lambda: _service_of(url), url.namespace.encode(), url.shown, url.options.get("label", ""))


def _service_of(url: ServiceUrl) -> Service:
    if url.database is not None:
        try:
            with lazy_import():
                from quorate.backends.postgres.service import Postgres
        except ImportError as error:
            raise ConfigError("PostgreSQL needs the package asyncpg: pip install asyncpg") from error
        return Postgres(url, url.database)
    if url.scheme == "zookeeper":
        try:
            with lazy_import():
                from quorate.backends.zookeeper.service import ZooKeeper
        except ImportError as error:
            raise ConfigError("ZooKeeper needs the package kazoo: pip install 'kazoo>=2.11,<2.12'") from error
        return ZooKeeper(url)
    if url.scheme == "etcd":
        with lazy_import():
            from quorate.backends.etcd.service import Etcd

        return Etcd(url)
    with lazy_import():
        from quorate.backends.consul.service import Consul

    return Consul(url)
