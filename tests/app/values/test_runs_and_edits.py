"""Values in steps, reminders and an operator's edits."""

import dataclasses
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel, PositiveInt

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from quorate.app.admin.edits import restore_hidden_parts
from quorate.app.model.extensions import Extensions
from quorate.app.values.json import from_json, show
from quorate.app.workflows.machine import requests
from quorate.testing import run_app

app = q.App("payments")


@dataclasses.dataclass
class Payment:
    cents: PositiveInt


@dataclasses.dataclass
class Foreign(Payment):
    currency: str = "JPY"


@dataclasses.dataclass
class Domestic(Payment):
    currency: str = "EUR"


@app.task
async def announce(payment: Payment) -> int:
    return 0


@app.workflow(slots=1)
class Book(q.Workflow[str, int]):
    async def run(self, mistake: str) -> int:
        payment = {"argument": Foreign(500), "constraint": Payment(0)}.get(mistake, Payment(500))
        booked = await self.book(payment, mistake)
        return booked.cents + await announce.execute(payment if payment.cents else booked)

    @q.step
    async def book(self, payment: Payment, mistake: str) -> Payment:
        return Foreign(500) if mistake == "result" else Payment(500)


@app.workflow(slots=1)
class Load(q.Workflow[int, str]):
    async def run(self, cents: int) -> str:
        return (await self.load(cents)).currency

    @q.step
    async def load(self, cents: int) -> Domestic:
        return {"cents": cents, "fax": "110"}  # as stored by a version that had `fax`, and no `currency`


@app.sharded(slots=1)
class Account(q.Component[str]):
    async def on_activate(self) -> None:
        self.balance = await self.state.get(int, default=100)

    @q.call
    async def plan_fee(self) -> None:
        await self.remind("fee", after=60)

    async def on_reminder(self, name: str) -> None:
        self.balance -= 5
        raise ConnectionError("the bank is away")

    @q.read
    async def show(self) -> int:
        return self.balance


@in_event_loop
async def test_step_that_would_lose_a_field_is_stuck_unless_its_run_began_under_the_old_rules(monkeypatch):
    async def is_stuck(run):
        return (await run.status()).status == "stuck"

    async with run_app(app):
        for mistake, reason in (
            ("argument", "without currency"),
            ("result", "without currency"),
            ("constraint", "than 0"),
        ):
            await (run := Book.at(mistake)).start(mistake)
            await until(lambda run=run: is_stuck(run))
            assert reason in (await run.status()).reason
            await run.cancel()
        monkeypatch.setattr(requests, "FORMAT", 7)
        for mistake in "argument", "result", "constraint":
            assert await Book.at(f"old {mistake}").execute(mistake, timeout=30) == 500
        assert await Load.at("old").execute(500, timeout=30) == "EUR"


@in_event_loop
async def test_change_of_a_failed_reminder_is_gone():
    async with run_app(app) as rig:
        await Account.at("anna").plan_fee()
        await rig.clock.advance(61)
        assert await Account.at("anna").show() == 100


class Draft(BaseModel):
    title: str = ""
    is_public: bool = True
    data: dict[str, Any] = {}


@pytest.mark.parametrize("total", ["15", "16"])
def test_edit_keeps_types_and_unset_fields(total):
    extensions = Extensions()
    stored, _ = extensions.checks.encode_state(Draft(title="a", data={"total": Decimal(15)}), Draft)
    edited = restore_hidden_parts(from_json(show(stored) | {"title": "b", "data": {"total": total}}), stored)
    draft = extensions.codec.decode(edited, Draft)
    assert draft.model_dump(exclude_unset=True) == {"title": "b", "data": {"total": Decimal(total)}}
