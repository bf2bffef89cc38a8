"""The HTTP API of the shop. The process is also a worker and a node, so it needs no other service.

Start it in this directory:

    pip install msgspec cronsim fastapi uvicorn sqlalchemy
    uvicorn web:api

Then place an order, look at it, and subscribe to a digest. Mails are printed.

    curl localhost:8000/orders --json '{"customer": "anna", "product": "vase", "count": 2}'
    curl localhost:8000/orders/1
    curl -X PUT localhost:8000/digests/anna --json '{"cron": "* * * * *", "tz": "Europe/Berlin"}'

A real shop takes the customer from its login.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException
from models import Base, Order, Product, engine, sessions
from orders import Fulfill, app, schedules, send_digest, shop
from pydantic import BaseModel, Field

import quorate.aio
import quorate.app as q


class NewOrder(BaseModel):
    customer: str
    product: str
    count: int = Field(gt=0, le=1000)


class Digest(BaseModel):
    cron: str = "0 7 * * *"
    tz: str = "UTC"


def create_tables() -> None:
    """A real shop has migrations. Alembic finds Quorate's tables in the same metadata."""
    shop.tables(Base.metadata)
    Base.metadata.create_all(engine)
    with sessions.begin() as session:
        if session.get(Product, "vase") is None:
            session.add(Product(name="vase", stock=3))


@asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    create_tables()
    async with quorate.aio.Node("shop", data_dir="var") as node, app.run(node):
        yield


api = FastAPI(title="Orders", lifespan=lifespan)


@api.post("/orders", status_code=202)
def place_order(new: NewOrder) -> dict[str, int]:
    """Store an order and the start of its workflow in one transaction, so that neither exists without the other."""
    with sessions.begin() as session:
        session.add(order := Order(customer=new.customer, product=new.product, count=new.count))
        session.flush()  # assigns the id
        shop.send_sync(session, Fulfill.at(f"order-{order.id}").start, order.id)
        return {"id": order.id}


@api.get("/orders/{id}")
def show_order(id: int) -> dict[str, str]:
    with sessions() as session:
        if (order := session.get(Order, id)) is None:
            raise HTTPException(404, f"there is no order {id}")
        return {"status": order.status}


@api.put("/digests/{customer}", status_code=204)
async def subscribe(customer: str, digest: Digest) -> None:
    try:
        await schedules.set(f"digest/{customer}", q.Cron(digest.cron, tz=digest.tz), send_digest, customer)
    except (quorate.ConfigError, quorate.InvalidArgument) as error:
        raise HTTPException(422, str(error)) from None


@api.delete("/digests/{customer}", status_code=204)
async def unsubscribe(customer: str) -> None:
    await schedules.delete(f"digest/{customer}")
