"""An app that uses every kind of stored row. As a program it is a worker, for ``start_workers``."""

import asyncio
import subprocess
import sys
import time

import quorate.app as q

PATIENCE = 60.0
KEYS = ["anna", "", "'); DROP TABLE quorate_heads; --", 'a"\\/%2F$1', "\0nul\0", "Zoë 鍵 مفتاح 🔑"]


def make_app(slots=8, name="ledger"):
    app = q.App(name)

    @app.sharded(slots=slots)
    class Account(q.Component[str]):
        @q.call(idempotent=True)
        async def deposit(self, cents: int) -> int:
            return await self.add(cents)

        @q.call
        async def add(self, cents: int) -> int:
            balance = await self.balance() + cents
            await self.state.put(balance)
            return balance

        @q.read
        async def balance(self) -> int:
            return await self.state.get(int, default=0)

        @q.call(idempotent=True)
        async def transfer(self, to: str, cents: int) -> None:
            await self.add(-cents)
            await self.send(Account.at(to).deposit, cents)

        @q.call
        async def give(self, to: str, cents: int) -> None:
            await self.send(Account.at(to).deposit, cents)

        @q.call(idempotent=True)
        async def note(self, name: str, text: bytes) -> None:
            await self.state.map("notes", bytes).put(name, text)

        @q.read
        async def notes(self) -> dict[str, bytes]:
            return {name: text async for name, text in self.state.map("notes", bytes).items()}

        @q.call
        async def plan_bonus(self, seconds: float) -> None:
            await self.remind("bonus", after=seconds)

        async def on_reminder(self, name: str) -> None:
            if not account.pays_bonus:
                raise RuntimeError("not yet")
            await self.note(name, b"paid")

    def account(key, timeout=PATIENCE, **options):
        return Account.at(key, timeout=timeout, **options)

    account.pays_bonus = True
    return app, account


async def eventually(read, expected):
    deadline = time.monotonic() + PATIENCE
    while (value := await read()) != expected:
        assert time.monotonic() < deadline, f"{value!r} did not become {expected!r}"
        await asyncio.sleep(0.02)


def deposit(url, store, cents=1, **options):
    """Start a worker, and return Anna's balance after a deposit."""
    app, account = make_app(**options)

    async def main():
        async with app.run(url, store=store):
            return await account("anna").deposit(cents)

    return asyncio.run(main())


async def command(*arguments):
    """Run `quorate app` beside the event loop, and return its output on one line."""
    line = [sys.executable, "-m", "quorate", "app", *arguments]
    result = await asyncio.to_thread(subprocess.run, line, capture_output=True, encoding="utf-8")
    return " ".join((result.stdout + result.stderr).split())


async def work(url, name, ttl):
    async with make_app()[0].run(url, name=name, ttl=float(ttl)):
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]))
