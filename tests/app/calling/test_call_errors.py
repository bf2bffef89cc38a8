"""Errors of calls tell the truth, and nothing that user code raises ends the worker."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
from collections.abc import AsyncIterator

import pytest

import quorate.app as q
from app.support.fault_rig import PATIENCE, Counter, Gate, rigged, until
from quorate import (
    CallFailed,
    ConfigError,
    ConnectionLost,
    Indeterminate,
    InvalidArgument,
    NoQuorum,
    NotHappened,
    Overloaded,
    QuorateError,
    RequestTimeout,
    Unreachable,
)

pytestmark = pytest.mark.portable

# Errors tell the truth


@pytest.mark.parametrize("idempotent", [False, True], ids=["plain", "idempotent"])
@pytest.mark.parametrize("writer", ["itself", "nested"])
@pytest.mark.parametrize("mistake", ["type", "encoding", "argument", "cycle", "overloaded", "unreachable"])
@rigged
async def test_error_after_a_write_does_not_claim_that_nothing_happened(rig, idempotent, writer, mistake):
    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call(idempotent=idempotent)
        async def work(self) -> int:
            await (self if writer == "itself" else Cart.at("b")).add(1)
            if mistake == "argument":
                await Cart.at("b").add("one")
            elif mistake == "cycle":
                await Cart.at("a").get()
            elif mistake in ("overloaded", "unreachable"):
                raise (Overloaded if mistake == "overloaded" else Unreachable)("from a nested call")
            return "one" if mistake == "type" else object()

    await rig.start()
    with pytest.raises(QuorateError) as raised:
        await Cart.at("a").work()
    stored = await Cart.at("a").get() + await Cart.at("b").get()
    assert stored <= (0 if isinstance(raised.value, (NotHappened, InvalidArgument)) else 1), repr(raised.value)


@rigged
async def test_plain_write_is_durable_when_it_returns_and_is_not_repeated(rig):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call
        async def work(self) -> None:
            await self.add(1)
            await gate.wait()

    await rig.start()
    call = asyncio.ensure_future(Cart.at("a").work())
    await gate.reached()
    assert await rig.count_rows("state") == 1
    rig.link.reset()
    with pytest.raises(ConnectionLost):
        await call
    gate.open()
    assert await Cart.at("a").get() == 1


@rigged
async def test_read_that_writes_is_refused(rig):
    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.read
        async def sneak(self) -> int:
            return await self.add(1)

    await rig.start()
    with pytest.raises(CallFailed, match=r"sneak\(\) is a @read, so it may not write"):
        await Cart.at("a").sneak()
    assert await Cart.at("a").add(1) == 1


@rigged
async def test_stored_call_does_not_seem_to_have_raised_when_its_repetition_cannot_activate_the_key(rig):
    activations = []

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        async def on_activate(self) -> None:
            activations.append(self.key)
            if len(activations) == 2:
                raise NoQuorum("the store is still away")
            await super().on_activate()

    await rig.start(tapped=True)
    rig.store.hold_next_commit(error=ConnectionLost("injected")).open()
    with contextlib.suppress(Indeterminate):
        await Cart.at("a").add(10)
    assert await Cart.at("a").get() == 10


@pytest.mark.parametrize("error", [ConfigError, NoQuorum])
@rigged
async def test_refused_commit_does_not_deny_the_nested_call_before_it(rig, error):
    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call(idempotent=True)
        async def work(self) -> int:
            await Cart.at("b").add(1)
            if await self.add(1) == 1 and len(rig.store.commits) == 1:
                rig.store.hold_next_commit(error=error("injected"), is_stored=False).open()
            return self.total

    await rig.start(tapped=True)
    assert (await Cart.at("a").work(), await Cart.at("b").get()) == (1, 1)


@pytest.mark.parametrize("refusal", ["error", "result"])
@rigged
async def test_delayed_attempt_does_not_take_effect_after_its_repetition_was_answered(rig, refusal):
    @rig.app.sharded(slots=1)
    class Account(Counter):
        @q.call(idempotent=True)
        async def withdraw(self, cents: int) -> bool:
            if self.total >= cents:
                await self.add(-cents)
                return True
            if refusal == "error":
                raise ValueError("insufficient")
            return False

    await rig.start()
    account = Account.at("a")
    await account.get()
    with rig.link.delay_requests() as delay:
        withdrawal = asyncio.ensure_future(account.withdraw(10))
        await delay.reached()
    rig.link.reset_callers()
    with contextlib.suppress(CallFailed):
        assert await withdrawal is False
    await account.add(100)
    delay.open()
    await until(lambda: rig.link.connections, 1)
    assert await account.get() == 100


@pytest.mark.parametrize("error", [NoQuorum, RequestTimeout])
@pytest.mark.parametrize("kind", ["idempotent", "read", "plain"])
@pytest.mark.parametrize("operation", ["get", "scan", "load"])
@rigged
async def test_call_that_may_be_repeated_waits_for_a_store_that_cannot_be_read(rig, operation, kind, error):
    decorator = {"idempotent": q.call(idempotent=True), "read": q.read, "plain": q.call}[kind]

    @rig.app.sharded(slots=1)
    class Stock(q.Component[str]):
        @decorator
        async def count(self) -> int:
            items = self.state.map("items", int)
            return await items.get("bolts", default=7) + len([item async for item in items.items()])

    async def fail_once(address, *arguments):
        if address.key != b"a":  # the worker's probe
            return await getattr(rig.store.store, operation)(address, *arguments)
        delattr(rig.store, operation)
        raise error("injected")

    await rig.start(tapped=True)
    setattr(rig.store, operation, fail_once)
    if kind == "plain":
        with pytest.raises(CallFailed, match="injected"):
            await Stock.at("a", timeout=PATIENCE).count()
    assert await Stock.at("a", timeout=PATIENCE).count() == 7
    assert operation not in vars(rig.store)


# Nothing that user code raises ends the worker


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt, asyncio.CancelledError, GeneratorExit, StopIteration])
@rigged
async def test_any_exception_fails_only_its_invocation(rig, error):
    # As `quorate app run` does. Without a handler, a KeyboardInterrupt may be a real Ctrl-C, and ends the program.
    asyncio.get_running_loop().add_signal_handler(signal.SIGINT, asyncio.current_task().cancel)
    visits = {}

    def fail_once(place):
        visits[place] = visits.get(place, 0) + 1
        if visits[place] == 1:
            raise error

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        def __init__(self) -> None:
            fail_once("init")

        async def on_activate(self) -> None:
            fail_once("activate")
            self.every(0.01, self.tick)
            await super().on_activate()

        async def on_deactivate(self, reason: str, deadline: float) -> None:
            raise error

        @q.call
        async def call(self) -> None:
            fail_once("call")

        @q.call(idempotent=True)
        def thread(self) -> None:
            fail_once("thread")

        @q.read
        async def read(self) -> None:
            fail_once("read")

        @q.stream
        async def stream(self) -> AsyncIterator[None]:
            yield fail_once("stream")

        @q.cast
        async def cast(self) -> None:
            await self.remind("now", after=0)
            fail_once("cast")

        async def tick(self) -> None:
            fail_once("timer")

        async def on_reminder(self, name: str) -> None:
            fail_once("reminder")

        async def health(self) -> None:
            raise error

    @rig.app.on("news")
    async def listen(number: int) -> None:
        fail_once("subscriber")

    @rig.app.every(1e9, retry=0, overlap="queue")
    async def job() -> None:
        fail_once("job")

    await rig.start()
    cart = Cart.at("a")
    for call in (cart.get, cart.get, cart.call, cart.thread, cart.read, lambda: anext(cart.stream())):
        with pytest.raises(CallFailed):
            await call()
    await cart.cast()
    for number in range(2):
        await rig.app.broadcast("news", number)
        await rig.app.trigger("job")
    await until(lambda: [place for place in ("timer", "reminder", "subscriber", "job") if visits.get(place, 0) < 2], [])
    assert await rig.worker.health()
    assert await cart.add(1) == 1


@rigged
async def test_exit_in_a_task_of_a_call_fails_only_that_call(rig):
    async def leave():
        sys.exit()

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call
        async def gather(self) -> None:
            await asyncio.gather(leave())

        @q.call
        def wait(self) -> None:
            q.wait(leave())

    await rig.start()
    for call in (Cart.at("a").wait, Cart.at("a").gather):
        with pytest.raises(CallFailed, match="SystemExit"):
            await call()
    assert await Cart.at("a").add(1) == 1


@rigged
async def test_exception_that_cannot_be_printed_fails_its_call(rig):
    class Unprintable(Exception):
        def __str__(self):
            return self.missing

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call
        async def fail(self) -> None:
            raise Unprintable

    await rig.start()
    with pytest.raises(CallFailed, match="Unprintable"):
        await Cart.at("a").fail()


@rigged
async def test_cancelling_the_task_of_a_finished_call_harms_no_other_call(rig):
    gate, tasks = Gate(), []

    @rig.app.sharded(slots=1)
    class Search(Counter):
        @q.call
        async def quick(self) -> None:
            tasks.append(asyncio.current_task())

        @q.call
        async def slow(self) -> str:
            await gate.wait()
            return "finished"

    await rig.start()
    await Search.at("a").quick()
    slow = asyncio.ensure_future(Search.at("b").slow())
    await gate.reached()
    tasks[0].cancel()
    gate.open()
    assert await slow == "finished"
