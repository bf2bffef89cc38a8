"""Transactions that read share their syncs, and lose no result for that."""

import asyncio

import pytest

import quorate.aio
from quorate import op
from quorate.store import Store, commands
from quorate.store.views import Limit, ResultFlag, Status


@pytest.mark.parametrize(("value_bytes", "syncs_max"), [(10, 40), (20_000, 150)])
def test_concurrent_claims_share_their_syncs(tmp_path, value_bytes, syncs_max):
    value = bytes(value_bytes)

    async def claim(client, key):
        return await client.transaction().when(op.missing(key)).then(op.put(key, value)).otherwise(op.get(key)).commit()

    async def claim_all():
        async with quorate.aio.Node("a", data_dir=tmp_path) as node, node.client() as client:
            await client.put("first", b"", timeout=30)
            before = node.status()
            claims = await asyncio.gather(*(claim(client, f"k{number % 10}") for number in range(200)))
            return claims, before, node.status()

    claims, before, after = asyncio.run(claim_all())
    assert [done.succeeded for done in claims] == [True] * 10 + [False] * 190
    assert all(done.results[0].value == value for done in claims[10:])
    assert after["disk"]["syncs"] - before["disk"]["syncs"] <= syncs_max
    assert after["applied"] - before["applied"] <= 2 * 200  # few are held back and sent again


@pytest.mark.parametrize("value_bytes", [700, 2000])
def test_store_holds_a_session_back_instead_of_dropping_results(value_bytes):
    store, indexes = Store(), iter(range(1, 100))

    def apply(command):
        return store.apply(next(indexes), 1, command)

    def read(number, mark=0):
        return apply(commands.transaction([], [commands.do_get("k")], session=session, number=number, mark=mark))

    apply(commands.set_version(7))
    assert apply(commands.set_limits({Limit.SESSION_RESULT_BYTES: 1024})).status is Status.OK
    apply(commands.put("k", bytes(value_bytes)))
    opened = apply(commands.session_open(bytes(16), 10_000))
    session, fitting = opened.number, 2 if value_bytes < 1024 else 1
    assert opened.body == bytes([7])
    results = [read(number + 1) for number in range(fitting)]
    assert all(len(result.body) > value_bytes and not result.flags & ResultFlag.SHORT for result in results)
    assert read(fitting + 1).status is Status.WINDOW_FULL
    replayed = read(fitting)
    assert replayed.body == (results[-1].body if value_bytes < 1024 else b"")
    assert bool(replayed.flags & ResultFlag.SHORT) == (value_bytes > 1024)
    assert read(fitting + 1, mark=fitting).status is Status.OK
