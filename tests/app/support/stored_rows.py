"""Reads the rows that the store of an app holds, and lets a test interrupt the store."""

import asyncio

import msgspec

from app.admin.conftest import database, on_every_store, store
from app.support.fault_rig import Gate, row_keys
from quorate.app.stores.cluster import ClusterRows, ClusterStore

__all__ = ["DAY", "count_messages", "database", "hold", "kinds", "mentions", "on_every_store", "rows", "store"]

DAY = 86_400


async def rows(running):
    """Return all rows of keys."""
    source = ClusterRows(running.client, {}) if isinstance(running.store, ClusterStore) else running.store
    return [row async for page in source.dump() for row in page]


async def kinds(running):
    return {row.kind for row in await rows(running)}


async def mentions(running, text):
    """Return the rows that contain a text anywhere."""
    return [row for row in await rows(running) if text.encode() in msgspec.msgpack.encode(row)]


def hold(monkeypatch, store, method, condition=lambda *arguments: True, *, is_done=False):
    """Return a gate at which the first matching request of a store waits, before or after it takes effect."""
    gate, original = Gate(), getattr(store, method)

    async def request(arguments):
        result = await original(*arguments) if is_done else None
        await gate.wait()
        return result if is_done else await original(*arguments)

    def intercept(*arguments):
        if not condition(*arguments):
            return original(*arguments)
        monkeypatch.setattr(store, method, original)
        return asyncio.ensure_future(request(arguments))

    monkeypatch.setattr(store, method, intercept)
    return gate


async def count_messages(rig):
    """Return how many messages wait in the outboxes of a :class:`app.support.fault_rig.Rig`."""
    return sum(b"/message/" in key for key in await row_keys(rig.space, rig.worker.store, "timed"))
