"""Runs on each kind of store, and their way from one store to another. ``--over`` chooses another cluster."""

import asyncio
import functools

import pytest

import quorate.aio
from app.admin.conftest import Shell, database, on_every_store, store
from app.support.apps.scripted_workflow_app import Declined, Payment, World
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate import Unsupported
from quorate.app.stores.cluster import ClusterStore

__all__ = ["database", "store"]


async def checkout(world, self, input):
    self.on_failure(world.Stock.at("x").add, -1)
    await world.Stock.at("x").add(1)
    await asyncio.gather(*(self.do(f"s{number}") for number in range(150)))
    await world.Flow.at("child").start(None)
    await self.do("gate")
    await self.sleep(0.01)
    await self.do(f"decline {(await self.paid.wait(timeout=3600)).id} {await world.Flow.at('child').result()}")


async def interrupt(world, client, store, monkeypatch):
    """Stop a worker during a step, with a signal that the run has not read."""
    monkeypatch.setattr("quorate.app.workflows.operations.driver.FINISH_SECONDS", 0.0)
    world.scripts["child"] = lambda self, input: self.go.wait()
    async with world.app.run(client, store=store) as worker:
        worker.engine.waits_for_attempts = False
        await world.start(functools.partial(checkout, world))
        await world.gates["gate"].reached()
        await world.Flow.at("run", timeout=PATIENCE).signal(world.Flow.paid, Payment("p"))
    world.gates["gate"].open()


async def complete(world):
    await until(lambda: world.log.count("gate"), 2)
    await world.Flow.at("child", timeout=PATIENCE).signal(world.Flow.go, "c")
    with pytest.raises(Declined):
        await world.Flow.at("run").result(timeout=PATIENCE)
    assert world.log[150:] == ["gate", "gate", "decline p c"]
    assert await world.Stock.at("x", timeout=PATIENCE).total() == 0


@on_every_store
@in_event_loop
async def test_run_continues_after_an_export_and_an_import(url, store, tmp_path, monkeypatch):
    world, archive = World(), str(tmp_path / "archive")
    async with quorate.aio.connect(url, timeout=PATIENCE) as client:
        await interrupt(world, client, store, monkeypatch)
    await asyncio.to_thread(Shell(url).run, "export flows", archive, f"--store={store}")
    await asyncio.to_thread(Shell(f"{url}-new").run, "import flows", archive)
    async with world.app.run(f"{url}-new"):
        await complete(world)
        assert [status.status async for status in world.app.runs(world.Flow)] == ["completed", "failed"]


class SmallStore:
    """A user's own store, with nothing but the required methods and with low limits."""

    entries_max, value_max = 7, 32_768

    def __init__(self, inner):
        for name in ("take", "load", "get", "scan", "due", "keys", "entries"):
            setattr(self, name, getattr(inner, name))
        self._inner = inner

    def commit(self, commit):
        assert len(commit.entries) <= self.entries_max
        return self._inner.commit(commit)


@in_event_loop
async def test_runs_need_no_optional_part_of_a_store_except_to_be_listed(monkeypatch):
    world = World()
    async with quorate.aio.local() as client:
        small = SmallStore(ClusterStore(client.namespace(".quorate/app/flows/")))
        await interrupt(world, client, small, monkeypatch)
        async with world.app.run(client, store=small):
            await complete(world)
            with pytest.raises(Unsupported):
                await anext(world.app.runs(world.Flow))
