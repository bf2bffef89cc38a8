"""Versions of a program with indexes, and workers that run them beside each other."""

import asyncio
import contextlib
import itertools
import time

import msgspec

import quorate.app as q
from quorate.testing._app_workers import kill_worker

PATIENCE = 60.0


class Record(msgspec.Struct, frozen=True):
    customer: str
    cents: int
    is_open: bool = True


def by_customer(order):
    return order.customer, order.cents


def open_cents(order):
    return order.cents if order.is_open else None


def program(slots=4, pipeline=False, expire=None, **indexes):
    """Return an app and its component. An index is a function, or a function with its version."""
    app = q.App("orders")

    class Base(q.Component[str]):
        @q.call(idempotent=True)
        async def put(self, record: Record, fail: bool = False) -> None:
            await self.state.put(record)
            if fail:
                raise RuntimeError("rolled back")

        @q.call
        async def put_plainly(self, record: Record) -> None:
            await self.state.put(record)

        @q.call(idempotent=True)
        async def delete(self) -> None:
            await self.state.delete()

        @q.call(idempotent=True)
        async def erase(self, then: Record | None = None) -> None:
            await self.state.erase()
            if then is not None:
                await self.state.put(then)

        @q.call(idempotent=True)
        async def note(self, name: str, action: str = "put") -> None:
            notes = self.state.map(name, int)
            await (notes.put("a", 1) if action == "put" else notes.delete("a") if action == "delete" else notes.clear())

        @q.read
        async def get(self) -> Record | None:
            return await self.state.get(Record, default=None)

    pairs = {name: index if isinstance(index, tuple) else (index, 1) for name, index in indexes.items()}
    members = {name: q.Index(Record, function, version=version) for name, (function, version) in pairs.items()}
    return app, app.sharded(slots=slots, pipeline=pipeline, expire=expire)(type("Order", (Base,), members))


async def listed(values):
    return [value async for value in values]


async def keys_of(matches):
    return [key async for key, _ in matches]


async def eventually(function, check=lambda result: True):
    """Return the first result that passes a check, once an index is complete."""
    deadline = time.monotonic() + PATIENCE
    while True:
        try:
            if check(result := await function()):
                return result
        except q.IndexNotReady as error:
            result = error
        assert time.monotonic() < deadline, result
        await asyncio.sleep(0.01)


async def refusal(index):
    """Return why an index cannot be searched, or an empty text."""
    try:
        await index.count()
    except q.IndexNotReady as error:
        return str(error)
    return ""


class Fleet:
    """Workers in this event loop. ``target`` is a client or a URL."""

    def __init__(self, target, store="cluster"):
        self.target, self.store, self.workers, self._numbers = target, store, [], itertools.count()

    async def start(self, app):
        worker = app.run(self.target, name=f"w{next(self._numbers)}", store=self.store, ttl=PATIENCE)
        self.workers.append(await worker.__aenter__())
        return worker

    async def stop(self, worker):
        self.workers.remove(worker)
        await worker.__aexit__(None, None, None)

    async def kill(self, worker):
        self.workers.remove(worker)
        await kill_worker(worker)

    async def aclose(self):
        while self.workers:
            await self.stop(self.workers[-1])


def fleet(target, store="cluster"):
    return contextlib.aclosing(Fleet(target, store))
