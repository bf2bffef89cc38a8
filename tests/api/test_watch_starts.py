"""An asyncio watch starts in the background, and still returns what its client writes right after it was made."""

from __future__ import annotations

import asyncio
import itertools
import time

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from quorate import NoQuorum, op
from quorate.client.flow import Pause

_numbers = itertools.count(time.time_ns() // 1_000_000)

WRITES = {
    "put": lambda client, session: client.put("a/k", b"2"),
    "put in a session": lambda client, session: client.put("a/k", b"2", session=session),
    "delete": lambda client, session: client.delete("a/k"),
    "delete_range": lambda client, session: client.delete_range("A", "b"),
    "increment": lambda client, session: client.increment("a/n"),
    "compare_and_set": lambda client, session: client.compare_and_set("a/new", b"2", 0),
    "put_many": lambda client, session: client.put_many({"other": b"2", "a/k": b"2"}),
    "transaction": lambda client, session: client.transaction().then(op.put("a/k", b"2")).commit(),
    "otherwise": lambda client, session: (
        client.transaction().when(op.missing("a/k")).then(op.put("other", b"2")).otherwise(op.put("a/k", b"2")).commit()
    ),
    "namespace": lambda client, session: client.namespace("a/").put("k", b"2"),
}


class SlowStart:
    """Delays the barrier with which a watch starts, as an election does."""

    def __init__(self, client, monkeypatch):
        self.is_stuck = True
        self._barrier = client._core.backend.barrier
        monkeypatch.setattr(client._core.backend, "barrier", self.barrier)

    def barrier(self, timeout):
        while self.is_stuck:
            yield Pause(0.001)
        return (yield from self._barrier(timeout))

    def end(self):
        self.is_stuck = False


@pytest.fixture
def run(one_node):
    """Return a function that runs ``body(client)`` with an asyncio client in an empty namespace."""

    async def with_client(body):
        async with await quorate.aio.connect(url_of(one_node), timeout=20) as client:
            await body(client.namespace(f"starts-{next(_numbers)}/"))

    return lambda body: asyncio.run(with_client(body))


@pytest.mark.parametrize("is_slow", [False, True], ids=["at once", "slow"])
@pytest.mark.parametrize("write", WRITES)
def test_watch_returns_a_write_that_follows_at_once(run, monkeypatch, write, is_slow):
    async def body(client):
        async with await client.session(ttl=20) as session:
            before = await client.put("a/k", b"1")
            if is_slow:
                asyncio.get_running_loop().call_later(0.05, SlowStart(client, monkeypatch).end)
            watch = client.watch("a/", prefix=True)
            await WRITES[write](client, session)
            event = await watch.next(20)
            assert event is not None
            assert event.revision > before
            await watch.close()

    run(body)


@pytest.mark.native
def test_watch_returns_a_put_with_a_time_to_live(run, monkeypatch):
    async def body(client):
        asyncio.get_running_loop().call_later(0.05, SlowStart(client, monkeypatch).end)
        watch = client.watch("k")
        await client.put("other", b"0", ttl=60)
        await client.transaction().then(op.put("other", b"1", ttl=60), op.put("k", b"1", ttl=60)).commit()
        assert (await watch.next(20)).key == b"k"

    run(body)


def test_reads_and_writes_of_other_keys_do_not_wait(run, monkeypatch):
    async def body(client):
        start = SlowStart(client, monkeypatch)
        watch = client.watch("a/", prefix=True)
        await client.put("b", b"a/")
        await client.delete_range("a0", "b")
        await client.transaction().when(op.missing("a/k")).then(op.get("a/k"), op.put("c", b"")).commit()
        assert await client.get("a/k") is None
        start.end()
        assert await watch.next(0.01) is None

    run(body)


@pytest.mark.native  # other services do not order the writes of several tasks
@pytest.mark.parametrize("middle", ["waits", "times out", "is canceled"])
def test_later_writes_stay_behind_one_that_waits(run, monkeypatch, middle):
    async def body(client):
        await client.put("session", b"is open")
        start = SlowStart(client, monkeypatch)
        watch = client.watch("k")
        first = asyncio.ensure_future(client.put("k", b"1"))
        second = asyncio.ensure_future(client.put("other", b"2", timeout=0.01 if middle == "times out" else 20))
        third = asyncio.ensure_future(client.put_many({"other": b"3"}))
        await asyncio.sleep(0)
        if middle == "is canceled":
            second.cancel()
        if middle != "waits":
            await asyncio.gather(second, return_exceptions=True)
        await client.get("k")
        start.end()
        async with watch:
            last = await client.put("k", b"4")
        revisions = [await first, *([await second] if middle == "waits" else []), *await third, last]
        assert revisions == sorted(revisions)
        assert not client._core.starts.is_holding

    run(body)


def test_submitted_write_stays_ahead_of_later_calls(run, monkeypatch):
    async def body(client):
        start = SlowStart(client, monkeypatch)
        client.watch("k")
        written = client.submit(op.put("k", b"1"))
        await client.counter("after").increment()
        revision = await written  # its answer may be handled a moment after the later one
        start.end()
        assert revision < max(item.mod_revision for item in await client.range())

    run(body)


def test_write_that_waits_too_long_is_not_sent(run, monkeypatch):
    async def body(client):
        start = SlowStart(client, monkeypatch)
        watch = client.watch("k")
        with pytest.raises(NoQuorum, match="a watch of this client did not start in time"):
            await client.put("k", b"1", timeout=0.01)
        with pytest.raises(NoQuorum) as caught:
            await client.put_many({"k": b"1", "other": b"1"}, timeout=0.01)
        assert caught.value.outcomes == [caught.value] * 2
        start.end()
        await client.put("k", b"2")
        assert (await watch.next(20)).value == b"2"
        assert await client.get("other") is None

    run(body)


def test_close_ends_all_waits_for_the_start(run, monkeypatch):
    async def body(client):
        SlowStart(client, monkeypatch)
        watch = client.watch("k")
        waits = asyncio.gather(watch.next(20), client.put("k", b"1"))
        await asyncio.sleep(0)
        await watch.close()
        event, revision = await asyncio.wait_for(waits, 60)
        assert (event, revision > 0) == (None, True)

    run(body)


def test_write_does_not_wait_for_a_later_watch(run, monkeypatch):
    async def body(client):
        client.watch("k")
        written = asyncio.ensure_future(client.put("k", b"1"))
        await asyncio.sleep(0)
        later = SlowStart(client, monkeypatch)
        client.watch("k")
        await written
        later.end()

    run(body)


def test_writes_go_on_if_a_watch_cannot_start(run, monkeypatch):
    def refuse(timeout):
        yield Pause(0.01)
        raise NoQuorum("no leader")

    async def body(client):
        monkeypatch.setattr(client._core.backend, "barrier", refuse)
        watch = client.watch("k")
        await client.put("k", b"1")
        with pytest.raises(NoQuorum, match="no leader"):
            await watch.next(20)

    run(body)


def test_watch_survives_a_task_that_is_canceled_during_its_start(run, monkeypatch):
    async def body(client):
        start = SlowStart(client, monkeypatch)
        watch = client.watch("k")
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(watch.next(20), 0.01)
        start.end()
        await client.put("k", b"1")
        assert (await watch.next(20)).value == b"1"

    run(body)


def test_watch_of_a_closed_event_loop_holds_up_no_write(one_node, monkeypatch):
    async def abandon_a_watch():
        client = await quorate.aio.connect(url_of(one_node), timeout=20)
        SlowStart(client, monkeypatch)
        client.watch("starts-abandoned")
        held.append(client._core.write(op.put("starts-abandoned", b"0"), None))
        next(held[0])
        return client

    async def write(client):
        async with client:
            assert await client.put("starts-abandoned", b"1")

    loop, held = asyncio.new_event_loop(), []
    client = loop.run_until_complete(abandon_a_watch())
    loop.close()
    asyncio.run(write(client))
