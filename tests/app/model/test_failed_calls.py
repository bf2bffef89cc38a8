"""What a failed method has done to the instance's copy of its state is gone."""

import asyncio
import dataclasses
from collections import Counter
from datetime import timedelta

import pydantic
import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate import CallFailed, RequestTimeout
from quorate.app.model.attributes import StateAttributes
from quorate.testing import run_app

app, activations = q.App("failures"), Counter()


class Limits(pydantic.BaseModel):
    by_day: dict[str, list[int]] = {"monday": [100]}


@dataclasses.dataclass(slots=True)
class Stored:
    balance: int = 100
    limits: Limits = dataclasses.field(default_factory=Limits)


class Wallet:
    def __init__(self, cents):
        self.cents = cents


@app.sharded(slots=1)
class Account(q.Component[str]):
    def __init__(self):
        self.attempts = 0
        self.log = []

    async def on_activate(self) -> None:
        activations[self.key] += 1
        self.stored = await self.state.get(Stored, default=Stored())
        self.balance, self.wallet = self.stored.balance, Wallet(self.stored.balance)
        self.debts = {}
        for name in range(5000 if self.key == "large" else 1):
            self.debts[name] = await self.state.map("debts", int).get("a", default=100) if not name else 0
        self.changes = q.Feed()

    @q.call
    async def begin_timer(self) -> None:
        self.every(60, lambda: self._fail("number"))

    async def _fail(self, change: str) -> None:
        self.attempts += 1
        self.log.append(change)
        match change:
            case "number":
                self.balance -= 500
            case "field":
                self.stored.balance -= 500
            case "deep":
                self.stored.limits.by_day["monday"][0] -= 500
            case "object":
                self.wallet.cents -= 500
            case "item":
                self.debts[0] -= 500
            case "undone":
                self.balance -= 500
                self.balance += 500
        raise ValueError("refused")

    @q.call(idempotent=True)
    async def withdraw(self, change: str) -> None:
        await self._fail(change)

    @q.call
    def withdraw_in_thread(self, change: str) -> None:
        q.wait(self._fail(change))

    @q.call
    async def hang(self) -> None:
        self.balance -= 500
        await asyncio.Future()

    @q.read
    async def show(self) -> list[int]:
        monday = self.stored.limits.by_day["monday"]
        return [self.balance, self.stored.balance, *monday, self.wallet.cents, self.debts[0], self.attempts]


@in_event_loop
async def test_change_of_a_failed_call_is_gone_and_a_call_without_one_keeps_its_instance():
    async with run_app(app) as rig:
        for method in "withdraw", "withdraw_in_thread":
            for change in "number", "field", "deep", "object", "item", "none", "undone":
                account, stays = Account.at(key := f"{method} {change}"), change in ("none", "undone")
                with pytest.raises(CallFailed, match="refused"):
                    await getattr(account, method)(change)
                assert (await account.show(), activations[key]) == ([*5 * [100], int(stays)], 2 - stays), key
        with pytest.raises(CallFailed, match="refused"):
            await Account.at("large").withdraw("item")
        await Account.at("late").show()
        with pytest.raises(RequestTimeout):
            await Account.at("late", timeout=0.2).hang()
        await Account.at("timer").begin_timer()
        await rig.clock.advance(timedelta(seconds=61))
        for key in "large", "late", "timer":
            assert await Account.at(key).show() == [*5 * [100], 0], key
        assert activations["timer"] > 1


def test_class_without_a_copy_of_its_state_pays_nothing():
    class Plain(q.Component[str]):
        async def on_activate(self) -> None:
            self.calls = 0
            self.seen = set()

        async def add(self) -> None:
            self.seen.add(self.calls)
            self.calls += 1
            await self.state.put(await self.state.get(int, default=0) + 1)

    assert StateAttributes(Plain).guard(Plain.add) is Plain.add
