"""A typed workflow. Type checkers must report exactly the lines that are marked as wrong."""

from dataclasses import dataclass
from datetime import timedelta

import quorate.app as q

app = q.App("typed")


@dataclass
class Payment:
    id: str


@app.sharded()
class Stock(q.Component[str]):
    @q.call(idempotent=True)
    async def order(self, id: str) -> None:
        await self.send(Checkout.at(id).start, 5)
        await self.send(Checkout.at(id).start, "5")  # wrong: the input is a number


@app.workflow(retention=timedelta(days=7))
class Checkout(q.Workflow[int, str]):
    paid = q.Signal(Payment)
    approved = q.Signal()

    async def run(self, cents: int) -> str:
        self.on_failure(Stock.at("a").order, self.id)
        self.on_failure(self.charge, cents)
        self.on_failure(self.charge, "all")  # wrong: the argument is a number
        await self.approved.wait()
        if await self.charge(cents) > await self.count():
            self.restart(cents + 1)
        await self.charge()  # wrong: the argument is missing
        return (await self.paid.wait(timeout=timedelta(minutes=15))).id

    @q.step(retry=q.Retry(attempts=20), timeout=10, concurrency=50)
    async def charge(self, cents: int) -> int:
        return cents + len(q.step_id())

    @q.step
    def count(self) -> int:
        return 1


async def main() -> list[str]:
    order = Checkout.at("order-17")
    await order.start(5)
    await order.start(None)  # wrong: the input is a number
    await order.signal(Checkout.paid, Payment("p"))
    await order.signal(Checkout.approved, None)
    await order.signal(Checkout.paid, "p")  # wrong: the signal is a payment
    await order.charge(5)  # wrong: a handle has no steps
    cents: int = await order.result(timeout=30)  # wrong: the result is text
    return [str(cents), await order.result(), *[run.id async for run in app.runs(Checkout, status="stuck")]]


model = app.limit("model", concurrency=20, rate=q.Rate(50, per=timedelta(seconds=1)))


@app.workflow(limit=app.limit("imports", per_group=3))
class Import(q.Workflow[list[str], int]):
    progress = q.Output(Payment)

    async def run(self, chunks: list[str]) -> int:
        await self.progress.emit(Payment("p"))
        await self.progress.emit("p")  # wrong: the item is a payment
        await q.map(self.measure, [1], window=2)  # wrong: the items are text
        outcomes: list[int | Exception] = await q.map(self.measure, chunks, window=2, return_exceptions=True)
        return len(outcomes) + sum(await q.map(self.measure, chunks, window=2))

    @q.step(limit=model)
    async def measure(self, chunk: str) -> int:
        async with model.acquire(group="a", priority=1, timeout=5):
            return len(chunk)


shop = app.database("shop")


@app.task
async def mail(to: str) -> None: ...


@app.task(retry=q.Retry(attempts=5), limit=model)
def resize(path: str, width: int = 800, *, bucket: Payment = q.resource()) -> str:
    return path


@app.task(keep_late=True, retry=q.Retry(on=[OSError, KeyError]))
def notify(*users: int, **texts: str) -> None: ...


@app.task(transaction=shop, timeout=5)
async def book(connection: object, cents: int) -> int:
    return cents


@app.workflow
class Booking(q.Workflow[int, int]):
    async def run(self, cents: int) -> int:
        await self.book(None, cents)  # wrong: callers leave the connection out
        return await self.book(cents) + await self.file(cents=cents) + await book.execute(cents)

    @q.step(transaction=shop, isolation="serializable")
    async def book(self, connection: object, cents: int) -> int:
        return cents

    @q.step(transaction=shop)
    def file(self, connection: object, cents: int) -> int:
        return cents


async def use_tasks(connection: object) -> str:
    await mail("anna")
    resize("a.png").upper()
    await notify.start(1, 2, subject="Hello")
    await notify.start(1, "2")  # wrong: each user is a number
    await notify.start(subject=5)  # wrong: each text is text
    resize(1)  # wrong: a direct call is checked too
    await resize.start("a.png", width="wide")  # wrong: the width is a number
    await resize.at("a", after=60).start()  # wrong: the path is missing
    resize.at(resize.enqueue("a.png", width=400)).enqueue("a.png").upper()
    resize.enqueue("a.png", width="wide")  # wrong: the width is a number
    await resize.at(after=60).aenqueue()  # wrong: the path is missing
    book.enqueue(connection, 5)  # wrong: callers leave the connection out
    resize.enqueue_many(range(resize.enqueue_many([("a.png", 400)])))  # wrong: each item is a tuple
    await book.start(connection, 5)  # wrong: callers leave the connection out
    await shop.send(connection, resize.start, 7)  # wrong: the path is text
    shop.send_sync(connection, Checkout.at("o1").start, "5")  # wrong: the input is a number
    size: int = await resize.execute("a.png")  # wrong: the result is text
    sent = await shop.send(connection, resize.at(priority=size).start, "a.png")
    text: str = await sent.result()  # pyright knows the type of this handle, but mypy takes it for Any
    return text + await (await resize.start("b.png")).result()


async def follow() -> int:
    run = Import.at("1")
    await run.start(["a"], group="acme", priority=1, after=60, deadline=timedelta(days=1))
    await run.start(["a"], priority=1.5)  # wrong: a priority is a whole number
    async for number, item in run.events(Import.progress, after=3):
        print(item.id)  # wrong: it may be a Retried
        print(number + 1, item.numbers if isinstance(item, q.Retried) else item.id)
    return await run.execute(["a"], group="acme")
