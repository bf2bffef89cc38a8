"""Finds out whether the process of a worker still exists, without the help of its event loop or its GIL.

The kernel of a frozen process still accepts a connection to the worker's port, and resets it when the process dies.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Final, final

from quorate.app.core.records.processes import Sign, WorkerProcess, process_id
from quorate.app.core.records.wire import Challenge, Greeting
from quorate.app.transport.connection import Connection
from quorate.app.transport.waiting import wait_for

__all__ = ["LifeSigns"]

CONNECT_SECONDS: Final = 0.5
PROBE_SECONDS: Final = 1.0


@final
class LifeSigns:
    """Watches the ports of workers that have no session."""

    def __init__(self) -> None:
        self.machine: Final = socket.gethostname()

    async def watch(self, process: WorkerProcess, on_sign: Callable[[Sign], None]) -> None:
        """Report the signs of a process until this coroutine is canceled."""
        while True:
            await self._probe(process, on_sign)

    async def _probe(self, process: WorkerProcess, on_sign: Callable[[Sign], None]) -> None:
        def greeted(connection: Connection, greeting: Greeting) -> None:
            is_same = isinstance(greeting, Challenge) and process_id(greeting.stamp) == process.id
            on_sign("alive" if is_same else gone)

        gone: Sign = "ended" if process.machine == self.machine else "silent"
        loop, (host, _, port) = asyncio.get_running_loop(), process.address.rpartition(":")
        connection = Connection(greeted, lambda _: None, lambda _: None, lambda _: on_sign("alive"))
        try:
            await wait_for(loop.create_connection(lambda: connection, host.strip("[]"), int(port)), CONNECT_SECONDS)
        except (OSError, asyncio.TimeoutError) as error:
            on_sign(gone if isinstance(error, ConnectionRefusedError) else "silent")
        try:
            await asyncio.sleep(PROBE_SECONDS)
        finally:
            connection.close()
