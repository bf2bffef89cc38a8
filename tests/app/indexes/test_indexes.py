"""Indexes and ``app.keys`` as a program uses them."""

import asyncio
import contextlib
import functools
import sys
from datetime import UTC, date, datetime
from typing import Any
from uuid import UUID

import pytest

import quorate.app as q
from app.support.apps.index_app import (
    Record,
    by_customer,
    eventually,
    fleet,
    keys_of,
    listed,
    open_cents,
    program,
    refusal,
)
from app.support.fault_rig import Gate
from quorate import aio
from quorate.app.indexes import builder, builds, queries, writer
from quorate.app.indexes import client as index_client
from quorate.app.stores.cluster import ClusterStore
from quorate.app.sync import SyncRunning
from quorate.errors import CallFailed, ConfigError, Indeterminate, InvalidArgument, Unsupported
from quorate.testing import run_app


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr(index_client, "READY_SECONDS", 0.0)
    monkeypatch.setattr(builder, "RETRY_SECONDS", 0.02)


def asynchronous(test):
    @functools.wraps(test)
    def run(*arguments, **named):
        asyncio.run(test(*arguments, **named))

    return run


@contextlib.asynccontextmanager
async def filled(count, **writer):
    """Yield the workers of an app that has stored orders and stopped. Order ``k3`` has 3 cents."""
    app, order = program(**writer)
    async with aio.local() as client, fleet(client) as workers:
        worker = await workers.start(app)
        await asyncio.gather(*(order.at(f"k{n}", timeout=60).put(Record("anna", n)) for n in range(count)))
        for name in writer:
            await eventually(getattr(order, name).count)
        await workers.stop(worker)
        yield workers


async def rows(workers, prefix="search/"):
    return await workers.target.range(prefix=f".quorate/app/orders/{prefix}")


@asynchronous
async def test_find_fixes_parts_bounds_the_next_and_activates_nothing():
    app, order = program(by_customer=by_customer, open_cents=open_cents)
    async with run_app(app, workers=2) as rig:
        assert await order.by_customer.count() == 0, "run_app has waited for the build"
        for number in range(300):
            await order.at(f"k{number}").put(Record("anna" if number % 2 else "ann", number, number < 5))
        await rig.kill(rig.workers[0])
        active = rig.running.host.active["Order"]
        assert await listed(order.by_customer.find("anna", since=3, before=7)) == [
            ("k3", Record("anna", 3)), ("k5", Record("anna", 5, False)),
        ]  # fmt: skip
        assert await keys_of(order.by_customer.find("ann", reverse=True, limit=2)) == ["k298", "k296"]
        assert await keys_of(order.by_customer.find("ann", 4.0)) == ["k4"]
        assert await keys_of(order.open_cents.find(since=2.5)) == ["k3", "k4"]
        assert len(await keys_of(order.by_customer.find())) == await order.by_customer.count() == 300
        assert await keys_of(order.by_customer.find(limit=0)) == []
        assert await order.by_customer.count("anna", since=9, before=3) == 0
        assert rig.running.host.active["Order"] == active


@asynchronous
async def test_rows_are_written_only_when_the_result_changes():
    app, order = program(by_customer=by_customer)
    async with run_app(app) as rig:
        revisions = []
        for record in (Record("a", 1), Record("a", 1, False), Record("a", 2)):
            await order.at("k").put_plainly(record)
            [row] = await rig.running.client.range(prefix="search/")
            revisions.append(row.mod_revision)
        assert revisions[0] == revisions[1] < revisions[2]
        await order.at("k").erase()
        assert await rig.running.client.range(prefix="search/") == []


@asynchronous
async def test_cursor_continues_and_refuses_what_it_does_not_belong_to():
    app, order = program(by_customer=by_customer, open_cents=open_cents)
    async with run_app(app):
        for number in range(5):
            await order.at(f"k{number}").put(Record("anna", number))
        matches = order.by_customer.find("anna", before=9, limit=4)
        assert await keys_of(order.by_customer.find(cursor=matches.cursor)) == [f"k{n}" for n in range(5)]
        assert (await anext(matches))[0] == "k0"
        cursor = matches.cursor
        rest = order.by_customer.find("anna", before=9, cursor=cursor)
        assert await keys_of(rest) == ["k1", "k2", "k3", "k4"], "it follows the caller, and carries no limit"
        await order.at("late").put(Record("anna", 8))
        assert await keys_of(order.by_customer.find("anna", cursor=rest.cursor)) == ["late"]
        for damaged in ("", "é", cursor[:-3], cursor[:20] + cursor[20:].swapcase(), cursor + "!", 5, b"x"):
            with pytest.raises(InvalidArgument, match="invalid cursor"):
                order.by_customer.find(cursor=damaged)
        with pytest.raises(InvalidArgument, match=r"belongs to Order\.by_customer"):
            order.open_cents.find(cursor=cursor)
        for parts, reverse in ((["ben"], False), (["anna"], True)):
            with pytest.raises(InvalidArgument, match="another search"):
                order.by_customer.find(*parts, reverse=reverse, cursor=cursor)


@pytest.mark.parametrize(
    ("result", "text"),
    [
        (lambda: 1 // 0, "ZeroDivisionError"),
        (lambda: sys.exit(3), "SystemExit"),
        (lambda: float("nan"), "NaN"),
        (lambda: datetime(2026, 1, 1), "no time zone"),
        (lambda: "x" * 600, "at most 512"),
        (lambda: ("a", None), "NoneType cannot be ordered"),
        (lambda: ["a"], "list cannot be ordered"),
    ],
)
@asynchronous
async def test_write_is_refused_if_the_index_cannot_take_it(result, text):
    app, order = program(picky=lambda record: result() if record.cents else 0)
    async with run_app(app):
        await order.at("k").put(Record("a", 0))
        for method in (order.at("k").put, order.at("k").put_plainly):
            with pytest.raises((CallFailed, InvalidArgument), match=f"the index picky cannot index .*{text}"):
                await method(Record("a", 1))
        assert await listed(order.picky.find()) == [("k", await order.at("k").get())] == [("k", Record("a", 0))]


@asynchronous
async def test_conditions_that_cannot_be_compared_are_refused():
    noon = datetime(2026, 1, 1, 12, tzinfo=UTC)
    app, order = program(mixed=lambda record: (record.customer, noon if record.cents else "never"))
    async with run_app(app):
        for key, customer, cents in (("a", "anna", 1), ("b", "ben", 1), ("c", "ben", 0)):
            await order.at(key).put(Record(customer, cents))
        assert await keys_of(order.mixed.find("ben")) == ["b", "c"]
        assert await keys_of(order.mixed.find("anna", since=noon)) == ["a"]
        with pytest.raises(InvalidArgument, match=r"is a datetime, and Order\.mixed has text"):
            await order.mixed.count("ben", since=noon)
        with pytest.raises(InvalidArgument, match=r"is a date, and Order\.mixed has a datetime"):
            await listed(order.mixed.find("anna", before=date(2027, 1, 1)))
        bad = [{"since": 1, "before": "a"}, {"since": float("nan")}, {"before": datetime(2026, 1, 1)}, {"limit": -1}]
        for options in (*bad, {"limit": True}, {"since": "x" * 600}, {"since": ("a", 1)}):
            with pytest.raises(InvalidArgument):
                order.mixed.find(**options)
        with pytest.raises(InvalidArgument, match="NoneType"):
            order.mixed.find(None)


def test_invalid_declarations_are_refused():
    async def coroutine(value):
        return value

    for function, version in ((coroutine, 1), ("name", 1), (str, 0), (str, True), (str, "2")):
        with pytest.raises(ConfigError, match="of an index"):
            q.Index(int, function, version=version)

    class Single(q.Component[None]):
        index = q.Index(int, str)

    class InMemory(q.Component[str]):
        index = q.Index(int, str)

    with pytest.raises(ConfigError, match="only sharded"):
        q.App("a").singleton(Single)
    with pytest.raises(ConfigError, match="only sharded"):
        q.App("a").sharded(state="memory")(InMemory)
    with pytest.raises(ConfigError, match="not a component of an app"):
        InMemory.index.find()


@asynchronous
async def test_too_many_rows_refuse_the_commit_whole():
    app, order = program(**{f"index{n}": open_cents for n in range(70)})
    async with run_app(app):
        await order.at("k").put(Record("a", 1))
        with pytest.raises(CallFailed, match="this store takes 126; nothing was stored"):
            await order.at("k").put(Record("a", 2))
        assert await listed(order.index69.find()) == [("k", Record("a", 1))]


@asynchronous
async def test_build_shows_misfits_does_the_rest_and_completes_after_repairs(monkeypatch):
    monkeypatch.setattr(builds, "MISFITS_MAX", 2)
    app, order = program(inverse=lambda record: 1 / (record.cents % 4), by_customer=by_customer)
    async with filled(10) as workers:
        await workers.start(app)
        assert await eventually(order.by_customer.count) == 10
        assert "visited 10 keys, and cannot index Order 'k0' (ZeroDivisionError" in await refusal(order.inverse)
        assert "and 2 more" in await refusal(order.inverse)
        assert len(await rows(workers, "search/Order/inverse/")) == 7
        await order.at("k0").delete()
        await order.at("k4").put(Record("anna", 1))
        await eventually(lambda: refusal(order.inverse), lambda text: "'k8'" in text)
        await order.at("k8").erase()
        assert await eventually(order.inverse.count) == 8


@asynchronous
async def test_rollback_makes_the_index_incomplete_and_its_rows_are_removed():
    (new, order), (old, old_order) = program(by_customer=by_customer), program()
    async with filled(10, by_customer=by_customer) as workers:
        first = await workers.start(new)
        matches = order.by_customer.find(limit=1)
        assert await keys_of(matches) == ["k0"], "a restart needs no build"
        older = await workers.start(old)
        assert f"upgrade or stop {older.name}" in await eventually(lambda: refusal(order.by_customer))
        for number in range(10):
            await old_order.at(f"k{number}").put(Record("ben", number))
        await workers.stop(older)
        assert await eventually(lambda: order.by_customer.count("ben")) == 10
        with pytest.raises(InvalidArgument, match="built again"):
            await listed(order.by_customer.find(cursor=matches.cursor))
        await workers.start(old)
        await workers.stop(first)
        await eventually(lambda: rows(workers, "live/indexes/"), lambda records: not records)
        assert await rows(workers) == await rows(workers, "seals/") == []


@asynchronous
async def test_search_fails_at_the_page_after_a_rollback(monkeypatch):
    monkeypatch.setattr(queries, "PAGE_ROWS", 2)
    app, order = program(by_customer=by_customer)
    async with filled(5, by_customer=by_customer) as workers:
        await workers.start(app)
        matches = order.by_customer.find()
        assert [(await anext(matches))[0] for _ in range(2)] == ["k0", "k1"]
        await workers.start(program()[0])
        with pytest.raises(q.IndexNotReady):
            await anext(matches)


@asynchronous
async def test_build_goes_on_after_its_builder_dies(monkeypatch):
    monkeypatch.setattr(builder, "PAGE_KEYS", 2)
    monkeypatch.setattr(builder, "SAVE_SECONDS", 0.0)
    starts, keys, is_held = [], ClusterStore.keys, True

    async def hold(store, component, start, limit):
        if limit == 2:
            starts.append(start)
            if is_held and start > b"k3":
                await asyncio.Event().wait()
        return await keys(store, component, start, limit)

    monkeypatch.setattr(ClusterStore, "keys", hold)
    app, order = program(by_customer=by_customer)
    async with filled(10) as workers:
        worker = await workers.start(app)
        await eventually(lambda: refusal(order.by_customer), lambda text: "has visited 4 keys" in text)
        await order.at("a key behind the scan").put(Record("anna", 0))
        await workers.kill(worker)
        is_held, starts[:] = False, []
        await workers.start(app)
        assert await eventually(order.by_customer.count) == 11
        assert starts[0] == b"k3\0"


@asynchronous
async def test_build_shuts_out_an_earlier_commit_whose_outcome_is_unknown(monkeypatch):
    (app, order), commit, late = program(by_customer=by_customer), ClusterStore.commit, []

    def lose(store, request):
        late.append(functools.partial(commit, store, request))
        raise Indeterminate("no answer")

    async with filled(0) as workers:
        older, worker = await workers.start(program()[0]), await workers.start(app)
        await eventually(lambda: asyncio.sleep(0, len(worker.host.owned)), lambda count: count == 2)
        key = next(key for key in "abcdefghijk" if ("Order", order.at(key).slot) in worker.host.owned)
        with monkeypatch.context() as patch:
            patch.setattr(ClusterStore, "commit", lose)
            with pytest.raises((Indeterminate, CallFailed), match="no answer"):
                await order.at(key).put_plainly(Record("anna", 1))
        await workers.stop(older)
        assert await eventually(order.by_customer.count) == 0
        with pytest.raises(builder.Moved):
            await late[0]()


@asynchronous
async def test_store_that_has_lost_the_seal_gets_a_new_build():
    app, order = program(by_customer=by_customer)
    async with filled(5, by_customer=by_customer) as workers:
        worker = await workers.start(app)
        await worker.store.seal("Order", "by_customer", b"of a backup")
        assert await refusal(order.by_customer)
        assert await eventually(order.by_customer.count) == 5


@asynchronous
async def test_store_without_the_protocol_stores_values_and_lists_keys():
    class Plain:
        def __getattr__(self, name):
            if name in ("search", "count", "seal"):
                raise AttributeError(name)
            return getattr(inner, name)

    app, order = program(by_customer=by_customer)
    async with aio.local() as client:
        inner = ClusterStore(client.namespace(".quorate/app/orders/"))
        async with app.run(client, store=Plain()) as running:
            await order.at("k").put(Record("a", 1))
            assert await listed(app.keys(order)) == ["k"]
            with pytest.raises(Unsupported, match=r"q\.IndexStore"):
                await order.by_customer.count()
            assert await running.client.range(prefix="search/") == []


@asynchronous
async def test_keys_lists_those_with_a_value_or_items(monkeypatch):
    monkeypatch.setattr(queries, "PAGE_ROWS", 2)
    app, order = program()
    async with run_app(app, workers=1):
        for key in ("a-value", "a-deleted", "b"):
            await order.at(key).put(Record("a", 1))
        for key in ("a-item", "a-cleared", "a-emptied", "a-erased", "a-other"):
            await order.at(key).note("m")
        await order.at("a-other").note("z/")
        await order.at("a-deleted").delete()
        await order.at("a-erased").erase()
        for key, action in (("a-cleared", "clear"), ("a-other", "clear"), ("a-emptied", "delete")):
            await order.at(key).note("m", action)
        assert await listed(app.keys(order, prefix="a-")) == ["a-item", "a-other", "a-value"]
        assert await listed(app.keys(order)) == ["a-item", "a-other", "a-value", "b"]
        with pytest.raises(InvalidArgument, match="prefix"):
            app.keys(order, prefix=b"a")


def test_sync_code_finds_upgraded_values_with_typed_keys(url):
    def declare(schema):
        app = q.App("numbers")

        @app.sharded(slots=2)
        class Number(q.Component[tuple[str, int]]):
            if schema == 2:
                by_size = q.Index(int, abs)

            @classmethod
            def upgrade(cls, schema, value):
                return int(value)

            @q.call
            async def put(self, value: Any) -> None:
                await self.state.put(value)

            @q.read
            def neighbors(self) -> list[int]:
                return [value for _, value in self.by_size.find()] + [key[1] for key in app.keys(Number)]

        Number.schema = schema
        return app, Number

    app, number = declare(1)
    with SyncRunning(lambda: app.run(url)) as running:
        running.call(number.at(("a", 1), timeout=60).put("-7"))
    (app, _), (outside, number) = declare(2), declare(2)
    with SyncRunning(lambda: app.run(url)), outside.connect_sync(url) as running:
        running.call(number.at(("b", 2), timeout=60).put(3))
        assert running.call(eventually(number.by_size.count)) == 2
        assert list(running.iterate(number.by_size.find())) == [(("b", 2), 3), (("a", 1), -7)]
        assert list(running.iterate(outside.keys(number))) == [("a", 1), ("b", 2)]
        assert running.call(number.at(("c", 3)).neighbors()) == [3, -7, 1, 2]
        assert asyncio.run(number.by_size.count(7)) == 1


@asynchronous
async def test_expiry_removes_rows():
    app, order = program(expire=86400, by_customer=by_customer)
    async with run_app(app) as rig:
        await order.at("k").put(Record("anna", 1))
        await rig.clock.advance(3 * 86400)
        assert await order.by_customer.count() == 0


@asynchronous
async def test_large_values_come_in_short_pages():
    app, order = program(open_cents=open_cents)
    async with run_app(app, workers=1):
        for number in range(12):
            await order.at(f"k{number}", timeout=60).put(Record("x" * 400_000, number))
        assert await keys_of(order.open_cents.find(reverse=True)) == [f"k{number}" for number in range(11, -1, -1)]


@asynchronous
async def test_database_that_went_back_just_after_a_build_gets_a_new_one():
    app, order = program(by_customer=by_customer)
    async with filled(5) as workers:
        worker = await workers.start(app)
        matches = order.by_customer.find(limit=1)
        await eventually(lambda: listed(matches))
        worker.indexes.went_back(lambda: None)
        await worker.indexes.join()
        assert await eventually(order.by_customer.count) == 5
        with pytest.raises(InvalidArgument, match="built again"):
            await listed(order.by_customer.find(cursor=matches.cursor))


@asynchronous
async def test_build_writes_rows_that_a_copy_has_lost():
    app, order = program(by_customer=by_customer)
    async with filled(5, by_customer=by_customer) as workers:
        for row in await rows(workers) + await rows(workers, "seals/"):  # as after a migration by Quorate 0.2
            await workers.target.delete(row.key)
        await workers.start(app)
        assert await eventually(order.by_customer.count) == 5


@pytest.mark.parametrize("reverse", [False, True])
@asynchronous
async def test_key_that_moves_within_the_page_while_it_is_read_is_found(monkeypatch, reverse):
    app, order = program(by_customer=by_customer)
    values = ClusterStore._values

    async def change_and_read(store, names):
        monkeypatch.setattr(ClusterStore, "_values", values)
        await order.at("k0", timeout=60).put(Record("anna", 7))
        await order.at("k1", timeout=60).put(Record("ben", 1))
        return await values(store, names)

    async with filled(3, by_customer=by_customer) as workers:
        await workers.start(app)
        await eventually(order.by_customer.count)
        monkeypatch.setattr(ClusterStore, "_values", change_and_read)
        assert await keys_of(order.by_customer.find("anna", reverse=reverse)) == ["k2", "k0"][:: -1 if reverse else 1]


@asynchronous
async def test_joining_worker_with_an_outdated_record_keeps_writing_a_new_index(monkeypatch):
    (old, old_order), (new, order), (late, _) = (
        program(slots=1, a=by_customer, **more) for more in ({}, {"b": open_cents}, {"b": open_cents})
    )
    read_all, reads, gate = writer.read_all, [], Gate()

    async def answer_late(client):
        reads.append(await read_all(client))
        if len(reads) == 2:
            await gate.wait()
            return reads[1]
        return reads[-1]

    async with aio.local() as client, fleet(client) as workers:
        first = await workers.start(old)
        await eventually(old_order.a.count)
        second = await workers.start(new)
        monkeypatch.setattr(writer, "read_all", answer_late)
        joining = asyncio.create_task(workers.start(late))
        await gate.reached()
        await workers.stop(first)
        await eventually(order.b.count)
        gate.open()
        third = await joining
        await workers.stop(second)
        await third.caller.reference(order.__quorate__, b"k", 0, 60).put(Record("anna", 1))
        assert len(await rows(workers, "search/Order/b/")) == 1


@asynchronous
async def test_listing_keys_reads_bounded_pages_and_little_beyond_a_prefix(monkeypatch):
    app, order = program()
    read, sizes = ClusterStore._range, []

    async def count_bytes(store, *range):
        page = await read(store, *range)
        sizes.append(sum(len(row.value) for row in page))
        return page

    async with run_app(app):
        for number in range(100):
            await order.at(f"k{number:02}", timeout=60).put(Record("x" * 200_000, 1))
        monkeypatch.setattr(ClusterStore, "_range", count_bytes)
        assert await listed(app.keys(order, prefix="k00")) == ["k00"]
        assert sum(sizes) < 4 << 20
        assert len(await listed(app.keys(order))) == 100
        assert max(sizes) < 5 << 20


SAMPLES = [42, "42", b"42", UUID(int=42), date(2026, 3, 2), datetime(2026, 3, 2, tzinfo=UTC)]


@pytest.mark.parametrize("stored", range(len(SAMPLES)))
@asynchronous
async def test_conditions_that_no_row_can_match_are_refused(stored):
    right = SAMPLES[stored]
    app, order = program(single=lambda _: right, pair=lambda order: (order.customer, right))
    async with run_app(app):
        assert await order.single.count("an empty index has no types", 1) == 0
        await order.at("k").put(Record("anna", 1))
        assert await order.pair.count("nobody", right) == await order.single.count(before=right) == 0
        searches = [(order.single, (right, right), {}), (order.single, (right,), {"since": right})]
        searches += [(order.pair, ("anna", right, right), {})]
        for wrong in SAMPLES[:stored] + SAMPLES[stored + 1 :]:
            searches += [(order.single, (wrong,), {}), (order.pair, ("anna", wrong), {})]
        for index, parts, bounds in searches:
            with pytest.raises(InvalidArgument, match="but its function returns"):
                await listed(index.find(*parts, **bounds))
            with pytest.raises(InvalidArgument, match="but its function returns"):
                await index.count(*parts, **bounds)


@asynchronous
async def test_search_without_matches_is_accepted_if_another_row_has_its_types():
    app, order = program(mixed=lambda order: (order.customer, order.cents)[: 1 + bool(order.cents)])
    async with run_app(app):
        await order.at("a").put(Record("anna", 0))
        await order.at("b").put(Record("ben", 5))
        assert await order.mixed.count("anna", 5) == 0


@asynchronous
async def test_search_is_accepted_before_any_row_has_its_shape():
    app, order = program(
        tagged=lambda order: ("cents", order.cents) if order.cents else ("name", order.customer),
        optional=lambda order: (order.customer, order.cents) if order.cents else order.customer,
    )
    async with run_app(app):
        await order.at("a").put(Record("anna", 0))
        assert await order.tagged.count("cents", 5) == await order.tagged.count("cents", since=5) == 0
        assert await order.optional.count("anna", 5) == await order.optional.count("anna", since=5) == 0
        assert await listed(order.optional.find("anna", 5)) == []
        await order.at("b").put(Record("anna", 5))
        for parts in ("anna", "5"), ("anna", 5, 5):
            with pytest.raises(InvalidArgument, match=r"but its function returns \(text, a number\)"):
                await order.optional.count(*parts)
