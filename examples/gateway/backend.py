"""Stands in for the systems behind the gateway: its database, a risk check, and the receiver of its webhooks.

All replicas share one SQLite file, so they have to run on one machine.
"""

import asyncio
import secrets
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

SCHEMA = """
PRAGMA synchronous = OFF;
CREATE TABLE IF NOT EXISTS changes (position INTEGER PRIMARY KEY, partition INTEGER, user INTEGER, name TEXT);
CREATE INDEX IF NOT EXISTS changes_by_partition ON changes (partition, position);
CREATE INDEX IF NOT EXISTS changes_by_user ON changes (user, position);
CREATE TABLE IF NOT EXISTS webhooks (position INTEGER PRIMARY KEY, token INTEGER, received INTEGER);
"""

_thread = ThreadPoolExecutor(1)
_database = sqlite3.connect("gateway.db", timeout=60, autocommit=True, check_same_thread=False)
_database.executescript(SCHEMA)


class Change(NamedTuple):
    position: int
    user: int


async def _execute(statement: str, *values: object) -> list[tuple]:
    return await asyncio.wrap_future(_thread.submit(lambda: _database.execute(statement, values).fetchall()))


async def load_user(user: int) -> str | None:
    rows = await _execute("SELECT name FROM changes WHERE user = ? ORDER BY position DESC LIMIT 1", user)
    return rows[0][0] if rows else None


async def rename_user(user: int, name: str, partition: int) -> None:
    await _execute("INSERT INTO changes (partition, user, name) VALUES (?, ?, ?)", partition, user, name)


async def changes_after(partition: int, position: int) -> list[Change]:
    query = "SELECT position, user FROM changes WHERE partition = ? AND position > ? ORDER BY position LIMIT 100"
    return [Change(*row) for row in await _execute(query, partition, position)]


async def send_webhooks(changes: list[Change], token: int) -> None:
    """The receiver recognizes a repeated change by its position, and counts how often it has come."""
    for change in changes:
        statement = "INSERT INTO webhooks VALUES (?, ?, 1) ON CONFLICT DO UPDATE SET received = received + 1"
        await _execute(statement, change.position, token)


async def approve(user: int, amount: int) -> str:
    """Ask a slow service that changes nothing, and return its reference."""
    await asyncio.sleep(0.05)
    return secrets.token_hex(8)
