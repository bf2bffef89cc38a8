"""A lost session or a failed commit discards no attempt and no outcome."""

import asyncio
import contextlib
import types

import pytest

import quorate.aio
import quorate.app as q
from app.support.apps.scripted_workflow_app import in_world
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, Gate, TappedStore, end_session, until
from quorate.app.core.records.runs import is_erasure
from quorate.app.placement import plan
from quorate.app.placement.table import PROCESSES
from quorate.app.workflows.attempts import detached, inquiries
from quorate.errors import Indeterminate, LimitExceeded, QuorateError

pytestmark = pytest.mark.portable


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(plan, "JOIN_PAUSE_SECONDS", 0.005)
    monkeypatch.setattr(inquiries, "PAUSE_SECONDS", 0.01)


async def start_at_gate(world):
    run = await world.start(lambda self, input: self.do("gate"))
    await world.gates["gate"].reached()
    return run, world.rig.worker_of(run)


@contextlib.asynccontextmanager
async def away(worker):
    """End a worker's session, and keep it from joining until the block ends."""
    gate, membership = Gate(), worker.membership
    membership._check_before_joining = gate.wait
    await membership._session.close()
    await gate.reached()
    try:
        yield
    finally:
        gate.open()


async def until_run_names(run, worker):
    async def is_named():
        return f"the worker {worker.name} " in (await run.status()).reason

    await until(is_named)


async def until_nothing_is_kept(worker):
    kept = worker.engine.detached
    await until(lambda: [kept.attempts, kept.origins, kept.holding_runs, kept._kept, kept._attempts_in_doubt], [{}] * 5)


@in_world(workers=1)
async def test_more_attempts_than_fit_into_a_commit_outlast_two_sessions(world):
    async def script(self, input):
        return await asyncio.gather(*(self.do("gate", number) for number in range(count)))

    worker = world.rig.running
    worker.store.entries_max, count = 20, 50
    run = await world.start(script)
    await until(lambda: len(world.log), count)
    await end_session(worker)
    await until(lambda: (len(worker.engine.detached.attempts), worker.engine.detached.list_doubts()), (count, []))
    await end_session(worker)
    world.gates["gate"].open()
    assert await run.result(timeout=PATIENCE) == ["GATE"] * count
    assert len(world.log) == count
    await until_nothing_is_kept(worker)


@pytest.mark.parametrize("is_stored", [False, True])
@in_world(workers=1)
async def test_outcome_outlasts_its_failed_commit(world, is_stored):
    run, worker = await start_at_gate(world)
    store = TappedStore(types.SimpleNamespace(commit=worker.store.commit))
    worker.store.commit = store.commit
    commit = store.hold_next_commit(error=Indeterminate("no answer"), is_stored=is_stored)
    world.gates["gate"].open()
    await commit.reached()
    commit.open()
    assert await run.result(timeout=PATIENCE) == "GATE"
    assert world.log == ["gate"]
    await until_nothing_is_kept(worker)


@in_world(workers=2)
async def test_outcome_waits_for_its_worker_beyond_the_usual_retention(world, monkeypatch):
    monkeypatch.setattr(detached, "RESULT_RETENTION_SECONDS", 0.001)
    run, worker = await start_at_gate(world)
    async with away(worker):
        world.gates["gate"].open()
        await until_run_names(run, worker)
    assert await run.result(timeout=PATIENCE) == "GATE"
    assert world.log == ["gate"]


@pytest.mark.parametrize("request_name", ["cancel", "terminate"])
@in_world(workers=2)
async def test_worker_that_comes_back_interrupts_what_was_canceled(world, request_name):
    run, worker = await start_at_gate(world)
    async with away(worker):
        await until_run_names(run, worker)
        (attempt,) = worker.engine.detached.attempts.values()
        await (run.cancel() if request_name == "cancel" else world.control.end("Flow", "run"))
    await until(attempt.task.done)
    with pytest.raises(q.Canceled):
        await run.result(timeout=PATIENCE)
    assert world.log == ["gate"]
    await until_nothing_is_kept(worker)


@in_world(workers=2)
async def test_worker_that_comes_back_too_late_interrupts_its_attempt(world, monkeypatch):
    run, worker = await start_at_gate(world)
    async with away(worker):
        await until_run_names(run, worker)
        (attempt,) = worker.engine.detached.attempts.values()
        with monkeypatch.context() as patch:
            patch.setattr("quorate.app.placement.absences.decide", lambda *_: "give away")
            await until(lambda: world.log, ["gate", "gate"])
    await until(attempt.task.done)
    await until(lambda: worker.is_ready)
    world.gates["gate"].open()
    assert await run.result(timeout=PATIENCE) == "GATE"
    assert not attempt.has_result


@in_world(workers=1)
async def test_only_worker_that_stops_during_an_outage_stores_its_outcome(world):
    run, worker = await start_at_gate(world)
    async with away(worker):
        world.rig.workers.remove(worker)
        stopping = asyncio.ensure_future(worker.__aexit__(None, None, None))
        await until(lambda: worker.engine.is_stopping)
        world.gates["gate"].open()
    await stopping
    assert not await world.rig._callers[0].client.range(prefix=PROCESSES)
    await world.rig.start_worker()
    assert await run.result(timeout=PATIENCE) == "GATE"
    assert world.log == ["gate"]


@in_world
async def test_new_worker_does_not_take_the_name_of_one_that_may_come_back(world):
    async with world.app.run(node="host") as first, away(first), world.app.run(node="host") as second:
        assert (first.name, second.name) == ("host-1", "host-2")


@pytest.mark.parametrize("how", ["limit=", "acquire()"])
@pytest.mark.parametrize("bound", [{"concurrency": 1}, {"per_group": 1}, {"rate": q.Rate(9, per=1)}], ids=str)
@in_event_loop
async def test_lost_session_ends_an_attempt_that_has_a_place_in_a_limit(how, bound):
    app, gate = q.App("permits"), Gate()
    limit = app.limit("provider", **bound)

    @app.task(limit=limit if how == "limit=" else None)
    async def work() -> None:
        async with limit.acquire() if how == "acquire()" else contextlib.nullcontext():
            await gate.wait()

    async with quorate.aio.local() as client, app.run(client, ttl=PATIENCE) as worker:
        await work.at("run", timeout=PATIENCE).start()
        await gate.reached()
        async with away(worker):
            await until(lambda: worker.engine.busy, {})
        gate.open()
        await work.at("run").result(timeout=PATIENCE)
    assert gate.arrivals == (1 if "rate" in bound else 2)


@in_event_loop
async def test_time_limit_does_not_discard_an_outcome_that_waits_for_its_items():
    app, gate, timeout = q.App("items"), Gate(), 10 * PATIENCE

    @app.workflow
    class Report(q.Workflow[None, None]):
        progress = q.Output(int)

        async def run(self, input: None) -> None:
            await self.work()

        @q.step(timeout=timeout)
        async def work(self) -> None:
            await gate.wait()
            await self.progress.emit(100)
            has_returned.set()

    has_returned = asyncio.Event()
    async with quorate.aio.local() as client, app.run(client, ttl=PATIENCE) as worker:
        await (run := Report.at("run", timeout=PATIENCE)).start(None)
        await gate.reached()
        async with away(worker):
            await until(lambda: worker.engine.busy, {})
            gate.open()
            await has_returned.wait()
            worker.deadlines.move(*worker.engine.detached.attempts.values(), 0.0)
        assert [item async for _, item in run.events(Report.progress)] == [100]
    assert gate.arrivals == 1


@in_world(workers=2)
async def test_stopping_worker_keeps_its_outcome_for_an_owner_that_may_come_back(world, monkeypatch):
    monkeypatch.setattr("quorate.app.worker.stopping.REJOIN_SECONDS", 0.01)
    run, worker = await start_at_gate(world)
    world.rig.workers.remove(worker)
    stopping = asyncio.ensure_future(worker.__aexit__(None, None, None))
    await until(lambda: worker.host.owned, {})
    async with away(*world.rig.workers):
        await until(lambda: bool(worker.engine.absences.describe()))
        world.gates["gate"].open()
        assert not (await asyncio.wait([stopping], timeout=0.3))[0]
    await stopping
    assert await run.result(timeout=PATIENCE) == "GATE"
    assert world.log == ["gate"]


@pytest.mark.parametrize("has_token", [False, True])
@in_world(workers=1)
async def test_end_by_an_operator_that_is_not_stored_interrupts_nothing(world, has_token):
    run, worker = await start_at_gate(world)
    if has_token:
        await end_session(worker)
        await until(lambda: (len(worker.engine.detached.attempts), worker.engine.detached.list_doubts()), (1, []))

    def refuse_end(one):
        if any(is_erasure(entry.name) for entry in one.entries):
            worker.store.commit = commit
            raise LimitExceeded("the store is full")
        return commit(one)

    commit, worker.store.commit = worker.store.commit, refuse_end
    with pytest.raises(QuorateError, match="full"):
        await world.control.end("Flow", "run")
    world.gates["gate"].open()
    await world.rig.clock.advance(60)
    assert await run.result(timeout=PATIENCE) == "GATE"
    assert world.log == ["gate"]
