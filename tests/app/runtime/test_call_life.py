"""The life of a call: when a key is busy, what interrupts a call, and what ends with it."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import threading
import time
from collections.abc import AsyncIterator

import pytest

import quorate.app as q
from app.support.fault_rig import PATIENCE, Counter, Gate, end_session, rigged, time_out, until
from quorate import (
    CallFailed,
    ConnectionLost,
    Indeterminate,
    Overloaded,
    QuorateError,
    Unreachable,
)

pytestmark = pytest.mark.portable

local_and_remote = pytest.mark.parametrize("remote", [False, True], ids=["local", "remote"])
plain_and_idempotent = pytest.mark.parametrize("idempotent", [False, True], ids=["plain", "idempotent"])

# A key is busy exactly while its code runs


@local_and_remote
@pytest.mark.parametrize("kind", [q.call, q.read])
@pytest.mark.parametrize("ending", ["timeout", "cancel"])
@rigged
async def test_keys_answer_after_calls_that_ended_before_they_started(rig, remote, kind, ending):
    @rig.app.sharded(slots=2)
    class Cart(Counter):
        @kind
        async def work(self) -> None:
            await asyncio.sleep(0)

    await rig.start(remote=remote)
    keys = [str(number) for number in range(40)]
    for key in keys[10:]:  # one by one, which leaves no idle tasks in the worker; ten keys stay inactive
        await Cart.at(key).get()
    rig.link.flowing.clear()  # each call arrives together with its cancellation, as in a worker that was paused
    calls = [asyncio.ensure_future(Cart.at(key, timeout=0.05).work()) for key in keys]
    await asyncio.sleep(0)
    if ending == "cancel":
        for call in calls:
            call.cancel()
    else:
        time.sleep(0.06)
    await asyncio.gather(*calls, return_exceptions=True)
    await rig.client.get("any")  # lets the cancellations reach the link
    rig.link.flowing.set()
    assert await asyncio.gather(*(Cart.at(key).add(1) for key in keys)) == [1] * len(keys)


@pytest.mark.parametrize("kind", [q.call, q.read])
@rigged
async def test_key_waits_for_the_thread_of_a_method_that_timed_out(rig, kind):
    release, inside = threading.Event(), []

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @kind
        def block(self) -> None:
            inside.append(self.key)
            release.wait(PATIENCE)
            inside.pop()

        @q.call
        def count_threads(self) -> int:
            return len(inside)

    await rig.start()
    await time_out(lambda timeout: Cart.at("a", timeout=timeout).block(), lambda: inside)
    second = asyncio.ensure_future(Cart.at("a").count_threads())
    await asyncio.wait([second], timeout=0.1)
    release.set()
    assert await second == 0


@rigged
async def test_key_waits_for_the_cleanup_of_an_interrupted_call(rig):
    work, cleanup = Gate(), Gate()

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call
        async def work(self) -> None:
            try:
                await work.wait()
            finally:
                await cleanup.wait()

    await rig.start()
    await time_out(lambda timeout: Cart.at("a", timeout=timeout).work(), lambda: work.arrivals)
    await cleanup.reached()
    read = asyncio.ensure_future(Cart.at("a").peek())
    await asyncio.wait([read], timeout=0.05)
    assert not read.done()
    cleanup.open()
    assert await read == 0


@rigged
async def test_stream_sees_only_committed_state(rig):
    written, look = Gate(), Gate()

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call(idempotent=True)
        async def add_and_fail(self) -> None:
            await self.add(100)
            await written.wait()
            raise ValueError

        @q.stream
        async def totals(self) -> AsyncIterator[int]:
            yield await self.state.get(int, default=0)
            await look.wait()
            yield max(self.total, await self.state.get(int, default=0))

    await rig.start()
    await Cart.at("a").add(1)
    async with contextlib.aclosing(Cart.at("a").totals()) as totals:
        assert await anext(totals) == 1
        call = asyncio.ensure_future(Cart.at("a").add_and_fail())
        await written.reached()
        look.open()
        await Cart.at("b").get()  # the stream has looked by now
        written.open()
        with contextlib.suppress(ConnectionLost):  # the stream may end with its instance
            assert await anext(totals) == 1
    with pytest.raises(CallFailed):
        await call


# A call that has started does not depend on its caller


async def abandon(rig, ending, call, gate):
    """Make a call from a new caller, which goes away when the call has reached the gate."""
    async with rig.app.connect(rig.client):
        task = asyncio.ensure_future(call())
        await gate.reached()
        if ending == "disconnect":
            rig.link.reset()
        if ending != "exit":
            task.cancel()
            await asyncio.wait([task])
    await asyncio.gather(task, return_exceptions=True)


@plain_and_idempotent
@pytest.mark.parametrize("ending", ["cancel", "disconnect", "exit"])
@rigged
async def test_call_finishes_without_its_caller(rig, ending, idempotent):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Order(Counter):
        @q.call(idempotent=idempotent)
        async def place(self) -> None:
            await self.add(1)
            await gate.wait()
            await self.remind("unpaid", after=3600)

    await rig.start()
    await abandon(rig, ending, lambda: Order.at("a").place(), gate)
    await Order.at("b").add(1)  # the worker has heard of the caller's end by now
    gate.open()
    assert await Order.at("a").get() == 1
    assert await rig.count_rows("reminders") == 1


@pytest.mark.parametrize("kind", ["read", "stream"])
@pytest.mark.parametrize("ending", ["cancel", "disconnect", "exit"])
@rigged
async def test_reads_and_streams_end_with_their_caller(rig, kind, ending):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.read
        async def read(self) -> None:
            await gate.wait()

        @q.stream
        async def stream(self) -> AsyncIterator[None]:
            yield await gate.wait()

    async def call():
        cart = Cart.at("a", timeout=3600)
        await (cart.read() if kind == "read" else anext(cart.stream()))

    await rig.start()
    await abandon(rig, ending, call, gate)
    await until(lambda: gate.cancellations, 1)
    assert await Cart.at("a").add(1) == 1


# Only a time limit or the loss of the slot interrupts a call


@rigged
async def test_interruption_at_the_deadline_is_logged_counted_and_shown(rig, caplog):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call(idempotent=True)
        async def dawdle(self) -> None:
            self.total += 100
            await self.state.put(self.total)
            await gate.wait()

    await rig.start()
    await Cart.at("a").get()
    await time_out(lambda timeout: Cart.at("a", timeout=timeout).dawdle(), lambda: gate.arrivals)
    assert await Cart.at("a").get() == 0
    assert gate.cancellations == gate.arrivals
    assert "dawdle" in caplog.text
    while not await rig.count_failures("dawdle"):
        await asyncio.sleep(0.01)


@plain_and_idempotent
@rigged
async def test_call_with_its_own_limit_outlives_the_deadline_of_its_caller(rig, idempotent):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call(timeout=600, idempotent=idempotent)
        async def work(self) -> None:
            await gate.wait()
            await self.add(await Cart.at("b").peek() + 1)

    await rig.start()
    await time_out(lambda timeout: Cart.at("a", timeout=timeout).work(), lambda: gate.arrivals)
    await asyncio.sleep(0.05)  # past the deadline on the worker's side too
    gate.open()
    assert await Cart.at("a").get() == gate.arrivals


@pytest.mark.parametrize("kind", [q.call, q.cast])
@rigged
async def test_own_limit_interrupts_a_method(rig, kind, caplog):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @kind(timeout=0.05)
        async def dawdle(self) -> None:
            await gate.wait()

    await rig.start()
    await Cart.at("a").get()
    with pytest.raises(Indeterminate) if kind is q.call else contextlib.nullcontext():
        await Cart.at("a", timeout=3600).dawdle()
    await until(lambda: rig.count_failures("dawdle"), 1)
    assert "dawdle" in caplog.text
    assert await Cart.at("a").add(1) == 1


@plain_and_idempotent
@rigged
async def test_thread_cannot_write_after_its_time_limit(rig, idempotent):
    loop, release, started, errors = asyncio.get_running_loop(), threading.Event(), threading.Event(), []

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call(idempotent=idempotent, timeout=0.1)
        def dawdle(self) -> None:
            started.set()
            release.wait(PATIENCE)
            for write in (self.state.put(100), self.remind("late", after=3600)):
                errors.append(asyncio.run_coroutine_threadsafe(write, loop).exception())  # noqa: PERF401

    await rig.start()
    await Cart.at("a").get()
    await time_out(lambda timeout: Cart.at("a", timeout=timeout).dawdle(), started.is_set)
    await Cart.at("b").get()  # the worker knows by now that all attempts were given up
    await asyncio.sleep(0.15)  # past the limit
    release.set()
    assert await Cart.at("a").get() == 0
    assert [isinstance(error, QuorateError) for error in errors[:2]] == [True, True]
    assert await rig.count_rows() == 0


@rigged
async def test_loss_of_the_slot_interrupts_a_call(rig, caplog):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call
        async def dawdle(self) -> None:
            await gate.wait()

    await rig.start()
    call = asyncio.ensure_future(Cart.at("a", timeout=3600).dawdle())
    await gate.reached()
    await end_session(rig.worker)
    with pytest.raises(Indeterminate):
        await call
    assert await Cart.at("a").add(1) == gate.cancellations == 1
    assert "dawdle" in caplog.text
    await until(lambda: rig.count_failures("dawdle"), 1)


@rigged
async def test_hand_over_lets_a_call_finish_its_nested_calls_within_its_slot(rig):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Account(Counter):
        @q.call
        async def transfer(self) -> None:
            await self.add(-1)
            await gate.wait()
            await Account.at("b").add(1)

    await rig.start()
    call = asyncio.ensure_future(Account.at("a").transfer())
    await gate.reached()
    await rig.begin_hand_over()
    gate.open()
    await call
    assert [await Account.at(key).get() for key in "ab"] == [-1, 1]


# Casts


@rigged
async def test_large_cast_runs_although_its_caller_exits_at_once(rig):
    @rig.app.sharded(slots=1)
    class Album(Counter):
        @q.cast
        async def upload(self, photo: bytes) -> None:
            await self.add(len(photo))

    await rig.start()
    async with rig.app.connect(rig.client):
        await Album.at("a").upload(bytes(1_000_000))
    await until(Album.at("a").get, 1_000_000)


@rigged
async def test_waiting_casts_follow_their_key_to_the_next_worker(rig):
    gate, finished = Gate(), []

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.cast
        async def work(self, number: int) -> None:
            await gate.wait()
            finished.append(number)

    await rig.start()
    for number in range(50):
        await Cart.at("a").work(number)
    await Cart.at("b").get()
    await rig.begin_hand_over()
    gate.open()
    await until(lambda: finished, list(range(50)))


@local_and_remote
@rigged
async def test_casts_wait_and_run_beyond_the_deadline_of_their_caller(rig, remote):
    gate, finished = Gate(), []

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.cast
        async def work(self, number: int) -> None:
            await gate.wait()
            finished.append(number + await Cart.at("b").peek())

    await rig.start(remote=remote)
    await Cart.at("a").get()
    for number in range(100):
        await Cart.at("a", timeout=0.05).work(number)
    await gate.reached()
    await asyncio.sleep(0.1)  # past all deadlines
    gate.open()
    await Cart.at("a").get()
    assert finished == list(range(100))


@rigged
async def test_dropped_casts_are_logged_and_counted(rig, caplog):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.cast
        async def flood(self) -> None:
            await gate.wait()

    await rig.start()
    await Cart.at("a").flood()
    await gate.reached()
    for _ in range(1007):  # 1,000 may wait
        await Cart.at("a").flood()
    await until(lambda: rig.count_failures("flood"), 7)
    assert "flood" in caplog.text
    gate.open()
    await until(lambda: gate.arrivals, 1001)


# Deadline, call chain and context variables end with the invocation


@plain_and_idempotent
@pytest.mark.parametrize("target", ["own", "other"])
@rigged
async def test_task_that_a_call_leaves_behind_is_an_ordinary_caller(rig, idempotent, target):
    gate, tasks = Gate(), []

    async def later():
        await gate.wait()
        await Cart.at(target).add(1)

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call(idempotent=idempotent)
        async def spawn(self) -> None:
            tasks.append(asyncio.create_task(later()))

    await rig.start()
    timeout = 0.025
    while not tasks:
        timeout *= 2
        with contextlib.suppress(Indeterminate, Overloaded, Unreachable):
            await Cart.at("own", timeout=timeout).spawn()
    await Cart.at("own").get()
    await asyncio.sleep(timeout)
    gate.open()
    await asyncio.gather(*tasks)
    assert await Cart.at(target).get() == len(tasks)


@local_and_remote
@rigged
async def test_each_invocation_starts_with_a_clean_context(rig, remote):
    user, seen = contextvars.ContextVar("user", default=None), {}

    def visit(place):
        seen.setdefault(place, set()).add(user.get())
        user.set(place)

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        async def on_activate(self) -> None:
            visit("activation")

        @q.call
        def in_thread(self) -> None:
            visit("thread")

        @q.call
        async def in_task(self) -> None:
            visit("call")
            self.every(0.01, self.tick)
            await self.remind("now", after=0)
            await Cart.at("nested").in_thread()

        @q.stream
        async def stream(self) -> AsyncIterator[None]:
            yield visit("stream")

        async def tick(self) -> None:
            visit("timer")

        async def on_reminder(self, name: str) -> None:
            visit("reminder")

    await rig.start(remote=remote)
    user.set("caller")
    for key in "aab":
        await asyncio.gather(Cart.at(key).in_thread(), Cart.at(key).in_task(), Cart.at(key).in_task())
        assert [value async for value in Cart.at(key).stream()] == [None]
    await until(lambda: len(seen), 6)
    assert seen == {place: {None} for place in seen}
    assert user.get() == "caller"
