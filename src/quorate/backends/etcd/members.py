"""Chooses a member of etcd: asks all at once, logs in, and checks their versions."""

from __future__ import annotations

import functools
import queue
import re
import time
from collections.abc import Callable
from typing import Any, Final, final

from quorate.backends.etcd.wire import MemberConnection, message
from quorate.backends.reply import Reply, carry, no_pause
from quorate.backends.tls import context_of
from quorate.backends.urls import ServiceUrl
from quorate.client.flow import Flow
from quorate.errors import AccessDenied, ConfigError, Indeterminate, NoQuorum, Overloaded, Rejected

__all__ = ["Members"]

PROGRESS_VERSION: Final = (3, 5, 13)
"""Earlier releases may answer a request for progress before they have sent all events, or fail on it in their proxy."""
FIXED_VERSIONS: Final = ((3, 4, 31), (3, 5, 13))
"""The first version of each release line that no longer renews expired leases (etcd#12528, etcd#15247)."""
OTHERS_SECONDS: Final = 0.05
"""The time to wait for the versions of the other members after the first answer."""


@final
class Members:
    """The members of a URL. ``readable_key`` is a key that the user may read."""

    def __init__(self, url: ServiceUrl, readable_key: bytes) -> None:
        self._url = url
        self._readable_key = readable_key
        self._context: Final = context_of(url)
        if self._context is not None:
            self._context.set_alpn_protocols(["h2"])

    def probe(self, connection: MemberConnection) -> Reply[Any]:
        """Send a read that only a voting member with a leader answers."""
        return connection.ask("KV/Range", message["RangeRequest"](key=self._readable_key))

    def connect(self, timeout: float, on_failure: Callable[[], None]) -> MemberConnection:
        """Ask all members, and return a connection to the first one with a leader. Blocks."""
        deadline = time.monotonic() + timeout
        answers: queue.SimpleQueue[tuple[MemberConnection, Reply[Any]]] = queue.SimpleQueue()
        asked = []
        chosen = None
        trouble = "it has not answered"
        try:
            for host, port in self._url.hosts:
                try:
                    connection = MemberConnection(host, port, self._context, on_failure)
                except (OSError, RuntimeError) as error:  # the process has no descriptor or no thread left
                    trouble = str(error)
                    continue
                asked.append(connection)
                carry(self._greet(connection), no_pause).then(functools.partial(_collect, answers, connection))
            for _ in asked:
                try:
                    left = deadline - time.monotonic() if chosen is None else OTHERS_SECONDS
                    connection, reply = answers.get(timeout=max(left, 0))
                except queue.Empty:
                    break
                if isinstance(reply.error, (NoQuorum, Overloaded, Indeterminate)):
                    trouble = str(reply.error)
                    continue
                reply.wait()  # raises a refusal
                chosen = chosen or connection
            if chosen is None:
                raise NoQuorum(trouble)
        except BaseException:
            chosen = None
            raise
        finally:
            for connection in asked:
                if connection is not chosen:
                    connection.close()
        return chosen

    def _check_version(self, version: str, address: str) -> None:
        """Refuse versions in which two clients can hold a lock."""
        numbers = _numbers_of(version)
        fixed = next((first for first in FIXED_VERSIONS if first[:2] == numbers[:2]), FIXED_VERSIONS[0])
        if numbers < fixed and self._url.switch("check_version", True):
            raise ConfigError(
                f"{address} runs etcd {version}, which may renew a lease that has ended (etcd#12528, etcd#15247), so "
                "that two clients hold a lock; upgrade to 3.4.31, 3.5.13 or later, or add check_version=no to the URL"
            )

    def _greet(self, connection: MemberConnection) -> Flow[None]:
        """Log in if the URL has a user, and check that the member can be used."""
        if self._url.user is not None:
            request = message["AuthenticateRequest"](name=self._url.user, password=self._url.password or "")
            try:
                connection.log_in((yield connection.ask("Auth/Authenticate", request)).token)
            except Rejected as error:
                if "not enabled" not in str(error):
                    raise
        try:
            member = yield connection.ask("Maintenance/Status", message["StatusRequest"]())
        except AccessDenied:
            # Some releases show their status only to root (etcd#21466). Those releases already have the lease fixes.
            try:
                yield self.probe(connection)
            except Rejected as error:  # a learner refuses reads
                raise NoQuorum(f"{connection.address}: {error}") from error
            return
        self._check_version(member.version, connection.address)
        connection.reports_progress = _numbers_of(member.version) >= PROGRESS_VERSION
        if not member.leader or member.isLearner:
            raise NoQuorum(f"{connection.address} has no leader, or is a learner")
        connection.version = member.version


def _numbers_of(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", version)[:3])


def _collect(answers: queue.SimpleQueue[Any], connection: MemberConnection, reply: Reply[Any]) -> None:
    answers.put((connection, reply))
