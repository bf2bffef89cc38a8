"""Chooses between a worker's port and the tunnel.

The port gets a head start. The tunnel is tried when the port has failed, or has not accepted the connection within its
head start. The first connection to receive a greeting wins.

If a port fails although it has answered before, or is on this machine, its worker is almost always dead or frozen. The
tunnel would only delay the error, and cost a connection to the database. So the tunnel is tried only if the failure
lasts.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection
from typing import Final, Protocol, final

from quorate.app.core.records.routes import NO_ADDRESS, split_route
from quorate.app.transport.machines import describe_machine, is_same_network
from quorate.errors import Unreachable

__all__ = ["Router"]

TICK_SECONDS: Final = 0.05
HEAD_START_TICKS: Final = 5
"""The port's head start. It is counted in ticks, so that a stall of this process does not use it up."""
FAILING_SECONDS: Final = 10.0
"""For how long a port that has answered must fail before the tunnel is tried. A default lease has ended by then."""
ROUTES_MAX: Final = 4096


class ConnectionAttempt(Protocol):
    """One attempt to connect."""

    @property
    def is_accepted(self) -> bool:
        """Whether there is a socket, although the worker may not have greeted yet."""

    async def greet(self) -> None:
        """Connect, and wait for the worker's greeting. Raises Unreachable."""

    def close(self) -> None:
        """Close the socket, if there is one."""


@final
class Router:
    """Connects through a worker's port or through the tunnel, and remembers which ports have answered."""

    def __init__(self) -> None:
        self._failing_since: dict[str, float] = {}
        """For each route whose port has ever answered: when it began to fail, or infinity while it works."""
        self._tunnel_attempts: dict[asyncio.Task[None], str] = {}

    def keep_only(self, routes: Collection[str]) -> None:
        """Cancel the attempts to connect through the tunnel, except those to ``routes``.

        The tunnel cannot detect that a process is gone, so these attempts would otherwise wait until they time out.
        """
        for task, route in self._tunnel_attempts.items():
            if route not in routes:
                task.cancel()

    async def reach[A: ConnectionAttempt](self, route: str, direct: A, new_tunneled: Callable[[], A]) -> A:
        """Return the attempt that the worker has greeted. Raises Unreachable."""
        now = asyncio.get_running_loop().time()
        while len(self._failing_since) > ROUTES_MAX:
            del self._failing_since[next(iter(self._failing_since))]
        if route not in self._failing_since and _is_on_this_machine(route):
            self._failing_since[route] = math.inf
        if route in self._failing_since and now < self._failing_since[route] + FAILING_SECONDS:
            self._failing_since[route] = min(self._failing_since[route], now)
            await direct.greet()
        elif (winner := await self._race(route, direct, new_tunneled)) is not direct:
            return winner
        self._failing_since[route] = math.inf
        return direct

    async def _race[A: ConnectionAttempt](self, route: str, direct: A, new_tunneled: Callable[[], A]) -> A:
        attempts: dict[asyncio.Task[None], A] = {}
        winner: A | None = None
        try:
            if split_route(route)[0] != NO_ADDRESS:
                attempts[first := asyncio.create_task(direct.greet())] = direct
                ticks = 0
                while not first.done() and (ticks < HEAD_START_TICKS or direct.is_accepted):
                    await asyncio.wait([first], timeout=TICK_SECONDS)
                    ticks += 1
            if not any(map(_has_succeeded, attempts)):
                tunneled = new_tunneled()
                attempts[second := asyncio.create_task(tunneled.greet())] = tunneled
                self._tunnel_attempts[second] = route
                second.add_done_callback(self._tunnel_attempts.pop)
            while (winner := next((attempts[task] for task in attempts if _has_succeeded(task)), None)) is None:
                if not (pending := [task for task in attempts if not task.done()]):
                    errors = [str(task.exception()) for task in attempts if not task.cancelled()]
                    raise Unreachable("; ".join(errors) or "it has left")
                await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            return winner
        finally:
            for task, attempt in attempts.items():
                if attempt is not winner:
                    task.cancel()
                    task.add_done_callback(_has_succeeded)  # marks its error as retrieved
                    attempt.close()


def _is_on_this_machine(route: str) -> bool:
    return is_same_network(describe_machine(None, is_forwarded=False), split_route(route)[2])


def _has_succeeded(task: asyncio.Task[None]) -> bool:
    return task.done() and not task.cancelled() and task.exception() is None
