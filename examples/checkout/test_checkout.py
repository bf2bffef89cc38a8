"""Run these tests with `python -m pytest` in this directory."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import httpx
import pytest
from checkout import Checkout, Refused, Stock, app
from provider import Charge, Provider
from web import api, connect

import quorate.app as q
from quorate.testing import AppRig, explore, replay, run_app

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("anyio_backend", ["asyncio"])]


@dataclass
class Shop:
    rig: AppRig
    http: httpx.AsyncClient
    provider: Provider

    async def post(self, path: str, body: object, user: str = "staff") -> httpx.Response:
        return await self.http.post(path, json=body, headers={"Authorization": f"Bearer {user}"})

    async def order(self, id: str, customer: str = "anna", **items: int) -> None:
        cart = {"customer": customer, "items": items}
        (await self.post(f"/Order/{id}/place", {"cart": cart}, customer)).raise_for_status()
        await self.rig.settle()

    async def outcome(self, id: str) -> tuple[str, int, list[str]]:
        """Return the status of an order, the lamps on the shelf, and the states of the charges."""
        await self.rig.settle()
        order, shelf = await self.http.get(f"/Order/{id}/show"), await Stock.at("lamp").show()
        return order.json()["status"], shelf.count, [charge.state for charge in self.provider.ledger.values()]


@asynccontextmanager
async def resources() -> AsyncIterator[dict[str, Any]]:
    mock = Provider(lambda event: http.post("/webhooks/payments", json=event))
    async with connect(api) as http, connect(mock.api) as provider:
        http.headers["Authorization"] = "Bearer staff"
        yield {"provider": provider, "http": http, "mock": mock}


async def open_shop(rig: AppRig, http: httpx.AsyncClient, mock: Provider) -> Shop:
    await http.post("/Stock/lamp/fill", json={"shelf": {"count": 50, "cents": 4900}})
    return Shop(rig, http, mock)


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with resources() as named, run_app(app, provide=named, replay=True) as rig:
        yield await open_shop(rig, named["http"], named["mock"])


async def test_order_is_shipped_and_paid_or_neither_after_any_fault() -> None:
    async def scenario(rig: AppRig, http: httpx.AsyncClient, mock: Provider) -> object:
        shop = await open_shop(rig, http, mock)
        await shop.order("o1", lamp=2)
        if mock.ledger:
            await mock.pay("o1")
        outcome = await shop.outcome("o1")
        assert outcome in (("shipped", 48, ["paid"]), ("canceled", 50, ["voided"]), ("canceled", 50, []))
        return outcome

    await explore(app, scenario, provide=resources)


async def test_order_is_charged_once_despite_lost_answers_and_a_crash(shop: Shop) -> None:
    shop.provider.failures = 2
    await shop.order("o1", lamp=2)
    await shop.rig.crash(Checkout.at("o1"))
    await shop.rig.clock.advance(timedelta(minutes=1))
    await shop.provider.pay("o1")
    assert await Checkout.at("o1").result(timeout=30) == "payment-1"
    assert list(shop.provider.ledger.values()) == [Charge("o1", 9800, "paid")]


async def test_repeated_requests_and_webhooks_take_effect_once(shop: Shop) -> None:
    for _ in range(2):
        await shop.order("o1", lamp=2)
        await shop.provider.pay("o1")
        assert await shop.outcome("o1") == ("shipped", 48, ["paid"])
    (await shop.post("/Order/o1/cancel", {}, "anna")).raise_for_status()
    assert await shop.outcome("o1") == ("shipped", 48, ["paid"])
    assert (await shop.post("/Order/o1/place", {"cart": {"customer": "ben", "items": {"lamp": 2}}})).status_code == 409


async def test_customers_reach_only_what_is_theirs(shop: Shop) -> None:
    await shop.order("o1", lamp=2)
    for path, body, user in (
        ("/Order/o1/show", {}, "ben"),
        ("/Order/o2/place", {"cart": {"customer": "anna", "items": {"lamp": 1}}}, "ben"),
        ("/Customer/anna/erase", {}, "ben"),
        ("/Stock/lamp/fill", {"shelf": {}}, "anna"),
        ("/Checkout/o1/signals/approved", True, "anna"),
        ("/Checkout/o1/cancel", {}, "staff"),
    ):
        assert (await shop.post(path, body, user)).status_code == 403
    assert await shop.outcome("o1") == ("open", 48, ["pending"])


async def test_unpaid_order_is_undone_after_a_quarter_of_an_hour(shop: Shop) -> None:
    await shop.order("o1", lamp=2)
    assert await shop.outcome("o1") == ("open", 48, ["pending"])
    await shop.rig.clock.advance(timedelta(minutes=15))
    with pytest.raises(q.WaitTimeout):
        await Checkout.at("o1").result(timeout=30)
    await shop.provider.pay("o1")
    assert await shop.outcome("o1") == ("canceled", 50, ["voided"])


async def test_declined_payment_is_undone(shop: Shop) -> None:
    await shop.order("o1", lamp=2)
    await shop.provider.pay("o1", is_paid=False)
    assert await shop.outcome("o1") == ("canceled", 50, ["voided"])


async def test_missing_item_releases_the_others(shop: Shop) -> None:
    await shop.order("o1", lamp=2, sofa=1)
    with pytest.raises(Refused, match="only 0 of sofa"):
        await Checkout.at("o1").result(timeout=30)
    assert await shop.outcome("o1") == ("canceled", 50, [])


async def test_large_order_waits_for_approval(shop: Shop) -> None:
    for id, is_approved, outcome in ("o1", False, ("canceled", 50, [])), ("o2", True, ("open", 20, ["pending"])):
        await shop.order(id, lamp=30)
        await shop.rig.clock.advance(timedelta(days=2))
        assert await shop.outcome(id) == ("open", 20, [])
        await shop.post(f"/Checkout/{id}/signals/approved", is_approved)
        assert await shop.outcome(id) == outcome
    assert (await shop.post("/Checkout/o1/signals/approved", True)).status_code == 409


async def test_open_orders_are_listed_and_a_customer_is_erased(shop: Shop) -> None:
    for id, customer in ("o1", "anna"), ("o2", "anna"), ("o3", "anna"), ("o4", "ben"):
        await shop.order(id, customer, lamp=1)
        await shop.rig.clock.advance(1)
    await shop.provider.pay("o2")
    await shop.rig.settle()
    assert list((await shop.http.get("/Customer/anna/open_orders")).json()) == ["o3", "o1"]

    await shop.post("/Customer/anna/erase", {}, "anna")
    assert await shop.outcome("o4") == ("open", 48, ["voided", "paid", "voided", "pending"])
    assert (await shop.http.get("/Customer/anna/open_orders")).json() == {}
    assert [(await shop.http.get(f"/Order/{id}/show")).json() for id in ("o1", "o2", "o3")] == [None, None, None]


async def test_stored_journal_fits_this_code(shop: Shop) -> None:
    await shop.order("o1", lamp=2)
    await replay(Checkout, await shop.rig.journal(Checkout.at("o1")))
