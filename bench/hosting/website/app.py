"""The app whose task is enqueued, or sent through the outbox."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import quorate.app as q
from peers.queues.common import note_async, open_pool

app = q.App("website")
app.queue("default", concurrency=16)
shop = app.database("shop")
counted = app.task(note_async)


@app.lifespan
async def resources() -> AsyncIterator[dict[str, Any]]:
    async with open_pool(min_size=0) as pool:
        yield {"shop": pool}
