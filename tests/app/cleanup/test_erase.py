"""``state.erase()`` removes a key in one step, and nothing of it stays."""

import asyncio
import heapq
import itertools
import types

import pytest

import quorate.app as q
from app.support.apps.erasure_app import declare
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, TappedStore, until
from app.support.stored_rows import DAY, database, hold, kinds, mentions, on_every_store, rows, store
from quorate import CallFailed
from quorate.app.core._core import Changes
from quorate.app.core.records.head import decode_head
from quorate.testing import apps, run_app

__all__ = ["database", "store"]


async def fill(rig, customer, count=3):
    """Give the key ``anna`` rows of every kind."""
    await customer.at("anna").pay("ben", "bad secret")
    await rig.clock.advance(7200)
    await customer.at("ben").pay("anna", "secret")
    await customer.at("anna", idempotency_key="request").move("secret street")
    await customer.at("anna").move("secret road")
    for start in range(0, count, 50):
        names = [f"secret{number}" for number in range(start, min(start + 50, count))]
        await customer.at("anna").note(" ".join(f"{map}:{name}" for map in ("notes", "other") for name in names))
        await customer.at("anna").wake(600, " ".join(names))
    await rig.settle()
    assert await kinds(rig.running) >= {"head", "item", "reminder", "failed", "result", "received"}


@on_every_store
@pytest.mark.parametrize("pipeline", [False, True])
@in_event_loop
async def test_erase_removes_the_contents_at_once_and_the_remnants_later(store, pipeline):
    app, customer, events = declare(pipeline=pipeline)
    async with run_app(app, store=store) as rig:
        await fill(rig, customer, 250)
        await customer.at("anna").remove()
        assert (await customer.at("anna").look(), await customer.at("anna").notes()) == ("", [])
        assert events[-1] == "anna erased"
        await rig.settle()
        assert await mentions(rig.running, "secret") == []
        with pytest.raises(CallFailed, match="was not run again") as raised:
            await customer.at("anna", idempotency_key="request").move("secret street")
        assert (raised.value.type, await customer.at("anna").look()) == ("ResultErased", "")
        await rig.clock.advance(3 * DAY)
        assert await rows(rig.running) == []
        assert not [event for event in events if "reminded" in event]


@on_every_store
@in_event_loop
async def test_writes_after_an_erase_begin_a_new_key_and_all_messages_arrive(store):
    app, customer, events = declare()
    async with run_app(app, store=store) as rig:
        await fill(rig, customer)
        await customer.at("anna").clear("notes")
        await customer.at("anna").note("notes:secret")
        assert await customer.at("anna").restart() == ["nothing", "notes:after"]
        await rig.clock.advance(3 * DAY)
        assert (await customer.at("anna").look(), await customer.at("anna").notes()) == ("new", ["notes:after"])
        assert await customer.at("ben").payments() == {"after": 1, "before": 1}
        assert [event for event in events if "reminded" in event] == ["anna reminded of after"]
        assert await mentions(rig.running, "secret") == []


@in_event_loop
async def test_failed_call_erases_nothing():
    app, customer, _ = declare()
    async with run_app(app) as rig:
        await fill(rig, customer)
        before = await rows(rig.running)
        with pytest.raises(CallFailed, match="changed my mind"):
            await customer.at("anna").remove(fail=True)
        await rig.settle()
        assert (await rows(rig.running), await customer.at("anna").look()) == (before, "secret road")


@pytest.mark.parametrize("how", ["transaction", "thread", "reminder"])
@in_event_loop
async def test_erased_instance_cannot_write_its_attributes_back(how):
    app, customer, events = declare()
    async with run_app(app) as rig:
        saver = customer.at("saver")
        await saver.move("secret")
        await {
            "transaction": saver.remove,
            "thread": saver.remove_in_thread,
            "reminder": lambda: saver.wake(1, "leave"),
        }[how]()
        await rig.clock.advance(120)
        assert (events[-1], await rows(rig.running)) == ("saver erased", [])


@on_every_store
@in_event_loop
async def test_older_rows_are_hidden_while_their_sweep_is_held_up(store, monkeypatch):
    app, customer, _ = declare()
    async with run_app(app, store=store) as rig:
        await fill(rig, customer)
        gate = hold(
            monkeypatch, rig.running.store, "scan", lambda _, kind, start, *rest: (kind, start) == ("item", b"")
        )
        await customer.at("anna").remove()
        await gate.reached()
        await customer.at("anna").note("notes:new")
        assert await customer.at("anna").notes() == ["notes:new"]
        assert await mentions(rig.running, "secret street")
        with pytest.raises(CallFailed, match="erased with the key"):
            await customer.at("anna", idempotency_key="request").move("secret street")
        gate.open()
        await rig.settle()
        assert (await mentions(rig.running, "secret"), await customer.at("anna").notes()) == ([], ["notes:new"])


@on_every_store
@pytest.mark.parametrize("is_stored", [pytest.param(False, marks=pytest.mark.slow), True])
@in_event_loop
async def test_crash_at_each_commit_of_an_erase_and_its_sweeps_leaves_the_new_key_alone(store, is_stored, monkeypatch):
    for number in itertools.count():
        app, customer, events = declare()
        async with run_app(app, store=store, workers=2) as rig:
            await fill(rig, customer)
            worker, commits = rig.worker_of(customer.at("anna")), itertools.count()

            def is_next(commit, commits=commits, number=number):
                return commit.address.key == b"anna" and next(commits) == number

            gate = hold(monkeypatch, worker.store, "commit", is_next, is_done=is_stored)

            async def restart(customer=customer, rig=rig):
                await customer.at("anna", timeout=40).restart()
                await rig.settle()

            call, reached = asyncio.ensure_future(restart()), asyncio.ensure_future(gate.reached())
            await asyncio.wait([call, reached], return_when=asyncio.FIRST_COMPLETED)
            reached.cancel()
            if not gate.arrivals:
                await call
                assert number > 4
                return
            killing = asyncio.ensure_future(rig.kill(worker))
            await until(lambda worker=worker, rig=rig: worker.name in rig.running.watcher.table.workers, False)
            gate.open()
            await asyncio.gather(killing, call)
            await rig.clock.advance(700)
            assert await mentions(rig.running, "secret") == []
            assert (await customer.at("anna").look(), await customer.at("anna").notes()) == ("new", ["notes:after"])
            assert await customer.at("ben").payments() == {"after": 1, "before": 1}
            assert [event for event in events if "reminded" in event] == ["anna reminded of after"]


@in_event_loop
async def test_message_that_fails_after_the_erase_is_still_set_aside():
    app, customer, _ = declare()
    async with run_app(app) as rig:
        await customer.at("anna").pay("ben", "bad")
        await customer.at("anna").remove()
        await rig.clock.advance(3 * DAY)
        assert [row.key for row in await rows(rig.running) if row.kind == "failed"] == [b"anna"]


@in_event_loop
async def test_erase_depends_on_the_kind_of_state():
    app = q.App("kinds")

    class Cycle:
        @q.call
        async def cycle(self) -> list[int]:
            before = await self.state.get(int, default=0)
            await self.state.put(1)
            await self.state.erase()
            return [before, await self.state.get(int, default=0)]

    @app.singleton()
    class Single(Cycle, q.Component[None]): ...

    @app.sharded(state="memory")
    class Memory(Cycle, q.Component[str]): ...

    @app.sharded(state="own")
    class Own(Cycle, q.Component[str]): ...

    @app.daemon()
    class Daemon(Cycle, q.Component[None]): ...

    async with run_app(app):
        for reference in (Single.at(), Memory.at("a")) * 2:
            assert await reference.cycle() == [0, 0]
        with pytest.raises(CallFailed, match="keeps its state itself"):
            await Own.at("a").cycle()
        with pytest.raises(CallFailed, match="share their state"):
            await Daemon.at(node="test").cycle()


@on_every_store
@in_event_loop
async def test_heads_lose_old_results_and_the_names_of_cleared_maps(store):
    app, customer, _ = declare()
    async with run_app(app, store=store) as rig:
        anna = customer.at("anna")
        await anna.move("street")
        await anna.note("kept:1 gone:1")
        await anna.clear("gone")
        await customer.at("ben").note("gone:1")
        await customer.at("ben").clear("gone")
        await rig.clock.advance(2 * DAY)
        head, item = await rows(rig.running)
        assert (decode_head(head.value).results, b"gone" in head.value, item.name) == ((), False, b"kept/0/kept:1")
        assert (await anna.look(), await anna.notes("kept")) == ("street", ["kept:1"])


@on_every_store
@pytest.mark.parametrize("count", [100, pytest.param(100_000, marks=[pytest.mark.slow, pytest.mark.timeout(3600)])])
def test_store_is_as_before_after_keys_have_received_sent_and_been_erased(store, count, request, monkeypatch):
    monkeypatch.setattr(apps.AppRig.settle, "__defaults__", (3600.0,))
    asyncio.run(erase_many(store, count, request))


async def erase_many(store, count, request):
    app, customer, events = declare(max_active=2000)
    async with run_app(app, store=store) as rig:
        await customer.at("stays").move("street")
        await rig.clock.advance(2 * DAY)
        before = await rows(rig.running)
        for start in range(0, count, 100):
            keys = [f"secret{number}" for number in range(start, start + 100)]
            pairs = zip(keys, keys[1:] + keys[:1], strict=True)
            await asyncio.gather(*(customer.at(key, timeout=60).pay(to, key) for key, to in pairs))
            await rig.settle()
            await asyncio.gather(*(customer.at(key, timeout=60).remove() for key in keys))
        await rig.settle()
        for alarm in rig.clock._alarms:  # all at once, because advance() would wait for the sweeps of one key at a time
            alarm.due = max(alarm.due, rig.clock.now() + 1000)
        heapq.heapify(rig.clock._alarms)
        await rig.clock.advance(2 * DAY)
        assert sum("received" in event for event in events) == count
        assert await rows(rig.running) == before
        if store != "cluster":
            schema = rig.store.rpartition("=")[2]
            assert request.getfixturevalue("database").sql(f"SELECT count(*) FROM {schema}.quorate_heads") == "1"


@in_event_loop
async def test_repeated_call_is_told_of_an_erasure_only_when_that_is_durable():
    app, customer, _ = declare()
    async with run_app(app) as rig:
        anna = customer.at("anna", idempotency_key="request", timeout=PATIENCE)
        await anna.move("street")
        (activation,) = (one for one in rig.running.host.activations() if one.key == b"anna")
        store = TappedStore(types.SimpleNamespace(commit=rig.running.store.commit))
        rig.running.store.commit, commit, erasure = store.commit, store.hold_next_commit(), Changes()
        erasure.erase(activation.state.key.latest)
        activation.state.key.submit(erasure)  # in the background, as the retention of runs does
        repeated = asyncio.ensure_future(anna.move("street"))
        answered, _ = await asyncio.wait([repeated], timeout=0.1)
        commit.open()
        with pytest.raises(CallFailed, match="erased with the key"):
            await repeated
        assert not answered
