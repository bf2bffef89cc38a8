"""A slow, failing or absent receiver costs the work that depends on it, and no other work."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from dataclasses import replace
from datetime import timedelta

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, Counter, Gate, end_session, rigged, until
from quorate import ConfigError, InvalidArgument, Moved, NoQuorum, Overloaded, Unreachable
from quorate.app.admin.connection import open_admin
from quorate.app.admin.state import Inspector
from quorate.app.core.records.head import decode_head
from quorate.app.delivery import dispatcher, fair_queue, orphans, outbox, poison, reminders, scheduler, work
from quorate.app.runtime import watchdog
from quorate.app.state import view
from quorate.app.state.store import Address
from quorate.testing import run_app

pytestmark = pytest.mark.portable


class Receiver(Counter):
    @q.call(idempotent=True)
    async def receive(self, number: int) -> None:
        await self.state.map("numbers", int).put(f"{await self.add(1):06}", number)

    @q.read
    async def numbers(self) -> list[int]:
        return [number async for _, number in self.state.map("numbers", int).items()]


def declare(rig, **options):
    """Declare a sender that can address any component, and a receiver that works."""

    @rig.app.sharded(slots=4)
    class Sender(Counter):
        @q.call(idempotent=True)
        async def post(self, component: str, key: str, numbers: list[int]) -> None:
            for number in numbers:
                await self.send(rig.app.definitions[component].cls.at(key).receive, number)

    @rig.app.sharded(slots=2, **options)
    class Inbox(Receiver):
        @q.call
        async def plan(self) -> None:
            await self.remind("now", after=0)

        async def on_reminder(self, name: str) -> None:
            await self.add(1)

    return Sender, Inbox


async def post_from_many(sender, count, component, keys):
    keys = itertools.cycle(keys)
    await asyncio.gather(*(sender.at(str(id), timeout=600).post(component, next(keys), [id]) for id in range(count)))


def count_waiting(rig):
    return rig.count_rows(*(f"timed/Sender/{slot}/message" for slot in range(4)))


def items_in(rig, *states):
    return [item for item in rig.worker.dispatcher.scheduler.items.values() if item.state in states]


async def check_unrelated_work_arrives(sender, inbox):
    await sender.at("unrelated").post("Inbox", "unrelated", [1])
    await inbox.at("unrelated").plan()
    await until(inbox.at("unrelated").get, 2)


@pytest.fixture
def few_items(monkeypatch):
    monkeypatch.setattr(scheduler, "SCHEDULED_MAX", 40)
    monkeypatch.setattr(fair_queue, "QUEUED_MAX", 40)
    monkeypatch.setattr(fair_queue, "RUNNING_MAX", 100)


@pytest.mark.usefixtures("few_items")
@pytest.mark.parametrize("count", [300, pytest.param(4000, marks=pytest.mark.slow)])
@rigged
async def test_slow_receivers_hold_up_nothing_else_and_lose_nothing(rig, count):
    sender, inbox = declare(rig)
    gate = Gate()

    @rig.app.sharded(slots=2)
    class Slow(Receiver):
        @q.call(idempotent=True, timeout=600)
        async def receive(self, number: int) -> None:
            if self.key != "quick":
                await gate.wait()
            await super().receive(number)

    await rig.start()
    await post_from_many(sender, count, "Slow", "abcd")
    await check_unrelated_work_arrives(sender, inbox)
    await sender.at("unrelated").post("Slow", "quick", [1])
    await until(Slow.at("quick").numbers, [1])
    fair_queues = rig.worker.dispatcher._fair_queues.values()
    assert max(fair.size for fair in fair_queues) <= 40
    assert len(items_in(rig, "queued")) == sum(fair.size for fair in fair_queues)
    routes = sum(fair.running for fair in fair_queues if fair.policy is work.ROUTING)
    assert routes <= work.ROUTING.window
    assert len(items_in(rig, "starting", "running")) - routes <= 4 * outbox.SENDING.window + 1
    gate.open()
    await until(lambda: count_waiting(rig), 0)
    received = [number for key in "abcd" for number in await Slow.at(key).numbers()]
    assert sorted(received) == list(range(count))


@pytest.mark.own_store
@pytest.mark.usefixtures("few_items")
@pytest.mark.parametrize("restart", [False, True])
@rigged
async def test_messages_for_an_absent_component_cost_no_task_and_are_woken_by_its_worker(rig, restart, monkeypatch):
    monkeypatch.setattr(dispatcher, "STALL_SECONDS", 0.1)
    sender, inbox = declare(rig)

    @rig.app.sharded(slots=2, where=("gpu",))
    class Absent(Receiver): ...

    await rig.start(tapped=True)
    keys = [str(number) for number in range(150)]
    await post_from_many(sender, 150, "Absent", keys)
    if restart:
        await rig.start()
    await check_unrelated_work_arrives(sender, inbox)
    await until(lambda: rig.worker.dispatcher.is_idle)
    assert len(items_in(rig, "queued")) <= 40
    assert all(item.entry_kind == "sweep" for item in items_in(rig, "scheduled")), "nothing polls"
    await until(lambda: rig.count_failures("has waited for over 0.1 s: no worker hosts Absent"), 2)
    assert {line["action"] for line in (await rig.status())["failing"]} == {"send to Absent"}
    async with rig.app.run(rig.client, labels=["gpu"], ttl=PATIENCE, store=rig.store):
        await until(lambda: count_waiting(rig), 0)
        assert [await Absent.at(key).numbers() for key in keys] == [[number] for number in range(150)]
        await until(lambda: rig.count_failures("has waited"), 0)


@pytest.mark.usefixtures("few_items")
@rigged
async def test_dropped_hints_are_not_passed_forever_by_new_messages(rig):
    sender, _ = declare(rig)
    permits, received = asyncio.Semaphore(0), set()

    @rig.app.sharded(slots=1)
    class Slow(Receiver):
        @q.call(idempotent=True, timeout=600)
        async def receive(self, number: int) -> None:
            await permits.acquire()
            received.add(number)

    await rig.start()
    await post_from_many(sender, 80, "Slow", "a")
    for number in range(1000, 1400):  # as many arrive as are handled, so the queue never drains
        if received.issuperset(range(80)):
            break
        await sender.at(str(number)).post("Slow", "a", [number])
        permits.release()
        await until(lambda: len(received), number - 999)
    assert received.issuperset(range(80))


@rigged
async def test_sweeps_leave_room_for_calls_in_a_store_that_is_behind(rig, monkeypatch):
    monkeypatch.setattr("quorate.app.core._core.WINDOW_MIN", 256)  # one slow request would halve the window

    @rig.app.sharded(slots=1)
    class Hits(Counter): ...

    @rig.app.sharded(slots=1)
    class Other(Counter): ...

    await rig.start(tapped=True)
    await asyncio.gather(*(Hits.at(str(id), timeout=600, idempotency_key="x").add(1) for id in range(400)))
    await Other.at("a").add(1)
    gate, commit, now = Gate(), rig.store.commit, rig.worker.clock.now

    async def hold_sweeps(changes):
        if changes.address.component == "Hits":
            await gate.wait()
        return await commit(changes)

    rig.store.commit, rig.worker.clock.now = hold_sweeps, lambda: now() + 2 * 86_400
    host = rig.worker.host
    host.storage.window.size = 256
    rig.worker.dispatcher.scheduler.own(host.owned["Hits", 0])
    await gate.reached(100)
    assert await Other.at("a").add(1) == 2
    assert gate.arrivals < 256
    gate.open()
    await until(lambda: rig.count_rows("timed/Hits"), 0)


@rigged
async def test_waiting_for_a_change_of_the_table_leaves_nothing_behind(rig):
    declare(rig)
    await rig.start()
    watcher = rig.worker.watcher
    await asyncio.gather(*(watcher.change(0.001) for _ in range(100)))
    cancelled = asyncio.ensure_future(watcher.change(PATIENCE))
    await asyncio.sleep(0)
    cancelled.cancel()
    await asyncio.wait([cancelled])
    assert not watcher._waiting


@pytest.mark.usefixtures("few_items")
@rigged
async def test_slow_reminders_hold_up_no_other_component_and_all_arrive(rig):
    sender, inbox = declare(rig)
    gate = Gate()

    @rig.app.sharded(slots=2)
    class Slow(Counter):
        @q.call
        async def plan(self) -> None:
            await self.remind("now", after=0)

        async def on_reminder(self, name: str) -> None:
            await gate.wait()

    await rig.start()
    await asyncio.gather(*(Slow.at(str(number), timeout=600).plan() for number in range(200)))
    await check_unrelated_work_arrives(sender, inbox)
    gate.open()
    await until(lambda: rig.count_rows("reminders"), 0)
    assert gate.arrivals >= 200


@pytest.mark.usefixtures("few_items")
@rigged
async def test_more_failing_messages_than_hints_keep_their_pauses_and_all_arrive(rig):
    sender, inbox = declare(rig)
    attempts, is_broken = [], True

    @rig.app.sharded(slots=2)
    class Flaky(Receiver):
        @q.call(idempotent=True, retry=q.Retry(attempts=None, pause=3600))
        async def receive(self, number: int) -> None:
            attempts.append(number)
            if is_broken:
                raise ValueError("broken")
            await super().receive(number)

    await rig.start()
    await post_from_many(sender, 100, "Flaky", [str(number) for number in range(50)])
    await until(lambda: len(attempts) == 100 and rig.worker.dispatcher.is_idle)
    await rig.start()
    await check_unrelated_work_arrives(sender, inbox)
    await sender.at("0").post("Flaky", "0", [100])
    await until(lambda: rig.worker.dispatcher.is_idle)
    assert len(attempts) == 100, "neither a restart nor a later message shortens the pause"
    is_broken = False
    await rig.restart_after(3600)
    await until(lambda: count_waiting(rig), 0)
    assert await Flaky.at("0").numbers() in ([0, 50, 100], [0, 100, 50], [50, 0, 100])


@rigged
async def test_receiver_that_cannot_be_activated_is_tried_by_one_message_at_a_time(rig):
    sender, _ = declare(rig)
    attempts, is_broken = [], True

    @rig.app.sharded(slots=1)
    class Broken(Receiver):
        async def on_activate(self) -> None:
            attempts.append(len(items_in(rig, "starting", "running")))
            if is_broken:
                raise ConnectionError("the database is down")
            await super().on_activate()

    await rig.start(tapped=True)
    await post_from_many(sender, 50, "Broken", "a")
    # A whole window of messages may start before the first failure, and each of them may cause an attempt.
    await until(lambda: len(attempts) >= 2 and not items_in(rig, "starting", "running"))
    attempts.clear()
    await until(lambda: len(attempts) >= 2)
    assert set(attempts) == {1}

    async def errors():
        return {line["error"] for line in (await rig.status())["failing"] if line["action"] == "send to Broken 'a'"}

    await until(errors, {"ConnectionError: the database is down"})
    is_broken = False
    await until(lambda: count_waiting(rig), 0)
    assert await Broken.at("a").get() == 50
    await until(errors, set())


@pytest.mark.parametrize("other_receiver", ["a", "b"], ids=["same receiver", "another receiver"])
@rigged
async def test_pair_with_many_messages_gives_way_to_one_that_waits(rig, other_receiver, monkeypatch):
    monkeypatch.setattr(outbox, "SENDING", replace(outbox.SENDING, starting_max=1, window=1))
    monkeypatch.setattr(dispatcher, "WINDOW_MAX", 1)
    monkeypatch.setattr(dispatcher, "STARTING_SECONDS", 600)
    sender, _ = declare(rig)
    gate, received = Gate(), []

    @rig.app.sharded(slots=1)
    class Slow(Receiver):
        @q.call(idempotent=True, timeout=600)
        async def receive(self, number: int) -> None:
            await gate.wait()
            received.append(number)

    await rig.start()
    await sender.at("many").post("Slow", "a", list(range(20)))
    await gate.reached()
    await sender.at("one").post("Slow", other_receiver, [100])
    gate.open()
    await until(lambda: received, [0, 100, *range(1, 20)])


@rigged
async def test_messages_of_a_pair_share_the_commits_of_a_pipelined_receiver(rig):
    sender, inbox = declare(rig, pipeline=True)
    await rig.start(tapped=True)
    commit = rig.store.commit

    async def slow_commit(changes):
        await asyncio.sleep(0.01)
        return await commit(changes)

    rig.store.commit = slow_commit
    await sender.at("a").post("Inbox", "b", list(range(40)))
    await until(inbox.at("b").numbers, list(range(40)))
    commits = sum(commit.address.component == "Inbox" for commit in rig.store.commits)
    assert commits < 30


@pytest.mark.parametrize("pipeline", [False, True])
@rigged
async def test_key_whose_outbox_is_full_of_its_own_work_can_still_handle_it(rig, pipeline, monkeypatch):
    monkeypatch.setattr(view, "OUTBOX_MAX", 20)
    _, inbox = declare(rig)

    @rig.app.sharded(slots=1, pipeline=pipeline)
    class Crawler(Counter):
        @q.call(idempotent=True)
        async def fill(self) -> int:
            count = 0
            with contextlib.suppress(Overloaded):
                while True:
                    await self.send(Crawler.at(self.key).visit, count)
                    count += 1
            return count

        @q.call(idempotent=True)
        async def visit(self, number: int) -> None:
            await self.send(inbox.at("b").receive, number)
            await Crawler.at("helper").pass_on(number)

        @q.call(idempotent=True)
        async def pass_on(self, number: int) -> None:
            for _ in range(2 * view.OUTBOX_MAX if number == 0 else 0):
                await self.send(inbox.at("c").receive, number)

    await rig.start()
    assert await Crawler.at("a").fill() == 20
    await until(inbox.at("b").numbers, list(range(20)))
    await until(inbox.at("c").get, 40)


class LimitExceeded(Exception):
    """Has the name of an error of Quorate."""


def set_aside(rig):
    return rig.count_rows("entries/Sender/failed")


@pytest.mark.parametrize("cause", ["own class", "raised by the program", "nested timeout", "nested own class"])
@rigged
async def test_failure_is_counted_whatever_its_class_is_called(rig, cause, monkeypatch):
    monkeypatch.setattr(outbox, "RETRY", q.Retry(attempts=2, pause=0.01, keep_order=False))
    sender, _ = declare(rig)

    @rig.app.sharded(slots=1)
    class Faulty(Receiver):
        @q.call(idempotent=True)
        async def receive(self, number: int) -> None:
            if number:
                await super().receive(number)
            elif cause == "nested timeout":
                await Faulty.at("other", timeout=0.2).hang()
            elif cause == "nested own class":
                await Faulty.at("other").refuse()
            else:
                raise LimitExceeded() if cause == "own class" else Unreachable("the bank")

        @q.call
        async def hang(self) -> None:
            await Gate().wait()

        @q.call
        async def refuse(self) -> None:
            raise LimitExceeded

    await rig.start()
    await sender.at("a").post("Faulty", "b", [0, 1])
    await until(Faulty.at("b").numbers, [1])
    assert await set_aside(rig) == 1


@pytest.mark.parametrize("cause", ["absent", "absent in a group", "activation", "overloaded", "store"])
@rigged
async def test_attempt_that_quorate_prevents_is_not_counted(rig, cause, monkeypatch):
    monkeypatch.setattr(outbox, "RETRY", q.Retry(attempts=1))
    sender, _ = declare(rig)
    attempts = []

    @rig.app.sharded(slots=1, where=("gpu",))
    class Absent(Counter): ...

    @rig.app.sharded(slots=1, max_active=1)
    class Crowded(Counter):
        async def on_activate(self) -> None:
            if self.key == "broken":
                raise ValueError
            await super().on_activate()

        @q.call
        async def call_other(self) -> None:
            await Crowded.at("no room").get()

    @rig.app.sharded(slots=1)
    class Patient(Receiver):
        @q.call(idempotent=True)
        async def receive(self, number: int) -> None:
            attempts.append(number)
            if len(attempts) > 3:
                await super().receive(number)
            elif cause == "absent":
                await Absent.at("a", timeout=0.01).get()
            elif cause == "absent in a group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(Absent.at("a", timeout=0.01).get())
            elif cause == "activation":
                await Crowded.at("broken").get()
            elif cause == "overloaded":
                await Crowded.at("a").call_other()
            else:
                await Patient.at("other").get()
                rig.store.hold_next_commit(error=NoQuorum("injected"), is_stored=False).open()
                await Patient.at("other").write()

        @q.call
        async def write(self) -> None:
            await self.state.put(0)

    await rig.start(tapped=True)
    await sender.at("a").post("Patient", "b", [7])
    await until(Patient.at("b").numbers, [7])
    assert await set_aside(rig) == 0


@pytest.mark.own_store
@in_event_loop
async def test_receiver_chooses_attempts_and_pauses():
    app, attempts = q.App("policy"), {"few": [], "endless": [], "later": []}

    @app.sharded(slots=1)
    class Stock(q.Component[str]):
        @q.call(idempotent=True)
        async def order(self, method: str) -> None:
            await self.send(getattr(Stock.at(method), method))
            await self.send(Stock.at(method).later)

        @q.call(idempotent=True, retry=q.Retry(attempts=4, pause=timedelta(seconds=10), pause_max=25, keep_order=False))
        async def few(self) -> None:
            attempts["few"].append(rig.clock.now() - start)
            raise ValueError

        @q.call(idempotent=True, retry=q.Retry(attempts=None))
        async def endless(self) -> None:
            attempts["endless"].append(rig.clock.now() - start)
            raise ValueError

        @q.call(idempotent=True)
        async def later(self) -> None:
            attempts["later"].append((self.key, rig.clock.now() - start))

    async with run_app(app) as rig:
        start = rig.clock.now()
        for method in "few", "endless":
            await Stock.at("shop").order(method)
        await rig.clock.advance(600)
    assert attempts["few"] == [0, 10, 30, 55]
    assert attempts["endless"] == [0, 1, 3, 7, 15, 31, *range(63, 600, 60)]
    assert attempts["later"] == [("few", 55)]


@pytest.mark.parametrize(
    "options",
    [
        {"attempts": 0},
        {"attempts": 2.5},
        {"attempts": True},
        {"pause": -1},
        {"pause": 0, "attempts": None},
        {"pause_max": "1m"},
    ],
)
def test_invalid_policy_is_refused(options):
    with pytest.raises(InvalidArgument, match=f"invalid {next(iter(options))}="):
        q.Retry(**options)


def test_policy_needs_an_idempotent_method():
    with pytest.raises(ConfigError, match="add idempotent=True"):
        q.call(retry=q.Retry())
    with pytest.raises(ConfigError, match=r"write retry=q\.Retry"):
        q.call(idempotent=True, retry=3)


@pytest.fixture
def deadly_sessions(monkeypatch):
    """Let the loss of the session stand for a death. test_poison.py kills processes."""
    monkeypatch.setattr(poison.PoisonDetector, "testify", lambda self, worker, was_blocked: worker)
    monkeypatch.setattr(poison, "VERDICT_SECONDS", 0.0)


@rigged
async def test_outages_count_against_no_message_and_no_reminder(rig, monkeypatch):
    monkeypatch.setattr(outbox, "RETRY", q.Retry(attempts=1, pause=0.01))
    monkeypatch.setattr(watchdog, "BLOCKED_SECONDS", 3600.0)  # a slow machine is not a blocked loop
    sender, _ = declare(rig)
    messages, reminded = Gate(), Gate()

    @rig.app.sharded(slots=2)
    class Slow(Receiver):
        @q.call(idempotent=True, timeout=600)
        async def receive(self, number: int) -> None:
            await messages.wait()
            await super().receive(number)

        @q.call
        async def plan(self) -> None:
            await self.remind("now", after=0)

        async def on_reminder(self, name: str) -> None:
            await reminded.wait()

    await rig.start()
    await sender.at("a").post("Slow", "message", [1])
    await Slow.at("reminder").plan()
    for outages in range(1, 5):
        await asyncio.gather(messages.reached(outages), reminded.reached(outages))
        await end_session(rig.worker)
    await asyncio.gather(messages.reached(5), reminded.reached(5))
    messages.open()
    reminded.open()
    await until(Slow.at("message").numbers, [1])
    assert (await set_aside(rig), await rig.count_failures("WorkerLost")) == (0, 0)


@pytest.mark.usefixtures("deadly_sessions")
@rigged
async def test_message_that_ends_its_worker_is_counted_and_its_neighbors_are_not(rig, monkeypatch):
    monkeypatch.setattr(outbox, "RETRY", q.Retry(attempts=1, pause=0.01))
    sender, _ = declare(rig)
    running, deaths = set(), []

    @rig.app.sharded(slots=2)
    class Fragile(Receiver):
        @q.call(idempotent=True)
        async def receive(self, number: int) -> None:
            running.add(self.key)
            try:
                if self.key == "poison":
                    await until(lambda: len(running) == 4 or len(deaths) >= 2)
                    deaths.append(set(running))
                    await asyncio.shield(end_session(rig.worker))
                if self.key == "poison" or len(deaths) < 2:
                    await Gate().wait()
            finally:
                running.discard(self.key)
            await super().receive(number)

    await rig.start()
    keys = ["a", "b", "c", "poison"]
    for key in keys:
        with contextlib.suppress(Unreachable):
            await sender.at(key).post("Fragile", key, [1])
    await until(lambda: set_aside(rig), 1)
    for key in keys[:3]:
        await until(Fragile.at(key).numbers, [1])
    assert deaths[:2] == [set(keys), set(keys)]
    assert (deaths[-1], len(deaths) <= 5) == ({"poison"}, True), "each further death halves the suspects"
    async with open_admin(rig.client, "rig") as admin:
        [message] = (await Inspector(admin, rig.worker.store).messages(None, None, 10))["messages"]
    assert (message["key"], message["failures"]) == ("poison", 1)
    assert "its worker died or lost its slots" in message["error"]


@pytest.mark.usefixtures("deadly_sessions")
@rigged
async def test_reminder_that_ends_its_worker_is_paused_and_listed(rig):
    deaths = []

    @rig.app.sharded(slots=1)
    class Fragile(Counter):
        @q.call
        async def plan(self) -> None:
            await self.remind("boom", after=0.05)

        async def on_reminder(self, name: str) -> None:
            deaths.append(name)
            if len(deaths) <= 3:
                await asyncio.shield(end_session(rig.worker))
                await Gate().wait()

    rig.monkeypatch.setattr(reminders, "DEATH_PAUSE_SECONDS", 3000)
    await rig.start()
    await Fragile.at("a").plan()
    await until(lambda: rig.count_failures("WorkerLost"), 1)
    await rig.start()
    await until(lambda: rig.count_failures("WorkerLost"), 1)
    assert len(deaths) == 3
    await rig.restart_after(3000)
    await until(lambda: rig.count_rows("reminders", "timed"), 0)
    assert len(deaths) == 4


@pytest.mark.parametrize("per", ["worker", "node"])
@rigged
async def test_messages_of_a_daemon_whose_name_is_gone_are_delivered(rig, per, monkeypatch):
    monkeypatch.setattr(orphans, "BUSY_SECONDS", 0.01)
    monkeypatch.setattr(orphans, "PAUSE_SECONDS", 0.01)
    activated = []

    @rig.app.sharded(slots=1, where=("later",))
    class Inbox(Receiver): ...

    @rig.app.daemon(per=per)
    class Agent(q.Component[None]):
        async def on_activate(self) -> None:
            activated.append(self.state.key.address.slot)

        @q.call(idempotent=True)
        async def report(self, count: int) -> None:
            for number in range(count):
                await self.send(Inbox.at("b").receive, number)

    def run(name, **options):
        return rig.app.run(rig.client, name=name, node=name, ttl=PATIENCE, **options)

    for name in "old-1", "old-2":
        async with run(name):
            await Agent.at(**{per: name}, timeout=PATIENCE).report(20)
    async with run("new") as new:
        await until(lambda: len(new.host.owned), 3)
        with pytest.raises(Moved):
            await Agent.at(**{per: "old-1"}, timeout=0.3).report(1)
        async with run("old-1"):  # the name returns, and gets its slot back
            await Agent.at(**{per: "old-1"}, timeout=PATIENCE).report(0)
        async with run("last", labels=["later"]):
            await until(Inbox.at("b").get, 40)
            await until(lambda: sorted(new.watcher.table.claims["Agent"]), ["last", "new"])
            assert sorted(await Inbox.at("b").numbers()) == sorted([*range(20)] * 2)
    assert "old-2" not in activated[activated.index("new") :]


@rigged
async def test_expired_results_of_a_key_are_swept_many_to_a_commit(rig):
    @rig.app.sharded(slots=1, pipeline=True)
    class Hits(Counter): ...

    await rig.start(tapped=True)
    await asyncio.gather(*(Hits.at("a", timeout=600, idempotency_key=str(id)).add(1) for id in range(600)))
    await rig.restart_after(2 * 86_400)
    await until(lambda: rig.count_rows("timed"), 0)
    assert len(rig.store.commits) < 200


@pytest.mark.parametrize("pipeline", [False, True])
@rigged
async def test_head_forgets_cleared_maps_and_keeps_those_in_use(rig, pipeline):
    @rig.app.sharded(slots=1, pipeline=pipeline)
    class Shelf(Counter):
        @q.call(idempotent=True)
        async def fill(self, name: str, count: int, clear: bool) -> None:
            items = self.state.map(name, int)
            if clear:
                await items.clear()
            for number in range(count):
                await items.put(str(number), number)

        @q.read
        async def count(self, name: str) -> int:
            return len([item async for item in self.state.map(name, int).items()])

    await rig.start()
    shelf = Shelf.at("a")
    await shelf.fill("kept", 1, clear=False)
    for day in range(20):
        await shelf.fill(f"day/{day} ü", 3, clear=False)
        await shelf.fill(f"day/{day} ü", 0, clear=True)
        await shelf.fill("reused", 0, clear=True)
        await asyncio.sleep(day / 5000)  # the next write meets the sweep at different steps
        await shelf.fill("reused", 2, clear=False)
        assert await shelf.count("reused") == 2

    async def names():
        return set(decode_head((await rig.worker.store.load(Address("Shelf", 0, b"a")))[1]).generations) - {"reused"}

    await until(names, {"kept"})
    await until(lambda: rig.count_rows("entries"), 3)
    assert [await shelf.count(name) for name in ("kept", "reused", "day/0 ü")] == [1, 2, 0]


@rigged
async def test_message_committed_in_a_closing_slot_does_not_block_the_receiver_of_an_earlier_one(rig, monkeypatch):
    monkeypatch.setattr(outbox, "SENDING", replace(outbox.SENDING, window=1))
    receiving, sending = Gate(), Gate()

    @rig.app.sharded(slots=1)
    class Inbox(Counter):
        @q.call(idempotent=True)
        async def receive(self) -> None:
            await receiving.wait()
            await self.add(1)

    class Sender(Counter):
        @q.call(idempotent=True)
        async def post(self, waits: bool = False) -> None:
            if waits:
                await sending.wait()
            await self.send(Inbox.at("inbox").receive)

    Staying, Leaving = (rig.app.sharded(slots=1)(type(name, (Sender,), {})) for name in ("Staying", "Leaving"))
    await rig.start(remote=False)
    await Staying.at("a").post()
    await receiving.reached()
    await Leaving.at("b").post()  # this message waits for the window of the receiver
    late = asyncio.ensure_future(Leaving.at("b").post(True))
    await sending.reached()
    host = rig.worker.host
    closed = host.close(host.owned["Leaving", 0], "moved", PATIENCE)
    sending.open()
    await asyncio.gather(late, closed)
    receiving.open()
    await Staying.at("a").post()
    await until(Inbox.at("inbox").peek, 2)
    await until(lambda: sum(fair.running for fair in rig.worker.dispatcher._fair_queues.values()), 0)
