"""The erasure of ended runs beside failing commits, moves, migrations, health checks and older journals."""

import asyncio
import functools

import pytest

import quorate.app as q
from app.admin.conftest import Shell, database, on_every_store, store
from app.support.apps.scripted_workflow_app import DAY, count_rows, in_world
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, row_keys, until
from quorate import Indeterminate, Unreachable
from quorate.app.health import status
from quorate.app.workflows.journal import retention

__all__ = ["database", "store"]


async def one_step(self, input):
    return await self.do("a")


async def parent(world, self, input):
    await asyncio.gather(self.sleep(1), self.sleep(1))
    if input is None:
        self.restart("again")
    return await world.Flow.at("child").execute(None)


def test_erasure_that_waits_for_its_batch_is_far_from_overdue():
    assert retention.ERASURE_DELAY_SECONDS_MAX <= status.LATE_SECONDS / 2


@pytest.mark.portable
@pytest.mark.parametrize("number", range(3))
@pytest.mark.parametrize("outcome", ["refused", "lost", "stored"])
@in_world
async def test_store_is_empty_again_after_a_commit_of_the_erasure_has_failed(world, outcome, number):
    async def fail(commit):
        if outcome == "stored":
            await write(commit)
        raise Unreachable("away") if outcome == "refused" else Indeterminate("no answer")

    def commit(one):
        seen.append(one.address.key)
        return fail(one) if seen.count(one.address.key) == number + 1 else write(one)

    before, world.scripts["child"] = await count_rows(world), one_step
    await world.run(one_step, "short")
    run = await world.run(functools.partial(parent, world))
    await world.rig.clock.advance(2)
    assert await run.result(timeout=PATIENCE) == "A"
    await world.rig.clock.advance(DAY - 10)
    seen, store = [], world.rig.running.store
    write, store.commit = store.commit, commit
    await world.rig.clock.advance(60)
    assert [status async for status in world.app.runs(world.Flow)] == []
    await world.rig.clock.advance(3 * DAY)
    assert await count_rows(world) == before


@on_every_store
@in_event_loop
async def test_runs_go_on_and_are_erased_after_an_import_with_other_slots(url, store, tmp_path):
    def declare(slots, retention):
        app = q.App("flows")

        @app.workflow(slots=slots, retention=retention)
        class Flow(q.Workflow[bool, None]):
            async def run(self, is_stuck: bool) -> None:
                assert not (is_stuck and slots == 2)

        return app, Flow

    app, flow = declare(2, 1)
    async with app.run(url, store=store, ttl=PATIENCE) as worker:
        worker.engine.dispatcher.scheduler.kinds["ended runs"].attempt = lambda item: asyncio.Event().wait()
        for number in range(10):
            run = flow.at(str(number), timeout=PATIENCE)
            await (run.start(True) if number % 2 else run.execute(False))
    archive = str(tmp_path / "archive")
    await asyncio.to_thread(Shell(url).run, "export flows", archive, f"--store={store}")
    await asyncio.to_thread(Shell(f"{url}-new").run, "import flows", archive, "--slots=Flow=7")
    app, flow = declare(7, 0)
    async with app.run(f"{url}-new", ttl=PATIENCE) as worker:
        await until(lambda: row_keys(worker.client, worker.store, "reminders", "search"), [])
