"""Callbacks do not wait for each other, and a loss is reported before another holder gets the lock."""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import quorate
import quorate.aio
from quorate.client.backend import State
from quorate.errors import LockLost
from recipes.waiting import ThreadCall, force_release_all, queue_of, until
from replicated.objects import Stock

OWNERS: dict[str, Callable[[quorate.Client, Callable[..., Any]], Any]] = {
    "lock": lambda client, reported: client.lock("x", on_lost=reported),
    "multi_lock": lambda client, reported: client.multi_lock(["w", "x"], on_lost=reported),
    "sticky_lock": lambda client, reported: client.sticky_lock("x", on_lost=reported),
    "read lock": lambda client, reported: client.rwlock("x", on_lost=reported).read(),
    "write lock": lambda client, reported: client.rwlock("x", on_lost=reported).write(),
}


@pytest.fixture
def blocking_callback() -> Iterator[Callable[..., None]]:
    """A callback that does not return before the test ends."""
    ended = threading.Event()
    yield lambda *arguments: ended.wait(30)  # type: ignore[misc]
    ended.set()


@pytest.mark.parametrize("owner", OWNERS)
def test_loss_is_reported_while_other_callbacks_block(
    threads: quorate.Client, blocking_callback: Callable[..., None], owner: str
) -> None:
    entered = threading.Event()

    def block(*arguments: Any) -> None:
        entered.set()
        blocking_callback()

    reasons: list[str] = []
    others = [threads.lock(f"other {number}", on_lost=block) for number in range(3)]
    lock = OWNERS[owner](threads, reasons.append)
    for handle in (*others, lock):
        assert handle.acquire(20)
    for number in range(3):
        force_release_all(threads, f"other {number}", "deploy")
    assert entered.wait(20)
    force_release_all(threads, "x", "deploy")
    until(lambda: reasons, 10)
    assert "deploy" in reasons[0]


def test_state_and_session_callbacks_run_while_others_block(blocking_callback: Callable[..., None]) -> None:
    states: list[State] = []
    lost: list[str] = []
    with quorate.Node("alone", durability="memory") as node, node.client() as client:
        client.wait_ready(20)
        session = client.session()
        client.on_state(blocking_callback)
        session.on_lost(blocking_callback)
        client.on_state(states.append)
        session.on_lost(lambda: lost.append("lost"))
        node.stop()
        until(lambda: lost and State.LOST in states, 10)
        assert lost == ["lost"]


def test_changes_of_a_ring_are_reported_in_order_while_others_block(
    threads: quorate.Client, blocking_callback: Callable[..., None]
) -> None:
    epochs: list[int] = []
    with threads.ring("g") as ring:
        ring.on_change(blocking_callback)
        ring.on_change(lambda old, new, moves: epochs.append(new.epoch))
        members = [threads.group("g").join(f"m{number}") for number in range(5)]
        until(lambda: len(ring) == len(members))
        until(lambda: epochs and epochs[-1] == ring.epoch)
    assert epochs == sorted(epochs)


@pytest.mark.parametrize("owner", OWNERS)
def test_loss_is_reported_before_the_same_client_grants_the_lock_again(threads: quorate.Client, owner: str) -> None:
    reasons: list[str] = []
    lock = OWNERS[owner](threads, reasons.append)
    assert lock.acquire(20)
    following = threads.rwlock("x").write() if owner in ("read lock", "write lock") else threads.lock("x")
    waits = ThreadCall(lambda: (following.acquire(20), lock.held))
    until(lambda: queue_of(threads, "x")[1])
    force_release_all(threads, "x", "deploy")
    assert waits.result() == (True, False)
    assert "deploy" in until(lambda: reasons)[0]


@pytest.mark.parametrize(
    "owner", sorted(OWNERS.keys() - {"sticky_lock"})
)  # a sticky lock is released without a request
def test_loss_that_the_release_detects_is_reported_once(threads: quorate.Client, owner: str) -> None:
    reasons: list[str] = []
    lock = OWNERS[owner](threads, reasons.append)
    for _ in range(2):
        reasons.clear()
        assert lock.acquire(20)
        force_release_all(threads, "x", "deploy")
        with pytest.raises(LockLost):
            lock.release()
        until(lambda: reasons)
    assert len(reasons) == 1


@pytest.mark.parametrize("callback", [lambda one, two, three, four: None, lambda *_: (yield), asyncio.sleep, "call me"])
def test_callback_that_could_never_run_is_refused(threads: quorate.Client, callback: Any) -> None:
    with (
        threads.session() as session,
        threads.ring("g") as ring,
        threads.mapping("config/") as settings,
        threads.replicated("stock", Stock) as replica,
    ):
        for give in (
            *(functools.partial(make, threads) for make in OWNERS.values()),
            lambda callback: threads.lock("x", on_suspect=callback),
            lambda callback: threads.semaphore("x", 1, on_lost=callback),
            lambda callback: threads.election("x", on_lost=callback),
            lambda callback: threads.group("g").join("me", on_lost=callback),
            session.on_lost,
            threads.on_state,
            ring.on_change,
            settings.on_change,
            replica.on_change,
        ):
            with pytest.raises(quorate.InvalidArgument, match=r"invalid (on_lost|on_suspect|callback)"):
                give(callback)


def test_awaitable_result_without_an_event_loop_is_logged(
    threads: quorate.Client, caplog: pytest.LogCaptureFixture
) -> None:
    lock = threads.lock("x", on_lost=lambda reason: asyncio.sleep(0))
    assert lock.acquire()
    force_release_all(threads, "x", "deploy")
    until(lambda: "use quorate.aio, or pass a plain function" in caplog.text)


def test_changes_of_a_ring_are_merged_for_a_slow_callback(
    threads: quorate.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.recipes.ordered_calls.BACKLOG_MAX", 2)
    calls: list[Any] = []
    may_return = threading.Event()
    with threads.ring("g") as ring:
        ring.on_change(lambda *change: (calls.append(change), may_return.wait(30)))
        for size in range(1, 7):
            threads.group("g").join(f"m{size}")
            until(lambda size=size: calls and len(ring) == size)
        may_return.set()
        until(lambda: len(calls[-1][1]) == 6)
    assert [(len(old), len(new)) for old, new, _ in calls] == [(0, 1), (1, 2), (2, 6)]
    assert all(moves == old.diff(new) for old, new, moves in calls)


def test_coroutine_functions_are_awaited_as_callbacks() -> None:
    async def test() -> None:
        reported: list[object] = []

        async def state_changes(state: State) -> None:
            await asyncio.sleep(0)
            reported.append(state)

        async def session_is_lost() -> None:
            await asyncio.sleep(0)
            reported.append("session")

        node = quorate.Node("alone", durability="memory").start()
        client = quorate.aio.Client(node.client()._core)
        await client.wait_ready(20)
        client.on_state(state_changes)
        session = await client.session()
        session.on_lost(session_is_lost)
        await asyncio.get_running_loop().run_in_executor(None, node.stop)
        while not {"session", State.LOST} <= set(reported):
            await asyncio.sleep(0.001)
        await client.close()
        assert (reported.count("session"), reported.count(State.LOST)) == (1, 1)

    asyncio.run(asyncio.wait_for(test(), 30))
