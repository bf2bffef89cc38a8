"""Finds out whether a server of ZooKeeper reacts, without waiting long for one that does not.

kazoo tries one server after the other, in a new random order each round. A paused or unreachable server costs it a
whole timeout each time, even while another server is ready. Two such waits are half of the time that a session has.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final, final

__all__ = ["Address", "Probes"]

WAIT_SECONDS: Final = 0.1
"""The time to wait for a probe. The reaction of a more distant server counts in the next round."""

Address = tuple[str, str, int]
"""The name of a server, its IP address and its port."""


@final
class _Probe(threading.Thread):
    def __init__(self, ask: Callable[[Address], object], address: Address) -> None:
        super().__init__(name="quorate-zookeeper-probe", daemon=True)
        self._ask = ask
        self._address = address
        self.timed_out = False

    def run(self) -> None:
        try:
            self._ask(self._address)
        except OSError as error:  # a refusal is a reaction too, and the attempt to connect reports its reason
            self.timed_out = isinstance(error, TimeoutError)


@final
class Probes:
    """The probes of one connection, for its thread alone. ``ask`` waits for any answer of a server."""

    def __init__(self, ask: Callable[[Address], object]) -> None:
        self._ask = ask
        self._running: dict[Address, _Probe] = {}
        self._some_react = False
        self._has_given_up = False

    def skips(self, address: Address) -> bool:
        """Return whether to pass over a server in this round. The next call continues with the same probe.

        If a probe times out before any server has reacted, none is skipped, because a proxy may hold back the probes.
        """
        if self._has_given_up:
            return False
        probe = self._running.pop(address, None)
        if probe is None:
            probe = _Probe(self._ask, address)
            probe.start()
            probe.join(WAIT_SECONDS)
        if probe.is_alive():
            self._running[address] = probe
            return True
        self._some_react = self._some_react or not probe.timed_out
        self._has_given_up = not self._some_react
        return probe.timed_out and self._some_react

    def forget(self) -> None:
        """Drop the probes of an outage that is over."""
        self._running.clear()
        self._some_react = self._has_given_up = False
