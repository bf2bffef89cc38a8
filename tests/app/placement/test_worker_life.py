"""A worker that fills up, hands its slots over, and leaves."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections import Counter
from typing import Any

import pytest

import quorate.aio
import quorate.app as q
from app.support.scenario import play
from quorate import (
    CallFailed,
    Moved,
)
from quorate.api.aio_client import Transaction
from quorate.app.calling import reference
from quorate.app.core.records.wire import Call, Message
from quorate.app.placement import membership
from quorate.app.runtime import host


def test_worker_leaves_at_once_although_no_worker_takes_its_daemon() -> None:
    app = q.App("leaving")

    @app.daemon(per="worker")
    class Cache(q.Component[None]):
        @q.call
        async def ping(self) -> None: ...

    @app.daemon(per="node")
    class Metrics(q.Component[None]):
        @q.call
        async def where(self) -> str:
            return "here"

    @app.singleton
    class Broken(q.Component[None]):
        def __init__(self) -> None:
            raise LookupError("no settings")

        @q.call
        async def ping(self) -> None: ...

    async def main() -> None:
        async with quorate.aio.local() as client, app.run(client, name="w2", node="host"):
            async with app.run(client, name="w1", node="host"):
                await Cache.at(worker="w1").ping()
                with pytest.raises(CallFailed, match="Broken could not be activated: __init__ raised LookupError"):
                    await Broken.at().ping()
                begun = time.monotonic()
            assert time.monotonic() - begun < 5.0
            assert await Metrics.at(node="host").where() == "here"

    asyncio.run(main())


@pytest.mark.parametrize("is_raised_by_another_worker", [False, True])
def test_worker_owns_more_slots_than_a_session_had_keys(
    is_raised_by_another_worker: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("quorate.app.stores.reserve._warned_at", float("-inf"))
    app = q.App("many")

    @app.sharded(slots=2000, state="memory")
    class Cell(q.Component[int]):
        @q.read
        async def ping(self) -> None: ...

    async def main() -> None:
        async def commit_and_raise_limit(transaction, commit=Transaction.commit, **options):
            try:
                return await commit(transaction, **options)
            except quorate.LimitExceeded:
                await client.set_limits(session_keys=2000 + membership.SPARE_KEYS)
                raise

        if is_raised_by_another_worker:
            monkeypatch.setattr(Transaction, "commit", commit_and_raise_limit)
        async with quorate.aio.local() as client:
            await client.set_limits(session_keys=100)
            async with app.run(client) as running:
                assert running.host is not None
                while len(running.host.owned) < 2000:
                    await asyncio.sleep(0.01)
                await Cell.at(0, timeout=30).ping()
                assert (await client.limits())["session_keys"] == 2000 + membership.SPARE_KEYS

    asyncio.run(asyncio.wait_for(main(), 60))
    assert not [message for message in caplog.messages if "is full" in message or "cannot take more" in message]


@pytest.mark.parametrize("has_successor", [False, True])
def test_many_active_keys_are_deactivated_in_small_batches(has_successor: bool) -> None:
    app, passes, ended_in = q.App("crowd"), [0], Counter[int]()

    @app.sharded(slots=2, state="memory")
    class Cell(q.Component[int]):
        async def on_deactivate(self, reason: str, deadline: float) -> None:
            ended_in[passes[0]] += 1

        @q.read
        async def ping(self) -> None: ...

    async def count_passes() -> None:
        while True:
            passes[0] += 1
            await asyncio.sleep(0)

    async def main() -> None:
        async with quorate.aio.local() as client, contextlib.AsyncExitStack() as first:
            await first.enter_async_context(app.run(client, name="w1", ttl=60))
            for number in range(4000):
                await Cell.at(number, timeout=30).ping()
            counter = asyncio.create_task(count_passes())
            async with app.run(client, name="w2", ttl=60) if has_successor else contextlib.nullcontext():
                await first.aclose()
            counter.cancel()

    asyncio.run(asyncio.wait_for(main(), 100))
    assert sum(ended_in.values()) == 4000
    assert max(ended_in.values()) <= 1000


def test_full_worker_logs_it_and_does_not_delay_leaving_workers(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(membership, "SESSION_KEYS_MAX", 100)
    monkeypatch.setattr(membership, "FULL_SECONDS", 0.01)
    app = q.App("full")

    @app.sharded(slots=150, state="memory")
    class Cell(q.Component[int]):
        @q.read
        async def ping(self) -> None: ...

    async def main() -> None:
        async with quorate.aio.local() as client:
            await client.set_limits(session_keys=100)
            async with app.run(client, name="w1"):
                while "slots and cannot take more, because cluster limit SESSION_KEYS exceeded" not in caplog.text:
                    await asyncio.sleep(0.01)
                async with app.run(client, name="w2", stop_seconds=1000.0):
                    await asyncio.gather(*(Cell.at(number, timeout=30).ping() for number in range(300)))
                assert "slots without an owner, because the sessions of the others are full" in caplog.text

    asyncio.run(asyncio.wait_for(main(), 60))


def test_sigterm_ends_the_wait_of_a_worker() -> None:
    app = q.App("signals")

    async def scenario() -> None:
        waiting = asyncio.ensure_future(app.running.wait_for_signal())
        await asyncio.sleep(0)  # it listens now
        os.kill(os.getpid(), signal.SIGTERM)
        assert await waiting is signal.SIGTERM

    play(app, scenario, remote=False)


def test_reference_is_complete_in_every_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    app = q.App("threads")

    @app.sharded(slots=4, state="memory")
    class Mirror(q.Component[str]):
        @q.read
        async def show(self, text: str) -> str:
            return text

    remote = reference._remote_method

    def remote_beside(method: Any) -> Any:
        monkeypatch.setattr(reference, "_remote_method", remote)
        assert callable(Mirror.at("b").show)  # what the other thread does meanwhile
        return remote(method)

    async def scenario() -> None:
        monkeypatch.setattr(reference, "_remote_method", remote_beside)
        assert await Mirror.at("a").show("text") == "text"

    play(app, scenario)


def test_worker_refuses_calls_of_a_slot_that_it_has_just_handed_over() -> None:
    """It must not wait for a claim that its caller has seen before it: the caller sees an older one."""
    app = q.App("handed-over")

    @app.sharded(slots=1, state="memory")
    class Mirror(q.Component[str]):
        @q.read
        async def show(self) -> str:
            return "text"

    async def scenario() -> None:
        assert await Mirror.at("a").show() == "text"
        worker = app.running.host
        assert worker is not None
        (owned,) = worker.owned.values()
        call = Call(1, "Mirror.show", b"a", 0, owned.epoch, 5.0, b"\x90")
        worker.disown(owned)
        answers: list[Message] = []
        with pytest.raises(Moved, match="Mirror 'a' does not belong to this worker"):
            worker.receive(call, answers.append)
        worker.own(owned.slot_id, owned.epoch + 1)  # so that it can leave
        assert not answers

    play(app, scenario, remote=False)


def test_key_being_deactivated_makes_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host, "IDLE_SLACK_SECONDS", 0.01)
    app = q.App("room")

    async def scenario() -> None:
        assert await Key.at("a").touch() == "a"
        await ending.wait()
        assert await Key.at("b").touch() == "b"
        go_on.set()

    ending, go_on = asyncio.Event(), asyncio.Event()

    @app.sharded(slots=4, passivate=0.0, max_active=1, state="memory")
    class Key(q.Component[str]):
        async def on_deactivate(self, reason: str, deadline: float) -> None:
            ending.set()
            await go_on.wait()

        @q.call
        async def touch(self) -> str:
            return self.key

    play(app, scenario)
