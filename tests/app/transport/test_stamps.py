"""A caller sends requests only to workers of its own cluster. ``tests/postgres/test_staging.py`` has real copies."""

import asyncio

import pytest

from app.support.event_loop import in_event_loop
from postgres.ledger import make_app
from quorate import aio, op
from quorate.app.admin.connection import open_admin
from quorate.app.placement.table import SECRET, STAMPS, WRITERS
from quorate.errors import LimitExceeded, Unreachable

pytestmark = pytest.mark.usefixtures("patient_handshakes")

PREFIX = ".quorate/app/ledger/"


@pytest.mark.parametrize("name", ["ledger", "other"])
@pytest.mark.parametrize("has_same_secret", [True, False])
@in_event_loop
async def test_call_is_not_sent_to_another_deployment_at_a_workers_address(name, has_same_secret):
    (other, other_account), (caller, account) = make_app(name=name), make_app()
    async with aio.local() as own, aio.local() as foreign, other.run(foreign, name="w", ttl=60) as squatter:
        if has_same_secret:
            await own.put(PREFIX + SECRET, (await squatter.client.get(SECRET)).value)
        worker = make_app()[0].run(own, name="w", ttl=60, advertise=squatter.membership.worker.address)
        async with worker, caller.connect(own) as running:
            with pytest.raises(Unreachable, match=r"another copy of the app|another app uses its port"):
                await running.caller._connect("w")
            with pytest.raises(Unreachable):
                await account("anna", timeout=0.2).add(1)
        assert await other_account("anna").balance() == 0


@in_event_loop
async def test_worker_is_checked_once_and_takes_its_stamp_with_it():
    caller, account = make_app()
    async with aio.local() as client:
        async with (
            make_app()[0].run(client, name="w", ttl=60),
            caller.connect(client) as running,
            open_admin(client, "ledger") as admin,
        ):
            for _ in range(3):
                await asyncio.gather(*(account(key).deposit(1) for key in "abc"))
                for one in (running.caller, admin.caller()):
                    (await one._connect("w")).channel.close()
            assert (await client.get(f"{PREFIX}{STAMPS}w")).version == 2  # for the operator, which writes nothing
            assert sum(row.version for row in await client.range(prefix=PREFIX + WRITERS)) == 2  # with the spare row
        assert await client.count(prefix=PREFIX + STAMPS) == 0


@in_event_loop
async def test_worker_can_be_reached_when_even_the_reserve_is_full():
    (app, own_account), (caller, account) = make_app(), make_app()
    async with aio.local() as client, app.run(client, ttl=60):
        await own_account("anna").deposit(1)
        await client.set_limits(store_bytes=1 << 20)
        for size in (100_000, 1000, 0):
            with pytest.raises(LimitExceeded):
                await fill(client, size)
        async with caller.connect(client):
            assert await account("anna").balance() == 1


async def fill(client, size):
    for number in range(100_000):
        await client.transaction().then(op.put(f"{size}/{number}", bytes(size))).commit(reserve=True)
