"""Transactions of many keys take shortcuts for their reads, and an app of many workflows fits each service."""

import asyncio
import contextlib

import pytest

import quorate.aio
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.support.large_apps import is_settled, large_app
from quorate import op
from quorate.backends.transactions import Transactions

KEYS = [f"many/{number} 50%" for number in range(12)]


@pytest.fixture
def client(plain_url):
    with quorate.connect(plain_url, timeout=PATIENCE) as client:
        yield client


def create_all(client):
    transaction = client.transaction().when(*map(op.missing, KEYS))
    return transaction.then(*(op.put(key, b"new") for key in KEYS)).otherwise(op.get(KEYS[5])).commit()


def test_keys_are_created_without_reads_and_only_if_all_are_missing(client, monkeypatch):
    client.put(KEYS[5], b"old")
    refused = create_all(client)
    assert (refused.succeeded, refused.results[0].value, client.count(prefix="many/")) == (False, b"old", 1)
    client.delete(KEYS[5])
    reads, get = [], Transactions.get
    monkeypatch.setattr(Transactions, "get", lambda *given, **named: reads.extend(given[1]) or get(*given, **named))
    assert create_all(client)
    assert (reads, client.count(prefix="many/")) == ([], len(KEYS))


@pytest.mark.parametrize("change", ["none", "deleted", "replaced"])
def test_keys_are_deleted_only_if_all_are_unchanged(client, change):
    revision = create_all(client).revision
    if change != "none":
        client.delete(KEYS[5])
    if change == "replaced":
        client.put(KEYS[5], b"new")
    unchanged = client.transaction().when(*(op.create_revision(key) == revision for key in KEYS))
    assert bool(unchanged.then(*map(op.delete, KEYS)).commit()) == (change == "none")
    assert client.count(prefix="many/") == {"none": 0, "deleted": 11, "replaced": 12}[change]


@in_event_loop
async def test_app_with_more_tasks_than_fit_into_a_transaction_starts_and_serves(plain_url):
    app, flows = large_app(130, slots=1)
    async with contextlib.AsyncExitStack() as stack:
        client = await stack.enter_async_context(quorate.aio.connect(plain_url, timeout=PATIENCE))
        starts = (stack.enter_async_context(app.run(client, name=name, ttl=30)) for name in "ab")
        first, _ = await asyncio.gather(*starts)
        await until(lambda: is_settled(first.watcher.table, 2))
        assert [await flows[number].execute(1) for number in (0, 129)] == [1, 130]
