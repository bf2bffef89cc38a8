"""Nothing grows with the age of an app, or with its deployments. tests/nightly/app_soak looks for further cases."""

import ast
import asyncio
import runpy
import time
import weakref
from pathlib import Path

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.support.stored_rows import rows
from quorate import aio
from quorate.app.cleanup import expiry
from quorate.app.database.breaker import Breaker
from quorate.app.delivery import orphans, poison
from quorate.testing import run_app

PATIENCE = 60
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def own_nodes(node):
    """Yield the syntax below a node, without the bodies of inner functions."""
    for child in ast.iter_child_nodes(node):
        yield child
        if not isinstance(child, FUNCTIONS):
            yield from own_nodes(child)


def declare():
    app = q.App("lasting")

    @app.daemon(per="worker")
    class Agent(q.Component[None]):
        @q.call(idempotent=True)
        async def greet(self, worker: str = "") -> None:
            if worker:
                await self.send(Agent.at(worker=worker).greet)

        @q.call
        async def write(self) -> None:
            await self.state.put(1)

    return app, Agent


@in_event_loop
async def test_task_that_polls_a_database_keeps_no_former_breakers():
    with Breaker(PATIENCE) as breaker:
        first = weakref.ref(breaker)
    for _ in range(200):  # asyncio keeps up to 100 canceled timers
        with Breaker(PATIENCE) as breaker:
            await asyncio.sleep(0)
    assert first() is None


def test_compiled_coroutines_define_no_functions():
    """The function and the coroutine's variables would refer to each other, and the collector can clear neither."""
    files = [path.with_name(f"{path.name.partition('.')[0]}.py") for path in Path(q.__file__).parents[1].rglob("*.so")]
    nodes = [node for file in files if file.exists() for node in ast.walk(ast.parse(file.read_bytes()))]
    functions = [node for node in nodes if isinstance(node, FUNCTIONS)]
    assert functions
    assert not [
        f"{inner.name} in {outer.name}"
        for outer in functions
        if any(isinstance(node, (ast.Await, ast.Yield, ast.YieldFrom)) for node in own_nodes(outer))
        for inner in own_nodes(outer)
        if isinstance(inner, FUNCTIONS)
    ]


def test_component_remembers_only_its_latest_warnings(caplog):
    definition = declare()[1].__quorate__
    for number in [*range(1000), 999, 0]:
        definition.warn_once(f"run {number}")
    assert caplog.messages[-3:] == ["Agent: run 998", "Agent: run 999", "Agent: run 0"]


@in_event_loop
async def test_worker_remembers_only_the_epochs_for_which_it_would_testify():
    async with run_app(declare()[0]) as rig:
        detector = poison.PoisonDetector(rig.running.host.environment, rig.running.watcher.table, lambda: True)
        for epoch in range(1000):
            detector.prepare_at(epoch, 0.0, "message", poison.TrialNote(0))
        assert detector._noted_epochs == set(range(1000 - poison.SURVIVED_MAX, 1000))


@in_event_loop
async def test_worker_forgets_the_daemon_that_it_has_swept_for_a_former_worker(monkeypatch):
    monkeypatch.setattr(orphans, "IDLE_SECONDS", 0.02)
    monkeypatch.setattr(orphans, "BUSY_SECONDS", 0.02)
    app, agent = declare()
    async with run_app(app, workers=2) as rig:
        first, second = rig.workers
        await until(lambda: first.client.count(prefix="places/"), 2)
        await agent.at(worker=first.name, timeout=PATIENCE).greet(second.name)
        await rig.settle()
        await rig.kill(second)
        rig.clock._now += 1000
        monkeypatch.setattr(time, "time", rig.clock.now)
        await until(lambda: first.client.count(prefix="places/"), 1)
        assert ("Agent", second.name) not in first.host._lost


@in_event_loop
async def test_heads_are_compacted_each_day_although_no_worker_lives_for_an_hour(monkeypatch):
    monkeypatch.setattr(expiry, "FIRST_EXPIRY_SECONDS", 0.0)
    monkeypatch.setattr(expiry, "COMPACT_SECONDS", 0.1)
    app = q.App("lasting")

    @app.singleton
    class Cart(q.Component[None]):
        @q.call
        async def change_mind(self) -> None:
            await self.state.map("items", int).put("tea", 1)
            await self.state.map("items", int).delete("tea")

    async def count_rows_after_short_life():
        expiry.COMPACT_SECONDS *= 2  # a slow machine needs a longer day
        async with app.run(client) as running:
            await asyncio.sleep(2 * expiry.COMPACT_SECONDS)
            return len(await rows(running))

    async with aio.local() as client:
        async with app.run(client):
            await Cart.at(timeout=PATIENCE).change_mind()
        await until(count_rows_after_short_life, 0)


@pytest.mark.parametrize(
    ("values", "is_growing"),
    [
        ([*range(60)], True),
        ([min(100 * minute, 2900) for minute in range(60)], False),
        ([100 * (minute % 7) for minute in range(60)], False),
        ([100] * 48 + [900] * 12, False),
        ([100 * (minute % 7) + 30 * minute for minute in range(60)], True),
    ],
    ids=["one for each deployment", "bounded", "sawtooth", "late backlog", "rising sawtooth"],
)
def test_soak_tells_a_leak_from_noise(values, is_growing):
    series = runpy.run_path(str(Path(__file__).parents[1] / "nightly/series.py"))
    assert series["is_growing"](values, 10) == is_growing
