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
