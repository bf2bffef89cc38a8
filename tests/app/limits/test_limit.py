"""A limit holds for the whole app: ``acquire()``, rates, pauses, sessions and moves."""

import asyncio
import contextlib
from datetime import timedelta

import pytest

import quorate.aio
import quorate.app as q
from app.support.apps.limited_app import Limited, limited, results
from app.support.apps.streaming_app import Streaming
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, end_session, until
from quorate import ConfigError, InvalidArgument, RequestTimeout, SessionLost
from quorate.app.placement import plan
from quorate.testing import run_app

pytestmark = pytest.mark.portable


@pytest.fixture(autouse=True)
def quick_joins(monkeypatch):
    monkeypatch.setattr(plan, "JOIN_PAUSE_SECONDS", 0.005)


def server_of(world):
    return world.model._server()


@limited({"concurrency": 1}, workers=2)
async def test_calls_share_the_permits_and_a_wait_may_time_out(world):
    holder = asyncio.ensure_future(world.Desk.at("a", timeout=PATIENCE).ask("gate"))
    await world.gates["gate"].reached()
    with pytest.raises(Exception, match="WaitTimeout: the limit model had no free permit within 0 s"):
        await world.Desk.at("b", timeout=PATIENCE).ask("late", 0)
    waiter = asyncio.ensure_future(world.Desk.at("b", timeout=PATIENCE).ask("second"))
    await world.expect(world.model, waiting_steps=1)
    urgent = asyncio.ensure_future(world.Desk.at("c", timeout=PATIENCE).ask_in_thread("urgent"))
    await world.expect(world.model, running_steps=1, waiting_steps=2)
    status = await world.model.status()
    assert [holder.name for holder in status.holders] == ["Desk 'a': ask"]
    assert [(lane.group, lane.priority, lane.waiting) for lane in status.lanes] == [("threads", 1, 1), ("", 0, 1)]
    world.gates["gate"].open()
    await asyncio.gather(holder, waiter, urgent)
    assert (world.log, world.most[""]) == (["gate", "urgent", "second"], 1)


@limited({"concurrency": 1})
async def test_permit_is_returned_after_an_error_and_a_canceled_wait(world):
    async def use():
        async with world.model.acquire():
            raise KeyError

    async with world.model.acquire():
        waiter = asyncio.ensure_future(use())
        await world.expect(world.model, waiting_steps=1)
        waiter.cancel()
        await world.expect(world.model, waiting_steps=0)
    with pytest.raises(KeyError):
        await use()
    await world.expect(world.model, running_steps=0)
    assert world.rig.running.limit_clients.waiting_contexts == []


@limited({"rate": q.Rate(3, per=timedelta(minutes=1))}, workers=2)
async def test_no_window_has_more_starts_also_when_the_server_dies(world):
    began = q.now().timestamp()
    runs = [await world.start(world.Flow, "first")]
    await world.rig.clock.advance(30)
    runs += [await world.start(world.Flow, f"run {number}") for number in range(7)]
    await world.rig.clock.advance(10)
    await world.rig.kill(world.rig.worker_of(server_of(world)))
    await world.rig.clock.advance(25)
    await world.rig.crash(server_of(world))
    await world.rig.clock.advance(200)
    await results(runs)
    assert [time - began for time in world.times] == [0, 30, 30, 60, 90, 90, 120, 150]


@limited({"rate": q.Rate(1, per=60)})
async def test_call_that_waits_for_a_rate_lets_the_clock_advance(world):
    await world.Desk.at("a").ask("first")
    second = asyncio.ensure_future(world.Desk.at("a", timeout=PATIENCE).ask("second"))
    await world.expect(world.model, waiting_steps=1)
    await world.rig.clock.advance(59)
    assert world.log == ["first"]
    await world.rig.clock.advance(1)
    assert await second == "second"


@pytest.mark.own_store
def test_job_that_waits_for_a_rate_lets_the_clock_advance():
    world = Limited({"rate": q.Rate(1, per=60)})

    @world.app.every(86_400)
    async def sweep():
        for name in "abc":
            async with world.model.acquire():
                await world.act(name)

    async def main():
        async with run_app(world.app) as rig:
            await world.app.trigger("sweep")
            await rig.clock.advance(200)

    asyncio.run(main())
    assert [time - world.times[0] for time in world.times] == [0, 60, 120]


@limited({"concurrency": 5}, workers=2)
async def test_pause_holds_back_new_starts_and_survives_a_move(world):
    await world.model.pause(100)
    await world.model.pause(10)
    run = await world.start(world.Flow, "held")
    await world.rig.kill(world.rig.worker_of(server_of(world)))
    await world.rig.clock.advance(99)
    assert (world.log, (await world.model.status()).paused_seconds) == ([], 1)
    await world.rig.clock.advance(1)
    assert await run.result(timeout=0) == "held"
    await world.model.pause(float("inf"))
    run = await world.start(world.Flow, "resumed")
    await world.rig.settle()
    await world.model.resume()
    assert await run.result(timeout=PATIENCE) == "resumed"


@pytest.mark.parametrize("action", ["pause", "resume"])
@limited({"concurrency": 5})
async def test_pause_and_resume_return_only_when_they_are_durable(world, action):
    await world.model.pause(10)
    [server] = world.rig.running.limit_clients.servers
    await (world.model.pause(100) if action == "pause" else world.model.resume())
    assert not server._activation.state.key.queue


@pytest.mark.parametrize("fault", ["kill server", "kill holder", "lose session", "crash server", "stop", "join"])
@limited({"concurrency": 3}, workers=3)
async def test_limit_holds_through_a_fault_and_is_used_whole_afterwards(world, fault):
    rig, gate = world.rig, world.gates["gate"]
    runs = [await world.start(world.Flow, f"run {number}", "gate") for number in range(12)]
    await world.expect(world.model, running_steps=3, waiting_steps=9)
    await gate.reached(3)
    server, names = rig.worker_of(server_of(world)), {holder.worker for holder in (await world.model.status()).holders}
    holder, stopping = next(worker for worker in rig.workers if worker.name in names), None
    if fault.startswith("kill"):
        await rig.kill(server if fault == "kill server" else holder)
    elif fault == "lose session":
        await end_session(holder)
        await until(lambda: gate.cancellations > 0)
    elif fault == "crash server":
        await rig.crash(server_of(world))
    elif fault == "join":
        await rig.start_worker()
    else:
        rig.workers.remove(holder)
        stopping = asyncio.ensure_future(holder.__aexit__(None, None, None))
        await until(lambda: not holder.host.owned)
    await world.expect(world.model, running_steps=3, waiting_steps=9)
    await until(lambda: world.inside[""], 3)
    if fault in ("crash server", "stop", "join"):
        assert (gate.arrivals, gate.cancellations) == (3, 0)
    gate.open()
    assert await results(runs) == ["gate"] * 12
    assert world.most[""] == 3 or fault == "lose session"  # its attempts go on until the worker notices
    await world.expect(world.model, running_steps=0, waiting_steps=0)
    await (stopping or asyncio.sleep(0))


@limited({"concurrency": 5, "per_group": 1}, workers=1)
async def test_stricter_value_holds_while_versions_disagree(world):
    async def read_bounds():
        return str((await world.model.status()).bounds)

    async with world.deployed({"concurrency": 2, "per_group": 3, "rate": q.Rate(9)}):
        await until(read_bounds, "2 at once, 1 per group, 9 in 1 s")
    await until(read_bounds, "5 at once, 1 per group")


async def wait_while_steps_begin(world, run):
    """Wait for the end of a run, which may be the last to get a permit. Fail if the other runs stand still too."""
    while True:
        steps_before = len(world.log)
        with contextlib.suppress(RequestTimeout):
            return await run.result(timeout=PATIENCE)
        assert len(world.log) > steps_before, f"{run} hangs after {world.log}; {await world.model.status()}"


def test_limits_and_outputs_work_over_any_service(url, monkeypatch):
    monkeypatch.setattr("quorate.app.limits.limit.CALL_TIMEOUT", PATIENCE)
    world, streaming = Limited({"concurrency": 2, "rate": q.Rate(1000)}, {"per_group": 70}), Streaming()

    async def speak(self, input):
        for number in range(200):
            await self.words.emit(str(number) * 1000)

    async def main():
        async with world.app.run(url, name="a", ttl=PATIENCE), streaming.app.run(url, ttl=PATIENCE):
            await world.jobs.pause(1000)
            starts = (world.start(world.Job, f"run {number}", group="a", deadline=1000) for number in range(80))
            runs = await asyncio.gather(*starts)
            await world.expect(world.jobs, queued_runs=80)
            await world.jobs.resume()  # more admissions than fit into one commit of Consul
            for run in runs:
                await wait_while_steps_begin(world, run)
            await world.expect(world.jobs, admitted_runs=0)
            assert len(await streaming.words(await streaming.start(speak))) == 200

    asyncio.run(main())
    assert (len(world.log), world.most[""] <= 2) == (80, True)


def test_sync_program_pauses_a_limit_but_holds_no_permit(url):
    world = Limited({"concurrency": 1})

    def use():
        with world.app.connect_sync(url) as running:
            running.call(world.model.pause(100))
            with pytest.raises(ConfigError, match="belongs to a worker's session"):
                running.call(world.model.acquire().__aenter__())
            return running.call(world.model.status()).paused_seconds

    async def main():
        async with Limited({"concurrency": 1}).app.run(url):
            return await asyncio.to_thread(use)

    assert 0 < asyncio.run(main()) <= 100


@pytest.mark.parametrize(
    ("name", "options", "text"),
    [
        ("a", {}, "has no bound"),
        ("a", {"concurrency": 0}, "invalid concurrency=0"),
        ("a", {"concurrency": True}, "invalid concurrency=True"),
        ("a", {"per_group": 1.5}, "invalid per_group=1.5"),
        ("a", {"rate": 50}, "write rate=q.Rate"),
        ("a/b", {"concurrency": 1}, "invalid name"),
        ("taken", {"concurrency": 1}, "has a limit taken already"),
    ],
)
def test_bad_declaration_is_refused(name, options, text):
    app = q.App("bad")
    app.limit("taken", concurrency=1)
    with pytest.raises(ConfigError, match=text):
        app.limit(name, **options)


@pytest.mark.parametrize("arguments", [(0,), (-1,), (0.5,), (1, 0), (1, -1), (1, float("inf")), (1, "1")])
def test_bad_rate_is_refused(arguments):
    with pytest.raises(InvalidArgument, match=r"invalid (rate|per)"):
        q.Rate(*arguments)


def test_workflow_cannot_use_a_foreign_limit_or_share_permits_with_its_step():
    def declare(app, of_workflow, of_step):
        @app.workflow(limit=of_workflow)
        class Flow(q.Workflow[None, None]):
            async def run(self, input: None) -> None: ...

            @q.step(limit=of_step)
            async def work(self) -> None: ...

    app, foreign = q.App("own"), q.App("other").limit("foreign", concurrency=1)
    permits, groups = app.limit("permits", concurrency=2), app.limit("groups", per_group=2)
    for of_workflow, of_step, text in [
        (foreign, None, "limit foreign of another app"), (None, foreign, "limit foreign of another app"),
        (permits, permits, "share the limit permits"), (groups, groups, "share the limit groups"),
        (5, None, "invalid limit=5"), (None, "permits", "invalid limit='permits'"),
    ]:  # fmt: skip
        with pytest.raises(ConfigError, match=text):
            declare(app, of_workflow, of_step)
    declare(app, rate := app.limit("rate", rate=q.Rate(1)), rate)


@pytest.mark.own_store
@in_event_loop
async def test_waiter_is_woken_when_its_worker_stops():
    world = Limited({"concurrency": 1})
    async with quorate.aio.local() as client:
        async with world.app.run(client) as running:
            await world.model.pause(1000)
            waiter = asyncio.ensure_future(world.model.acquire().__aenter__())
            await until(lambda: len(running.limit_clients.waiting_contexts), 1)
        with pytest.raises(SessionLost, match="the worker stopped while"):
            await asyncio.wait_for(waiter, PATIENCE)
    assert running.limit_clients.waiting_contexts == []


@pytest.mark.own_store
@in_event_loop
async def test_thread_of_a_call_stops_waiting_for_a_permit_when_its_worker_stops():
    app, ended = q.App("mail"), []
    smtp = app.limit("smtp", concurrency=1)

    @app.singleton
    class Mailer(q.Component[None]):
        @q.call
        def send(self) -> None:
            try:
                with smtp.acquire():
                    ended.append("with a permit")
            except SessionLost:
                ended.append("without a permit")
                raise

    async with quorate.aio.local() as client:
        async with app.run(client, stop_seconds=0.1) as running:
            await smtp.pause(1000)
            call = asyncio.ensure_future(Mailer.at(timeout=PATIENCE).send())
            await until(lambda: len(running.limit_clients.waiting_contexts), 1)
        await until(lambda: ended, ["without a permit"])
        call.cancel()
        await asyncio.gather(call, return_exceptions=True)


@pytest.mark.own_store
@pytest.mark.parametrize("is_async", [True, False], ids=["async", "thread"])
@in_event_loop
async def test_task_that_waits_for_a_permit_loses_no_attempt_when_its_worker_stops(is_async):
    app, asks_for_permit = q.App("mail"), True
    smtp = app.limit("smtp", concurrency=1)

    @app.task(retry=q.Retry(attempts=1))
    async def send_on_the_loop() -> str:
        async with smtp.acquire() if asks_for_permit else contextlib.nullcontext():
            return "sent"

    @app.task(retry=q.Retry(attempts=1))
    def send_in_a_thread() -> str:
        with smtp.acquire() if asks_for_permit else contextlib.nullcontext():
            return "sent"

    send = send_on_the_loop if is_async else send_in_a_thread
    async with quorate.aio.local() as client:
        async with app.run(client, stop_seconds=0.1) as running:
            await smtp.pause(1000)
            await send.at("receipt").start()
            await until(lambda: len(running.limit_clients.waiting_contexts), 1)
        asks_for_permit = False  # the pause outlives the worker
        async with app.run(client):
            assert await send.at("receipt").result(timeout=PATIENCE) == "sent"


@pytest.mark.own_store
@in_event_loop
async def test_holder_from_before_a_new_rate_does_not_use_it_up(monkeypatch):
    monkeypatch.setattr("quorate.app.limits.server.HEARTBEAT_SECONDS", 0.05)
    old, new = Limited({"concurrency": 5}), Limited({"concurrency": 5, "rate": q.Rate(1, per=0.1)})
    async with quorate.aio.local() as client, old.app.run(client, name="old", ttl=PATIENCE), old.model.acquire():
        assert (await old.model.status()).running_steps == 1
        async with new.app.run(client, name="new", ttl=PATIENCE), new.model.acquire(timeout=PATIENCE):
            assert (await new.model.status()).running_steps == 2
