"""A program whose classes or stored fields have changed."""

import msgspec
import pydantic
import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import Counter, rigged
from quorate import CallFailed, ConfigError


def version(class_name, stored=int, **options):
    app = q.App("changed")

    class Base(q.Component[str]):
        @q.call
        async def put(self, value: stored) -> None:
            await self.state.put(value)
            await self.state.map("items", stored).put("a", value)

        @q.call
        async def rewrite(self) -> stored:
            await self.state.put(value := await self.state.get(stored, default=0))
            return value

        @q.call
        async def rewrite_item(self) -> stored:
            items = self.state.map("items", stored)
            await items.put("a", value := await items.get("a"))
            return value

    return app, app.sharded(slots=1, **options)(type(class_name, (Base,), {}))


@pytest.mark.parametrize(("name", "total"), [("Cart", 100), ("Basket", 0)])
@in_event_loop
async def test_renamed_class_is_refused_until_it_says_which_state_it_has(name, total, caplog):
    (old, cart), (renamed, _), (new, basket) = version("Cart"), version("Basket"), version("Basket", name=name)

    async def assert_refused():
        with pytest.raises(ConfigError, match=r"Basket is new, and the app has stored state of Cart.*name='Cart'"):
            async with renamed.run(client):
                pass

    async with quorate.aio.local() as client:
        async with old.run(client):
            await cart.at("anna").put(100)
            await assert_refused()
        await assert_refused()
        async with new.run(client):
            assert await basket.at("anna").rewrite() == total
    assert ("stored component Cart that no worker declares" in caplog.text) is (name == "Basket")


@in_event_loop
async def test_new_class_may_replace_one_without_state_or_join_another_program():
    (unused, _), (old, cart), other = version("Unused"), version("Cart"), q.App("changed")
    other.sharded(slots=1)(type("Visits", (Counter,), {}))
    async with quorate.aio.local() as client:
        async with unused.run(client):
            pass
        async with old.run(client):
            await cart.at("anna").put(100)
            async with other.run(client) as worker:
                assert worker.name


@pytest.mark.parametrize("kind", ["singleton", "daemon"])
def test_name_is_checked(kind):
    class Keeper(q.Component[None]): ...

    app = q.App("names")
    for name in "", "a.b", "a/b", 7:
        with pytest.raises(ConfigError, match="invalid name="):
            getattr(app, kind)(name=name)(Keeper)
    getattr(app, kind)(name="Old")(Keeper)
    assert list(app.definitions) == ["Old"]


@pytest.mark.parametrize("method", ["rewrite", "rewrite_item"])
@pytest.mark.parametrize("base", [msgspec.Struct, pydantic.BaseModel])
@in_event_loop
async def test_old_worker_keeps_the_fields_that_it_does_not_know(base, method):
    class Old(base):
        cents: int

    class New(Old):
        coupon: str = ""

    (old, old_cart), (new, new_cart) = version("Cart", dict[str, Old]), version("Cart", dict[str, New])
    async with quorate.aio.local() as client:
        async with new.run(client):
            await new_cart.at("a").put(cart := {"book": New(cents=1, coupon="x"), "pen": New(cents=2)})
        async with old.run(client):
            await getattr(old_cart.at("a"), method)()
        async with new.run(client):
            assert await getattr(new_cart.at("a"), method)() == cart


@rigged
async def test_idempotent_method_is_a_transaction_for_a_caller_that_still_declares_it_plain(rig):
    def declare(app, **options):
        @app.sharded(slots=1)
        class Account(Counter):
            @q.call(**options)
            async def pay(self, cents: int) -> int:
                if await self.add(-cents) < 0:
                    raise ValueError("insufficient")
                return self.total

        return Account.at

    declare(rig.app, idempotent=True)
    earlier = q.App(rig.app.name)
    account = declare(earlier)
    await rig.start()
    async with earlier.connect(rig.client):
        await account("a").add(10)
        with pytest.raises(CallFailed, match="insufficient"):
            await account("a").pay(100)
        assert [await account("a").pay(3), await account("a").pay(3)] == [7, 4]
