"""The HTTP API of the shop, with a worker and a mock payment provider in the same process.

Start it in this directory:

    pip install msgspec cronsim fastapi uvicorn httpx
    quorate up -- uvicorn web:api

Then fill a shelf, order from it, and pay:

    curl -X PUT localhost:8000/stock/lamp --json '{"count": 50, "cents": 4900}'
    curl -X PUT localhost:8000/orders/o1 --json '{"customer": "anna", "items": {"lamp": 2}}'
    curl localhost:8000/customers/anna/open-orders
    curl -X POST localhost:8000/provider/orders/o1/pay
    curl localhost:8000/orders/o1

A real shop also authenticates its users, and checks the signature of each webhook.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Annotated

import httpx
from checkout import Cart, Checkout, Order, Payment, Record, Refused, Shelf, Stock, app
from fastapi import Body, FastAPI, HTTPException, Path, Request
from fastapi.responses import JSONResponse
from provider import Provider

from quorate import InvalidArgument, RunEnded

Name = Annotated[str, Path(max_length=60)]


def connect(server: FastAPI) -> httpx.AsyncClient:
    """Return a client that calls a server in this process."""
    return httpx.AsyncClient(transport=httpx.ASGITransport(server), base_url="http://mock.invalid")


@asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    async with connect(api) as shop:
        mock = Provider(lambda event: shop.post("/webhooks/payments", json=event))
        api.mount("/provider", mock.api)
        async with connect(mock.api) as provider, app.run(provide={"provider": provider}):
            yield


api = FastAPI(lifespan=lifespan)


@api.exception_handler(Refused)
@api.exception_handler(InvalidArgument)
async def conflict(request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": str(error)}, 409)


@api.put("/stock/{sku}")
async def fill(sku: Name, shelf: Shelf) -> None:
    await Stock.at(sku).fill(shelf)


@api.put("/orders/{id}")
async def place(id: Name, cart: Cart) -> Record:
    return await Order.at(id).place(cart)


@api.get("/orders/{id}")
async def show(id: Name) -> Record:
    order = await Order.at(id).show()
    if order is None:
        raise HTTPException(404, f"there is no order {id}")
    return order


@api.post("/orders/{id}/cancel")
async def cancel(id: Name) -> Record:
    await Order.at(id).cancel()
    return await show(id)


@api.post("/orders/{id}/approval")
async def approve(id: Name, is_approved: Annotated[bool, Body(embed=True)]) -> None:
    await Checkout.at(id).signal(Checkout.approved, is_approved)


@api.post("/webhooks/payments")
async def webhook(payment: Payment) -> None:
    with suppress(RunEnded):  # the run has shipped the order or voided the charge
        await Checkout.at(payment.order).signal(Checkout.paid, payment, idempotency_key=payment.id)


@api.get("/customers/{customer}/open-orders")
async def open_orders(customer: Name) -> dict[str, Record]:
    return {id: order async for id, order in Order.by_customer.find(customer, "open", reverse=True, limit=50)}


@api.delete("/customers/{customer}")
async def erase(customer: Name) -> None:
    async for id, _ in Order.by_customer.find(customer):
        await Order.at(id).erase()
