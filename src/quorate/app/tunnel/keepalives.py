"""Tests whether the server's TCP keepalives reach this machine. NAT passes them on, while a proxy answers them."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from typing import Final

from quorate.postgres.url import DatabaseUrl

__all__ = ["receives_keepalives"]

POLL_SECONDS: Final = 0.1
POLLS_MAX: Final = 25
"""Enough for two keepalives, in case one is lost."""
_TCP_INFO: Final = struct.Struct("140xI8xI")
"""``tcpi_segs_in`` and ``tcpi_data_segs_in`` of Linux's ``struct tcp_info``."""


async def receives_keepalives(url: DatabaseUrl) -> bool:
    """Leave a new connection idle, and return whether a keepalive arrives. Return False if that cannot be found out."""
    from quorate.postgres.pool import Pool

    # The server may have no free connection, and other kernels do not count segments.
    with contextlib.suppress(Exception), contextlib.closing(Pool(url)) as pool:
        connection = await pool.acquire()
        try:
            await connection.driver.execute(
                "SET tcp_keepalives_idle = 1; SET tcp_keepalives_interval = 1", timeout=url.timeout
            )
            stream = connection.transport.get_extra_info("socket")
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 0)  # the answers to our own would count too
            count = _count_empty_segments(stream)
            for _ in range(POLLS_MAX):
                await asyncio.sleep(POLL_SECONDS)
                if _count_empty_segments(stream) > count:
                    return True
        finally:
            pool.release(connection, is_reusable=False)
    return False


def _count_empty_segments(stream: socket.socket) -> int:
    received, with_data = _TCP_INFO.unpack(stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
    return int(received - with_data)
