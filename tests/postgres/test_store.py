"""What the store in PostgreSQL does beyond the conformance suite."""

import asyncio

import pytest

from postgres.ledger import eventually
from postgres.test_conformance import bare_store
from quorate.app.state.store import Address, Commit, Entry, IndexRange, Row
from quorate.errors import Moved

pytestmark = pytest.mark.slow
ANNA = Address("Cart", 1, b"anna")


def test_commits_that_arrive_together_share_a_transaction(postgres):
    async def main():
        async with bare_store(postgres.store_url("grouped")) as store:
            await store.take(("Cart", 1), 1)
            await asyncio.gather(*(store.commit(Commit(Address("Cart", 1, b"%d" % n), 1, 0, b"x")) for n in range(300)))

    asyncio.run(main())
    assert postgres.sql("SELECT count(*), count(DISTINCT xmin::text) FROM grouped.quorate_heads") == "300|1"


def test_many_commits_share_one_writer_but_a_slot_never_uses_two(postgres):
    async def main():
        async with bare_store(postgres.store_url("batchers")) as store:
            await asyncio.gather(*(store.take(("Cart", slot), 1) for slot in range(20)))
            slots = [1, 0, 2, 4, 6, *range(20)]  # slot 1 begins in the second writer, before the first one is busy
            commits = [Commit(Address("Cart", slot, b"%d" % n), 1, 0, b"%d" % slot) for n, slot in enumerate(slots)]
            await asyncio.gather(*map(store.commit, commits))

    asyncio.run(main())
    groups = (
        "SELECT count(*), count(*) FILTER (WHERE head = '1') FROM batchers.quorate_heads GROUP BY xmin::text ORDER BY 1"
    )
    assert postgres.sql(groups).split() == ["2|2", "23|0"]


def test_commits_keep_names_that_look_like_the_syntax_of_arrays(postgres):
    names = ["NULL", 'a","b', "\\", '\\"', "{a,b}", " ä\n"]

    async def check(store, name):
        address, entry = Address(name, name, name.encode() + b"\0\xff"), Entry("reminder", name.encode(), b"", 1.5)
        await store.take((name, name), 1)
        version = await store.commit(Commit(address, 1, 0, b"head", (entry,)))
        assert await store.load(address) == (version, b"head")
        assert await store.get(address, "reminder", entry.name) == entry

    async def main():
        async with bare_store(postgres.store_url("syntax")) as store:
            await asyncio.gather(*(check(store, name) for name in names))

    asyncio.run(main())


@pytest.mark.parametrize("others", [(), (Entry("reminder", b"r", b"", 1.5),)], ids=["alone", "mixed"])
def test_index_rows_of_a_group_follow_their_own_commits(postgres, others):
    component = 'a","\\'

    def commit(key, version, *entries):
        return Commit(Address(component, 1, key), 1, version, b"head", entries)

    async def main():
        old, new, deletion = Entry("index", b"old", b""), Entry("index", b"new", b""), Entry("index", b"old", None)
        async with bare_store(postgres.store_url(f"rows{len(others)}")) as store:
            await store.take((component, 1), 1)
            keys = [b"", b"kept", b"refused", b"repeated", b"unchanged"]
            versions = {key: await store.commit(commit(key, 0, old)) for key in keys}
            group = [
                commit(b"unchanged", versions[b"unchanged"]),
                commit(b"repeated", versions[b"repeated"], old, new, *others),
                commit(b"refused", 0, deletion, new),
                commit(b"kept", versions[b"kept"]),
                commit(b"", versions[b""], deletion, new),
            ]
            outcomes = await asyncio.gather(*map(store.commit, group), return_exceptions=True)
            assert list(map(type, outcomes)) == [int, int, Moved, int, int]
            matches, _ = await store.search(IndexRange(component, "", b"", b"z"), 100, False)
            expected = [(b"new", b""), (b"new", b"repeated"), *((b"old", key) for key in keys[1:])]
            assert [(match.name, match.key) for match in matches] == expected
            assert await store.scan(group[1].address, "reminder", b"", b"z", 100) == list(others)

    asyncio.run(main())


def test_tombstone_refuses_a_late_commit_and_is_swept(postgres):
    async def main():
        async with bare_store(postgres.store_url("tombstones")) as store:
            await store.take(("Cart", 1), 1)
            first = Commit(ANNA, 1, 0, b"first")
            deleted = await store.commit(Commit(ANNA, 1, await store.commit(first), b""))
            with pytest.raises(Moved):
                await store.commit(first)
            postgres.sql("UPDATE tombstones.quorate_heads SET deleted_at = deleted_at - interval '2 hours'")
            await store.commit(Commit(Address("Cart", 1, b"ben"), 1, 0, b"head"))
            assert postgres.sql("SELECT encode(key, 'escape') FROM tombstones.quorate_heads") == "ben"
            assert await store.commit(Commit(ANNA, 1, deleted, b"again")) > deleted

    asyncio.run(main())


def test_takeover_waits_for_a_commit_that_has_passed_the_fence(postgres):
    import asyncpg

    async def main():
        async with bare_store(postgres.store_url("fence")) as store:
            await store.take(("Cart", 1), 1)
            version = await store.commit(Commit(ANNA, 1, 0, b"first"))
            other = await asyncpg.connect(postgres.url)
            waiters = "SELECT count(*) FROM pg_locks WHERE NOT granted"
            await other.execute("BEGIN; SELECT FROM fence.quorate_heads FOR UPDATE")
            writing = store.commit(Commit(ANNA, 1, version, b"last"))
            await eventually(lambda: other.fetchval(waiters), 1)
            taking = asyncio.create_task(store.take(("Cart", 1), 2))
            await eventually(lambda: other.fetchval(waiters), 2)
            await other.close()
            await taking
            assert await store.load(ANNA) == (await writing, b"last")

    asyncio.run(main())


def test_plans_made_for_empty_tables_read_few_rows_of_large_ones(postgres):
    async def use(store):
        await store.take(("Cart", 1), 1)
        for head in (b"one", b"two", None, b""):
            version, _ = await store.load(ANNA)
            await store.commit(Commit(ANNA, 1, version, head, [Entry("message", b"a", head, 1.0)]))
        await store.get(ANNA, "message", b"a")
        await store.scan(ANNA, "message", b"", b"z", 5)
        for kind in ("message", "failed"):
            await store.entries("Cart", kind, None, None, 5)
        await store.keys("Cart", b"", 5)
        assert [entry async for entry in store.due(("Cart", 1), 2.0)]

    async def main():
        async with bare_store(
            postgres.store_url("plans") + "&connections=1&timeout=60&application_name=plans"
        ) as store:
            postgres.sql("VACUUM ANALYZE plans.quorate_heads, plans.quorate_entries")
            await use(store)
            names = [b"%d" % number for number in range(5000)]
            await store.restore([Row("Cart", name, "head", None, b"", b"x") for name in names])
            await store.restore([Row("Cart", b"anna", "message", 1, name, b"x", 9.0) for name in names])
            await use(store)
        sessions = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'plans'"
        await eventually(lambda: asyncio.to_thread(postgres.sql, sessions), "0")
        await eventually(lambda: asyncio.to_thread(total, "n_tup_ins / 5000"), 2)  # reported when the session ends

    def total(column):
        return int(postgres.sql(f"SELECT sum({column}) FROM pg_stat_user_tables WHERE schemaname = 'plans'"))

    asyncio.run(main())
    assert total("seq_tup_read + idx_tup_fetch") < 1000


def test_connections_of_pgbouncer_keep_their_settings(pgbouncer):
    async def main():
        await asyncio.gather(*(asyncio.to_thread(pgbouncer.sql, "SELECT pg_sleep(0.3)") for _ in range(3)))
        async with bare_store(pgbouncer.store_url()) as store:
            await store.take(("Cart", 1), 1)

    asyncio.run(main())
    assert pgbouncer.sql(*["SHOW jit"] * 6).split() == ["on"] * 6


def test_stricter_default_isolation_fails_no_commit(postgres):
    async def write(store, slot):
        await store.take(("Cart", slot), 1)
        address, version = Address("Cart", slot, b"%d" % slot), 0
        for value in (b"value", None) * 20:
            version = await store.commit(Commit(address, 1, version, b"head", [Entry("item", b"a", value)]))
        assert await store.load(address) == (version, b"head")

    async def work(url, slots):
        async with bare_store(url) as store:
            await asyncio.gather(*(write(store, slot) for slot in slots))

    async def main():
        url = f"{postgres.store_url()}&default_transaction_isolation=serializable"
        await asyncio.gather(*(work(url, range(start, start + 8)) for start in range(0, 32, 8)))

    asyncio.run(main())
