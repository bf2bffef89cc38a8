"""``expire=`` erases a key that has not been written for that long: never early, and at most a day late."""

import asyncio
import contextlib
import time
from types import SimpleNamespace

import pytest

import quorate.app as q
from app.support.apps.erasure_app import declare
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, Counter, Gate, rigged, until
from app.support.stored_rows import DAY, database, hold, mentions, on_every_store, rows, store
from quorate import CallFailed, Indeterminate
from quorate.app.cleanup import expiry
from quorate.app.model.clock import Clock
from quorate.app.placement.table import IMPORTED, SCANS
from quorate.app.state import scan, write_time
from quorate.app.state.key import SlotState
from quorate.app.stores.cluster import ClusterStore
from quorate.testing import run_app

__all__ = ["database", "store"]

WEEK = 7 * DAY


async def stored_keys(rig):
    return {row.key.decode() for row in await rows(rig.running) if row.kind == "head"}


@on_every_store
@pytest.mark.parametrize(("expire", "late"), [(WEEK, DAY), (800, 300)])
@in_event_loop
async def test_key_expires_after_its_last_write_and_reads_do_not_count(store, expire, late):
    app, customer, _ = declare(expire=expire)
    async with run_app(app, store=store, workers=2) as rig:
        for key in ("read", "value", "map"):
            await customer.at(key).move("street")
            await customer.at(key).note("notes:1")
        await rig.clock.advance(expire - 1)
        assert await customer.at("read").look() == "street"
        await customer.at("value").move("street")
        await customer.at("map").note("notes:2")
        await rig.clock.advance(late + 1)
        assert await stored_keys(rig) == {"value", "map"}
        await rig.kill(rig.worker_of(customer.at("value")))
        await rig.clock.advance(expire - late - 2)
        assert await stored_keys(rig) == {"value", "map"}
        await rig.clock.advance(late + 1)
        assert await rows(rig.running) == []
        assert await customer.at("map").notes() == []


@on_every_store
@in_event_loop
async def test_reminders_and_messages_prevent_expiry(store):
    app, customer, _ = declare(expire=600)
    async with run_app(app, store=store) as rig:
        for key in ("plain", "reminder", "message"):
            await customer.at(key).move("street")
        await customer.at("reminder").wake(4000, "later")
        await customer.at("message").pay("ben", "bad")
        await rig.clock.advance(2000)
        assert await stored_keys(rig) == {"reminder", "message"}
        await rig.clock.advance(2200)  # the reminder has ended, and the message was set aside
        assert await stored_keys(rig) == {"message"}


@on_every_store
@in_event_loop
async def test_value_expires_on_time_and_only_the_remnant_of_its_call_stays(store):
    app, customer, _ = declare(expire=3600)
    async with run_app(app, store=store) as rig:
        assert await customer.at("anna", idempotency_key="request").move("street") == "street"
        await rig.clock.advance(3600 * 1.5)
        assert (await customer.at("anna").look(), await mentions(rig.running, "street")) == ("", [])
        with pytest.raises(CallFailed) as raised:
            await customer.at("anna", idempotency_key="request").move("street")
        assert (raised.value.type, await customer.at("anna").look()) == ("ResultErased", "")


@in_event_loop
async def test_ordinary_writes_cost_no_further_commit(monkeypatch):
    app, customer, _ = declare(expire=WEEK)
    async with run_app(app) as rig:
        commits = []
        hold(monkeypatch, rig.running.store, "commit", commits.append)
        await customer.at("anna").move("street")
        await customer.at("anna").note("notes:1")
        await rig.settle()
        assert [len(commit.entries) for commit in commits] == [0, 1]


@on_every_store
@pytest.mark.parametrize("look", [1, 2])
@in_event_loop
async def test_write_that_races_with_expiry_is_never_lost(store, look, monkeypatch):
    """The scan looks at a key twice. A write comes before the erase if it can, and otherwise begins a new key."""
    app, customer, _ = declare(expire=WEEK)
    async with run_app(app, store=store) as rig:
        anna, looks = customer.at("anna", timeout=40), []
        await anna.note("notes:old")
        await rig.clock.advance(WEEK - 1)
        gate = hold(monkeypatch, rig.running.store, "entries", lambda *_: looks.append(1) or len(looks) == look)
        advancing = asyncio.ensure_future(rig.clock.advance(DAY))
        await gate.reached()
        write = asyncio.ensure_future(anna.note("notes:new"))
        await asyncio.wait([write], timeout=None if look == 1 else 0.05)
        gate.open()
        await asyncio.gather(write, advancing)
        assert await anna.notes() == ["notes:new", "notes:old"][: 3 - look]


@pytest.fixture
def run_round(monkeypatch):
    """A function that runs a round in all slots of the newest worker. A test clock would wait for open commits."""
    scans, start = [], expiry.ExpiryScan.start
    monkeypatch.setattr(expiry.ExpiryScan, "start", lambda self: scans.append(self) or start(self))

    def run():
        scans[-1]._visits.clear()
        return scans[-1]._round(scans[-1]._definitions[0])

    return run


@on_every_store
@pytest.mark.parametrize("outcome", ["pending", "unknown"])
@in_event_loop
async def test_key_expires_if_its_commit_arrives_behind_a_round(store, outcome, run_round, monkeypatch):
    app, customer, _ = declare(expire=800)
    async with run_app(app, store=store, workers=1) as rig:
        await rig.clock.advance(1000)
        commit, late, answer = rig.running.store.commit, [], asyncio.get_running_loop().create_future()
        monkeypatch.setattr(rig.running.store, "commit", lambda request: late.append(request) or answer)
        write = asyncio.ensure_future(customer.at("anna", timeout=PATIENCE).move_once("street"))
        await until(lambda: len(late), 1)
        monkeypatch.setattr(rig.running.store, "commit", commit)
        if outcome == "unknown":
            answer.set_exception(Indeterminate("the connection broke"))
            with pytest.raises(CallFailed, match="Indeterminate"):
                await write
        await run_round()
        version = await commit(late[0])
        if outcome == "pending":
            answer.set_result(version)
            await write
        assert await stored_keys(rig) == {"anna"}
        await rig.clock.advance(DAY)
        assert await stored_keys(rig) == set()


@in_event_loop
async def test_round_lists_no_keys_while_a_former_owner_can_commit(url, run_round, monkeypatch):
    gate, events, take, keys = Gate(), [], ClusterStore.take_many, ClusterStore.keys

    async def take_late(store, epochs):
        await gate.wait()
        taken = await take(store, epochs)
        events.extend(taken)
        return taken

    monkeypatch.setattr(ClusterStore, "take_many", take_late)
    monkeypatch.setattr(ClusterStore, "take", lambda store, slot_id, epoch: take_late(store, {slot_id: epoch}))
    monkeypatch.setattr(ClusterStore, "keys", lambda *arguments: events.append("listed") or keys(*arguments))
    async with declare(expire=WEEK)[0].run(url, ttl=PATIENCE):
        await gate.reached()
        visit = asyncio.ensure_future(run_round())
        await asyncio.wait([visit], timeout=0.05)
        gate.open()
        await visit
    assert len(set(events[: events.index("listed")])) == 4


@pytest.mark.parametrize("hangs", [False, True])
@in_event_loop
async def test_slot_that_cannot_be_taken_does_not_keep_others_from_expiring(monkeypatch, hangs):
    monkeypatch.setattr(expiry, "TAKE_SECONDS", 0.05)
    app, customer, _ = declare(expire=800)
    async with run_app(app) as rig:
        anna = customer.at("anna")
        other = next(key for key in "abcdefgh" if customer.at(key).slot != anna.slot)
        await anna.move("street")
        await customer.at(other).move("street")
        await rig.clock.advance(700)
        broken, take = rig.running.host.owned["Customer", anna.slot].state, SlotState.take

        async def take_or_fail(slot):
            if slot is broken and hangs:
                await asyncio.Event().wait()
            if slot is broken:
                raise OSError("this shard is down")
            await take(slot)

        with monkeypatch.context() as patch:
            patch.setattr(SlotState, "take", take_or_fail)
            patch.setattr(broken, "is_taken", False)
            await rig.clock.advance(600)
            assert await stored_keys(rig) == {"anna"}
        await rig.clock.advance(300)
        assert await stored_keys(rig) == set()


@in_event_loop
async def test_write_in_on_deactivate_postpones_expiry():
    app, customer, _ = declare(expire=800, passivate=10_000)
    async with run_app(app) as rig:
        await customer.at("saver").move("street")
        await rig.clock.advance(1200)
        assert await stored_keys(rig) == {"saver"}
        await rig.clock.advance(1200)
        assert await stored_keys(rig) == set()


@contextlib.asynccontextmanager
async def deploy(rig, **options):
    """Run another version of the program on the state of a rig that has no workers."""
    app, customer, _ = declare(**options)
    worker = app.run(rig.client, store=rig.store, ttl=3600)
    worker.clock = rig.clock
    async with worker:
        rig.workers.append(worker)
        rig.running = worker
        await rig._wait_for_placement()
        yield customer
        rig.workers.remove(worker)


@on_every_store
@in_event_loop
async def test_count_begins_with_the_option_and_again_after_a_write_without_it(store):
    async with run_app(declare()[0], store=store, workers=1) as rig:
        await rig.kill(rig.workers[0])
        async with deploy(rig) as customer:
            await customer.at("old").move("street")
            await rig.clock.advance(3 * WEEK)
        async with deploy(rig, expire=WEEK) as customer:
            await customer.at("rolled back").move("street")
            await rig.clock.advance(WEEK - 1)
            assert await stored_keys(rig) == {"old", "rolled back"}
        async with deploy(rig) as customer:
            await rig.clock.advance(WEEK)
            assert await stored_keys(rig) == {"old", "rolled back"}
            await customer.at("rolled back").note("notes:1")
        async with deploy(rig, expire=WEEK):
            await rig.clock.advance(WEEK - 1)
            assert await stored_keys(rig) == {"rolled back"}
            await rig.clock.advance(DAY)
            assert await stored_keys(rig) == set()


@in_event_loop
async def test_import_counts_as_a_write_of_every_key():
    app, customer, _ = declare(expire=WEEK)
    async with run_app(app) as rig:
        await customer.at("anna").move("street")
        await rig.running.client.put(IMPORTED, str(rig.clock.now() + 3 * DAY).encode())
        await rig.clock.advance(10 * DAY - 1)
        assert await stored_keys(rig) == {"anna"}
        await rig.clock.advance(DAY)
        assert await stored_keys(rig) == set()


@in_event_loop
async def test_damaged_key_does_not_keep_others_from_expiring(caplog):
    app, customer, _ = declare(expire=WEEK)
    async with run_app(app) as rig:
        await rig.running.client.put("state/Customer/a", b"\x09damaged")
        await customer.at("b").move("street")
        await rig.clock.advance(WEEK + DAY)
        assert await stored_keys(rig) == {"a"}
    assert caplog.text.count("cannot remove what has expired in Customer 'a'") == 1


@on_every_store
@in_event_loop
async def test_expiry_removes_index_rows(store):
    app = q.App("visits")

    @app.sharded(slots=2, expire=WEEK)
    class Visit(q.Component[str]):
        by_page = q.Index(str, lambda page: page)

        @q.call
        async def open(self, page: str) -> None:
            await self.state.put(page)

    async with run_app(app, store=store) as rig:
        await Visit.at("anna").open("home")
        assert await Visit.by_page.count("home") == 1
        await rig.clock.advance(WEEK + DAY)
        assert (await Visit.by_page.count("home"), await stored_keys(rig)) == (0, set())


@pytest.mark.parametrize("has_calls", [False, True])
@in_event_loop
async def test_round_rests_only_while_calls_arrive(monkeypatch, has_calls):
    app, customer, _ = declare()
    rests, visit = [], expiry.ExpiryScan._visit

    async def visit_and_call(self, owned, key):
        if has_calls:
            await customer.at("ben").look()
        return await visit(self, owned, key)

    async def sleep(seconds):
        rests.append(seconds)

    async with run_app(app) as rig:
        await customer.at("anna").move("street")
        monkeypatch.setattr(expiry.ExpiryScan, "_visit", visit_and_call)
        monkeypatch.setattr(scan, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": sleep}))
        await rig.clock.advance(2 * expiry.FIRST_SECONDS)
        assert bool(rests) == has_calls


@in_event_loop
async def test_rounds_stop_while_nothing_is_written_and_a_write_brings_one_within_a_day(monkeypatch):
    app, customer, _ = declare()
    rounds, run = [], expiry.ExpiryScan._run
    monkeypatch.setattr(expiry.ExpiryScan, "_run", lambda *arguments: rounds.append(1) or run(*arguments))
    async with run_app(app) as rig:
        await customer.at("anna").move("street")
        await rig.clock.advance(WEEK)
        rounds.clear()
        await rig.clock.advance(WEEK)
        assert not rounds
        await customer.at("anna").move("road")
        await rig.clock.advance(DAY)
        assert rounds


@pytest.mark.parametrize("after_first_round", [False, True])
@rigged
async def test_keys_expire_after_the_clock_was_set_back(rig, monkeypatch, after_first_round):
    @rig.app.sharded(slots=1, expire=0.01)
    class Short(Counter):
        @q.call
        async def put(self) -> None:
            await self.state.put(1)

    monkeypatch.setattr(write_time, "LATENESS_SECONDS_MIN", 0.01 if after_first_round else 1.0)
    await rig.start()
    await until(lambda: bool(rig.worker.expiry._visits) or not after_first_round)
    monkeypatch.setattr(Clock, "now", lambda self: time.time() - 3600)
    await Short.at("a").put()
    await until(lambda: rig.worker.store.keys("Short", b"", 1), [])


@in_event_loop
async def test_round_goes_on_after_a_short_page_of_a_store(monkeypatch):
    keys = ClusterStore.keys
    monkeypatch.setattr(ClusterStore, "keys", lambda self, name, start, limit: keys(self, name, start, 1))
    app, customer, _ = declare(expire=WEEK)
    async with run_app(app) as rig:
        await customer.at("zoe").move("street")
        for _ in range(3):
            await customer.at("anna").move("street")
            await rig.clock.advance(4 * DAY)
        assert await keys(rig.running.store, "Customer", b"", 10) == [b"anna"]


@pytest.fixture
def visits(monkeypatch):
    """The keys that rounds have visited. Rounds record their progress after every second page of 4 keys."""
    keys, visit = [], expiry.ExpiryScan._visit
    monkeypatch.setattr(expiry, "PAGE_KEYS", 4)
    monkeypatch.setattr(expiry, "SAVE_KEYS", 8)
    monkeypatch.setattr(expiry.ExpiryScan, "_visit", lambda *arguments: keys.append(arguments[2]) or visit(*arguments))
    return keys


NAMES = [b"%02d" % number for number in range(30)]


@on_every_store
@pytest.mark.parametrize("has_ended", [False, True])
@in_event_loop
async def test_next_owner_continues_where_the_last_round_ended(store, has_ended, visits, monkeypatch):
    app, customer, _ = declare(expire=WEEK)
    async with run_app(app, store=store, workers=1) as rig:
        await asyncio.gather(*(customer.at(name.decode(), timeout=PATIENCE).move("street") for name in NAMES))
        read_keys = rig.running.store.keys

        async def fail_after_20(name, start, limit):
            if start > b"19" and not has_ended:
                raise OSError("the store is down")
            return await read_keys(name, start, limit)

        with monkeypatch.context() as patch:
            patch.setattr(rig.running.store, "keys", fail_after_20)
            await rig.clock.advance(100)
        assert sorted(visits) == (NAMES if has_ended else NAMES[:20])
        visits.clear()
        await rig.kill(rig.running)
        await rig.start_worker()
        await rig.clock.advance(100)
        assert sorted(visits) == ([] if has_ended else NAMES[16:])
        await rig.clock.advance(WEEK - 300)
        assert len(await stored_keys(rig)) == len(NAMES)
        await rig.clock.advance(DAY)
        assert await stored_keys(rig) == set()


@pytest.mark.parametrize("change", ["damage", "option", "import", "age"])
@in_event_loop
async def test_progress_that_may_be_wrong_is_ignored(change, visits):
    app, customer, _ = declare(expire=WEEK)
    async with run_app(app, workers=1) as rig:
        await asyncio.gather(*(customer.at(name.decode(), timeout=PATIENCE).move("street") for name in NAMES))
        await rig.clock.advance(expiry.TRUSTED_SECONDS + 100 if change == "age" else 100)
        client = rig.running.client
        assert await client.get(f"{SCANS}Customer")
        if change == "damage":
            await client.put(f"{SCANS}Customer", b"\xc1")
        elif change == "import":
            await client.put(IMPORTED, str(rig.clock.now()).encode())
        elif change == "option":
            app.definitions["Customer"].expire = DAY
        visits.clear()
        await rig.kill(rig.running)
        await rig.start_worker()
        await rig.clock.advance(100)
        assert sorted(visits) == NAMES
