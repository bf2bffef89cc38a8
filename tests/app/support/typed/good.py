"""A correct program: mypy --strict and pyright accept it."""

from collections.abc import AsyncIterator

import msgspec

import quorate.app as q

app = q.App("shop")


class Item(msgspec.Struct):
    sku: str


class Pool: ...


@app.sharded(slots=64)
class Cart(q.Component[str]):
    pool: Pool

    async def on_activate(self) -> None:
        self.total = await self.state.get(int, default=0)

    @q.call
    async def add(self, item: Item, times: int = 1) -> int:
        return self.total + times

    @q.call(idempotent=True)
    async def once(self, item: Item) -> int:
        return 1

    @q.read
    def blocking(self, path: str) -> bytes:
        return b""

    @q.cast
    async def note(self, text: str) -> None: ...
    @q.stream
    async def follow(self, since: int) -> AsyncIterator[Item]:
        yield Item("x")


@app.sharded
class Visit(q.Component[int]): ...


@app.singleton
class Billing(q.Component[None]):
    @q.call
    async def total(self) -> int:
        return 1


@app.daemon(per="node")
class Metrics(q.Component[None]):
    @q.call
    async def load(self) -> float:
        return 0.5


@app.on("prices/*")
async def reprice(item: Item) -> None: ...


@app.sharded()
class Shelf(q.Component[int]):
    by_sku = q.Index(Item, lambda item: (item.sku, len(item.sku)), version=2)

    @q.read
    def neighbors(self) -> list[int]:
        return [key for key, _ in self.by_sku.find("x")]


async def search() -> None:
    matches = Shelf.by_sku.find("x", since=1, reverse=True, limit=20)
    async for key, item in matches:
        print(key + 1, item.sku.upper(), matches.cursor.upper(), await Shelf.by_sku.count("x") + 1)
    async for name in app.keys(Cart, prefix="a"):
        print(name.upper())
    with app.connect_sync() as running:
        print([key + len(item.sku) for key, item in running.iterate(Shelf.by_sku.find())])


async def main() -> None:
    async with app.run("quorate://h1:7400", provide=[Pool()]):
        total: int = await Cart.at("anna", timeout=1.0).add(Item("x"))
        once: int = await Cart.at("anna").once(Item("x"))
        data: bytes = await Cart.at("anna").blocking("path")
        await Cart.at("anna").note("text")
        async for item in Cart.at("anna").follow(3):
            print(item.sku.upper())
        count: int = await Billing.at().total()
        load: float = await Metrics.at(node="h1").load()
        await app.broadcast("prices/eur", Item("x"))
        print(total, once, data, count, load)
    with app.connect_sync("quorate://h1:7400") as running:
        result: int = running.call(Cart.at("anna").add(Item("x")))
        print(result)
