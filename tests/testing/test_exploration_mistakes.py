"""``explore`` finds the usual mistakes in a saga at the right step, and raises no alarm for correct workflows."""

import asyncio
import random
import uuid
from collections import Counter

import pytest

import quorate.app as q
from quorate.testing import ExplorationFailed, explore, run_app


class Bank:
    """Each request lets other tasks run before it takes effect, as one over a network does."""

    def __init__(self):
        self.charges, self.refunds, self.voided, self.is_shipped = {}, [], set(), False

    @property
    def balance(self):
        return sum(self.charges.values()) - sum(self.refunds)

    async def has_charged(self):
        await asyncio.sleep(0)
        return bool(self.charges)

    async def charge(self, cents, key=None):
        await asyncio.sleep(0)
        if not self.voided:
            self.charges.setdefault(key or len(self.charges), cents)

    async def refund(self, cents):
        await asyncio.sleep(0)
        self.refunds.append(cents)

    async def void(self):
        await asyncio.sleep(0)
        self.voided.add(True)
        self.charges.clear()


def saga(mistake):
    app = q.App("saga")

    @app.workflow(slots=1)
    class Checkout(q.Workflow[int, None]):
        bank: Bank

        async def run(self, cents: int) -> None:
            if mistake != "late undo":
                self.on_failure(self.refund, cents)
            try:
                await self.charge(cents)
            except q.Canceled:
                if mistake != "swallowed cancel":
                    raise
            if mistake == "late undo":
                self.on_failure(self.refund, cents)
            await self.label(random.random() if mistake == "random in run" else 0.0)
            await self.confirm()

        @q.step
        async def charge(self, cents: int) -> None:
            if mistake == "check, then act":
                if not await self.bank.has_charged():
                    await self.bank.charge(cents)
            else:
                keys = {"no key": None, "key made in the step": uuid.uuid4()}
                await self.bank.charge(cents, keys.get(mistake, q.step_id()))

        @q.step
        async def refund(self, cents: int) -> None:
            if mistake == "undo assumes its action":
                self.bank.refunds[:] = [cents]
            elif mistake == "undo cannot be repeated":
                if await self.bank.has_charged():
                    await self.bank.refund(cents)
            elif mistake == "undo leaves no mark":
                self.bank.charges.clear()
            else:
                await self.bank.void()

        @q.step
        async def label(self, number: float) -> None: ...

        @q.step
        async def confirm(self) -> None: ...

    async def scenario(rig, bank):
        await Checkout.at("o1").start(500)
        await rig.clock.advance(60)
        status = await Checkout.at("o1").status()
        assert bank.balance == (500 if status.status == "completed" else 0)

    return app, scenario, Checkout


MISTAKES = {
    "no key": "crash after Checkout.charge",
    "key made in the step": "error after Checkout.charge",
    "check, then act": "overlap at Checkout.charge",
    "late undo": "cancel after Checkout.charge",
    "undo assumes its action": "cancel before Checkout.charge",
    "undo cannot be repeated": "cancel after Checkout.charge, error after Checkout.refund",
    "swallowed cancel": "cancel before Checkout.charge",
    "random in run": "crash before Checkout.confirm",
}


def fakes():
    return {"bank": Bank()}


def find(mistake):
    """Explore with the kinds of faults that the mistake needs, which keeps the test short."""
    app, scenario, _ = saga(mistake)
    faults = [fault.split()[0] for fault in MISTAKES[mistake].split(", ")]
    with pytest.raises(ExplorationFailed) as caught:
        asyncio.run(explore(app, scenario, provide=fakes, faults=faults))
    return caught.value


@pytest.mark.parametrize("mistake", MISTAKES)
def test_mistake_is_found_at_its_step(mistake):
    findings = find(mistake).findings
    assert MISTAKES[mistake] in [finding.only for finding in findings]
    if mistake == "random in run":
        assert all("is stuck at" in str(one.error) and "label" in str(one.error) for one in findings)
    elif mistake != "undo cannot be repeated":
        assert {finding.point for finding in findings} == {"Checkout.charge"}


@pytest.mark.slow
@pytest.mark.parametrize("mistake", MISTAKES)
def test_mistake_is_found_in_each_of_twenty_repetitions(mistake):
    reports = {frozenset(finding.only for finding in find(mistake).findings) for _ in range(20)}
    assert len(reports) == 1
    assert MISTAKES[mistake] in reports.pop()


def test_plain_test_finds_none_of_the_mistakes():
    async def run(mistake):
        (app, scenario, _), bank = saga(mistake), Bank()
        async with run_app(app, provide={"bank": bank}) as rig:
            await scenario(rig, bank)
        return bank.balance

    assert [asyncio.run(run(mistake)) for mistake in MISTAKES] == [500] * 8


def test_correct_saga_raises_no_alarm():
    app, scenario, _ = saga("")
    faults = "crash", "error", "overlap", "late", "cancel", "move"
    result = asyncio.run(explore(app, scenario, provide=fakes, faults=faults))
    assert (result.points, result.trials, result.skipped) == (4, 3 * 9 + 7, 0)


def test_late_attempt_arrives_after_the_compensation():
    app, scenario, _ = saga("undo leaves no mark")
    only = "late at Checkout.charge, cancel before Checkout.label"
    with pytest.raises(ExplorationFailed, match=r"refund\(\).* runs.*\n.*charge\(\).* runs in the lost worker"):
        asyncio.run(explore(app, scenario, provide=fakes, only=only))


def test_report_tells_the_story_and_how_to_repeat_it():
    app, scenario, _ = saga("no key")
    with pytest.raises(ExplorationFailed) as caught:
        asyncio.run(explore(app, scenario, provide=fakes, only="crash after Checkout.charge"))
    [finding] = caught.value.findings
    assert (finding.point, finding.fault, finding.moment) == ("Checkout.charge", "crash", "after")
    assert caught.value.__cause__ is finding.error
    text, position = str(caught.value), 0
    for part in (
        "1. the step charge() of Checkout 'o1' runs (test_exploration_mistakes.py:",
        "2. FAULT: the worker dies before the outcome of the step charge()",
        "3. the step charge() of Checkout 'o1' runs",
        "Checkout 'o1' ends as completed",
        "the scenario raises AssertionError at test_exploration_mistakes.py:",
        "assert 1000 == 500",
        "q.step_id()",
        'only="crash after Checkout.charge"',
    ):
        position = text.index(part, position)


# Generated workflows

KINDS = "async", "plain", "limited", "call", "sleep", "signal", "child", "task", "together"
generated = q.App("generated")
permits = generated.limit("permits", concurrency=1)


class Ledger:
    """Each effect has a key, and undoing a name is final."""

    def __init__(self):
        self.keys, self.undone = {}, set()

    def count(self):
        return Counter(name for name in self.keys.values() if name not in self.undone)


@generated.sharded(slots=1)
class Account(q.Component[str]):
    ledger: Ledger

    @q.call(idempotent=True)
    async def add(self) -> None:
        await self.state.put(total := await self.state.get(int, default=0) + 1)
        await self.send(Account.at(self.key).announce, total)

    @q.call(idempotent=True)
    async def announce(self, total: int) -> None:
        self.ledger.keys[self.key, total] = self.key


@generated.task
def book(name: str, ledger: Ledger = q.resource()) -> None:
    ledger.keys[q.step_id()] = name


@generated.workflow(slots=1)
class Child(q.Workflow[str, None]):
    async def run(self, name: str) -> None:
        await book.execute(name)


@generated.workflow(slots=1)
class Program(q.Workflow[list[str], int]):
    ledger: Ledger
    go = q.Signal()

    async def run(self, kinds: list[str]) -> int:
        for number, kind in enumerate(kinds):
            self.on_failure(self.undo, name := str(number))
            if kind == "together":
                await asyncio.gather(self.act(name), self.plain(name), Account.at(name).add())
            else:
                await {
                    "async": self.act, "plain": self.plain, "limited": self.limited, "task": book.execute,
                    "call": lambda name: Account.at(name).add(), "child": Child.at(name).execute,
                    "sleep": lambda _: self.sleep(60), "signal": lambda _: self.go.wait(),
                }[kind](name)  # fmt: skip
        return len(kinds)

    @q.step
    async def act(self, name: str) -> None:
        await asyncio.sleep(0)
        self.ledger.keys[q.step_id()] = name

    @q.step(retry=q.Retry(attempts=1))
    def plain(self, name: str) -> None:
        self.ledger.keys[q.step_id()] = name

    @q.step(limit=permits)
    async def limited(self, name: str) -> None:
        self.ledger.keys[q.step_id()] = name

    @q.step
    async def undo(self, name: str) -> None:
        self.ledger.undone.add(name)


def explore_program(kinds, **options):
    async def scenario(rig, ledger):
        run = Program.at("p")
        await run.start(kinds)
        for kind in kinds:
            if kind == "signal":
                await run.signal(Program.go, None)
        for _ in range(kinds.count("sleep")):
            await rig.clock.advance(60)
        try:
            result = await run.result()
        finally:
            await rig.settle()
            assert (await run.status()).status == "completed" or not ledger.count()
        return result, ledger.count()

    return asyncio.run(explore(generated, scenario, provide=lambda: {"ledger": Ledger()}, **options))


ALL = "crash", "error", "overlap", "late", "cancel", "move"


def test_sample_of_a_workflow_with_each_kind_of_point_raises_no_alarm():
    result = explore_program(list(KINDS), faults=ALL, max_trials=8)
    assert result.trials == 8
    assert result.skipped > 100


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(len(KINDS)))
def test_generated_workflow_raises_no_alarm(seed):
    choices = random.Random(seed)
    kinds = [KINDS[seed], choices.choice(KINDS)]
    choices.shuffle(kinds)
    result = explore_program(kinds, faults=ALL, replay=seed % 3 == 1, workers=2 if seed % 4 == 3 else None)
    assert result.points >= 3
    assert result.skipped == 0
