"""An idempotent call is one commit: of its state, its reminders and its result, also when it is repeated."""

from __future__ import annotations

import asyncio
import contextlib
import re
from datetime import timedelta
from pathlib import Path

import pytest

import quorate.app as q
from app.support.apps import account_worker
from app.support.fault_rig import PATIENCE, Counter, Gate, rigged, run_with_rig, until
from backends.servers import CONSUL, Cluster, Unavailable
from quorate import CallFailed, ConnectionLost, InvalidArgument, NoQuorum, NotHappened, QuorateError
from quorate.app.state import view


@rigged
async def test_call_counts_once_when_its_connection_breaks_after_the_write(rig):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call(idempotent=True)
        async def add_slowly(self, amount: int) -> int:
            total = await self.add(amount)
            await gate.wait()
            return total

    await rig.start()
    call = asyncio.ensure_future(Cart.at("a").add_slowly(10))
    await gate.reached()
    rig.link.reset()
    await Cart.at("b").add(1)  # the caller has connected again
    gate.open()
    assert await call == await Cart.at("a").get() == 10


@rigged
async def test_instance_is_replaced_only_when_its_writes_are_dropped(rig):
    reasons = []

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call(idempotent=True)
        async def fail(self, amount: int) -> None:
            if amount:
                await self.add(amount)
            raise ValueError

        async def on_deactivate(self, reason: str, deadline: float) -> None:
            reasons.append(reason)

    await rig.start()
    cart = Cart.at("a")
    await cart.add(1)
    outcomes = await asyncio.gather(cart.fail(0), cart.fail(100), cart.peek(), cart.add(1), return_exceptions=True)
    assert list(map(type, outcomes[:2])) == [CallFailed, CallFailed]
    assert outcomes[2:] == [1, 2]
    assert reasons == ["failed"]


@pytest.mark.parametrize("write", ["value", "item", "item key", "outbox", "message", "reminder"])
@rigged
async def test_instance_is_replaced_when_its_first_write_is_refused(rig, write, monkeypatch):
    monkeypatch.setattr(view, "OUTBOX_MAX", 0)

    @rig.app.sharded(slots=1)
    class Account(Counter):
        @q.call(idempotent=True)
        async def pay(self) -> None:
            self.total -= 1
            await {
                "value": lambda: self.state.put(object()),
                "item": lambda: self.state.map("paid", int).put("a", object()),
                "item key": lambda: self.state.map("paid", int).delete("a" * 1000),
                "outbox": lambda: self.send(Account.at("b").add, 1),
                "message": lambda: self.send(Account.at("b").add, "one"),
                "reminder": lambda: self.remind("\udc80", after=1),
            }[write]()

    await rig.start()
    await Account.at("a").add(10)
    with pytest.raises(CallFailed, match=r"raised (InvalidArgument|Overloaded)"):
        await Account.at("a").pay()
    assert await Account.at("a").peek() == 10


@pytest.mark.parametrize("has_written", [False, True])
@pytest.mark.parametrize("handling", ["fallback", "retry"])
@rigged
async def test_middleware_cannot_commit_half_of_a_method(rig, handling, has_written):
    attempts = []

    @rig.app.middleware
    async def forgive(call, proceed):
        try:
            return await proceed()
        except ConnectionError:
            return await proceed() if handling == "retry" else None

    @rig.app.sharded(slots=1)
    class Account(Counter):
        @q.call(idempotent=True)
        async def pay(self) -> None:
            attempts.append(None)
            if has_written:
                await self.add(-10)
            if len(attempts) == 1:
                raise ConnectionError("the bank is away")
            await self.send(Account.at("b").add, 10)

    await rig.start()
    with pytest.raises(CallFailed, match="the bank is away") if has_written else contextlib.nullcontext():
        await Account.at("a").pay()
    assert await Account.at("a").get() == 0
    assert len(attempts) == (2 if handling == "retry" and not has_written else 1)


@rigged
async def test_call_that_raises_leaves_the_reminders_as_they_were(rig):
    delivered = []

    @rig.app.sharded(slots=1)
    class Order(Counter):
        @q.call(idempotent=True)
        async def place(self) -> None:
            await self.remind("unpaid", after=3600)

        @q.call(idempotent=True)
        async def pay(self) -> None:
            await self.state.put(1)
            await self.forget("unpaid")
            await self.remind("ship", after=0)
            raise ValueError

        async def on_reminder(self, name: str) -> None:
            delivered.append(name)

    await rig.start()
    await Order.at("a").place()
    with pytest.raises(CallFailed):
        await Order.at("a").pay()
    await rig.restart_after(7200)
    await until(lambda: rig.count_rows("reminders"), 0)
    assert delivered == ["unpaid"]
    assert await Order.at("a").get() == 0


@pytest.mark.parametrize("fate", ["stored", "raises", "too large", "refused", "lost", "unacknowledged"])
@rigged
async def test_state_maps_reminders_and_messages_are_stored_together_or_not_at_all(rig, fate):
    @rig.app.sharded(slots=1)
    class Account(Counter):
        @q.call(idempotent=True)
        async def transfer(self) -> None:
            await self.add(-5)
            await self.state.map("sent", int).put("t1", 5)
            await self.remind("statement", after=timedelta(days=30))
            await self.pay(5)
            if fate == "raises":
                raise ValueError
            if fate == "too large":
                for number in range(40):
                    await self.state.map("scans", bytes).put(str(number), bytes(500_000))

        @q.call(idempotent=True)
        async def pay(self, cents: int) -> None:
            await self.send(Account.at("ben").add, cents)

        @q.read
        async def count_sent(self) -> int:
            return len([item async for item in self.state.map("sent", int).items()])

    await rig.start(tapped=True)
    if fate in ("refused", "lost", "unacknowledged"):
        error = (NoQuorum if fate == "refused" else ConnectionLost)("injected")
        rig.store.hold_next_commit(error=error, is_stored=fate == "unacknowledged").open()
    anna = Account.at("anna")
    (error,) = await asyncio.gather(anna.transfer(), return_exceptions=True)
    if fate != "refused":
        assert (error is not None) == (fate in ("raises", "too large")), repr(error)
    if fate == "too large":
        assert error.type == "LimitExceeded"
        assert re.search(r"\d bytes", error.text), error.text
    count = int(error is None)
    assert (await anna.get(), await anna.count_sent(), await rig.count_rows("reminders")) == (-5 * count, count, count)
    await anna.pay(100)  # arrives after all earlier messages
    await until(Account.at("ben").get, 100 + 5 * count)


async def remind_many_times(rig, count):
    delivered = []

    @rig.app.sharded(slots=1)
    class Loan(Counter):
        @q.call(idempotent=True)
        async def grant(self, fails: bool) -> None:
            await self.add(1)
            for number in range(count):
                await self.remind(str(number), after=3600)
            if fails:
                raise ValueError

        @q.call(idempotent=True)
        async def waive(self, number: int) -> None:
            await self.forget(str(number))

        async def on_reminder(self, name: str) -> None:
            delivered.append(int(name))

    await rig.start()
    with pytest.raises(CallFailed):
        await Loan.at("a").grant(True)
    assert await rig.count_rows() == 0
    await Loan.at("a").grant(False)
    await Loan.at("a").waive(count - 1)
    await rig.restart_after(7200)
    await until(rig.count_rows, 1)
    assert sorted(delivered) == list(range(count - 1))
    assert await Loan.at("a").get() == 1


@rigged
async def test_call_sets_more_reminders_than_a_transaction_has_operations(rig):
    await remind_many_times(rig, rig.client.capabilities.transaction_operations + 5)


@rigged
async def test_many_reminders_are_delivered_although_their_expansion_fails_once(rig):
    delivered, count = [], rig.client.capabilities.transaction_operations + 5

    @rig.app.sharded(slots=1)
    class Loan(Counter):
        @q.call(idempotent=True)
        async def grant(self) -> None:
            for number in range(count):
                await self.remind(str(number), after=0)

        async def on_reminder(self, name: str) -> None:
            delivered.append(name)

    await rig.start(tapped=True)
    first = rig.store.hold_next_commit()
    call = asyncio.ensure_future(Loan.at("a").grant())
    await first.reached()
    second = rig.store.hold_next_commit(error=NoQuorum("injected"), is_stored=False)
    first.open()
    await call
    second.open()
    await until(lambda: len(delivered), count)


@pytest.mark.slow
def test_call_sets_25_reminders_over_consul():
    try:
        consul = Cluster(CONSUL)
    except Unavailable as reason:
        pytest.skip(str(reason))
    with consul:
        run_with_rig(remind_many_times, consul.url, count=25)


# Nested calls


@pytest.mark.slow
def test_transfer_credits_once_when_its_worker_is_killed_after_the_inner_call(url, start_workers):
    (doomed,) = start_workers("doomed", program=Path(account_worker.__file__))

    async def main():
        async with account_worker.app.connect(url):
            anna, ben = (account_worker.Account.at(key, timeout=PATIENCE) for key in ("anna", "ben"))
            transfer = asyncio.ensure_future(anna.transfer("ben", 10, kill="doomed"))
            await asyncio.to_thread(doomed.process.wait, PATIENCE)
            async with account_worker.app.run(url):
                await transfer
                assert (await anna.balance(), await ben.balance()) == (-10, 10)

    asyncio.run(main())


async def start_payer(rig, *attempts):
    """Declare a call that makes the next list of payments each time it runs. Only its last commit is stored."""
    remaining = list(attempts)

    @rig.app.sharded(slots=1)
    class Account(Counter):
        @q.call(idempotent=True)
        async def pay(self) -> list[int]:
            totals = [await Account.at(to).add(cents) for to, cents in remaining.pop(0)]
            await self.add(1)
            if remaining:
                rig.store.hold_next_commit(error=ConnectionLost("injected"), is_stored=False).open()
            return totals

    await rig.start(tapped=True)
    return Account


@rigged
async def test_repeated_call_finds_inner_results_by_target_and_number(rig):
    account = await start_payer(rig, [("b", 1), ("b", 1), ("c", 5)], [("c", 5), ("b", 1), ("b", 1)])
    assert await account.at("a").pay() == [5, 1, 2]
    assert [await account.at(key).get() for key in "abc"] == [1, 2, 5]


@rigged
async def test_repeated_inner_call_with_other_arguments_raises_and_is_not_undone(rig):
    account = await start_payer(rig, [("b", 1)], [("b", 2)])
    with pytest.raises(QuorateError, match="arguments") as raised:
        await account.at("a").pay()
    assert not isinstance(raised.value, (NotHappened, InvalidArgument))
    assert [await account.at(key).get() for key in "ab"] == [0, 1]


@rigged
async def test_inner_call_is_not_undone_when_the_repetition_chooses_another_target(rig):
    account = await start_payer(rig, [("b", 1)], [("c", 1)])
    await account.at("a").pay()
    assert [await account.at(key).get() for key in "abc"] == [1, 1, 1]


@rigged
async def test_inner_result_lives_as_long_as_the_outermost_id(rig):
    failing = {"a", "b"}

    @rig.app.sharded(slots=1)
    class Account(Counter):
        @q.call(idempotent=True)
        async def relay(self, path: str) -> int:
            total = await (Account.at(path[0]).relay(path[1:]) if path else self.add(1))
            if self.key in failing:
                raise ValueError
            return total

    await rig.start()
    with pytest.raises(CallFailed):
        await Account.at("a", idempotency_key="request").relay("bc")
    failing.clear()
    await rig.restart_after(23 * 3600)
    assert await Account.at("c").add(10) == 11
    assert await Account.at("a", idempotency_key="request").relay("bc") == 1
    assert await Account.at("c").get() == 11


@rigged
async def test_repeated_call_finds_the_result_of_an_inner_call_that_wrote_nothing(rig):
    answers = []

    @rig.app.sharded(slots=1)
    class Account(Counter):
        @q.call(idempotent=True)
        async def withdraw(self, cents: int) -> bool:
            return self.total >= cents and await self.add(-cents) >= 0

        @q.call(idempotent=True)
        async def buy(self) -> None:
            answers.append(await Account.at("wallet").withdraw(5))
            if not answers[-1]:
                await Account.at("card").add(-5)
                await gate.wait()

    gate = Gate()
    await rig.start()
    call = asyncio.ensure_future(Account.at("shop").buy())
    await gate.reached()
    rig.link.reset()
    await Account.at("wallet").add(10)
    gate.open()
    await call
    assert (await Account.at("wallet").get(), await Account.at("card").get()) == (10, -5), answers


@rigged
async def test_inner_call_finishes_after_the_outer_one_has_answered(rig):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Account(Counter):
        @q.call(idempotent=True)
        async def start(self) -> None:
            inner = asyncio.ensure_future(Account.at("b").transfer())
            await gate.reached()
            inner.cancel()  # as asyncio.wait_for() does

        @q.call(idempotent=True)
        async def transfer(self) -> None:
            await gate.wait()
            await Account.at("c").add(10)
            await self.add(-10)

    await rig.start()
    await Account.at("a").start()
    await Account.at("c").add(1)
    gate.open()
    assert [await Account.at(key).get() for key in "bc"] == [-10, 11]


# Idempotency keys


@pytest.mark.parametrize("request_id", ["r1", "a/b %2F \0 'é'"], ids=["plain", "odd"])
@rigged
async def test_idempotency_key_returns_the_first_result_for_a_day(rig, request_id):
    @rig.app.sharded(slots=1)
    class Cart(Counter): ...

    def add(key):
        return Cart.at(key, idempotency_key=request_id).add(1)

    await rig.start()
    assert await asyncio.gather(add("a"), add("a"), add("b")) == [1, 1, 1]
    await rig.restart_after(23 * 3600)
    assert await Cart.at("a").add(10) == 11
    assert await add("a") == 1
    assert await rig.count_rows("timed") == 2, "only results with an idempotency key have rows of their own"
    await rig.restart_after(2 * 3600)
    await until(lambda: rig.count_rows("timed"), 0)
    assert await add("a") == 12


@rigged
async def test_idempotency_key_keeps_the_result_of_a_call_that_wrote_nothing(rig):
    @rig.app.sharded(slots=1)
    class Account(Counter):
        @q.call(idempotent=True)
        async def withdraw(self, cents: int) -> bool:
            return self.total >= cents and await self.add(-cents) >= 0

    await rig.start()
    assert not await Account.at("a", idempotency_key="r1").withdraw(5)
    await Account.at("a").add(10)
    assert not await Account.at("a", idempotency_key="r1").withdraw(5)


@rigged
async def test_idempotency_key_refuses_other_arguments_and_plain_methods(rig):
    @rig.app.sharded(slots=1)
    class Cart(Counter): ...

    await rig.start()
    cart = Cart.at("a", idempotency_key="r1")
    assert await cart.add(1) == await cart.add(amount=1) == 1
    with pytest.raises(InvalidArgument, match="arguments"):
        await cart.add(2)
    with pytest.raises(QuorateError, match="idempotent"):
        await cart.get()
    assert await Cart.at("a").get() == 1
