"""The default worker of ``start_workers``: ``python cart_worker.py URL NAME TTL``. It ends when its input does."""

from __future__ import annotations

import asyncio
import os
import sqlite3
import sys
import time

import quorate.app as q

app = q.App("shop")


@app.sharded(slots=32)
class Cart(q.Component[str]):
    """A total for each customer."""

    async def on_activate(self) -> None:
        self.total = await self.state.get(int, default=0)

    @q.call
    async def add(self, cents: int) -> int:
        total = self.total + cents
        await self.state.put(total)
        self.total = total
        return total

    @q.call
    async def add_slowly(self, cents: int, seconds: float) -> int:
        """Does not hear of a cancellation, as code that is stuck elsewhere."""
        return await asyncio.shield(asyncio.ensure_future(self._later(cents, seconds)))

    async def _later(self, cents: int, seconds: float) -> int:
        await asyncio.sleep(seconds)
        return await self.add(cents)

    @q.call
    async def block(self, seconds: float) -> None:
        """A mistake: nothing else runs in this worker meanwhile."""
        time.sleep(seconds)

    @q.call
    async def add_by_reminder(self, cents: int, seconds: float) -> None:
        await self.remind(str(cents), after=seconds)

    async def on_reminder(self, name: str) -> None:
        await self.add(int(name))

    @q.read
    async def where(self) -> tuple[str, int]:
        return app.running.name, self.epoch


@app.sharded(slots=32, state="own")
class Ledger(q.Component[str]):
    """Keeps its state in a table of SQLite that refuses older epochs."""

    async def on_activate(self) -> None:
        self.database = sqlite3.connect(os.environ["LEDGER"], timeout=30, isolation_level=None)
        self.database.execute("PRAGMA journal_mode = WAL")
        self.database.execute("CREATE TABLE IF NOT EXISTS ledger (key TEXT PRIMARY KEY, epoch INTEGER, total INTEGER)")
        # Taking the row over is the fence: from now on the owner before this one cannot write.
        self.database.execute(
            "INSERT INTO ledger VALUES (?, ?, 0) ON CONFLICT (key) DO UPDATE SET epoch = excluded.epoch "
            "WHERE epoch <= excluded.epoch",
            (self.key, self.epoch),
        )

    async def on_deactivate(self, reason: str, deadline: float) -> None:
        self.database.close()

    @q.call
    async def add(self, number: int) -> int:
        rows = self.database.execute(
            "UPDATE ledger SET total = total + ? WHERE key = ? AND epoch = ? RETURNING total",
            (number, self.key, self.epoch),
        ).fetchall()
        if not rows:
            raise PermissionError(f"epoch {self.epoch} does not own {self.key} any more")
        (total,) = rows[0]
        return int(total)


async def work(url: str, name: str, ttl: float) -> None:
    loop = asyncio.get_running_loop()
    async with app.run(url, name=name, ttl=ttl):
        print("ready", flush=True)
        await loop.run_in_executor(None, sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(work(sys.argv[1], sys.argv[2], float(sys.argv[3])))
