"""A standby that stalls or takes over: no unconfirmed commit is acknowledged, and no loss goes unnoticed."""

import asyncio
import contextlib

import pytest

from postgres.conftest import installed
from postgres.ledger import PATIENCE, command, eventually, make_app
from postgres.setups import role_of
from postgres.standbys import stopped
from postgres.test_conformance import bare_store
from quorate import aio
from quorate.app.core.records.slots import claim_key
from quorate.app.state.store import Address, Commit
from quorate.app.stores.binding import open_store
from quorate.errors import CallFailed, Indeterminate, Moved, QuorateError, Unreachable
from quorate.testing import PgBouncer

pytestmark = pytest.mark.slow
app, account = make_app()
ANNA = Address("Cart", 1, b"anna")


@pytest.mark.parametrize("cause", ["standby", "read-only"])
def test_idle_worker_reports_a_store_that_takes_no_commits(synchronous, url, cause):
    primary = synchronous.primary
    store = synchronous.with_both_hosts(primary.limited_url())

    async def says(text):
        return text in await command("status", "--url", url)

    async def main():
        async with app.run(url, store=store, ttl=PATIENCE):
            await eventually(lambda: says("healthy"), True)
            with stopped(synchronous.standby) if cause == "standby" else contextlib.nullcontext():
                if cause == "read-only":
                    primary.sql(
                        f"ALTER ROLE {role_of(store)} SET default_transaction_read_only = on",
                        f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{role_of(store)}'",
                    )
                await eventually(lambda: says("unavailable"), True)

    asyncio.run(main())


@pytest.mark.parametrize("cause", ["statement_timeout", "pg_cancel_backend", "pg_terminate_backend"])
def test_commit_that_the_standby_lacks_is_never_acknowledged(synchronous, url, cause):
    primary = synchronous.primary
    store = synchronous.with_both_hosts(primary.limited_url())
    primary.sql(f"ALTER ROLE {role_of(store)} SET client_min_messages = error")
    if cause == "statement_timeout":
        primary.sql(f"ALTER ROLE {role_of(store)} SET statement_timeout = '1s'")

    async def end_waits():
        while cause != "statement_timeout":
            await asyncio.to_thread(
                primary.sql, f"SELECT {cause}(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
            )
            await asyncio.sleep(0.05)

    async def main():
        async with app.run(url, store=store, ttl=PATIENCE):
            assert await account("anna").deposit(100) == 100
            await asyncio.to_thread(synchronous.standby.stop)
            ending = asyncio.create_task(end_waits())
            try:
                with pytest.raises(CallFailed, match=r"raised Indeterminate.*standby does not confirm"):
                    await account("anna").add(50)
                attempts = (
                    account("anna", 1.5).balance(),
                    account("anna", 1.5, idempotency_key="repeated").deposit(7),
                    account("anna", 1.5, idempotency_key="repeated").deposit(7),
                )
                for outcome in await asyncio.gather(*attempts, return_exceptions=True):
                    assert isinstance(outcome, QuorateError)
                shown = await command("state", "get", "ledger", "Account", "anna", "--url", url, "--store", store)
                assert "standby does not confirm" in shown
            finally:
                ending.cancel()
                await asyncio.gather(ending, return_exceptions=True)
                await asyncio.to_thread(synchronous.fail_over)
            assert await account("anna", idempotency_key="repeated").deposit(7) == 107

    asyncio.run(main())


def test_unconfirmed_row_reaches_neither_a_read_nor_the_next_owner(synchronous):
    url = f"{synchronous.primary.limited_url()}&statement_timeout=1s"

    async def main():
        async with bare_store(url) as owner, bare_store(url) as successor:
            await owner.take(("Cart", 1), 1)
            with stopped(synchronous.standby):
                with pytest.raises(Indeterminate):
                    await owner.commit(Commit(ANNA, 1, 0, b"unconfirmed"))
                requests = (owner.load(ANNA), owner.keys("Cart", b"", 5), successor.take(("Cart", 1), 2))
                for outcome in await asyncio.gather(*requests, return_exceptions=True):
                    assert isinstance(outcome, Unreachable)
            await asyncio.to_thread(synchronous.catch_up)
            assert (await owner.load(ANNA))[1] == b"unconfirmed"

    asyncio.run(main())


def test_stalled_standby_leaves_no_backends_behind(synchronous):
    url = synchronous.primary.limited_url()
    query = f"SELECT count(*) FROM pg_stat_activity WHERE usename = '{role_of(url)}' AND wait_event = 'SyncRep'"

    def waiting():
        return asyncio.to_thread(synchronous.primary.sql, query)

    async def main():
        async with bare_store(url) as patient, bare_store(f"{url}&timeout=1") as hasty:
            await asyncio.gather(patient.take(("Cart", 1), 1), patient.take(("Cart", 2), 1))
            with stopped(synchronous.standby):
                for version in (0, 2):
                    with pytest.raises(Indeterminate):
                        await hasty.commit(Commit(ANNA, 1, version, b"head"))
                await eventually(waiting, "0")
                abandoned = patient.commit(Commit(Address("Cart", 2, b"ben"), 1, 0, b"head"))
                await eventually(waiting, "1")
                await patient.close()
                with pytest.raises(Indeterminate):
                    await abandoned
                await eventually(waiting, "0")

    asyncio.run(main())


def cut_off(pair):
    pair.catch_up()
    pair.standby.stop()


@pytest.mark.parametrize("through", ["hosts", "pgbouncer"])
def test_worker_notices_that_the_database_went_back(asynchronous, url, caplog, through):
    pair = asynchronous

    def replace_behind_pgbouncer():
        """Clients keep their connections while the address of the primary passes to the standby's data."""
        pair.primary.kill()
        pair.standby.restart()
        pair.primary.follow(pair.standby)
        pair.primary.promote()
        pair.standby.follow(pair.primary)

    async def main(store, fail_over):
        async with app.run(url, store=store, ttl=PATIENCE) as running:
            await asyncio.gather(account("anna").deposit(100), account("ben").deposit(100))
            await asyncio.to_thread(cut_off, pair)
            assert await asyncio.gather(account("anna").deposit(50), account("ben").deposit(50)) == [150, 150]
            epoch = max(owned.epoch for owned in running.host.owned.values())
            await asyncio.to_thread(fail_over)
            assert await account("anna").deposit(1) == 101
            assert await account("ben").balance() == 100  # not from the cache
            assert min(owned.epoch for owned in running.host.owned.values()) > epoch

    if through == "hosts":
        asyncio.run(main(pair.with_both_hosts(pair.primary.store_url()), pair.fail_over))
    else:
        with installed(PgBouncer, pair.primary) as bouncer:
            asyncio.run(main(bouncer.store_url(), replace_behind_pgbouncer))
    assert caplog.text.count("went back in time") == 1


def test_slots_whose_takes_were_lost_are_taken_again(asynchronous, url):
    store = asynchronous.with_both_hosts(asynchronous.primary.store_url())

    async def main():
        async with app.run(url, store=store):
            pass
        await asyncio.to_thread(asynchronous.primary.sql, f"DELETE FROM {role_of(store)}.quorate_slots")
        await asyncio.to_thread(cut_off, asynchronous)
        async with app.run(url, store=store, ttl=PATIENCE):
            await account("anna").deposit(5)
            await asyncio.to_thread(asynchronous.fail_over)
            assert await account("anna").deposit(1) == 1

    asyncio.run(main())


def test_old_epoch_is_refused_although_the_take_of_its_successor_was_lost(asynchronous, url):
    """The former owner has lost nothing itself, and only the cluster still knows that it was replaced."""
    store = asynchronous.with_both_hosts(asynchronous.primary.store_url())
    ben = Address("Cart", 2, b"ben")

    async def claim(client, slot):
        await client.delete(claim_key("Cart", slot))
        await client.put(claim_key("Cart", slot), b"")
        return (await client.get(claim_key("Cart", slot))).create_revision

    async def main():
        async with contextlib.AsyncExitStack() as stack:
            client = await stack.enter_async_context(aio.connect(url))
            former, successor = [
                (
                    await stack.enter_async_context(open_store(client, "shop", store, has_run=False, declarations={}))
                ).store
                for _ in range(2)
            ]
            old, kept = await claim(client, 1), await claim(client, 2)
            await asyncio.gather(former.take(("Cart", 1), old), former.take(("Cart", 2), kept))
            await asyncio.to_thread(cut_off, asynchronous)
            await successor.take(("Cart", 1), await claim(client, 1))
            await asyncio.to_thread(asynchronous.fail_over)
            with pytest.raises(Moved):
                await former.commit(Commit(ANNA, old, 0, b"stale"))
            with pytest.raises(Moved):
                await former.take(("Cart", 1), old)
            await former.commit(Commit(ben, kept, 0, b"current"))
            assert await former.keys("Cart", b"", 5) == [b"ben"]

    asyncio.run(main())


def test_rows_of_former_writers_are_swept(postgres):
    async def take():
        async with bare_store(postgres.store_url("writers")) as store:
            await store.take(("Cart", 1), 1)

    for age in ("0 days", "31 days", "29 days"):
        asyncio.run(take())
        postgres.sql(f"UPDATE writers.quorate_writers SET written_at = written_at - interval '{age}'")
    assert postgres.sql("SELECT count(*) FROM writers.quorate_writers") == "1"
