"""The HTTP API of the shop, with a worker and a mock payment provider in the same process.

Start it in this directory:

    pip install msgspec cronsim fastapi uvicorn httpx
    quorate up -- uvicorn web:api

Then fill a shelf, order from it, and pay:

    curl localhost:8000/Stock/lamp/fill --oauth2-bearer staff --json '{"shelf": {"count": 50, "cents": 4900}}'
    curl localhost:8000/Order/o1/place --oauth2-bearer anna \\
        --json '{"cart": {"customer": "anna", "items": {"lamp": 2}}}'
    curl localhost:8000/Customer/anna/open_orders --oauth2-bearer anna
    curl -X POST localhost:8000/provider/orders/o1/pay
    curl 'localhost:8000/Checkout/o1/result?wait=30' --oauth2-bearer anna

http://localhost:8000/docs describes all routes. A real shop verifies its tokens, and the signature of each webhook.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Annotated

import httpx
from checkout import Checkout, Customer, Order, Payment, Stock, app
from fastapi import Depends, FastAPI, Request
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from provider import Provider

import quorate.app as q
from quorate import RunEnded
from quorate.app.http import router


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


async def login(request: Request, token: Annotated[HTTPAuthorizationCredentials, Depends(HTTPBearer())]) -> None:
    request.state.user = token.credentials  # this mock takes the token for the name of its user


async def authorize(request: Request, call: q.HttpCall) -> q.Allow | None:
    user = request.state.user
    match call.component, call.method:
        case "Checkout", "start" | "cancel":  # only an order starts or cancels its run
            return None
        case "Order", "place":
            owner = call.arguments["cart"].customer
        case ("Order", _) | ("Checkout", "status" | "result"):
            order = await Order.at(call.key, timeout=15).show()
            owner = order.customer if order else "staff"
        case "Customer", _:
            owner = call.key
        case _:
            owner = "staff"
    return q.Allow(user) if user in (owner, "staff") else None


EXPOSED = [
    Stock.fill, Order.place, Order.show, Order.cancel, Customer.open_orders, Customer.erase,
    Checkout, Checkout.approved,
]  # fmt: skip

api = FastAPI(title="Shop", lifespan=lifespan)
api.include_router(router(app, expose=EXPOSED, authorize=authorize), dependencies=[Depends(login)])


@api.post("/webhooks/payments")
async def webhook(payment: Payment) -> None:
    with suppress(RunEnded):  # the run has shipped the order or voided the charge
        await Checkout.at(payment.order).signal(Checkout.paid, payment, idempotency_key=payment.id)
