"""The store takes and checks many slots with one statement."""

import asyncio
import math
import time

import pytest

from postgres.test_conformance import bare_store
from quorate.app.core.records.slots import claim_key
from quorate.app.state.store import Address, Commit, Entry
from quorate.app.stores.failover import Fence
from quorate.errors import ConfigError, Moved

pytestmark = pytest.mark.slow
SLOT_IDS = [(f"task{number}", slot) for number in range(16) for slot in (*range(63), 'a "name"')]


def test_many_slots_are_taken_in_one_transaction_except_those_of_later_owners(postgres):
    async def main():
        async with bare_store(postgres.store_url("many_takes")) as store:
            await store.take(("task10", 2), 9)
            assert await store.take_many({}) == set()
            assert await store.take_many(dict.fromkeys(SLOT_IDS, 5)) == set(SLOT_IDS) - {("task10", 2)}
            assert postgres.sql("SELECT count(*), count(DISTINCT xmin::text) FROM many_takes.quorate_slots") == "1024|1"
            with pytest.raises(Moved):
                await store.commit(Commit(Address("task3", 7, b"key"), 4, 0, b"head"))

            first, second = SLOT_IDS[:2]
            overlapping = store.take_many({first: 7}), store.take_many({first: 6, second: 6})
            assert await asyncio.gather(*overlapping) == [{first}, {second}]

            store.continuity.fence = Fence(10, {claim_key(*second): 8})
            assert await store.take_many({first: 8, second: 8}) == {second}

    asyncio.run(main())


def test_first_due_times_are_found_across_components(postgres):
    used = {("task1", 10): "message", ("task12", 'a "name"'): "reminder"}

    async def main():
        async with bare_store(postgres.store_url("many_checks")) as store:
            assert await store.first_due([]) == {}
            assert await store.first_due(SLOT_IDS) == dict.fromkeys(SLOT_IDS, math.inf)
            await store.take_many(dict.fromkeys(SLOT_IDS, 1))
            await store.commit(Commit(Address("task2", 10, b"key"), 1, 0, b"head", [Entry("item", b"a", b"")]))
            for slot_id, kind in used.items():
                await store.commit(Commit(Address(*slot_id, b"key"), 1, 0, b"head", [Entry(kind, b"a", b"", 1e12)]))
            assert await store.first_due(SLOT_IDS) == dict.fromkeys(SLOT_IDS, math.inf) | dict.fromkeys(used, 1e12)

            postgres.sql("UPDATE many_checks.quorate_apps SET cluster = 'other'")
            with pytest.raises(ConfigError, match="another cluster"):
                await store.first_due(SLOT_IDS)

    asyncio.run(main())


def test_purges_of_many_components_share_one_statement(postgres):
    writes, tomorrow = "SELECT max(number) - 1 FROM many_purges.quorate_writers", time.time() + 86_400

    async def main():
        async with bare_store(postgres.store_url("many_purges")) as store:
            await asyncio.gather(*(store.purge(tomorrow + number / 100) for number in range(100)))
            assert postgres.sql(writes) == "1"
            await store.take(("task", 1), 1)
            await store.commit(Commit(Address("task", 1, b"key"), 1, 0, b""))
            await store.purge(tomorrow + 1)
            assert postgres.sql("SELECT count(*) FROM many_purges.quorate_heads") == "0"

    asyncio.run(main())
