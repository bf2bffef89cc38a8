"""Barriers: no party continues before all have arrived, parties that leave do not count, and rounds do not mix."""

from __future__ import annotations

import asyncio
import random
import threading
from collections.abc import Callable
from typing import Any

import pytest

import quorate
import quorate.aio
from node.clusters import until
from quorate import InvalidArgument, NotHappened, Rejected, SessionLost
from quorate.client.backend import Events
from quorate.client.flow import Pause
from quorate.recipes import rendezvous
from quorate.store import commands


def run_concurrently(*calls: Callable[[], Any]) -> list[Any]:
    """Run each call in a thread, and return their results or exceptions."""
    results: list[Any] = [None] * len(calls)

    def call(at: int) -> None:
        try:
            results[at] = calls[at]()
        except BaseException as error:
            results[at] = error

    threads = [threading.Thread(target=call, args=(at,)) for at in range(len(calls))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(90)
        assert not thread.is_alive()
    return results


def test_barrier_can_be_used_in_rounds(client: Any) -> None:
    arrived = [0] * 6
    lock = threading.Lock()

    def party() -> list[int]:
        barrier = client.barrier("b", 3)
        places = []
        for number in range(6):
            with lock:
                arrived[number] += 1
            places.append(barrier.wait(60))
            assert arrived[number] == 3
        return places

    results = run_concurrently(party, party, party)
    assert [sorted(places) for places in zip(*results, strict=True)] == [[0, 1, 2]] * 6
    assert client.barrier("b", 3).waiting() == 0
    assert client.count(prefix=".quorate/barrier/b/a/") == 0


@pytest.mark.parametrize("is_decided", [False, True])
def test_party_passes_although_its_watch_begins_after_its_arrival(
    client: Any, monkeypatch: pytest.MonkeyPatch, is_decided: bool
) -> None:
    """On other services, the parties of a client share a watch, and a later party may have begun it."""
    barrier, asked = client.barrier("b", 2), []

    def wait_for_events(context, start, end, after, seconds, real=rendezvous.wait_for_events):
        asked.append(after)
        if len(asked) > 1:
            return (yield from real(context, start, end, after, seconds))
        while is_decided and (yield from context.backend.get(start, False, 60)) is None:
            yield Pause(0.005)
        revision = (yield from context.backend.write(commands.put(context.prefix + b"other", b""), 60)).revision
        return Events([], revision, True, revision)

    monkeypatch.setattr(rendezvous, "wait_for_events", wait_for_events)

    def second() -> int:
        until(lambda: len(asked) > (0 if is_decided else 1), 20)
        return barrier.wait(60)

    assert set(run_concurrently(lambda: barrier.wait(60), second)) == {0, 1}


def test_parties_above_the_number_form_further_rounds(client: Any) -> None:
    barrier = client.barrier("b", 2)
    assert sorted(run_concurrently(*[lambda: barrier.wait(60)] * 6)) == [0, 0, 0, 1, 1, 1]


def test_party_that_stopped_waiting_does_not_count(client: Any) -> None:
    barrier = client.barrier("b", 2)
    with pytest.raises(NotHappened, match=r"fewer than 2 parties arrived within 0\.05 s"):
        barrier.wait(0.05)
    assert barrier.waiting() == 0
    assert isinstance(run_concurrently(lambda: barrier.wait(0.05))[0], NotHappened)
    assert sorted(run_concurrently(lambda: barrier.wait(60), lambda: barrier.wait(60))) == [0, 1]


def test_a_barrier_of_one(client: Any) -> None:
    barrier = client.barrier("b", 1)
    assert [barrier.wait(60) for _ in range(3)] == [0, 0, 0]
    assert repr(barrier).endswith("'b' of 1 parties>")


def test_a_party_that_dies_has_left(one_node: quorate.Node, threads: quorate.Client) -> None:
    barrier = threads.barrier("b", 2)
    with one_node.client() as dying:
        inside = dying.namespace(threads._core.prefix)
        waits = threading.Thread(target=run_concurrently, args=(lambda: inside.barrier("b", 2, lease=2.0).wait(60),))
        waits.start()
        assert until(lambda: barrier.waiting() == 1, 20)
    waits.join(30)
    assert not waits.is_alive()
    assert barrier.waiting() == 0
    with pytest.raises(NotHappened):
        barrier.wait(0.05)


def test_lost_session_raises_session_lost(threads: quorate.Client) -> None:
    barrier = threads.barrier("b", 2, lease=2.0)
    session = threads._core.backend.pooled(2.0)

    def end() -> None:
        assert until(lambda: barrier.waiting() == 1, 20)
        assert session.close(20).wait(20) is not None

    results = run_concurrently(lambda: barrier.wait(60), end)
    assert isinstance(results[0], SessionLost)
    assert barrier.waiting() == 0
    assert sorted(run_concurrently(lambda: barrier.wait(60), lambda: barrier.wait(60))) == [0, 1]


def test_double_barrier_parties_enter_and_leave_together(client: Any) -> None:
    inside = set()
    wrong = []

    def party(name: int) -> None:
        barrier = client.double_barrier("d", 3)
        for number in range(4):
            barrier.enter(60)
            inside.add((name, number))
            if not barrier.inside:
                wrong.append(("outside", name, number))
            barrier.leave(60)
            if {other for other, of in inside.copy() if of == number} != {0, 1, 2}:
                wrong.append(("left early", name, number))

    assert run_concurrently(*[lambda name=name: party(name) for name in range(3)]) == [None] * 3
    assert not wrong
    assert client.count(prefix=".quorate/double_barrier/d/a/") == 0


def test_double_barrier_continues_when_a_party_dies(one_node: quorate.Node, threads: quorate.Client) -> None:
    ours = threads.double_barrier("d", 2)
    with one_node.client() as dying:
        theirs = dying.namespace(threads._core.prefix).double_barrier("d", 2, lease=2.0)
        assert sorted(run_concurrently(lambda: ours.enter(60), lambda: theirs.enter(60))) == [0, 1]
        with pytest.raises(NotHappened, match="other parties are still inside"):
            ours.leave(0.05)
        with pytest.raises(Rejected, match="is inside or entering"):
            ours.enter(0.05)
        assert "inside in round 0" in repr(ours)
        late = threads.double_barrier("d", 2)
        with pytest.raises(NotHappened, match="the last round are still inside"):
            late.enter(0.05)
    ours.leave(60)
    assert not ours.inside
    assert sorted(run_concurrently(lambda: ours.enter(60), lambda: late.enter(60))) == [0, 1]


def test_double_barrier_is_free_after_all_parties_inside_died(one_node: quorate.Node, threads: quorate.Client) -> None:
    with one_node.client() as dying:
        dying.namespace(threads._core.prefix).double_barrier("d", 1).enter(60)
    with threads.double_barrier("d", 1) as party:
        assert party.inside
    with pytest.raises(Rejected, match="is not inside"):
        party.leave()


@pytest.mark.parametrize("kind", ["barrier", "double_barrier"])
def test_invalid_arguments_are_refused(client: Any, kind: str) -> None:
    make = getattr(client, kind)
    for parties in (0, -1, 1.5, True, 1001):
        with pytest.raises(InvalidArgument, match=r"invalid number of parties .*: expected an integer from 1 to 1000"):
            make("b", parties)
    for name in ("", "n" * 513):
        with pytest.raises(InvalidArgument, match="expected 1 to 512"):
            make(name, 2)
    with pytest.raises(InvalidArgument, match="lease"):
        make("b", 2, lease=0)
    enter = "wait" if kind == "barrier" else "enter"
    with pytest.raises(quorate.LimitExceeded, match="choose a longer lease"):
        getattr(make("b", 1, lease=0.1), enter)(60)
    getattr(make("b", 1), enter)(60)
    with pytest.raises(Rejected, match=r"barrier of 1 parties, not a .*barrier of 2 parties"):
        getattr(make("b", 2), enter)(60)
    with pytest.raises(Rejected, match="of 1 parties, not a counter"):
        client.counter("b").increment()
    if kind == "barrier":
        with pytest.raises(Rejected, match="of 1 parties"):
            client.barrier("b", 3).waiting()


def test_cancelled_waits_leave_nothing(one_node: quorate.Node) -> None:
    generator = random.Random(6)

    async def body() -> None:
        async with quorate.aio.Client(one_node.client()._core) as client:
            client = client.namespace("cancelled/")
            for kind in ("barrier", "double_barrier"):
                for _ in range(60):
                    parties = generator.choice((1, 2))
                    barrier = getattr(client, kind)(f"b{parties}", parties)
                    task = asyncio.ensure_future(barrier.wait(60) if kind == "barrier" else barrier.enter(60))
                    await asyncio.sleep(generator.choice((0, 0.0003, 0.001, 0.003)))
                    task.cancel()
                    await asyncio.wait([task])
                    if kind == "double_barrier" and not task.cancelled() and not task.exception():
                        await barrier.leave(60)

            async def empty() -> bool:
                return not [key for key in await client.range(prefix=".quorate/") if b"/a/" in key.key]

            for _ in range(2000):
                if await empty():
                    break
                await asyncio.sleep(0.01)
            assert await empty()

    asyncio.run(body())
