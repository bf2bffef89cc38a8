"""Receipts end, and each message still takes effect once."""

import asyncio
import copy
import time

import pytest

import quorate.app as q
from app.support.apps.erasure_app import declare
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.support.stored_rows import DAY, database, hold, kinds, on_every_store, rows, store
from quorate import Moved
from quorate.app.core.records.head import decode_head
from quorate.app.delivery import orphans
from quorate.testing import run_app

__all__ = ["database", "store"]


def record_copies(monkeypatch, worker):
    """Return the list of all messages that a worker sends."""
    copies, send_once = [], worker.caller.send_once

    async def send(owner, calls):
        copies.extend(map(copy.deepcopy, calls))
        return await send_once(owner, calls)

    monkeypatch.setattr(worker.caller, "send_once", send)
    return copies


async def deliver_late(rig, call):
    """Send a copy as a former owner does when its pause ends, and return the answer."""
    running = rig.running
    [answer] = await type(running.caller).send_once(
        running.caller, running.watcher.table.claim("Customer", call.slot), [copy.deepcopy(call)]
    )
    return answer


@on_every_store
@in_event_loop
async def test_copy_of_a_former_sender_never_runs_while_keys_are_erased_and_recreated(store, monkeypatch):
    app, customer, events = declare()
    async with run_app(app, store=store, workers=2) as rig:
        recorded = [record_copies(monkeypatch, worker) for worker in rig.workers]
        steps = [customer.at("ben").remove, customer.at("anna").remove, lambda: rig.clock.advance(7 * DAY)]
        for number in range(3):
            await customer.at("anna").pay("ben", str(number))
            for step in (rig.settle, *steps[number:], *steps[:number]):
                await step()
                for call in [call for copies in recorded for call in copies]:
                    await deliver_late(rig, call)
        assert [event for event in events if "received" in event] == [f"ben received {number}" for number in range(3)]
        await rig.clock.advance(2 * DAY)
        assert await rows(rig.running) == []
        call = next(call for copies in recorded for call in copies)
        assert "has left its outbox" in str(await deliver_late(rig, call))
        call.extra.sender = None
        answer = await deliver_late(rig, call)
        assert isinstance(answer, Moved)
        assert "does not name its sender" in str(answer)


@on_every_store
@in_event_loop
async def test_receipt_stays_for_as_long_as_the_outbox_has_its_message(store, monkeypatch):
    app, customer, _ = declare()
    async with run_app(app, store=store) as rig:
        outbox = rig.running.dispatcher.scheduler.kinds["message"]
        deliver = outbox._deliver

        async def deliver_and_forget(state, *arguments, **options):
            async def lose(changes):
                raise Moved("the sender cannot write")

            with monkeypatch.context() as patch:
                patch.setattr(type(state), "commit", lambda self, changes: lose(changes))
                return await deliver(state, *arguments, **options)

        monkeypatch.setattr(outbox, "_deliver", deliver_and_forget)
        await customer.at("anna").pay("ben", "1")
        await rig.clock.advance(2000)
        assert await kinds(rig.running) >= {"message", "received"}
        monkeypatch.setattr(outbox, "_deliver", deliver)
        await rig.clock.advance(1000)
        assert not await kinds(rig.running) & {"message", "received", "sweep"}
        assert await customer.at("ben").payments() == {"1": 1}


@on_every_store
@in_event_loop
async def test_message_that_arrives_during_a_release_keeps_its_receipt(store, monkeypatch):
    app, customer, events = declare()
    async with run_app(app, store=store) as rig:
        await customer.at("anna").pay("ben", "1")
        await rig.settle()
        gate = hold(monkeypatch, rig.running.store, "scan", lambda _, kind, *rest: kind == "failed", is_done=True)
        advancing = asyncio.ensure_future(rig.clock.advance(600))
        await gate.reached()  # the receiver has found the outbox empty

        def is_acknowledgment(commit):
            return any(entry.kind == "message" and entry.value is None for entry in commit.entries)

        acknowledging = hold(monkeypatch, rig.running.store, "commit", is_acknowledgment)
        copies = record_copies(monkeypatch, rig.running)
        await customer.at("anna").pay("ben", "2")
        await acknowledging.reached()
        sweeping = hold(
            monkeypatch, rig.running.store, "commit", lambda commit: commit.address.key == b"ben", is_done=True
        )
        gate.open()
        await sweeping.reached()
        sweeping.open()
        await deliver_late(rig, copies[0])
        acknowledging.open()
        await advancing
        await rig.clock.advance(1000)
        assert (events.count("ben received 2"), "received" in await kinds(rig.running)) == (1, False)


@in_event_loop
async def test_recreated_sender_is_heard_although_its_clock_is_behind():
    app, customer, _ = declare()
    async with run_app(app) as rig:
        rig.clock._now = rig.clock.now() // 300 * 300 + 301  # far from the next release
        await customer.at("anna").pay("ben", "1")
        await customer.at("anna").remove()
        await rig.clock.advance(200)
        assert {row.key for row in await rows(rig.running)} == {b"ben"}
        assert "received" in await kinds(rig.running)
        rig.clock._now -= 3600
        await customer.at("anna").pay("ben", "2")
        await rig.settle()
        assert await customer.at("ben").payments() == {"1": 1, "2": 1}


@pytest.mark.parametrize("slow_calls", [10, 100])
@in_event_loop
async def test_slow_calls_do_not_let_nested_results_pile_up(slow_calls):
    app, proceed = q.App("slow"), asyncio.Event()

    @app.sharded(slots=1)
    class Step(q.Component[str]):
        @q.call(idempotent=True)
        async def run(self) -> None:
            if self.key.startswith("slow"):
                await proceed.wait()
            elif self.key == "outer":
                await Step.at("inner").run()

    async with run_app(app) as rig:
        slow = [asyncio.ensure_future(Step.at(f"slow{number}", timeout=60).run()) for number in range(slow_calls)]
        await asyncio.sleep(0)
        for _ in range(600):
            await Step.at("outer").run()
        [head] = [row.value for row in await rows(rig.running) if (row.key, row.kind) == (b"inner", "head")]
        proceed.set()
        await asyncio.gather(*slow)
        assert len(decode_head(head).results) < 300


@in_event_loop
async def test_rows_of_a_daemon_end_after_its_worker_has_gone_for_good(monkeypatch):
    monkeypatch.setattr(orphans, "IDLE_SECONDS", 0.02)
    monkeypatch.setattr(orphans, "BUSY_SECONDS", 0.02)
    app = q.App("daemons")

    @app.daemon(per="worker")
    class Agent(q.Component[None]):
        @q.call(idempotent=True)
        async def greet(self, worker: str = "") -> None:
            if worker:
                await self.send(Agent.at(worker=worker).greet)

    async with run_app(app, workers=2) as rig:
        first, second = rig.workers

        async def places():
            return [row.key for row in await first.client.range(prefix="places/")]

        await until(places, [b"places/Agent/test", b"places/Agent/test-2"])
        await Agent.at(worker="test").greet("test-2")
        await rig.settle()
        assert "received" in await kinds(first)
        await rig.kill(second)
        rig.clock._now += 1000
        monkeypatch.setattr(time, "time", rig.clock.now)
        await until(places, [b"places/Agent/test"])
        assert "received" not in await kinds(first)


@on_every_store
@in_event_loop
async def test_place_of_a_dead_daemon_is_forgotten_only_when_its_last_commit_cannot_arrive(store, monkeypatch):
    monkeypatch.setattr(orphans, "IDLE_SECONDS", 0.02)
    app = q.App("daemons")

    @app.daemon(per="worker")
    class Agent(q.Component[None]):
        @q.call(idempotent=True)
        async def note(self) -> None:
            await self.state.map("notes", int).put("a", 1)

    async with run_app(app, store=store, workers=2) as rig:
        first, second = rig.workers
        late = []
        monkeypatch.setattr(second.store, "commit", lambda commit: late.append(commit) or asyncio.Future())
        call = asyncio.ensure_future(Agent.at(worker=second.name, idempotency_key="key", timeout=60).note())
        await until(lambda: len(late), 1)
        await until(lambda: first.client.count(prefix="places/"), 2)
        call.cancel()
        await rig.kill(second)
        await until(lambda: first.client.count(prefix="places/"), 1)
        with pytest.raises(Moved):  # or else nobody would sweep its result
            await first.store.commit(late[0])


@on_every_store
@in_event_loop
async def test_messages_that_wait_for_one_key_share_their_reads_and_take_effect_once(store, monkeypatch):
    app, customer, _ = declare()
    async with run_app(app, store=store) as rig:
        senders, copies = [f"sender {number}" for number in range(8)], record_copies(monkeypatch, rig.running)
        get, reading, most = rig.running.store.get, set(), set()

        async def count_reads(address, kind, name):
            reading.add(name)
            most.add(len(reading))
            try:
                return await asyncio.ensure_future(get(address, kind, name))
            finally:
                reading.discard(name)

        monkeypatch.setattr(rig.running.store, "get", count_reads)
        gate = hold(monkeypatch, rig.running.store, "get", lambda _, kind, name: kind == "received")
        await asyncio.gather(*(customer.at(sender).pay("ben", sender) for sender in senders))
        await gate.reached()
        await until(lambda: len(copies), len(senders))
        late = [asyncio.ensure_future(deliver_late(rig, call)) for call in copies]
        [ben] = [activation for activation in rig.running.host.activations() if activation.key == b"ben"]
        await until(lambda: len(ben.messages), 2 * len(senders) - 1)
        gate.open()
        await asyncio.gather(*late)
        assert max(most) > 1
        assert await customer.at("ben").payments() == dict.fromkeys(senders, 1)
