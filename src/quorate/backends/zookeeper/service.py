"""ZooKeeper as a service: connects the parts of this package.

Each session (`session.py`) has its own connection (`connection.py`), which runs kazoo with the handler of `wire.py` and
avoids silent servers (`probes.py`). `names.py` stores keys as nodes, `scan.py` reads them, `watch.py` follows them, and
`writer.py` writes them, within the bounds of `limits.py`. A worker with more claims than those bounds allow gets extra
sessions from `companions.py`.
"""

from __future__ import annotations

import contextlib
import importlib.util
import logging
import os
import re
import ssl
import threading
from collections.abc import Callable
from typing import Any, Final, final

from kazoo.client import KazooClient
from kazoo.security import CREATOR_ALL_ACL, OPEN_ACL_UNSAFE, make_digest_acl

from quorate._process.inherited import DaemonThread, rest_if_forked
from quorate.backends.reply import Reply, carry, failed, no_pause
from quorate.backends.service import Session, Use
from quorate.backends.tls import context_of
from quorate.backends.urls import ServiceUrl
from quorate.backends.zookeeper.connection import RENEWAL_SHARE, SessionConnection, too_short
from quorate.backends.zookeeper.limits import BUFFER_BYTES, BUFFER_BYTES_MIN, WRITE_BYTES, session_bound
from quorate.backends.zookeeper.namespace import Namespace
from quorate.backends.zookeeper.scan import PAGE_ROWS
from quorate.backends.zookeeper.session import ZooKeeperSession
from quorate.backends.zookeeper.wire import Handler
from quorate.client.capabilities import Capabilities
from quorate.client.flow import Flow
from quorate.errors import ConfigError, LimitExceeded, SessionLost

__all__ = ["ZooKeeper"]

CAPABILITIES: Final = Capabilities(
    service="zookeeper", exactly_once=True, watch="latest", version=True, transaction_operations=256,
    value_max=WRITE_BYTES - 10_000, ttl_range=(4.0, 40.0), keepalive="thread", same_host_exit=False,
)  # fmt: skip
TTL_MIN: Final = 0.1
"""The shortest timeout to try. No server accepts a shorter one, and connecting takes longer."""

_kazoo_log = logging.getLogger("quorate.backends.kazoo")
_kazoo_log.setLevel(logging.ERROR)  # it warns of each attempt to connect, and the errors of calls have the reason


def _sasl_options(url: ServiceUrl) -> dict[str, str] | None:
    """Return kazoo's options for the URL option ``sasl``."""
    mechanism = url.choice("sasl", "digest-md5", "gssapi")
    if mechanism is None:
        return None
    if importlib.util.find_spec("puresasl") is None:
        raise ConfigError("SASL needs the package pure-sasl: pip install pure-sasl")
    if mechanism == "gssapi":
        if importlib.util.find_spec("kerberos") is None:
            raise ConfigError("sasl=gssapi needs the package kerberos: pip install kerberos")
        return {"mechanism": "GSSAPI"} | ({"principal": url.user} if url.user else {})
    if not url.user or not url.password:
        raise ConfigError(f"{url.shown}: sasl=digest-md5 needs a user and a password; write user:password@host")
    return {"mechanism": "DIGEST-MD5", "username": url.user, "password": url.password}


def _acl_of(url: ServiceUrl) -> list[Any]:
    """Return the ACL of new nodes, or an empty list if they inherit it."""
    if url.choice("acl", "private", "inherit") == "inherit":
        return []
    if "sasl" in url.options:
        return list(CREATOR_ALL_ACL)
    return list(OPEN_ACL_UNSAFE) if url.user is None else [make_digest_acl(url.user, url.password or "", all=True)]


@final
class ZooKeeper:
    """See :class:`~quorate.backends.service.Service`."""

    capabilities = CAPABILITIES
    revisions_go_back = True
    reads_in_session = True
    page_rows = PAGE_ROWS

    def __init__(self, url: ServiceUrl) -> None:
        self.min_ttl = 0.0
        self._url = url
        self._process = os.getpid()
        self._sasl = _sasl_options(url)
        self._acl = _acl_of(url)
        self._context = context_of(url)
        if self._context is not None:  # accept the same certificates as kazoo
            self._context.load_default_certs()
            self._context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self._namespace = Namespace(url.namespace, url.number("jute_maxbuffer", BUFFER_BYTES, BUFFER_BYTES_MIN))
        self.session_bound: Final = session_bound(self._namespace.buffer_bytes)
        self._opening: dict[Reply[Session], SessionConnection] = {}
        self._connections: set[SessionConnection] = set()
        self._closed = threading.Event()
        self._is_renewing = False

    @property
    def trouble(self) -> str:
        return next((connection.trouble for connection in list(self._connections) if connection.trouble), "")

    def _new_client(self, ttl: float) -> Any:
        """Return a client of kazoo that is not started."""
        url = self._url
        credentials = [] if url.user is None or self._sasl else [("digest", f"{url.user}:{url.password or ''}")]
        return KazooClient(
            ",".join(url.addresses),
            timeout=ttl,
            handler=Handler(len(url.hosts), self._context),
            auth_data=credentials,
            sasl_options=self._sasl,
            connection_retry={"max_tries": -1, "delay": 0.05, "max_delay": 0.25},
            logger=_kazoo_log,
        )

    def open(self, ttl: float, label: str, report: Callable[[str], None], use: Use = Use.SHARED) -> Reply[Session]:
        if ttl < TTL_MIN:
            return failed(too_short(ttl, 4.0))
        connection = self._connect(ttl, report)
        if not self._is_renewing:
            DaemonThread(self._renew_sessions, "quorate-zookeeper").start()
            self._is_renewing = True  # only now, because the system may refuse the thread
        opening = carry(self._session_of(connection, lambda: self._connect(ttl, report)), no_pause)
        self._opening[opening] = connection
        opening.then(self._opening.pop)
        return opening

    def _connect(self, ttl: float, report: Callable[[str], None]) -> SessionConnection:
        connection = SessionConnection(self._new_client(ttl), ttl, report, self._url.shown)
        self._connections.add(connection)
        connection.ended.then(lambda _: self._connections.discard(connection))
        return connection

    def abandon(self, opening: Reply[Session]) -> None:
        """Stop the connection attempts of :meth:`open`, which would use up every connection that becomes free."""
        connection = self._opening.get(opening)
        if connection is not None and connection.opened.fail(SessionLost("the ZooKeeper session has ended")):
            connection.close()

    def _session_of(self, connection: SessionConnection, connect: Callable[[], SessionConnection]) -> Flow[Session]:
        try:
            yield connection.opened
        except LimitExceeded:
            self.min_ttl = connection.ttl
            raise
        return ZooKeeperSession(connection, connect, self._namespace, self._acl)

    def _renew_sessions(self) -> None:
        while True:
            ttl = min((connection.ttl for connection in list(self._connections)), default=10.0)
            is_closed = self._closed.wait(ttl * RENEWAL_SHARE)
            rest_if_forked(self._process)
            if is_closed:
                return
            for connection in list(self._connections):
                connection.renew()

    def status(self) -> Reply[dict[str, Any]]:
        reply: Reply[dict[str, Any]] = Reply()
        DaemonThread(lambda: reply.set(self._status()), "quorate-zookeeper-status").start()
        return reply

    def _status(self) -> dict[str, Any]:
        connection = next((connection for connection in list(self._connections) if connection.client.connected), None)
        version = None
        if connection is not None:
            with contextlib.suppress(Exception):  # the command may be forbidden
                version = re.search(r"version: ([\d.]+)", connection.describe_server())
        return {
            "service": "zookeeper",
            "version": "" if version is None else version[1],
            "servers": [f"{host}:{port}" for host, port in self._url.hosts],
            "connected": connection is not None,
        }

    def close(self) -> None:
        self._closed.set()
        for connection in list(self._connections):
            connection.close()
