"""A row of ``enqueue`` starts its run once without a stored message, and rows are started in a fair order."""

import asyncio
import contextlib
import copy

import pytest

import quorate.aio
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.tasks.test_enqueue import count_rows, names, set_aside
from app.tasks.test_queues import Shop
from quorate import ConnectionLost, Moved
from quorate.app.calling.caller import Caller
from quorate.app.core.records.head import decode_head
from quorate.app.core.records.wire import ROW
from quorate.app.delivery import relay as rounds
from quorate.app.delivery import start_sender
from quorate.app.delivery.row_starts import DECLINED, RowSources
from quorate.app.state.store import Address
from quorate.app.tasks.intake import enqueuing, relay, turns
from quorate.app.tasks.intake.lookups import count_enqueued
from quorate.app.tasks.intake.rows import folder_of, lane_for
from quorate.testing import run_app


@pytest.fixture(autouse=True)
def patient_relay(monkeypatch):
    """On a slow machine, starts would otherwise become messages."""
    monkeypatch.setattr(start_sender, "ANSWER_SECONDS", 60.0)


@pytest.fixture
def messages(monkeypatch):
    """The ids of the runs whose starts were stored as messages."""
    ids, convert = [], rounds.Relay._message_to_store
    monkeypatch.setattr(
        rounds.Relay, "_message_to_store", lambda self, row: ids.append(row.message.key.decode()) or convert(self, row)
    )
    return ids


@pytest.fixture
def spared(monkeypatch):
    """The keys of the runs whose erasure has had to wait."""
    keys, find_unerasable_runs = set(), RowSources.find_unerasable_runs

    async def note(*arguments):
        keys.update(remaining := await find_unerasable_runs(*arguments))
        return remaining

    monkeypatch.setattr(RowSources, "find_unerasable_runs", note)
    return keys


async def has_run(running, id):
    definition = running.app.definitions["work"]
    version, data = await running.store.load(Address("work", definition.slot_of(id.encode()), id.encode()))
    return bool(version and decode_head(data).value)


def worker_of_relay(rig):
    return next(worker for worker in rig.workers if worker.incoming.relays)


@in_event_loop
async def test_start_stores_no_message_and_middleware_sees_one(messages):
    shop, seen = Shop(), []

    @shop.app.middleware
    async def note(call, proceed):
        seen.append((call.kind, call.method))
        return await proceed()

    async with run_app(shop.app, workers=2) as rig:
        await shop.work.aenqueue_many((name,) for name in names(20))
        await rig.settle()
        assert (sorted(shop.begun), messages, await count_rows(rig.client)) == (names(20), [], 0)
        assert seen.count(("message", "start")) == 20


@pytest.mark.parametrize("moment", ["_relay", "_settle_started"])
@in_event_loop
async def test_task_without_retention_is_started_once_through_a_crash_of_the_relay(moment, spared, monkeypatch):
    shop, hanging, original = Shop(retention=0), [], getattr(relay.IncomingRelay, moment)

    async def hang_once(self, rows):
        if not hanging:
            hanging.append(moment)
            await asyncio.Future()
        await original(self, rows)

    monkeypatch.setattr(relay.IncomingRelay, moment, hang_once)
    async with run_app(shop.app, workers=2) as rig:
        await shop.work.at("a").aenqueue("a")
        await until(lambda: hanging, [moment])
        if moment == "_settle_started":
            await until(lambda: spared, {b"a"})
        await rig.kill(worker_of_relay(rig))
        await rig.clock.advance(10)
        assert (shop.begun, await count_rows(rig.client), await has_run(rig.workers[0], "a")) == (["a"], 0, False)


@in_event_loop
async def test_copy_of_a_start_that_arrives_after_the_erasure_is_declined(monkeypatch):
    shop, sent, send = Shop(retention=0), [], Caller.send_to_worker
    monkeypatch.setattr(Caller, "send_to_worker", lambda *all: sent.append(all) or send(*all))
    async with run_app(shop.app) as rig:
        await shop.work.at("a").aenqueue("a")
        await rig.clock.advance(10)
        assert not await has_run(rig.running, "a")
        [(caller, worker, [call])] = sent
        assert await send(caller, worker, [copy.copy(call)]) == [DECLINED]
        await rig.settle()
        assert shop.begun == ["a"]


@in_event_loop
async def test_run_is_kept_while_the_message_for_a_lost_answer_is_undelivered(monkeypatch):
    shop, may_deliver, send = Shop(retention=0), asyncio.Event(), Caller.send_to_worker
    receivers, find_receivers = [], RowSources.find_receivers

    async def lose_answer(self, worker, calls):
        if calls[0].extra.message == ROW:
            await send(self, worker, calls)
            raise ConnectionLost("the answer is lost")
        await may_deliver.wait()
        return await send(self, worker, calls)

    async def note(*arguments):
        await until(lambda: count_rows(client), 0)
        receivers.extend(keys := await find_receivers(*arguments))
        return keys

    monkeypatch.setattr(Caller, "send_to_worker", lose_answer)
    monkeypatch.setattr(RowSources, "find_receivers", note)
    async with run_app(shop.app) as rig:
        client = rig.client
        await shop.work.at("a").aenqueue("a")
        await until(lambda: len(receivers) > 2)
        may_deliver.set()
        await rig.clock.advance(10)
        assert (shop.begun, await has_run(rig.running, "a")) == (["a"], False)


@in_event_loop
async def test_former_relay_cannot_delete_a_row():
    shop = Shop()
    async with run_app(shop.app, workers=2) as rig:
        await shop.work.aenqueue("a")
        await rig.settle()
        former = worker_of_relay(rig).incoming.relays[relay.RELAY]
        await rig.kill(worker_of_relay(rig))
        former._client = client = rig.workers[0].client
        await client.put(name := folder_of("unknown") + b"1", b"")
        with pytest.raises(Moved):
            await former._delete([name])
        assert await client.get(name)


@in_event_loop
async def test_relay_commits_nothing_once_it_is_deactivated():
    shop = Shop()
    async with run_app(shop.app) as rig:
        await shop.work.aenqueue("a")
        await rig.settle()
        former = rig.running.incoming.relays[relay.RELAY]
        former._activation._needs_hook = False  # as after a crash of the instance
        former._poll_task.cancel()
        await former._activation.end("idle")
        with pytest.raises(Moved):
            await former._finish_sending()


@pytest.mark.parametrize(("end", "expected"), [("kill", ["waiting"]), ("stop", [])])
@in_event_loop
async def test_waiting_rows_are_suspects_only_after_a_crash(end, expected, messages, monkeypatch):
    monkeypatch.setattr(rounds, "STOP_SECONDS", 60.0)  # a slower stop counts as a crash
    shop = Shop()
    async with run_app(shop.app, workers=1) as rig:
        await shop.work.aenqueue("first")
        await rig.settle()
        await (rig.kill(rig.workers[0]) if end == "kill" else rig.workers.pop().__aexit__())
        await shop.work.at("waiting").aenqueue("waiting")
        await rig.start_worker()
        await rig.settle()
        await shop.work.aenqueue("later")
        await rig.settle()
        assert (shop.begun, messages) == (["first", "waiting", "later"], expected)


@in_event_loop
async def test_start_that_keeps_failing_is_retried_and_set_aside_as_a_message():
    shop, attempts = Shop(), []

    @shop.app.middleware
    async def refuse(call, proceed):
        attempts.append(call.key)
        raise PermissionError("not this tenant")

    async with run_app(shop.app) as rig:
        await shop.work.at("a").aenqueue("a")
        await rig.clock.advance(86_400)
        [message] = await set_aside(rig.running)
        assert ("not this tenant" in str(message), len(attempts)) == (True, 10)


@in_event_loop
async def test_relay_keeps_a_bounded_number_of_starts_under_way(monkeypatch):
    monkeypatch.setattr(turns, "PAGE_ROWS", 4)
    monkeypatch.setattr(turns, "FIRST_PAGE_ROWS", 4)
    monkeypatch.setattr(rounds, "OPEN_STARTS_MAX", 8)
    shop, may_start = Shop(), asyncio.Event()

    @shop.app.middleware
    async def hold_starts(call, proceed):
        if call.component == "other":
            await may_start.wait()
        return await proceed()

    async with run_app(shop.app) as rig:
        await shop.other.aenqueue_many((name,) for name in names(30))
        await until(lambda: any(one._is_saturated("other") for one in rig.running.incoming.relays.values()))
        await shop.work.aenqueue("free")
        await until(lambda: shop.begun, ["free"])
        assert rig.running.incoming.relays[relay.RELAY]._starts.counts["other"] < 8 + 4
        may_start.set()
        await rig.settle()
        assert sorted(shop.begun) == ["free", *names(30)]


@pytest.mark.parametrize("priority", [0, 5])
@in_event_loop
async def test_rows_that_cannot_be_started_hold_up_no_others(priority, monkeypatch):
    monkeypatch.setattr(turns, "PAGE_ROWS", 8)
    monkeypatch.setattr(relay, "TASK_MESSAGES_MAX", 4)
    shop = Shop()

    @shop.app.middleware
    async def refuse(call, proceed):
        if call.key != "good":
            raise PermissionError("not this tenant")
        return await proceed()

    async with run_app(shop.app) as rig:
        await shop.work.at(priority=priority).aenqueue_many((name,) for name in names(60))
        await shop.work.at("good").aenqueue("good")
        await until(lambda: shop.begun, ["good"])
        await until(lambda: count_rows(rig.client), 60 - 4)


@in_event_loop
async def test_rows_with_the_names_of_0_6_are_started_beside_new_ones(monkeypatch, messages):
    shop = Shop()
    async with run_app(shop.app) as rig:
        await shop.work.aenqueue("new")
        monkeypatch.setattr(enqueuing, "lane_for", lambda task, *_: folder_of(task))
        await shop.work.at(priority=3).aenqueue("old")
        await rig.settle()
        assert (sorted(shop.begun), messages) == (["new", "old"], [])


# The order of turns, on a node without workers


class AllRows:
    def may_start(self, task):
        return True

    def is_blocked(self, row):
        return False

    def has_many_failures(self, task):
        return False


@contextlib.asynccontextmanager
async def stored_lanes():
    """Yield functions that add rows to a lane, and that return and delete the values of the next turn."""

    async def add(lane, count, value):
        for first in range(0, count, 100):
            numbers = range(first, min(first + 100, count))
            await client.put_many({b"%b%014x" % (lane, number): value.encode() for number in numbers})

    async def take_turn():
        rows = {row.key: row.value.decode() for row in (await reader.read_next(())).rows}
        await asyncio.gather(*map(client.delete, rows))
        return [rows[name] for name in turns.in_fair_order(list(rows))]

    async with quorate.aio.local() as client:
        reader = turns.FairRowReader(client, AllRows())
        yield add, take_turn


@pytest.mark.parametrize("burst", [lane_for("work", 0, ""), lane_for("work", 0, "large"), folder_of("work")])
@pytest.mark.parametrize(
    "late", [("work", 1, "large"), ("work", 0, "a"), ("work", 0, "b"), ("work", 0, "c"), ("a", -1, ""), ("z", 0, "")]
)
@in_event_loop
async def test_urgent_task_or_small_group_does_not_wait_for_a_burst(burst, late, monkeypatch):
    monkeypatch.setattr(turns, "PAGE_ROWS", 16)
    async with stored_lanes() as (add, take_turn):
        await add(burst, 200, "burst")
        await take_turn()
        await add(lane_for(*late), 1, "late")
        assert "late" in await take_turn() + await take_turn()


@in_event_loop
async def test_priorities_go_first_and_their_groups_take_turns(monkeypatch):
    monkeypatch.setattr(turns, "PAGE_ROWS", 16)
    groups, order = names(40), []
    async with stored_lanes() as (add, take_turn):
        await add(lane_for("work", -1, ""), 50, "last")
        await add(lane_for("work", 7, "x"), 50, "first")
        for group in groups:
            await add(lane_for("work", 0, group), 40, group)
        while values := await take_turn():
            order += values
    assert (order[:50], order[-50:], len(order)) == (50 * ["first"], 50 * ["last"], 1700)
    assert set(order[50:200]) == set(groups)


@in_event_loop
async def test_age_of_the_rows_is_that_of_the_oldest_lane():
    async with quorate.aio.local() as client:
        for priority, seconds in (5, 90), (0, 10), (-1, 50):
            await client.put(b"%b%014x" % (lane_for("work", priority, ""), seconds * 10**6), b"")
        [pile] = (await count_enqueued(client, 100.0)).values()
    assert (pile.count, pile.age) == (3, 90.0)
