"""No read of an app's state shows a commit that the synchronous standby lacks, whichever worker has written it."""

import asyncio
import contextlib

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from postgres.ledger import PATIENCE
from postgres.setups import role_of
from postgres.standbys import interrupt, next_waiter, patient_url, paused, promote_paused, waiters
from postgres.test_conformance import bare_store
from quorate import aio
from quorate.app.admin.connection import open_admin
from quorate.app.admin.readers import WorkerReader
from quorate.app.state.store import Address, Commit, Entry, IndexRange
from quorate.app.stores.postgres.catalog import Catalog
from quorate.errors import Indeterminate, QuorateError, Unreachable
from quorate.postgres.database import Database
from quorate.postgres.standby import Standby

SLOT = ("Cart", 1)
ANNA, BEN = Address(*SLOT, b"anna"), Address(*SLOT, b"ben")
ENTRIES = [Entry("item", b"a", b""), Entry("message", b"a", b"", 1.0), Entry("index", b"a", b"")]
INDEX = IndexRange("Cart", "", b"", b"\xff")


@pytest.fixture(autouse=True)
def hasty_reads(monkeypatch):
    monkeypatch.setattr("quorate.app.stores.postgres.continuity.CONFIRM_SECONDS", 0.1)


@pytest.fixture
def be_patient(monkeypatch):
    return lambda: monkeypatch.setattr("quorate.app.stores.postgres.continuity.CONFIRM_SECONDS", PATIENCE)


@pytest.fixture
def statements(monkeypatch):
    """The statements that Quorate runs on its own connections."""
    queries, fetch = [], Database.fetch

    def noting(database, query, *arguments, **options):
        queries.append(query)
        return fetch(database, query, *arguments, **options)

    monkeypatch.setattr(Database, "fetch", noting)
    return queries


def all_reads(store):
    async def due():
        return [entry async for entry in store.due(SLOT, 2.0)]

    return [
        lambda: store.load(ANNA),
        lambda: store.get(ANNA, "message", b"a"),
        lambda: store.scan(ANNA, "item", b"", b"\xff", 5),
        lambda: store.scan_back(ANNA, "item", b"", b"\xff", 5),
        lambda: store.entries("Cart", "message", ANNA, None, 5),
        lambda: store.first_due([SLOT]),
        due,
        lambda: store.entries("Cart", "message", None, None, 5),
        lambda: store.keys("Cart", b"", 5),
        lambda: store.search(INDEX, 5, False),
        lambda: store.count(INDEX),
    ]


async def leave_unconfirmed_commit(pair, store):
    commit = store.commit(Commit(ANNA, 1, 0, b"unconfirmed", ENTRIES))
    await interrupt(pair, await next_waiter(pair))
    with pytest.raises(Indeterminate):
        await commit


async def assert_unconfirmed(reads):
    for outcome in await asyncio.gather(*(read() for read in reads), return_exceptions=True):
        assert isinstance(outcome, Unreachable)


@contextlib.asynccontextmanager
async def command_store(url):
    """A store as ``quorate app`` opens it."""
    with contextlib.closing(Catalog(url, "shop")) as catalog:
        yield catalog.open_store(await catalog.find(), "test")


@pytest.mark.parametrize("reader", ["worker", "command", "command that may only read"])
@in_event_loop
async def test_no_read_shows_the_interrupted_commit_of_another_worker(synchronous, be_patient, reader):
    url = patient_url(synchronous)
    async with bare_store(url) as owner:
        await owner.take(SLOT, 1)
        if "only" in reader:
            schema, url = role_of(url), patient_url(synchronous)
            synchronous.primary.sql(
                f"GRANT USAGE ON SCHEMA {schema} TO {role_of(url)}",
                f"GRANT SELECT ON ALL TABLES IN SCHEMA {schema} TO {role_of(url)}",
            )
            url = url.replace(f"schema={role_of(url)}", f"schema={schema}")
        async with (bare_store if reader == "worker" else command_store)(url) as store:
            with paused(synchronous.standby):
                await leave_unconfirmed_commit(synchronous, owner)
                for _ in range(2):
                    await assert_unconfirmed(all_reads(store))
            be_patient()
            assert (await store.load(ANNA))[1] == b"unconfirmed"


@pytest.mark.parametrize("open_reader", [bare_store, command_store])
@in_event_loop
async def test_promoted_standby_does_not_vouch_for_a_read_of_the_former_primary(
    synchronous, monkeypatch, be_patient, open_reader
):
    confirm, url = Standby.confirm, patient_url(synchronous)

    async def fail_over_first(standby, *arguments):
        monkeypatch.setattr(Standby, "confirm", confirm)
        await promote_paused(synchronous)
        return await confirm(standby, *arguments)

    be_patient()
    async with bare_store(url) as owner, open_reader(url) as store:
        await owner.take(SLOT, 1)
        with paused(synchronous.standby):
            await leave_unconfirmed_commit(synchronous, owner)
            monkeypatch.setattr(Standby, "confirm", fail_over_first)
            assert await store.load(ANNA) == (0, b"")


@in_event_loop
async def test_owner_reads_without_the_standby_except_for_a_key_that_it_is_writing(synchronous):
    async with bare_store(patient_url(synchronous)) as owner:
        await owner.take(SLOT, 1)
        owner.owns = SLOT.__eq__
        with paused(synchronous.standby):
            for read in all_reads(owner)[:7]:
                await read()
            commit = owner.commit(Commit(ANNA, 1, 0, b"head"))
            await next_waiter(synchronous)
            assert await owner.load(BEN) == (0, b"")
            await assert_unconfirmed(all_reads(owner)[:5])
        await commit


@in_event_loop
async def test_worker_notices_a_standby_that_is_added_and_removed_while_it_runs(postgres, statements):
    async def set_standby(name):
        postgres.sql(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'", "SELECT pg_reload_conf()")
        await until(lambda: postgres.sql("SHOW synchronous_standby_names"), name)

    async def can_read():
        with contextlib.suppress(Unreachable):
            return await store.keys("Cart", b"", 5) == []
        return False

    async with bare_store(postgres.limited_url()) as store:
        try:
            await set_standby("absent")
            await until(can_read, False)
        finally:
            await set_standby("")
        await until(can_read)
        await until(lambda: can_read() if store.continuity._standby.exists else True)
        statements.clear()
        assert await can_read()
        assert len(statements) == 1


@pytest.mark.parametrize("open_reader", [bare_store, command_store])
@in_event_loop
async def test_each_read_is_one_statement_without_a_standby(postgres, statements, open_reader):
    url = postgres.limited_url()
    async with bare_store(url), open_reader(url) as store:
        await store.load(ANNA)
        statements.clear()
        for read in (reads := all_reads(store)):
            await read()
    assert len(statements) == len(reads)


@in_event_loop
async def test_concurrent_reads_share_their_wait_for_the_standby(synchronous, statements, be_patient):
    be_patient()
    async with bare_store(patient_url(synchronous)) as store:
        await store.load(ANNA)
        statements.clear()
        with paused(synchronous.standby):
            reads = asyncio.gather(*(store.keys("Cart", b"", 5) for _ in range(20)))
            await next_waiter(synchronous)
            confirmations = store.continuity._confirmations
            await until(lambda: confirmations._group_size + len(confirmations._waiting), 20)
        await reads
    assert len(statements) in (21, 22)


@in_event_loop
async def test_readers_that_wait_together_create_no_multixact(synchronous, be_patient):
    """Enough of those force a vacuum of all tables, including the user's."""
    url = patient_url(synchronous)

    def count_multixacts():
        query = "SELECT next_multixact_id FROM pg_control_checkpoint()"
        return int(synchronous.primary.sql("CHECKPOINT", query).split()[-1])

    be_patient()
    async with contextlib.AsyncExitStack() as stack:
        stores = [await stack.enter_async_context(opener(url)) for opener in (bare_store, bare_store, command_store)]
        before = count_multixacts()
        with paused(synchronous.standby):
            searches = asyncio.gather(*(store.search(INDEX, 5, False) for store in stores))
            await until(lambda: len(waiters(synchronous)) >= len(stores))
        await searches
        await asyncio.gather(*(store.count(INDEX) for store in stores * 20))
        assert count_multixacts() == before


@in_event_loop
async def test_registration_is_not_returned_before_the_standby_has_it(synchronous):
    """The cluster would record an identity that the promoted standby does not know."""
    url = patient_url(synchronous)
    async with bare_store(url):
        with contextlib.closing(Catalog(url, "other")) as catalog, paused(synchronous.standby):
            for _ in range(2):
                registering = asyncio.create_task(catalog.register())
                await until(lambda task=registering: task.done() or bool(waiters(synchronous)))
                assert not registering.done()
                await interrupt(synchronous, await next_waiter(synchronous))
                with pytest.raises(Unreachable):
                    await registering


@in_event_loop
async def test_searches_and_operators_do_not_see_an_interrupted_commit(synchronous, url, be_patient):
    """The commit comes from another connection, so the worker that reads knows nothing about it."""
    app, store = q.App("shop"), patient_url(synchronous)

    @app.sharded(slots=1)
    class Order(q.Component[str]):
        by_cents = q.Index(int, lambda cents: cents)

        @q.call
        async def place(self, cents: int) -> None:
            await self.state.put(cents)

        @q.read
        async def cents(self) -> int:
            return await self.state.get(int, default=0)

    async def count():
        with contextlib.suppress(QuorateError):
            return await Order.by_cents.count()

    be_patient()
    async with (
        aio.connect(url) as client,
        app.run(client, store=store, ttl=PATIENCE),
        open_admin(client, "shop") as admin,
    ):
        await Order.at("o1", timeout=PATIENCE).place(5)
        await until(count, 1)
        with paused(synchronous.standby):
            synchronous.primary.sql("SET synchronous_commit = local", f"DELETE FROM {role_of(store)}.quorate_indexed")
            assert await Order.at("o2", timeout=PATIENCE).cents() == 0, "an owner needs no standby to read"
            reads = [Order.by_cents.count(), WorkerReader(admin).keys("Order", b"", 5)]
            tasks = list(map(asyncio.ensure_future, reads))
            await next_waiter(synchronous)
            assert not (await asyncio.wait(tasks, timeout=0.2))[0]
        assert await asyncio.gather(*tasks) == [0, [b"o1"]]
