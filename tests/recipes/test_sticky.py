"""Sticky locks stay with their holder until another client requests them, and are never taken again after a recall."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest

import quorate
import quorate.aio
from quorate.errors import InvalidArgument, LockLost, NotHappened, Rejected
from quorate.recipes.sticky import RetainedGrant, StickyHolders
from quorate.store import commands
from recipes.waiting import AT_ONCE, ThreadCall, force_release_all, lock_options, queue_of, until


def test_sticky_lock_is_taken_again_with_the_same_token(client: Any) -> None:
    lock = client.sticky_lock("shard")
    with pytest.raises(Rejected):
        _ = lock.token
    with lock:
        assert (lock.held, lock.kept) == (True, True)
        token = lock.token
    assert (lock.held, lock.kept) == (False, True)
    assert "not in use, held, token" in repr(lock)
    assert queue_of(client, "shard") == (1, 0), "the cluster released the lock"
    for _ in range(100):
        with lock:
            assert (lock.held, lock.token) == (True, token)
    assert 0 < lock.remaining <= 10


def test_idle_sticky_lock_is_recalled_at_once(client: Any) -> None:
    lock, other = client.sticky_lock("shard"), client.sticky_lock("shard")
    with lock:
        first = lock.token
    for _ in range(3):
        with other:
            assert other.token > first
            assert not lock.kept
        with lock:
            assert lock.token > other.token
            first = lock.token
        assert not other.kept


def test_recall_waits_for_the_end_of_the_block(client: Any) -> None:
    lock, other = client.sticky_lock("shard"), client.sticky_lock("shard")
    with lock:
        waits = ThreadCall(lambda: other.acquire(timeout=20.0))
        until(lambda: queue_of(client, "shard") == (1, 1))
        until(lambda: "another process waits" in repr(lock))
        assert lock.held
        assert waits.waits
    assert waits.result() is True
    assert not lock.kept
    assert lock.acquire(timeout=0) is False
    other.release()
    assert other.kept
    assert lock.acquire() is True
    lock.release()


def test_ordinary_waiter_of_the_same_name_recalls_the_lock(threads: quorate.Client) -> None:
    from quorate.client.flow import run
    from quorate.recipes import permits

    lock = threads.sticky_lock("shard")
    with lock:
        pass
    core = threads._core
    grant = run(permits.acquire(lock_options(core, "shard"), 20.0))
    assert grant is not None
    assert grant.token > lock.token
    run(permits.release(lock_options(core, "shard"), grant, 20.0))


def test_threads_that_share_a_handle_exclude_each_other(threads: quorate.Client) -> None:
    lock = threads.sticky_lock("shard", timeout=60.0)
    inside: list[int] = []
    seen: list[tuple[int, int]] = []

    def work(number: int) -> None:
        for _ in range(15):
            with lock:
                inside.append(number)
                assert inside == [number], "two threads are inside"
                seen.append((lock.token, number))
                inside.remove(number)

    workers = [ThreadCall(lambda number=number: work(number)) for number in range(4)]  # type: ignore[misc]
    for worker in workers:
        worker.result()
    assert len(seen) == 60
    assert [token for token, _ in seen] == sorted(token for token, _ in seen)


def test_holder_cannot_acquire_the_lock_again(threads: quorate.Client) -> None:
    lock = threads.sticky_lock("shard")
    with lock, pytest.raises(Rejected, match="already held"):
        lock.acquire()
    with pytest.raises(Rejected, match="not held by this caller"):
        lock.release()
    lock.acquire()
    ThreadCall(lock.release).result()  # another thread may release it while there is only one holder
    assert lock.kept
    assert not lock.held


def test_forced_release_ends_a_kept_lock(client: Any) -> None:
    reasons: list[str] = []
    lock = client.sticky_lock("shard", on_lost=reasons.append)
    with lock:
        first = lock.token
    force_release_all(client, "shard", "maintenance")
    until(lambda: not lock.kept)
    assert reasons == [], "on_lost was called for an idle lock"
    with lock:
        assert lock.token > first
    with pytest.raises(LockLost, match="maintenance"), lock:  # noqa: PT012
        force_release_all(client, "shard", "maintenance")
        until(lambda: not lock.held)
    assert until(lambda: reasons) == ["released by an operator: maintenance"]
    assert "lost: released" in repr(lock)
    with lock:
        assert lock.held


@pytest.mark.parametrize("is_recalled", [False, True])
def test_holder_that_notices_a_loss_before_the_watcher_gets_lock_lost(threads, monkeypatch, is_recalled):
    reasons = []
    is_known, may_report, has_reported = threading.Event(), threading.Event(), threading.Event()
    report, release = RetainedGrant._lost, StickyHolders.release

    def report_late(retained, reason):
        is_known.set()
        may_report.wait(20)
        report(retained, reason)
        has_reported.set()

    def release_after_the_report(holders, retained, timeout):
        if is_recalled:  # the holder has given the lock up, and loses it before the release
            force_release_all(threads, "shard", "maintenance")
        may_report.set()
        assert has_reported.wait(20)
        return release(holders, retained, timeout)

    monkeypatch.setattr(RetainedGrant, "_lost", report_late)
    monkeypatch.setattr(StickyHolders, "release", release_after_the_report)
    lock = threads.sticky_lock("shard", on_lost=reasons.append)
    assert lock.acquire()
    if is_recalled:
        lock._holders.retained.state.recall()
    else:
        force_release_all(threads, "shard", "maintenance")
        assert is_known.wait(20)
    with pytest.raises(LockLost, match="maintenance"):
        lock.release()
    assert until(lambda: reasons) == ["released by an operator: maintenance"]
    with lock:
        assert lock.held


def test_loss_during_the_hand_over_of_an_idle_lock_is_not_reported(threads, monkeypatch):
    reported = []
    release, has_ended = RetainedGrant.release, threading.Event()

    def release_after_a_loss(retained, *arguments):
        retained._notifier = AT_ONCE
        yield from threads._core.backend.write(commands.force_release(threads._core.prefix + b"shard", "gone"), 20.0)
        try:
            yield from release(retained, *arguments)
        finally:
            has_ended.set()

    monkeypatch.setattr(RetainedGrant, "release", release_after_a_loss)
    lock = threads.sticky_lock("shard", on_lost=reported.append)
    with lock:
        pass
    with threads.lock("shard", timeout=20):
        assert has_ended.wait(20)
    assert reported == []


def test_holder_that_leaves_while_a_loss_is_reported_gets_lock_lost(threads):
    lock = threads.sticky_lock("shard")
    assert lock.acquire()
    lock._holders.retained.state.lose()  # the first step of the report
    with pytest.raises(LockLost):
        lock.release()
    with pytest.raises(Rejected, match="not held"):
        lock.release()


def test_timeout_names_the_holder(threads: quorate.Client) -> None:
    lock = threads.sticky_lock("shard")
    with lock, pytest.raises(NotHappened, match=r"the sticky lock 'shard' was not granted in time: .*holding since"):
        ThreadCall(lambda: threads.sticky_lock("shard", timeout=0.05).__enter__()).result()
    until(lambda: queue_of(threads, "shard")[1] == 0)


@pytest.mark.parametrize(("name", "options"), [("", {}), ("x", {"lease": 0}), ("x", {"timeout": -1})])
def test_invalid_arguments_are_refused(threads: quorate.Client, name: str, options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument):
        threads.sticky_lock(name, **options)


def test_closing_the_client_releases_the_lock(one_node: quorate.Node, threads: quorate.Client) -> None:
    with one_node.client() as first, first.sticky_lock("closing"):
        pass
    with one_node.client() as second, second.sticky_lock("closing", timeout=20.0) as lock:
        assert lock.held


def test_loss_cancels_the_body_and_the_lock_can_be_acquired_again(threads: quorate.Client) -> None:
    async def main() -> None:
        lock = quorate.aio.Client(threads._core).sticky_lock("shard")
        async with lock:
            first = lock.token
        async with lock:
            assert lock.token == first
            with pytest.raises(Rejected, match="already held"):
                await lock.acquire()
        with pytest.raises(LockLost, match="maintenance"):  # noqa: PT012
            async with lock:
                force_release_all(threads, "shard", "maintenance")
                await asyncio.sleep(30)
        async with lock:
            assert lock.token > first
        task = asyncio.current_task()
        assert task is not None
        if hasattr(task, "cancelling"):
            assert task.cancelling() == 0

    asyncio.run(main())


def test_busy_event_loop_does_not_delay_a_recall(threads: quorate.Client) -> None:
    async def main() -> None:
        lock = quorate.aio.Client(threads._core).sticky_lock("shard")
        async with lock:
            pass
        # The event loop does not run while another thread requests the lock and gets it.
        assert ThreadCall(lambda: threads.sticky_lock("shard").acquire(timeout=20.0)).result() is True
        assert not lock.kept

    asyncio.run(main())


def test_tasks_that_share_a_handle_exclude_each_other(threads: quorate.Client) -> None:
    async def main() -> None:
        lock = quorate.aio.Client(threads._core).sticky_lock("shard", timeout=60.0)
        inside: list[int] = []

        async def work(number: int) -> None:
            for _ in range(10):
                async with lock:
                    inside.append(number)
                    await asyncio.sleep(0)
                    assert inside == [number], "two tasks are inside"
                    inside.remove(number)

        await asyncio.gather(*(work(number) for number in range(4)))

    asyncio.run(main())


def test_lost_block_raises_although_another_thread_holds_the_lock(threads: quorate.Client) -> None:
    lock = threads.sticky_lock("shard", timeout=20.0)
    lost, followed = threading.Event(), threading.Event()

    def first() -> None:
        with lock:
            force_release_all(threads, "shard", "maintenance")
            until(lambda: not lock.held)
            lost.set()
            assert followed.wait(20)

    one = ThreadCall(first)
    assert lost.wait(20)
    with lock:
        followed.set()
        with pytest.raises(LockLost, match="maintenance"):
            one.result()
        assert lock.held, "the end of the lost block released the lock of the new holder"


def test_thread_that_lost_a_shared_lock_keeps_its_own_token(threads):
    lock = threads.sticky_lock("shard")
    may_leave, tokens = threading.Event(), []

    def succeed():
        with lock:
            tokens.append(lock.token)
            assert may_leave.wait(20)
            return lock.held, lock.token

    assert lock.acquire()
    token = lock.token
    force_release_all(threads, "shard", "maintenance")
    successor = ThreadCall(succeed)
    until(lambda: tokens)
    assert (lock.token, lock.held, lock.remaining) == (token, False, 0)
    with pytest.raises(Rejected):
        threads.put("key", b"late", if_fence=("shard", lock.token))
    with pytest.raises(LockLost):
        lock.release()
    may_leave.set()
    assert successor.result() == (True, tokens[0])
    assert tokens[0] > token


def test_thread_that_leaves_while_its_successor_enters_gets_lock_lost(threads, monkeypatch):
    lock = threads.sticky_lock("shard")
    is_entering, may_go_on, may_leave = threading.Event(), threading.Event(), threading.Event()
    is_entered = RetainedGrant.is_entered.fget

    def pause_the_successor(retained):
        if threading.current_thread() is not threading.main_thread():
            is_entering.set()
            assert may_go_on.wait(20)
        return is_entered(retained)

    def succeed():
        with lock:
            assert may_leave.wait(20)
            return lock.held

    monkeypatch.setattr(RetainedGrant, "is_entered", property(pause_the_successor))
    assert lock.acquire()
    force_release_all(threads, "shard", "maintenance")
    successor = ThreadCall(succeed)
    assert is_entering.wait(20)
    try:
        with pytest.raises(LockLost):
            lock.release()
    finally:
        may_go_on.set()
        may_leave.set()
    assert successor.result()


def test_grant_that_is_known_late_does_not_replace_a_newer_one(threads, monkeypatch):
    lock = threads.sticky_lock("shard")
    is_granted, may_go_on = threading.Event(), threading.Event()
    retain = StickyHolders.retain

    def retain_the_first_late(holders, retained):
        if not is_granted.is_set():
            is_granted.set()
            assert may_go_on.wait(20)
        retain(holders, retained)

    def enter_late():
        with lock:
            until(lambda: not lock.held)

    monkeypatch.setattr(StickyHolders, "retain", retain_the_first_late)
    first = ThreadCall(enter_late)
    assert is_granted.wait(20)
    force_release_all(threads, "shard", "maintenance")
    with lock:
        token = lock.token
        may_go_on.set()
        with pytest.raises(LockLost):
            first.result()
        assert (lock.held, lock.token) == (True, token)
    with lock:
        assert lock.token == token
    assert threads.lock("shard").acquire(20)
