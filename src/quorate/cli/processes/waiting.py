"""``--wait``: a command that starts before its cluster or database waits for them."""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Final

from quorate import aio
from quorate.app.stores.binding import open_catalog
from quorate.client.reporting.exits import hides_locals
from quorate.errors import Indeterminate, NoQuorum, NotLeader, Overloaded, Unreachable

__all__ = ["wait_for_store"]

ATTEMPT_SECONDS: Final = 5.0
PAUSE_SECONDS: Final = 0.5
REPORT_SECONDS: Final = 30.0

_log: Final = logging.getLogger("quorate.cli")


@hides_locals
async def wait_for_store(url: str | None, store: str, app: str, seconds: float) -> None:
    """Return when the cluster and the store answer. After ``seconds``, raise the error of the last attempt.

    Errors that waiting does not cure, such as an invalid URL or a wrong password, are raised at once.
    """
    report_at = time.monotonic()
    deadline = report_at + seconds
    while True:
        try:
            await _ask(url, store, app, min(max(deadline - time.monotonic(), PAUSE_SECONDS), ATTEMPT_SECONDS))
            return
        except (Unreachable, NoQuorum, NotLeader, Overloaded, Indeterminate) as error:
            now = time.monotonic()
            if now >= deadline:
                raise
            if now >= report_at:
                report_at = now + REPORT_SECONDS
                _log.warning("waiting for the store", extra={"fields": {"reason": str(error)}})
        await asyncio.sleep(PAUSE_SECONDS)


async def _ask(url: str | None, store: str, app: str, timeout: float) -> None:
    async with aio.connect(url) as client:
        await client.wait_ready(timeout=timeout)
    with open_catalog(app, store) as catalog:
        if catalog is not None:
            await catalog.find()
