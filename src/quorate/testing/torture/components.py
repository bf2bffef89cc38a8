"""The app of the workloads that call components, and one of its workers as a child process.

``Counted`` keeps its sums in the store. ``Ledger`` keeps them in a SQLite database, which compares epochs, and which
records every write that it accepts with the epoch and the worker.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sqlite3
import sys
from typing import Final

import quorate.app as q
from quorate import aio
from quorate.app.delivery import receipts
from quorate.errors import QuorateError
from quorate.testing.child_process import die_with_parent, send_reply
from quorate.testing.torture.bank import Account, PipelinedAccount
from quorate.testing.torture.erasure import Tally, Transient
from quorate.testing.torture.pressure import Absent, Crowded, Sender, Sink
from quorate.testing.torture.workers import LEDGER

__all__ = ["Counted", "Ledger", "app", "open_ledger"]

TTL_SECONDS: Final = 2.0
RETRY_SECONDS: Final = 0.2
RELEASE_SECONDS: Final = 0.1
"""Receipts go so soon that a paused sender returns after them."""
SETTINGS: Final = "QUORATE_TORTURE_WORKER"
"""The environment variable in which a worker keeps its settings, because a poison message restarts it in place."""
app: Final = q.App("torture")
app.sharded(slots=16, passivate=5.0)(Account)
app.sharded(slots=16, passivate=5.0, pipeline=True)(PipelinedAccount)
app.sharded(slots=8, passivate=5.0)(Transient)
app.sharded(slots=4, passivate=5.0, pipeline=True)(Tally)
app.sharded(slots=1)(Crowded)
app.sharded(slots=16, passivate=5.0)(Sender)
app.sharded(slots=2)(Sink)
app.sharded(slots=1, where=("nowhere",))(Absent)


def open_ledger(path: str) -> sqlite3.Connection:
    """Open the database of a run, and create its tables."""
    database = sqlite3.connect(path, timeout=30.0, isolation_level=None)
    database.execute("PRAGMA journal_mode = WAL")
    database.execute("PRAGMA synchronous = OFF")  # only processes are killed, never the machine
    database.execute("CREATE TABLE IF NOT EXISTS ledger (key TEXT PRIMARY KEY, epoch INTEGER, total INTEGER)")
    database.execute(
        "CREATE TABLE IF NOT EXISTS writes (number INTEGER PRIMARY KEY, key TEXT, epoch INTEGER, worker TEXT)"
    )
    return database


@app.sharded(slots=16, passivate=5.0)
class Counted(q.Component[str]):
    """A sum in the store. An addition with an unknown outcome is sent again."""

    @q.call(idempotent=True)
    async def add(self) -> int:
        """Add one, and return the sum."""
        total = await self.state.get(int, default=0) + 1
        await self.state.put(total)
        return total

    @q.read
    async def total(self) -> int:
        """Return the sum."""
        return await self.state.get(int, default=0)


@app.sharded(slots=16, passivate=5.0)
class Relay(q.Component[str]):
    """Passes each addition on. If it is repeated, the nested call must not count again."""

    @q.call(idempotent=True)
    async def add(self) -> int:
        """Add one to the other key, and return its sum."""
        total = await Counted.at(f"behind {self.key}").add()
        await asyncio.sleep(0.01)  # gives faults time to strike between the two commits
        await self.state.put(total)
        return total

    @q.read
    async def total(self) -> int:
        """Return the sum of the other key."""
        return await Counted.at(f"behind {self.key}").total()


@app.sharded(slots=16, passivate=1.0)
class Alarms(q.Component[str]):
    """Reminders, each with a note on what has become of it."""

    @q.call(idempotent=True)
    async def set(self, name: str, seconds: float) -> None:
        """Store a reminder and its note."""
        await self.remind(name, after=seconds)
        await self.state.map("notes", str).put(name, "set")

    async def on_reminder(self, name: str) -> None:
        """Note the delivery."""
        notes = self.state.map("notes", str)
        note = await notes.get(name, default="stored without its note")
        await notes.put(name, "delivered" if note == "set" else note)

    @q.read
    async def notes(self) -> list[tuple[str, str]]:
        """Return all notes."""
        return [note async for note in self.state.map("notes", str).items()]


@app.sharded(slots=16, passivate=5.0, state="own")
class Ledger(q.Component[str]):
    """A sum in a database that compares epochs."""

    async def on_activate(self) -> None:
        """Write the new epoch. From now on the database refuses writes of the previous owner."""
        self.worker = f"{app.running.name} {os.getpid()}"
        self.database = open_ledger(os.environ[LEDGER])
        self._write(
            "INSERT INTO ledger VALUES (:key, :epoch, 0) ON CONFLICT (key) DO UPDATE SET epoch = excluded.epoch "
            "WHERE epoch <= excluded.epoch RETURNING total"
        )

    async def on_deactivate(self, reason: str, deadline: float) -> None:
        """Close the database."""
        self.database.close()

    @q.call
    async def add(self) -> int:
        """Add one, and return the sum."""
        return self._write("UPDATE ledger SET total = total + 1 WHERE key = :key AND epoch = :epoch RETURNING total")

    def _write(self, statement: str) -> int:
        """Run a statement and record it in one transaction. Return the sum. Raises PermissionError in an old epoch."""
        values = {"key": self.key, "epoch": self.epoch, "worker": self.worker}
        with self.database:
            self.database.execute("BEGIN IMMEDIATE")
            rows = self.database.execute(statement, values).fetchall()
            if not rows:
                raise PermissionError(f"epoch {self.epoch} no longer owns {self.key}")
            self.database.execute("INSERT INTO writes (key, epoch, worker) VALUES (:key, :epoch, :worker)", values)
        return int(rows[0][0])


async def work(url: str, name: str) -> None:
    """Run a worker until standard input ends. If its session is lost, it joins again."""
    loop = asyncio.get_running_loop()
    input_end = loop.run_in_executor(None, sys.stdin.read)
    while not input_end.done():
        try:
            async with aio.connect(url) as client:
                ttl = max(TTL_SECONDS, client.capabilities.ttl_range[0])
                async with app.run(client, name=name, listen="127.0.0.1:0", ttl=ttl, stop_seconds=5.0):
                    with contextlib.suppress(BrokenPipeError):  # it was stopped while it started
                        send_reply({"running": True})
                    await input_end
        except QuorateError as error:
            print(f"{name} cannot join: {error}", file=sys.stderr, flush=True)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(asyncio.shield(input_end), RETRY_SECONDS)


def main() -> None:
    """Run one worker."""
    die_with_parent()
    receipts.RELEASE_SECONDS = RELEASE_SECONDS
    os.environ[SETTINGS] = os.environ.get(SETTINGS) or sys.stdin.readline()
    settings = json.loads(os.environ[SETTINGS])
    asyncio.run(work(settings["url"], settings["name"]))


if __name__ == "__main__":
    main()
