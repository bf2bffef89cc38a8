"""Stops the writes of a client before they fill etcd.

At its quota, etcd refuses the writes of all programs until an operator disarms its alarm. By default it keeps every old
value, so even a small app reaches the quota eventually. The client never compacts that history, because other programs
may need it.
"""

from __future__ import annotations

import contextlib
import http.client
import logging
import math
import re
import time
from typing import Final, final

from quorate._process.inherited import DaemonThread
from quorate.backends.etcd.channel import MemberChannel
from quorate.backends.etcd.wire import message
from quorate.backends.reply import Reply
from quorate.backends.service import NoSpace
from quorate.backends.tls import context_of
from quorate.backends.urls import ServiceUrl
from quorate.client.flow import Flow
from quorate.engine.handshakes import start_tls
from quorate.errors import AccessDenied, Indeterminate, NoQuorum

__all__ = ["SpaceGuard"]

WARNING_SHARE: Final = 0.8
FULL_SHARE: Final = 0.95
MEASURE_INTERVAL_BYTES: Final = 256 << 10
"""How many bytes a client writes between two measurements of the database's size."""
METRICS_SECONDS: Final = 1.0
QUOTA_SECONDS: Final = 60.0
"""The minimum time between two reads of the quota, which is reread only while it is unknown or nearly reached."""
QUOTA_METRIC: Final = re.compile(rb"(?m)^etcd_server_quota_backend_bytes (\S+)")
REMEDY: Final = (
    "delete keys and run `etcdctl compact`, and start the servers with --auto-compaction-retention or a larger "
    "--quota-backend-bytes"
)

_log = logging.getLogger("quorate.backends")


@final
class SpaceGuard:
    """Tracks the size of etcd's database for one client. If etcd hides its size or quota, no write is refused."""

    def __init__(self, url: ServiceUrl, channel: MemberChannel) -> None:
        self._context = context_of(url)
        self._channel = channel
        self._unmeasured_bytes = 0
        self._quota = 0.0
        self._quota_read_at = -math.inf
        self._has_warned = False

    def count_write(self, size: int) -> bool:
        """Count the bytes of a write. Return False if it has to pass :meth:`check` first."""
        self._unmeasured_bytes += size
        return self._unmeasured_bytes < MEASURE_INTERVAL_BYTES

    def check(self) -> Flow[None]:
        """Measure the database, and raise NoSpace if it is almost full."""
        try:
            # Measure the bytes in use, not the file: etcd reuses free pages, so a compaction is enough to make room.
            used = (yield self._channel.ask("Maintenance/Status", message["StatusRequest"]())).dbSizeInUse
        except AccessDenied:
            used = 0
        except Indeterminate as error:  # the write itself has not been sent
            raise NoQuorum(str(error)) from error
        if used > self._quota * WARNING_SHARE and time.monotonic() - self._quota_read_at >= QUOTA_SECONDS:
            self._quota_read_at = time.monotonic()
            read: Reply[None] = Reply()
            DaemonThread(lambda: self._read_quota(read), "quorate-etcd-quota").start()
            yield read
        share = used / self._quota if self._quota > 0 else 0.0
        if share >= FULL_SHARE:
            raise NoSpace(
                f"database space exceeded: etcd uses {share:.0%} of its quota, and Quorate leaves the rest to other "
                f"programs; {REMEDY}"
            )
        if share >= WARNING_SHARE and not self._has_warned:
            _log.warning("etcd uses %.0f%% of its quota, and writes will soon be refused; %s", share * 100, REMEDY)
        self._has_warned, self._unmeasured_bytes = share >= WARNING_SHARE, 0

    def _read_quota(self, read: Reply[None]) -> None:
        """Read the quota from ``/metrics`` on the client port, because the API reports it only from etcd 3.6 on."""
        try:
            if (member := self._channel.connection) is not None:
                with contextlib.closing(self._connect(member.address)) as connection:
                    connection.request("GET", "/metrics")
                    if match := QUOTA_METRIC.search(connection.getresponse().read()):
                        self._quota = float(match[1])
        except (OSError, http.client.HTTPException, ValueError) as error:
            _log.debug("cannot read the quota of etcd: %s", error)
        finally:
            read.set(None)

    def _connect(self, address: str) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection(address, timeout=METRICS_SECONDS)
        connection.connect()
        if self._context is not None:
            connection.sock = start_tls(self._context, connection.sock, connection.host)
        return connection
