"""The later messages from one sender to one key wait for a message that is set aside."""

import contextlib
import types

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from quorate.app.admin.connection import open_admin
from quorate.app.admin.readers import open_reader
from quorate.app.admin.requests import Settle
from quorate.app.admin.state import Inspector, address_of
from quorate.testing import run_app

pytestmark = [pytest.mark.portable, pytest.mark.own_store]

HOUR = 3600


@contextlib.asynccontextmanager
async def stuck_reservation(**options):
    """Run an app in which Anna's ``reserve`` of a vase is set aside, and she has sent ``release`` after it."""
    app, world = q.App("shop"), types.SimpleNamespace(log=[], is_broken=True)

    @app.sharded(slots=1)
    class Stock(q.Component[str]):
        @q.call(idempotent=True, **options)
        async def reserve(self, user: str) -> None:
            if world.is_broken:
                raise OSError("out of order")
            world.log.append(f"{user} reserves the {self.key}")

        @q.call(idempotent=True)
        async def release(self, user: str) -> None:
            world.log.append(f"{user} releases the {self.key}")

    @app.sharded(slots=1)
    class Cart(q.Component[str]):
        @q.call
        async def ask(self, item: str, method: str) -> None:
            await self.send(getattr(Stock.at(item), method), self.key)

    async with run_app(app, workers=1) as rig, open_admin(rig.client, "shop") as admin, open_reader(admin) as reader:

        async def ask(user, item, method):
            await Cart.at(user, timeout=PATIENCE).ask(item, method)
            await rig.settle()

        async def states():
            messages = (await Inspector(admin, reader).messages(None, None, 10))["messages"]
            return [(message["method"], message["state"], message["overtaken"]) for message in messages]

        async def settle(action):
            sender = address_of(admin, "Cart", b"anna")
            [row] = await reader.scan(sender, "failed", b"", b"\xff", 10)
            await admin.change(Settle(sender, row.name, action))
            await rig.settle()

        world.rig, world.ask, world.states, world.settle, world.cart = rig, ask, states, settle, Cart.at("anna")
        await ask("anna", "vase", "reserve")
        await ask("anna", "vase", "release")
        await rig.clock.advance(HOUR)
        yield world


WAITING = [("reserve", "set aside", False), ("release", "waiting", False)]


@pytest.mark.parametrize(
    ("action", "log"),
    [("retry", ["anna reserves the vase", "anna releases the vase"]), ("drop", ["anna releases the vase"])],
)
@in_event_loop
async def test_later_message_waits_for_the_operator(action, log):
    async with stuck_reservation() as world:
        await world.rig.crash(world.cart)
        world.is_broken = False
        await world.rig.clock.advance(HOUR)
        assert (world.log, await world.states()) == ([], WAITING)
        await world.settle(action)
        assert (world.log, await world.states()) == (log, [])


@in_event_loop
async def test_retry_that_fails_again_keeps_its_place():
    async with stuck_reservation() as world:
        await world.settle("retry")
        await world.rig.clock.advance(HOUR)
        assert (world.log, await world.states()) == ([], WAITING)


@in_event_loop
async def test_other_senders_and_other_keys_do_not_wait():
    async with stuck_reservation() as world:
        await world.ask("ben", "vase", "release")
        await world.ask("anna", "lamp", "release")
        assert world.log == ["ben releases the vase", "anna releases the lamp"]


@in_event_loop
async def test_method_can_let_later_messages_overtake():
    async with stuck_reservation(retry=q.Retry(keep_order=False)) as world:
        assert (world.log, await world.states()) == (["anna releases the vase"], [("reserve", "set aside", True)])
