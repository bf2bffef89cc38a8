"""What a component can do: calls, reads, casts, streams, timers, topics, its state and its life."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

import quorate.aio
import quorate.app as q
from app.support.scenario import play
from quorate import (
    CallCycle,
    CallFailed,
    ConfigError,
    ConnectionLost,
    InvalidArgument,
    Overloaded,
    RequestTimeout,
    Unreachable,
)
from quorate.app.admin import operations
from quorate.app.runtime import host, mailbox

pytestmark = pytest.mark.portable


class Item(msgspec.Struct):
    sku: str
    cents: int = 0


class Pool:
    """Stands for a database."""

    def __init__(self) -> None:
        self.lines: list[str] = []


both_ways = pytest.mark.parametrize("remote", [False, True], ids=["in the worker", "over a socket"])


@pytest.mark.own_store
@both_ways
def test_calls_are_typed_and_state_survives_the_worker(remote: bool) -> None:
    app = q.App("shop")

    @app.sharded(slots=8)
    class Cart(q.Component[str]):
        @q.call
        async def add(self, item: Item, times: int = 1) -> list[Item]:
            items = await self.state.get(list[Item], default=[])
            items += [item] * times
            await self.state.put(items)
            return items

        @q.call
        async def empty(self) -> None:
            await self.state.delete()

    async def main() -> None:
        async with quorate.aio.local() as client:
            for round in range(2):
                async with app.run(client):
                    items = await Cart.at("anna").add(Item("x", 5), times=2)
                    assert items == [Item("x", 5)] * 2 * (round + 1)
            async with app.run(client):
                assert await Cart.at("anna").empty() is None
                assert await Cart.at("anna").add(Item("y")) == [Item("y")]

    asyncio.run(main())
    assert play(app, lambda: Cart.at("b").add(Item("z")), remote=remote) == [Item("z")]


@both_ways
def test_calls_run_one_at_a_time_and_reads_run_concurrently(remote: bool) -> None:
    app = q.App("turns")

    @app.sharded(slots=4, state="memory")
    class Room(q.Component[str]):
        def __init__(self) -> None:
            self.inside: list[str] = []
            self.most = {"call": 0, "read": 0}
            self.mixed = False

        async def stay(self, kind: str) -> None:
            self.inside.append(kind)
            self.most[kind] = max(self.most[kind], self.inside.count(kind))
            self.mixed |= len(set(self.inside)) > 1
            await asyncio.sleep(0.005)
            self.inside.remove(kind)

        @q.call
        async def write(self) -> None:
            await self.stay("call")

        @q.read
        async def look(self) -> None:
            await self.stay("read")

        @q.read
        async def seen(self) -> tuple[dict[str, int], bool]:
            return self.most, self.mixed

    async def scenario() -> None:
        room = Room.at("a")
        await asyncio.gather(*(room.write() if number % 3 == 0 else room.look() for number in range(12)))
        assert await room.seen() == ({"call": 1, "read": 2}, False)

    play(app, scenario, remote=remote)


@both_ways
def test_stream_waits_for_a_slow_caller_and_ends_with_it(remote: bool) -> None:
    app = q.App("streams")
    sent: list[int] = []
    closed = threading.Event()

    @app.singleton
    class Ticker(q.Component[None]):
        @q.stream
        async def count(self, until: int) -> AsyncIterator[int]:
            try:
                for number in range(until):
                    sent.append(number)
                    yield number
            finally:
                closed.set()

        @q.stream
        async def broken(self) -> AsyncIterator[int]:
            yield 1
            raise LookupError("no more")

    async def scenario() -> None:
        assert [number async for number in Ticker.at().count(100)] == list(range(100))
        sent.clear()
        closed.clear()
        async for number in Ticker.at().count(1_000_000):
            if number == 3:
                await asyncio.sleep(0.05)  # time in which an unbounded stream would run ahead
                break
        assert len(sent) <= 32
        await asyncio.get_running_loop().run_in_executor(None, closed.wait, 10)
        assert closed.is_set()
        with pytest.raises(CallFailed, match=r"broken\(\) raised LookupError: no more"):
            async for _ in Ticker.at().broken():
                pass

    play(app, scenario, remote=remote)


@both_ways
def test_cast_does_not_wait_and_a_broadcast_reaches_the_listeners(remote: bool) -> None:
    app = q.App("news")
    heard: list[tuple[str, Any]] = []

    @app.singleton
    class Log(q.Component[None]):
        @q.cast
        async def write(self, line: str) -> None:
            heard.append(("cast", line))

        @q.read
        async def flush(self) -> None:
            """Runs when the casts before it are done."""

    @app.on("prices/*")
    async def reprice(item: Item) -> None:
        heard.append(("prices", item))

    @app.on("prices/eur")
    async def euro(item: Item) -> None:
        heard.append(("euro", item.cents))

    async def scenario() -> None:
        assert await Log.at().write("hello") is None
        await Log.at().flush()
        assert heard == [("cast", "hello")]
        heard.clear()
        assert await app.broadcast("prices/usd", Item("x", 1)) == 1
        assert await app.broadcast("prices/eur", Item("x", 2)) == 1
        assert await app.broadcast("weather", 3) == 0
        while len(heard) < 3:
            await asyncio.sleep(0)
        assert sorted(heard, key=str) == [("euro", 2), ("prices", Item("x", 1)), ("prices", Item("x", 2))]
        with pytest.raises(InvalidArgument, match=r"item"):
            await app.broadcast("prices/eur", "text")

    play(app, scenario, remote=remote)


def test_idle_keys_are_passivated_and_the_longest_idle_make_room() -> None:
    app = q.App("idle")
    story: list[str] = []

    @app.sharded(slots=4, passivate=0.0, max_active=3)
    class Key(q.Component[str]):
        async def on_activate(self) -> None:
            story.append(f"+{self.key}")

        async def on_deactivate(self, reason: str, deadline: float) -> None:
            assert deadline > time.monotonic()
            story.append(f"-{self.key} {reason}")

        @q.call
        async def touch(self) -> int:
            return self.epoch

    async def scenario() -> None:
        for name in "abcd":
            assert await Key.at(name).touch() > 0
        assert story.count("-a idle") == 1, "the longest idle key made room for the fourth"
        while len(story) < 8:
            await asyncio.sleep(0.01)
        assert {line for line in story if line[0] == "-"} == {"-a idle", "-b idle", "-c idle", "-d idle"}
        await Key.at("a").touch()
        assert story[-1] == "+a"

    play(app, scenario)
    assert story[-1] in ("-a stopped", "-a idle")


def test_timers_run_as_calls_and_end_with_the_activation() -> None:
    app = q.App("timers")

    @app.sharded(slots=4, state="memory")
    class Clock(q.Component[str]):
        async def on_activate(self) -> None:
            self.ticks = 0
            self.timer = self.every(0.01, self.tick)

        async def tick(self) -> None:
            self.ticks += 1
            if self.ticks == 2:
                raise LookupError("one bad tick")

        @q.call
        async def stop(self) -> int:
            self.timer.cancel()
            return self.ticks

        @q.read
        async def count(self) -> int:
            return self.ticks

    async def scenario() -> None:
        clock = Clock.at("a")
        while await clock.count() < 5:
            await asyncio.sleep(0.005)
        stopped = await clock.stop()
        await asyncio.sleep(0.05)  # several times its period
        assert await clock.count() == stopped

    play(app, scenario)


@pytest.mark.own_store
def test_dependencies_are_filled_in_by_type() -> None:
    app = q.App("provided")
    pool = Pool()

    @app.sharded(slots=4)
    class Line(q.Component[int]):
        pool: Pool
        note: str

        @q.call
        async def write(self) -> None:
            self.pool.lines.append(f"line {self.key}")

    play(app, lambda: Line.at(7).write(), provide=[pool])
    assert pool.lines == ["line 7"]
    with pytest.raises(ConfigError, match=r"Line\.pool needs a Pool, and none was provided"):
        play(app, lambda: Line.at(7).write())


def test_plain_functions_run_in_threads_one_at_a_time_per_key() -> None:
    app = q.App("threads")

    @app.sharded(slots=4, state="memory")
    class Blocking(q.Component[str]):
        inside = 0

        @q.call
        def work(self) -> str:
            self.inside += 1
            assert self.inside == 1
            time.sleep(0.005)  # a blocking library
            self.inside -= 1
            return threading.current_thread().name

    async def scenario() -> None:
        names = await asyncio.gather(*(Blocking.at(key).work() for key in "aabbcc"))
        assert all(name.startswith("threads-handler") for name in names)
        assert len(set(names)) > 1

    play(app, scenario)


def test_singletons_and_daemons_can_be_called() -> None:
    app = q.App("alone")

    @app.singleton
    class Billing(q.Component[None]):
        @q.call
        async def where(self) -> str:
            return app.running.name

    @app.daemon(per="node")
    class Metrics(q.Component[None]):
        @q.call
        async def where(self) -> str:
            return "node"

    @app.daemon(per="worker")
    class Cache(q.Component[None]):
        @q.call
        async def where(self) -> str:
            return "worker"

    async def scenario() -> None:
        assert await Billing.at().where() == "w1"
        assert await Metrics.at(node="host-1").where() == "node"
        assert await Cache.at(worker="w1").where() == "worker"
        with pytest.raises(InvalidArgument, match=r"Metrics\.at\(node=NAME\)"):
            Metrics.at()
        with pytest.raises(Unreachable):
            await Cache.at(worker="w2", timeout=0.2).where()

    play(app, scenario, remote=False, name="w1", node="host-1")


def test_singletons_and_daemons_are_active_without_a_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host, "RESTART_SECONDS", 0.01)
    monkeypatch.setattr(host, "IDLE_SLACK_SECONDS", 0.01)
    app = q.App("unasked")
    story: list[str] = []
    collected = asyncio.Event()

    @app.singleton
    class Billing(q.Component[None]):
        created = 0

        def __init__(self) -> None:
            type(self).created += 1
            if self.created == 1:
                raise LookupError("no settings yet")

        async def on_activate(self) -> None:
            story.append(f"billing {self.created}")
            if self.created == 2:
                raise ConnectionError("no bank yet")

    @app.daemon(per="worker")
    class Metrics(q.Component[None]):
        async def on_activate(self) -> None:
            self.rounds = 0
            self.every(0.01, self.collect)

        async def collect(self) -> None:
            self.rounds += 1
            if self.rounds == 10:  # after several looks for idle keys
                collected.set()

        async def on_deactivate(self, reason: str, deadline: float) -> None:
            story.append(f"metrics {reason}")

    async def scenario() -> None:
        await collected.wait()
        while "billing 3" not in story:
            await asyncio.sleep(0.01)

    monkeypatch.setattr(Metrics.__quorate__, "passivate", 0.0)
    play(app, scenario, remote=False)
    assert story == ["billing 2", "billing 3", "metrics stopped"]


@both_ways
def test_call_cycle_raises_at_once(remote: bool) -> None:
    app = q.App("cycles")

    @app.sharded(slots=4, state="memory")
    class Node(q.Component[str]):
        @q.call
        async def ask(self, *, path: list[str]) -> str:
            return await Node.at(path[0]).ask(path=path[1:]) if path else "end"

    async def scenario() -> None:
        assert await Node.at("a").ask(path=["b", "c"]) == "end"
        begun = time.monotonic()
        with pytest.raises(CallFailed) as caught:
            await Node.at("a", timeout=60).ask(path=["b", "a"])
        assert caught.value.type == "CallFailed"
        assert "CallCycle: Node.ask() would wait for itself: Node 'a' → Node 'b' → Node 'a'" in str(caught.value)
        assert time.monotonic() - begun < 30, "it did not wait for the timeout"
        assert issubclass(CallCycle, Exception)

    play(app, scenario, remote=remote)


@both_ways
def test_deadline_is_inherited_and_ends_the_call(remote: bool) -> None:
    app = q.App("deadlines")
    cancelled = threading.Event()

    @app.sharded(slots=4, state="memory")
    class Slow(q.Component[str]):
        @q.call
        async def forward(self) -> None:
            await Slow.at("end", timeout=60).sleep()

        @q.call
        async def sleep(self) -> None:
            try:
                await asyncio.sleep(60)
            finally:
                cancelled.set()

        @q.call
        async def ping(self) -> str:
            return "pong"

    async def scenario() -> None:
        assert await Slow.at("begin").ping() == "pong"
        for timeout in (0.2, 1.0, 5.0):  # on a slow machine, the inner call may not start in time
            begun = time.monotonic()
            with pytest.raises((RequestTimeout, CallFailed)):
                await Slow.at("begin", timeout=timeout).forward()
            assert time.monotonic() - begun < 30, "it did not wait as long as the inner call may"
            assert await Slow.at("end").ping() == "pong"
            if cancelled.is_set():
                break
        assert cancelled.is_set()

    play(app, scenario, remote=remote)


def test_full_queue_raises_overloaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mailbox, "CALLS_MAX", 1000)
    app = q.App("full")

    @app.sharded(slots=4, state="memory")
    class Busy(q.Component[str]):
        @q.call
        async def wait(self) -> None:
            await release.wait()

    release = asyncio.Event()

    async def scenario() -> None:
        calls = [asyncio.ensure_future(Busy.at("a", timeout=30).wait()) for _ in range(1100)]
        while sum(call.done() for call in calls) < 99:
            await asyncio.sleep(0.01)
        release.set()
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        refused = [outcome for outcome in outcomes if outcome is not None]
        assert len(refused) <= 100
        assert all(isinstance(outcome, Overloaded) for outcome in refused)
        assert "1000 calls wait for Busy 'a' already" in str(refused[0])

    play(app, scenario)


def test_sync_programs_call_components(url: str) -> None:
    app = q.App("sync")

    @app.sharded(slots=4)
    class Cart(q.Component[str]):
        @q.call
        async def add(self, cents: int) -> int:
            return cents + 1

    with pytest.raises(ConfigError, match="not connected"):
        app.connect_sync(url).call(asyncio.sleep(0))
    stop = threading.Event()
    started = threading.Event()

    async def work() -> None:
        async with app.run(url):
            started.set()
            await asyncio.get_running_loop().run_in_executor(None, stop.wait)

    thread = threading.Thread(target=asyncio.run, args=(work(),))
    thread.start()
    assert started.wait(30)
    try:
        with app.connect_sync(url) as running, app.connect_sync(url) as other:
            assert running.call(Cart.at("anna").add(1)) == other.call(Cart.at("anna").add(1)) == 2
            with pytest.raises(InvalidArgument, match="cents"):
                running.call(Cart.at("anna").add("1"))  # type: ignore[arg-type]
    finally:
        stop.set()
        thread.join()


def test_state_of_an_earlier_schema_is_upgraded() -> None:
    def version(number: int) -> tuple[q.App, Any]:
        app = q.App("versions")

        class Profile(q.Component[str]):
            schema = number

            @classmethod
            def upgrade(cls, schema: int, value: Any) -> Any:
                return {"name": value, "upgraded from": schema}

            @q.call
            async def write(self, value: str) -> None:
                await self.state.put(value)

            @q.call
            async def look(self) -> dict[str, Any]:
                return await self.state.get(dict[str, Any], default={})

        return app, app.sharded(slots=4)(Profile)

    async def main() -> None:
        async with quorate.aio.local() as client:
            app, Profile = version(1)
            async with app.run(client):
                await Profile.at("a").write("Anna")
            app, Profile = version(3)
            async with app.run(client):
                assert await Profile.at("a").look() == {"name": "Anna", "upgraded from": 1}
                await Profile.at("b").write("Ben")
            app, Profile = version(2)
            async with app.run(client):
                with pytest.raises(CallFailed, match="has schema 3, and this worker knows 2"):
                    await Profile.at("b").look()

    asyncio.run(main())


def test_long_message_does_not_delay_short_ones() -> None:
    app = q.App("long")

    @app.sharded(slots=4, state="memory")
    class Store(q.Component[str]):
        @q.call
        async def length(self, data: bytes) -> int:
            return len(data)

    async def scenario() -> None:
        await Store.at("a").length(b"")
        order: list[str] = []

        async def call(name: str, data: bytes) -> None:
            assert await Store.at(name, timeout=30).length(data) == len(data)
            order.append(name)

        await asyncio.gather(call("long", b"x" * 8_000_000), *(call(f"short {n}", b"x") for n in range(20)))
        assert order[-1] == "long"

    play(app, scenario)


def test_slow_reader_does_not_delay_other_callers() -> None:
    app = q.App("slow")

    @app.sharded(slots=4, state="memory")
    class Store(q.Component[int]):
        @q.read
        async def load(self) -> bytes:
            return b"x" * 1_000_000

        @q.read
        async def ping(self) -> str:
            return "pong"

    async def main() -> None:
        async with quorate.aio.local() as client, app.run(client), app.connect(client) as slow:
            await Store.at(0).ping()
            (peer,) = slow.caller._peers._peers.values()
            assert peer.channel is not None
            assert peer.channel._transport is not None
            slow.caller._peers._ticker.cancel()  # it would replace the silent connection
            peer.channel._transport.pause_reading()
            loads = [asyncio.ensure_future(Store.at(number, timeout=200).load()) for number in range(80)]
            async with app.connect(client):
                for number in range(80):
                    assert await Store.at(number, timeout=10).ping() == "pong"
            assert not any(load.done() for load in loads)
            peer.channel._transport.resume_reading()
            assert await asyncio.gather(*loads) == [b"x" * 1_000_000] * 80

    asyncio.run(asyncio.wait_for(main(), 300))


def test_stream_errors_name_the_component_and_the_next_step() -> None:
    app = q.App("quiet")

    @app.sharded(slots=1, state="memory")
    class Feed(q.Component[str]):
        @q.stream
        async def follow(self, values: int) -> AsyncIterator[int]:
            for number in range(values):
                yield number
            await asyncio.sleep(60)

    async def main() -> None:
        async with quorate.aio.local() as client, app.run(client), app.connect(client) as running:
            follower = Feed.at("a", timeout=30).follow(1).__aiter__()
            await follower.__anext__()  # the slot has an owner now
            for values in (0, 1):
                with pytest.raises(
                    RequestTimeout, match=r"^Feed 'a': the stream follow\(\) had .* longer timeout= to at"
                ):
                    async for _ in Feed.at("a", timeout=0.2).follow(values):
                        pass
            (peer,) = running.caller._peers._peers.values()
            assert peer.channel is not None
            peer.channel.close()
            with pytest.raises(
                ConnectionLost, match=r"^Feed 'a': the stream follow\(\) was interrupted: .*; start it again"
            ):
                await follower.__anext__()

    asyncio.run(asyncio.wait_for(main(), 60))


def test_stream_reports_the_hand_over_of_its_key() -> None:
    app = q.App("moving")

    @app.sharded(slots=1, state="memory")
    class Feed(q.Component[str]):
        @q.stream
        async def follow(self) -> AsyncIterator[str]:
            yield app.running.name
            await asyncio.sleep(60)

    async def main() -> None:
        async with quorate.aio.local() as client, app.run(client, name="w1"):
            first = Feed.at("a").follow().__aiter__()
            await first.__anext__()
            async with app.run(client, name="w2") as running:
                await operations.drain(running.client, running.watcher.table, "w1")
                with pytest.raises(
                    ConnectionLost, match=r"Feed 'a': the stream follow\(\) was interrupted: .*; start it again"
                ):
                    await first.__anext__()
                async for _ in Feed.at("a").follow():
                    break
                assert running.watcher.table.claims["Feed"][0].worker == "w2"

    asyncio.run(asyncio.wait_for(main(), 60))


def test_health_names_failing_components() -> None:
    app = q.App("health")

    @app.singleton
    class Feed(q.Component[None]):
        @q.call
        async def begin(self) -> None: ...

        async def health(self) -> None:
            raise ConnectionError("the feed is down")

    async def scenario() -> None:
        await Feed.at().begin()
        assert await app.running.health() == {"Feed": "ConnectionError: the feed is down"}

    play(app, scenario, remote=False)
