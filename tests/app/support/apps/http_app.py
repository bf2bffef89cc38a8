"""An app with every kind of operation and many types, and the web app that exposes it."""

import asyncio
import enum
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from fractions import Fraction
from typing import Any, Literal
from uuid import UUID

import msgspec
from fastapi import FastAPI
from pydantic import BaseModel, Field, SecretStr

import quorate.app as q
from quorate.app.http import router

app = q.App("shop")
app.codec(Fraction, encode=str, decode=Fraction)

ran = []
"""The methods that have run in this process, and the reads and streams that have ended."""
gates = {}
"""By key, the event that a slow method waits for."""


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Item(msgspec.Struct):
    """A line of a cart."""

    sku: str
    count: int = 1


class Customer(BaseModel):
    name: str = Field(min_length=1, alias="fullName")
    rating: float = 0.0
    password: SecretStr | None = None
    note: str = Field(default="", exclude=True)


class Card(BaseModel):
    kind: Literal["card"]
    digits: str


class Cash(BaseModel, extra="allow"):
    kind: Literal["cash"]


@dataclass
class Tree:
    label: str
    children: list[Tree]


@dataclass
class Everything:
    color: Color
    day: date
    at: datetime
    price: Decimal
    id: UUID
    photo: bytes
    votes: dict[int, str]
    tree: Tree
    counts: Counter[str]
    customer: Customer | None = None
    share: Fraction | None = None


@app.error
class SoldOut(Exception):
    """The shelf is empty."""

    def __init__(self, item: Item) -> None:
        super().__init__(f"{item.sku} is sold out")
        self.item = item
        self._supplier = "secret"


@app.error(status=402)
class Unpaid(Exception):
    pass


@app.error
class Overdue(Unpaid):
    pass


@app.sharded(slots=4)
class Cart(q.Component[str]):
    @q.call(idempotent=True)
    async def add(self, item: Item, *, times: int = 1) -> int:
        """Add an item, and return the number of pieces."""
        ran.append("add")
        if item.count == 0:
            raise SoldOut(item)
        total = (await self.state.get(int, default=0) + item.count * times) % 10**9
        await self.state.put(total)
        return total

    @q.read
    async def show(self) -> list[str | int]:
        return [self.key, await self.state.get(int, default=0)]

    @q.read
    async def search(self, text: str, limit: int | None = None, colors: list[Color] | None = None) -> list[Any]:
        return [text, limit, colors]

    @q.read
    async def lookup(self, key: str) -> list[str]:
        return [self.key, key]

    @q.call
    async def echo(self, value: Everything) -> Everything:
        return value

    @q.call
    async def register(self, customer: Customer, payment: Card | Cash | None = None) -> Customer:
        ran.append("register")
        return customer

    @q.call
    async def weigh(self, grams: float = 0.0, price: Decimal = Decimal(0), anything: Any = None) -> None:
        ran.append("weigh")

    @q.cast
    async def touch(self) -> None:
        ran.append("touch")

    @q.read
    async def headers(self) -> dict[str, str]:
        with q.headers() as current:
            return dict(current)

    @q.stream
    async def count(self, texts: list[str], fails: bool = False) -> AsyncIterator[Item]:
        for number, text in enumerate(texts):
            yield Item(text, number)
        if fails:
            raise Unpaid("pay\nfirst")

    @q.call
    async def fail(self, is_declared: bool = False) -> None:
        raise Overdue("pay\r\nSet-Cookie: a=b") if is_declared else KeyError("secret")

    @q.call(timeout=60)
    async def slow_call(self) -> None:
        await self._wait("slow_call")
        await self.state.put(1)

    @q.read
    async def slow_read(self) -> None:
        await self._wait("slow_read")

    @q.stream
    async def quiet(self) -> AsyncIterator[dict[str, str]]:
        await self._wait("quiet")
        yield await self.headers()

    @q.stream
    async def flood(self) -> AsyncIterator[str]:
        while True:
            yield "x" * 10_000

    @q.call
    async def hidden(self) -> None:
        ran.append("hidden")

    @q.call
    async def _private(self) -> None:
        ran.append("private")

    async def _wait(self, name):
        ran.append(f"{name} started")
        try:
            await gates.setdefault(self.key, asyncio.Event()).wait()
        finally:
            ran.append(f"{name} ended")


@app.sharded(slots=4)
class Seat(q.Component[tuple[str, int]]):
    @q.read
    async def show(self) -> tuple[str, int]:
        return self.key


@app.sharded(slots=4)
class Table(q.Component[int]):
    @q.read
    async def show(self) -> int:
        return self.key


@app.singleton
class Till(q.Component[None]):
    @q.read
    async def total(self) -> int:
        return 7


@app.workflow(slots=4)
class Checkout(q.Workflow[Item, str]):
    """Sells an item."""

    paid = q.Signal(str)
    approved = q.Signal(bool)

    async def run(self, item: Item) -> str:
        if item.count == 0:
            raise SoldOut(item)
        if item.sku == "broken":
            await self.charge()
        if item.sku == "buggy":
            raise KeyError("secret")
        receipts = [await self.paid.wait(timeout=0 if item.sku == "late" else None) for _ in range(item.count % 10)]
        return " ".join(receipts)

    @q.step(retry=q.Retry(attempts=1))
    async def charge(self) -> None:
        raise KeyError("secret")


@app.workflow(slots=4)
class Import(q.Workflow[str, None]):
    """Emits its input, and then each text that it is sent. Some texts are also commands."""

    text = q.Signal(str)
    progress = q.Output(Item)
    audit = q.Output(str)

    async def run(self, text: str) -> None:
        await self.progress.emit(Item(text))
        while text != "end":
            text = await self.text.wait()
            if text == "restart":
                self.restart("again")
            await (self.stumble() if text == "stumble" else self.progress.emit(Item(text)))

    @q.step(retry=q.Retry(pause=0.01))
    async def stumble(self) -> None:
        await self.progress.emit(Item("attempt", q.attempt()))
        if q.attempt() == 1:
            await gates.setdefault(self.id, asyncio.Event()).wait()
            raise OSError


QUICK = [Cart.add, Cart.show, Cart.search, Cart.lookup, Cart.echo, Cart.register, Cart.weigh, Cart.touch, Cart.headers]
QUICK += [Cart.count, Table.show, Till.total, Checkout, Checkout.paid]
"""These answer at once, have no bugs, and return no tuples, which schemathesis 4.32 cannot check in responses."""
EXPOSED = [
    *QUICK,
    Import,
    Import.text,
    Import.progress,
    Seat.show,
    Cart.fail,
    Cart.slow_call,
    Cart.slow_read,
    Cart.quiet,
    Cart.flood,
]


async def allow_all(request, call):
    return q.Allow(request.headers.get("user", "anna"))


def create_api(expose=EXPOSED, authorize=allow_all, timeout=60, **options):
    api = FastAPI()
    api.include_router(router(app, expose=expose, authorize=authorize, timeout=timeout, **options), prefix="/shop")
    return api
