"""Blocking queries, within a budget of connections.

Each blocking query occupies a connection, and an agent accepts 200 from one address. If watches took them all, no
program on this host could reach the agent, or renew its sessions. So the watches beyond the budget poll, one at a time.
"""

from __future__ import annotations

import time
from typing import Final, final

from quorate.backends.consul.wire import AgentConnection, Agents, Answer
from quorate.errors import ConnectionLost, Overloaded

__all__ = ["BlockingQuery"]

POLL_SECONDS: Final = 0.5
POLL_FALLBACK_SECONDS: Final = 2.0
"""How long a watch falls back to polling after two blocking queries in a row have failed.

The agent may have reached its limit on connections.
"""


@final
class BlockingQuery:
    """The repeated query of one watch. One thread uses it, and any thread may interrupt it."""

    def __init__(self, agents: Agents) -> None:
        self._agents = agents
        self._connection: AgentConnection | None = None  # set while this query holds a unit of `watch_budget`
        self._is_interrupted = False
        self._failures = 0
        self._polls_until = 0.0

    def ask(self, path: str, index: int, seconds: float, *, raw: bool = False) -> Answer:
        """Return the answer once its index is not ``index``, or after ``seconds``. ``path`` ends with "?" or "&".

        With ``raw``, the body stays bytes unless the query has to poll.
        """
        until = time.monotonic() + seconds
        pause = 0.0
        while (connection := self._take_connection(pause)) is None:
            # Poll only the keys of a prefix, which is cheaper and returns the same index as reading the values.
            if (
                not index
                or time.monotonic() >= until
                or self._poll(path.replace("?recurse", "?keys")).revision != index
            ):
                return self._poll(path)
            pause = POLL_SECONDS
        self._check_interrupted()
        try:
            # Consul adds up to a sixteenth to the wait.
            answer = connection.ask("GET", f"{path}wait={seconds}s&index={index}", timeout=seconds * 1.1 + 5.0, raw=raw)
        except (ConnectionLost, Overloaded) as error:
            self._check_interrupted()
            self._failures += 1
            if self._failures > 1:
                self.close()
                self._polls_until = time.monotonic() + POLL_FALLBACK_SECONDS
            raise ConnectionLost(str(error)) from error
        self._failures = 0
        return answer

    def _take_connection(self, seconds: float) -> AgentConnection | None:
        """Return the connection of this query, or None if it gets none within ``seconds``."""
        if time.monotonic() < self._polls_until:
            time.sleep(seconds)
        elif self._connection is None and self._agents.watch_budget.acquire(timeout=seconds):
            self._connection = AgentConnection(self._agents, leaves=False)
        return self._connection

    def _poll(self, path: str) -> Answer:
        with self._agents.poll_lock:
            self._check_interrupted()
            try:
                return self._agents.ask("GET", path).wait(self._agents.timeout)
            except Overloaded as error:  # raise ConnectionLost, because the watch retries after that error
                raise ConnectionLost(str(error)) from error

    def _check_interrupted(self) -> None:
        if self._is_interrupted:
            self._is_interrupted = False
            self.close()
            raise ConnectionLost("the watch was interrupted; ask again")

    def interrupt(self) -> None:
        """Make the current query fail, or the next one if there is none."""
        # Set the flag before reading `_connection`. `ask` sets `_connection` before reading the flag, so at least one
        # thread sees the other's write.
        self._is_interrupted = True
        if (connection := self._connection) is not None:
            connection.interrupt()

    def close(self) -> None:
        """Close the connection, and return it to the budget."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()
            self._agents.watch_budget.release()
