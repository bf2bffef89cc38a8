"""Read-write locks: many readers or one writer, in order, in threads and in asyncio."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import quorate
import quorate.aio
from quorate.errors import InvalidArgument, LockLost, NotHappened, Rejected
from recipes.waiting import ThreadCall, force_release_all, queue_of, until


def test_readers_share_the_lock_and_a_writer_excludes_them(client: Any) -> None:
    lock = client.rwlock("prices")
    with lock.read() as one, lock.read() as other:
        assert (one.held, other.held) == (True, True)
        assert 0 < one.remaining <= 10
        assert "held, token" in repr(one)
        writer = lock.write()
        waits = ThreadCall(lambda: writer.acquire(timeout=20.0))
        until(lambda: queue_of(client, "prices") == (2, 1))
        assert not writer.held
    assert waits.result() is True
    assert writer.token > max(one.token, other.token)
    assert not one.held
    # No reader gets the lock while the writer holds it.
    assert lock.read().acquire(timeout=0) is False
    writer.release()
    assert queue_of(client, "prices") == (0, 0)
    assert writer.acquire() is True, "the handle cannot be used again"
    writer.release()


def test_readers_do_not_overtake_a_waiting_writer(client: Any) -> None:
    lock = client.rwlock("prices")
    first, writer, late = lock.read(), lock.write(), lock.read()
    assert first.acquire()
    writes = ThreadCall(lambda: writer.acquire(timeout=20.0))
    until(lambda: queue_of(client, "prices") == (1, 1))
    # Readers could share the lock, but the writer came first.
    assert lock.read().acquire(timeout=0) is False
    reads = ThreadCall(lambda: late.acquire(timeout=20.0))
    until(lambda: queue_of(client, "prices") == (1, 2))
    first.release()
    assert writes.result() is True
    assert reads.waits
    writer.release()
    assert reads.result() is True
    assert late.token > writer.token > first.token
    late.release()


def test_timeout_names_the_holder_and_leaves_no_waiter(client: Any) -> None:
    lock = client.rwlock("prices", timeout=0.05)
    writer = lock.write()
    assert ThreadCall(lambda: writer.acquire(timeout=30)).result()
    message = r"the read lock 'prices' was not granted in time: .*session \d+, holding since 20"
    with pytest.raises(NotHappened, match=message), lock.read():
        pytest.fail("the block was entered")
    until(lambda: queue_of(client, "prices") == (1, 0))
    writer.release()


def test_releasing_an_unheld_lock_is_rejected(client: Any) -> None:
    lock = client.rwlock("prices")
    with pytest.raises(Rejected, match="the write lock 'prices' is not held by this object"):
        lock.write().release()
    reader = lock.read()
    assert reader.acquire()
    with pytest.raises(Rejected, match="already held by this object"):
        reader.acquire()
    reader.release()
    with pytest.raises(Rejected):
        reader.release()


def test_forced_release_is_raised_at_the_end_of_the_block(client: Any) -> None:
    reasons: list[str] = []
    lock = client.rwlock("prices", on_lost=reasons.append)
    with pytest.raises(LockLost, match="maintenance"):  # noqa: PT012, SIM117
        with lock.write() as writer:
            force_release_all(client, "prices", "maintenance")
            until(lambda: not writer.held)
            assert "lost: released by an operator: maintenance" in repr(writer)
    assert until(lambda: reasons) == ["released by an operator: maintenance"]


@pytest.mark.parametrize(
    ("name", "options"), [("", {}), ("x" * 600, {}), ("x", {"lease": 0}), ("x", {"lease": "1"}), ("x", {"timeout": -1})]
)
def test_invalid_arguments_are_refused(threads: quorate.Client, name: str, options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument):
        threads.rwlock(name, **options)


def test_name_in_use_as_a_semaphore_is_refused(threads: quorate.Client) -> None:
    with threads.semaphore("one", 3).acquire(), pytest.raises(Rejected, match=r"in use as a semaphore"):
        threads.rwlock("one").read().acquire()


def test_reader_cannot_become_a_writer(threads: quorate.Client) -> None:
    with threads.rwlock("prices").read():
        with pytest.raises(Rejected, match="A reader cannot become a writer"):
            threads.rwlock("prices").write().acquire()
        # A writer in another thread waits for this reader, which is not an upgrade.
        assert ThreadCall(lambda: threads.rwlock("prices").write().acquire(timeout=0)).result() is False
        with threads.rwlock("prices").read(), threads.rwlock("others").write():
            pass
    with threads.rwlock("prices").write(), pytest.raises(Rejected, match="a writer may read already"):
        threads.rwlock("prices").read().acquire()
    assert queue_of(threads, "prices") == (0, 0)


def test_asyncio_task_cannot_upgrade_its_read_lock(threads: quorate.Client) -> None:
    async def main() -> None:
        client = quorate.aio.Client(threads._core)
        lock = client.rwlock("prices")

        async def writes() -> bool:
            return await lock.write().acquire(timeout=0)

        async with lock.read():
            with pytest.raises(Rejected, match="A reader cannot become a writer"):
                await lock.write().acquire()
            assert await asyncio.create_task(writes()) is False

    asyncio.run(main())


def test_loss_cancels_the_body(threads: quorate.Client) -> None:
    async def main() -> None:
        client = quorate.aio.Client(threads._core)
        reached: list[str] = []
        with pytest.raises(LockLost, match="maintenance"):  # noqa: PT012
            async with client.rwlock("prices").write():
                force_release_all(threads, "prices", "maintenance")
                await asyncio.sleep(30)
                reached.append("the end of the body")
        assert reached == []
        task = asyncio.current_task()
        assert task is not None
        if hasattr(task, "cancelling"):
            assert task.cancelling() == 0
        await asyncio.sleep(0)  # no cancellation is left behind

    asyncio.run(main())


def test_outside_cancellation_releases_the_lock(threads: quorate.Client) -> None:
    async def body(client: quorate.aio.Client, entered: asyncio.Event) -> None:
        async with client.rwlock("prices").write():
            entered.set()
            await asyncio.sleep(30)

    async def main() -> None:
        client = quorate.aio.Client(threads._core)
        entered = asyncio.Event()
        task = asyncio.create_task(body(client, entered))
        await asyncio.wait_for(entered.wait(), 20)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert await client.rwlock("prices").write().acquire(timeout=20.0), "the lock was not released"

    asyncio.run(main())


def test_body_that_ends_before_the_cancellation_raises_lock_lost(threads: quorate.Client) -> None:
    async def main() -> None:
        client = quorate.aio.Client(threads._core)
        lost = asyncio.Event()
        lock = client.rwlock("prices", on_lost=lambda why: lost.set()).write()
        with pytest.raises(LockLost, match="maintenance"):  # noqa: PT012
            async with lock:
                force_release_all(threads, "prices", "maintenance")
                # Block the event loop on purpose, so that no await comes between the loss and the end.
                until(lambda: not lock.held)
        await asyncio.wait_for(lost.wait(), 20)
        await asyncio.sleep(0)

    asyncio.run(main())


def test_error_of_the_body_takes_precedence_over_the_loss(threads: quorate.Client) -> None:
    with pytest.raises(ZeroDivisionError), threads.rwlock("prices").write() as lock:  # noqa: PT012
        force_release_all(threads, "prices", "maintenance")
        until(lambda: not lock.held)
        raise ZeroDivisionError


def test_reader_reads_again_while_a_writer_waits_for_it(threads: quorate.Client) -> None:
    lock = threads.rwlock("prices")
    first, second = lock.read(), lock.read()
    assert first.acquire()
    writer = ThreadCall(lock.write().acquire)
    until(lambda: queue_of(threads, "prices") == (1, 1))
    with second:
        first.release()
        assert (first.held, second.held, second.token) == (False, True, first.token)
        assert queue_of(threads, "prices") == (1, 1)
    assert writer.result()
