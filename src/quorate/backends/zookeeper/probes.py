"""Finds out whether a ZooKeeper server responds, without waiting long for one that does not.

kazoo tries one server after the other, in a new random order each round. A paused or unreachable server costs it a
whole timeout each time, even while another server is ready. Two such waits are half of the time that a session has.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Final, final

from quorate._process.inherited import DaemonThread

__all__ = ["Address", "Probes"]

WAIT_SECONDS: Final = 0.1
"""The time to wait for a probe. The response of a more distant server counts in the next round."""

Address = tuple[str, str, int]
"""The name of a server, its IP address and its port."""


@final
class Probes:
    """Asks each server once per outage. ``ask`` waits for any answer. Only the connection's thread may use this."""

    def __init__(self, ask: Callable[[Address], object]) -> None:
        self._ask = ask
        self._threads: dict[Address, threading.Thread] = {}

    def skips(self, address: Address) -> bool:
        """Return whether to skip a server in this round, because its probe is still waiting.

        After a timeout the server is tried anyway, because a proxy may hold back probes and pass sessions.
        """
        thread = self._threads.get(address)
        if thread is None:
            thread = DaemonThread(lambda: self._probe(address), "quorate-zookeeper-probe")
            self._threads[address] = thread
            with contextlib.suppress(RuntimeError):  # the process can start no more threads
                thread.start()
                thread.join(WAIT_SECONDS)
        return thread.is_alive()

    def _probe(self, address: Address) -> None:
        with contextlib.suppress(OSError):  # the attempt to connect reports the reason
            self._ask(address)

    def forget(self) -> None:
        """Drop the probes of an outage that has ended."""
        self._threads.clear()
