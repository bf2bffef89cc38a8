"""Run a scenario with an app in this process: a worker, and callers in the worker or behind a socket."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import quorate.aio
import quorate.app as q
from app.support.event_loop import LONGEST_WAIT


def play[T](app: q.App, scenario: Callable[[], Awaitable[T]], *, remote: bool = True, **options: Any) -> T:
    """Return what the scenario returns. ``remote``: calls go through a socket, as from another process."""

    async def main() -> T:
        async with quorate.aio.local() as client, app.run(client, **options):
            if not remote:
                return await scenario()
            async with app.connect(client):
                return await scenario()

    return asyncio.run(asyncio.wait_for(main(), LONGEST_WAIT))
