"""A shop: stock and orders are components, and a workflow takes each order to its end. web.py is its HTTP API."""

from datetime import datetime, timedelta
from typing import Annotated, Literal

import httpx
from pydantic import BaseModel, Field

import quorate.app as q

app = q.App("shop")

APPROVAL_CENTS = 100_000

Name = Annotated[str, Field(min_length=1, max_length=60)]
Items = Annotated[dict[Name, Annotated[int, Field(gt=0, le=1000)]], Field(min_length=1, max_length=10)]


class Shelf(BaseModel):
    count: int = Field(default=0, ge=0, lt=10**9)
    cents: int = Field(default=0, ge=0, lt=10**9)


class Cart(BaseModel):
    customer: Name
    items: Items


class Record(Cart):
    placed: datetime
    status: Literal["open", "shipped", "canceled"] = "open"


class Payment(BaseModel):
    id: Name
    order: Name
    is_paid: bool


@app.error
class Refused(Exception):
    """The order cannot go on. A declared error is an answer, so nothing that raises it is retried."""


@app.sharded(slots=16)
class Stock(q.Component[str]):
    @q.call(idempotent=True)
    async def fill(self, shelf: Shelf) -> None:
        await self.state.put(shelf)

    @q.call(idempotent=True)
    async def reserve(self, order: str, count: int) -> int:
        """Hold items for an order, and return their price."""
        shelf = await self.show()
        if shelf.count < count:
            raise Refused(f"only {shelf.count} of {self.key} are left")
        await self.state.put(Shelf(count=shelf.count - count, cents=shelf.cents))
        await self.state.map("held", int).put(order, count)
        return count * shelf.cents

    @q.call(idempotent=True)
    async def release(self, order: str) -> None:
        count = await self.state.map("held", int).get(order, default=0)
        if count and not await has_shipped(order):
            shelf = await self.show()
            await self.state.put(Shelf(count=shelf.count + count, cents=shelf.cents))
            await self.state.map("held", int).delete(order)

    @q.call(idempotent=True)
    async def ship(self, order: str) -> None:
        await self.state.map("held", int).delete(order)

    @q.read
    async def show(self) -> Shelf:
        return await self.state.get(Shelf, default=Shelf())


@app.sharded(slots=16, expire=timedelta(days=365))
class Order(q.Component[str]):
    """An order is shipped or canceled, whichever comes first. Its key is a new id that the client chooses."""

    by_customer = q.Index(Record, lambda order: (order.customer, order.status, order.placed))

    @q.call(idempotent=True)
    async def place(self, cart: Cart) -> Record:
        """Store an order and start its checkout. Repeating this does nothing."""
        order = await self.show()
        if order is None:
            order = Record(customer=cart.customer, items=cart.items, placed=q.now())
            await self.state.put(order)
            await self.send(Checkout.at(self.key).start, cart.items)  # the run never learns who the customer is
        elif (order.customer, order.items) != (cart.customer, cart.items):
            raise Refused(f"the order {self.key} exists with another cart")
        return order

    @q.call(idempotent=True)
    async def ship(self) -> None:
        order = await self.show()
        if order is None or order.status != "open":
            raise Refused(f"the order {self.key} was canceled")
        await self.state.put(order.model_copy(update={"status": "shipped"}))
        for sku in order.items:
            await self.send(Stock.at(sku).ship, self.key)

    @q.call(idempotent=True)
    async def cancel(self) -> None:
        order = await self.show()
        if order is not None and order.status == "open":
            await self.state.put(order.model_copy(update={"status": "canceled"}))
            await self.send(Checkout.at(self.key).cancel)

    @q.call(idempotent=True)
    async def erase(self) -> None:
        await self.cancel()
        await self.state.erase()

    @q.read
    async def show(self) -> Record | None:
        return await self.state.get(Record, default=None)


async def has_shipped(id: str) -> bool:
    """Compensations ask this, because a cancel may reach a run after its last call has shipped the order."""
    order = await Order.at(id).show()
    return order is not None and order.status == "shipped"


@app.sharded(slots=16)
class Customer(q.Component[str]):
    @q.read
    async def open_orders(self) -> dict[str, Record]:
        """Return the newest orders that are neither shipped nor canceled."""
        return {id: order async for id, order in Order.by_customer.find(self.key, "open", reverse=True, limit=50)}

    @q.call
    async def erase(self) -> None:
        """Cancel the open orders of this customer, and erase all of their orders."""
        async for id, _ in Order.by_customer.find(self.key):
            await Order.at(id).erase()


@app.workflow(retention=timedelta(days=7))
class Checkout(q.Workflow[dict[str, int], str]):
    provider: httpx.AsyncClient
    approved = q.Signal(bool)
    paid = q.Signal(Payment)

    async def run(self, items: dict[str, int]) -> str:
        self.on_failure(Order.at(self.id).cancel)
        cents = 0
        for sku, count in items.items():
            self.on_failure(Stock.at(sku).release, self.id)
            cents += await Stock.at(sku).reserve(self.id, count)
        if cents >= APPROVAL_CENTS and not await self.approved.wait(timeout=timedelta(days=3)):
            raise Refused("the order was not approved")
        self.on_failure(self.void)
        await self.charge(cents)
        payment = await self.paid.wait(timeout=timedelta(minutes=15))
        if not payment.is_paid:
            raise Refused("the payment was declined")
        await Order.at(self.id).ship()
        return payment.id

    @q.step(retry=q.Retry(attempts=20), timeout=10, concurrency=50)
    async def charge(self, cents: int) -> None:
        charge, headers = {"order": self.id, "cents": cents}, {"Idempotency-Key": q.step_id()}
        (await self.provider.post("/charges", json=charge, headers=headers)).raise_for_status()

    @q.step(timeout=10)
    async def void(self) -> None:
        if not await has_shipped(self.id):
            (await self.provider.post("/voids", json={"order": self.id})).raise_for_status()
