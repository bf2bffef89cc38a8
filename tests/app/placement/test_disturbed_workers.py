"""Workers that are paused, blocked, restarted, killed or overloaded: no key has two owners, and no call is lost.

Call cycles and full queues are in model/test_components.py, jobs that run twice or never in jobs/test_jobs.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import quorate.aio
import quorate.app as q
from app.placement.test_worker_processes import KEYS, spread
from app.support.apps.cart_worker import Cart, app
from app.support.scenario import play
from quorate import ConfigError, Indeterminate, Moved, Overloaded, QuorateError
from quorate.app.admin import operations
from quorate.app.placement import membership
from quorate.app.runtime import activation, host
from quorate.testing import ProcessCluster

Start = Callable[..., list[Any]]


def shop(url: str, scenario: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        async with app.connect(url):
            await scenario()

    asyncio.run(asyncio.wait_for(main(), 100))


async def key_of(worker: str) -> str:
    owners = await spread({"w1", "w2"})
    return next(key for key, (name, _) in owners.items() if name == worker)


def test_first_calls_of_a_key_activate_it_once() -> None:
    app = q.App("race")
    begun: list[str] = []

    @app.sharded(slots=4, state="memory")
    class Once(q.Component[str]):
        async def on_activate(self) -> None:
            begun.append(self.key)
            await asyncio.sleep(0.01)

        @q.read
        async def ping(self) -> None: ...

    async def scenario() -> None:
        await asyncio.gather(*(Once.at("a").ping() for _ in range(100)))

    play(app, scenario)
    assert begun == ["a"]


def test_state_may_take_as_long_as_the_call() -> None:
    app = q.App("patient")

    @app.sharded(slots=1)
    class Counter(q.Component[str]):
        @q.call
        async def add(self) -> int:
            cluster.pause("a")
            asyncio.get_running_loop().call_later(0.5, cluster.resume, "a")
            await self.state.put(1)
            return await self.state.get(int, default=0)

    async def main() -> None:
        async with app.run(cluster.url):
            app.running.client._core.timeout = 0.1
            assert await Counter.at("a", timeout=30).add() == 1

    with ProcessCluster(1) as cluster:
        asyncio.run(asyncio.wait_for(main(), 60))


def test_paused_worker_loses_its_keys_and_cannot_write_when_it_wakes(url: str, start_workers: Start) -> None:
    _, w2 = start_workers("w1", "w2")

    async def scenario() -> None:
        key = await key_of("w2")
        await Cart.at(key).add(1)
        late = asyncio.ensure_future(Cart.at(key, timeout=30).add_slowly(1000, 0.3))
        await asyncio.sleep(0.1)  # it has begun, and has not written
        w2.pause()
        with pytest.raises(Indeterminate):  # it was sent to the paused worker, so its outcome is unknown
            await Cart.at(key, timeout=20).add(1)
        assert await Cart.at(key, timeout=20).add(1) == 2
        owner, epoch = await Cart.at(key).where()
        assert owner == "w1"
        w2.resume()
        with pytest.raises(QuorateError):
            await late
        assert await Cart.at(key).add(1) == 3, "the old owner wrote nothing"
        assert epoch > 0
        await spread({"w1", "w2"})

    shop(url, scenario)


def test_call_that_continues_after_its_key_moved_cannot_write(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "HANDOVER_SECONDS", 0.05)
    monkeypatch.setattr(host, "CANCEL_SECONDS", 0.05)
    app = q.App("stubborn")
    begun, go_on = asyncio.Event(), asyncio.Event()
    late: list[str] = []

    @app.sharded(slots=1)
    class Account(q.Component[str]):
        @q.call
        async def set(self, value: str) -> str:
            """Carries on when it is cancelled, like code that catches too much."""
            if value == "old":
                begun.set()
                while not go_on.is_set():
                    with contextlib.suppress(asyncio.CancelledError):
                        await go_on.wait()
            try:
                await self.state.put(value)
            except Moved as error:
                late.append(str(error))
                raise
            return await self.state.get(str, default="")

    async def main() -> None:
        async with quorate.aio.local() as client, app.run(client, name="w1") as w1:
            old = asyncio.ensure_future(Account.at("anna").set("old"))
            await begun.wait()
            async with app.run(client, name="w2") as w2:
                await operations.drain(client.namespace(".quorate/app/stubborn/"), w2.watcher.table, "w1")
                assert await Account.at("anna", timeout=30).set("new") == "new"
                assert w1.host is not None
                go_on.set()
                with pytest.raises(QuorateError):
                    await old
                while not late:
                    await asyncio.sleep(0.001)
                assert "Account 'anna' does not belong to this worker any more" in late[0]
                row = await client.get(".quorate/app/stubborn/state/Account/anna")
                assert row is not None
                assert b"new" in row.value

    asyncio.run(asyncio.wait_for(main(), 60))


@pytest.mark.slow
def test_blocked_event_loop_loses_its_keys(url: str, start_workers: Start) -> None:
    start_workers("w1", "w2")

    async def scenario() -> None:
        key = await key_of("w2")
        with pytest.raises(Indeterminate):
            await Cart.at(key, timeout=0.5).block(6.0)
        begun = time.monotonic()
        assert (await Cart.at(key, timeout=20).where())[0] == "w1"
        assert await Cart.at(key).add(1) == 1
        assert time.monotonic() - begun < 5.0, "it did not wait for the blocked worker"

    shop(url, scenario)


@pytest.mark.slow
def test_rolling_restart_loses_no_call_and_leaves_other_keys_alone(url: str, start_workers: Start) -> None:
    workers = dict(zip(("w1", "w2", "w3"), start_workers("w1", "w2", "w3"), strict=True))

    async def scenario() -> None:
        before = await spread(set(workers))
        is_over = False
        counts = dict.fromkeys(KEYS, 0)

        async def buy(key: str) -> None:
            while not is_over:
                counts[key] += 1
                assert await Cart.at(key, timeout=30).add(1) == counts[key]

        buying = [asyncio.ensure_future(buy(key)) for key in KEYS]
        loop = asyncio.get_running_loop()
        for name in workers:
            assert await loop.run_in_executor(None, workers[name].stop) == 0
            if name == "w1":
                after = await spread({"w2", "w3"})
                stayed = [key for key, (owner, _) in before.items() if owner != "w1"]
                assert all(after[key] == before[key] for key in stayed), "only keys of the worker that left have moved"
            (workers[name],) = await loop.run_in_executor(None, start_workers, name)
            await spread(set(workers))
        is_over = True
        await asyncio.gather(*buying)

    shop(url, scenario)


@pytest.mark.slow
def test_worker_that_dies_during_a_hand_over_does_not_delay_it(url: str, start_workers: Start) -> None:
    _, w2 = start_workers("w1", "w2")

    async def scenario() -> None:
        key = await key_of("w2")
        slow = asyncio.ensure_future(Cart.at(key, timeout=30).add_slowly(1, 20.0))
        await asyncio.sleep(0.1)  # it has begun
        assert w2.process.stdin is not None
        w2.process.stdin.close()  # it leaves, and waits for the slow call
        while not app.running.watcher.table.workers["w2"].leaving:
            await app.running.watcher.change(1.0)
        w2.process.kill()
        begun = time.monotonic()
        assert (await Cart.at(key, timeout=20).where())[0] == "w1"
        assert await Cart.at(key).add(1) == 1
        # Consul ends a session up to one lease later than the others, and then reserves its keys for one more.
        assert time.monotonic() - begun < (9.0 if url.startswith("consul") else 5.0)
        with pytest.raises(Indeterminate):
            await slow

    shop(url, scenario)


def test_recovery_activates_a_bounded_number_of_keys_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(activation, "STARTING_SECONDS", 1000.0)  # a slow machine does not count
    app = q.App("herd")
    inside = most = 0

    @app.sharded(slots=4, state="memory")
    class Heavy(q.Component[int]):
        async def on_activate(self) -> None:
            nonlocal inside, most
            inside += 1
            most = max(most, inside)
            await asyncio.sleep(0.01)
            inside -= 1

        @q.read
        async def ping(self) -> None: ...

    async def scenario() -> None:
        await asyncio.gather(*(Heavy.at(number, timeout=30).ping() for number in range(300)))

    play(app, scenario)
    assert most == 64


def test_slow_listener_makes_broadcasts_wait() -> None:
    app = q.App("loud")
    handled: list[int] = []
    release = asyncio.Event()

    @app.on("news")
    async def listen(number: int) -> None:
        await release.wait()
        handled.append(number)

    async def scenario() -> None:
        sent = 0
        with pytest.raises(Overloaded, match="messages on 'news' wait"):  # noqa: PT012
            while True:
                assert await app.broadcast("news", sent) == 1
                sent += 1
        release.set()
        while len(handled) < sent:
            await asyncio.sleep(0.001)
        assert handled == list(range(sent)), "everything that was taken in is handled, in order"

    play(app, scenario)


def test_forked_child_has_to_connect_again() -> None:
    async def scenario() -> None:
        child = os.fork()
        if child == 0:
            try:
                Cart.at("a")
                os._exit(1)
            except ConfigError:
                os._exit(0)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0

    play(app, scenario)
