"""A run is queued until its time and until its workflow's limit admits it."""

import asyncio
from datetime import timedelta

import pytest

import quorate.app as q
from app.support.apps.limited_app import limited, results, wait_for_go
from app.support.fault_rig import PATIENCE, until
from quorate import InvalidArgument, RequestTimeout

pytestmark = pytest.mark.portable

ONE = {"concurrency": 1}


async def statuses(world, runs):
    await world.rig.settle()
    return [(await run.status()).status for run in runs]


async def ids(world, **filters):
    return [run.id async for run in world.app.runs(world.Job, **filters)]


@limited(None, ONE, workers=2, replay=True)
async def test_runs_are_admitted_by_priority_and_in_turns_also_after_a_move(world):
    runs = [holder := await world.start(world.Job, "holder", script=wait_for_go)]
    for id, priority in [("a1", 0), ("a2", 0), ("a3", 0), ("b1", 0), ("b2", 0), ("c1", -1), ("d1", 5)]:
        runs.append(await world.start(world.Job, id, group=id[0], priority=priority))
        await world.rig.clock.advance(1)
    assert await statuses(world, runs) == ["running"] + ["queued"] * 7
    assert (await runs[1].status()).waits == ("admission to the limit jobs",)
    assert await ids(world, status="running") == ["holder"]
    assert await ids(world, group="b") == await ids(world, group="b", status="queued") == ["b1", "b2"]
    with pytest.raises(RequestTimeout, match="it is still queued"):
        await runs[1].result(timeout=0)
    await world.rig.kill(world.rig.worker_of(world.jobs._server()))
    await world.expect(world.jobs, admitted_runs=1, queued_runs=7, oldest_seconds=7)
    await holder.signal(world.Job.go, None)
    await results(runs)
    assert world.log == ["d1", "a1", "b1", "a2", "b2", "a3", "c1"]
    await world.expect(world.jobs, admitted_runs=0, queued_runs=0)


@pytest.mark.parametrize("end", ["completed", "failed", "canceled", "deadline", "operator"])
@limited(None, {"per_group": 1})
async def test_permit_is_held_while_a_run_sleeps_restarts_or_is_stuck_and_returned_by_any_end(world, end):
    async def script(self, input):
        await self.sleep(10)
        if input != "again":
            self.restart("again")
        if is_broken:
            raise KeyError
        await self.go.wait(timeout=50 if end == "failed" else None)

    is_broken = True
    first = await world.start(world.Job, "first", script=script, group="a", deadline=100 if end == "deadline" else None)
    await world.rig.settle()
    runs = [first, await world.start(world.Job, "second", group="a"), await world.start(world.Job, "other", group="b")]
    await world.rig.clock.advance(20)
    assert await statuses(world, runs) == ["stuck", "queued", "completed"]
    is_broken = False
    await first.resume()
    if end == "completed":
        await first.signal(world.Job.go, None)
    elif end in ("canceled", "operator"):
        await (first.cancel() if end == "canceled" else first._call("terminate"))
    await world.rig.clock.advance(80)
    assert await statuses(world, runs) == [end if end in ("completed", "failed") else "canceled", *["completed"] * 2]
    assert ("its deadline has passed" in (await first.status()).reason) == (end == "deadline")


@limited(None, ONE)
async def test_queued_run_keeps_signals_and_ends_without_running_if_it_is_canceled(world):
    holder = await world.start(world.Job, "holder", script=wait_for_go)
    await world.rig.settle()
    canceled, late = await world.start(world.Job, "canceled"), await world.start(world.Job, "late", deadline=5)
    signaled = await world.start(world.Job, "signaled", script=wait_for_go)
    waiting = asyncio.ensure_future(canceled.result())
    await signaled.signal(world.Job.go, "early")
    await canceled.cancel()
    with pytest.raises(q.Canceled):
        await waiting
    await world.rig.clock.advance(5)
    with pytest.raises(q.Canceled, match="its deadline has passed"):
        await late.result(timeout=0)
    await world.expect(world.jobs, queued_runs=1)
    await holder.signal(world.Job.go, None)
    assert (await signaled.result(timeout=PATIENCE), world.log) == ("early", [])


@pytest.mark.parametrize("name", ["Flow", "Job"])
@limited(None, ONE, replay=True)
async def test_after_delays_the_start_and_a_repeated_start_keeps_the_options(world, name):
    async def script(self, input):
        began = q.now()
        await self.sleep(5)
        return began

    workflow, started = getattr(world, name), q.now()
    run = await world.start(workflow, "run", script=script, after=timedelta(minutes=1), group="a", deadline=1000)
    await run.start("run", group="b", priority=7)
    await world.rig.clock.advance(59)
    status = await run.status()
    assert (status.status, status.group, status.priority) == ("queued", "a", 0)
    assert [one.id async for one in world.app.runs(workflow, group="a", status="queued")] == ["run"]
    await world.rig.crash(run)
    await world.rig.clock.advance(6)
    assert await run.result(timeout=0) == started + timedelta(minutes=1)
    await world.rig.clock.advance(timedelta(days=8))
    assert [one async for one in world.app.runs(workflow)] == []
    assert await world.health() == {}


@limited(None, ONE)
async def test_options_travel_with_execute_and_with_a_message(world):
    assert await world.Job.at("executed").execute("now", group="a", priority=1) == "now"
    assert await world.Flow.at("plain").execute("now", group="a", deadline=60) == "now"
    await world.Desk.at("tenant").order("sent")
    await world.rig.settle()
    shown = [await run.status() for run in (world.Job.at("executed"), world.Flow.at("plain"), world.Job.at("sent"))]
    assert [(one.status, one.group, one.priority) for one in shown] == [
        ("completed", "a", 1), ("completed", "a", 0), ("completed", "tenant", 3),
    ]  # fmt: skip


@limited(None, ONE)
async def test_failed_run_queues_again_when_it_is_resumed(world):
    async def broken():
        raise ConnectionError

    world.acts["work"] = broken
    run = await world.start(world.Job, "run", "work")
    await world.rig.clock.advance(10)
    holder = await world.start(world.Job, "holder", script=wait_for_go)
    del world.acts["work"]
    assert await statuses(world, [run]) == ["failed"]
    await run.resume()
    assert await statuses(world, [run]) == ["queued"]
    await holder.signal(world.Job.go, None)
    assert await run.result(timeout=PATIENCE) == "work"


@limited(None, {"rate": q.Rate(2, per=60)})
async def test_rate_of_a_workflow_bounds_its_admissions(world):
    began = q.now().timestamp()
    runs = [await world.start(world.Job, f"run {number}") for number in range(5)]
    await world.rig.clock.advance(70)
    await world.rig.crash(world.jobs._server())
    await world.rig.clock.advance(100)
    await results(runs)
    assert [time - began for time in world.times] == [0, 0, 60, 60, 120]


@pytest.mark.parametrize("bounds", [{"concurrency": 2}, {"per_group": 2}])
def test_status_and_health_name_a_deadlock(bounds):
    limited(None, bounds)(check_deadlock)()


async def check_deadlock(world):
    async def parent(self, input):
        await self.go.wait()
        return await world.Job.at(f"child of {self.id}").execute("child")

    parents = [await world.start(world.Job, id, script=parent, group="a") for id in ("one", "two")]
    await world.rig.settle()
    await parents[0].signal(world.Job.go, None)
    await world.rig.settle()
    assert ((await world.Job.at("child of one").status()).reason, await world.health()) == ("", {})
    await parents[1].signal(world.Job.go, None)
    await world.rig.settle()
    status = await world.Job.at("child of one").status()
    assert (status.status, status.reason[:42]) == ("queued", "deadlock: the permits of the limit jobs fo")
    await until(world.health, {"limit_deadlock": status.reason})
    await parents[1].cancel()
    assert await parents[0].result(timeout=PATIENCE) == "child"
    await until(world.health, {})


@pytest.mark.parametrize("renamed", [None, ONE])
@limited(None, ONE, workers=1)
async def test_queued_runs_go_on_when_their_limit_is_removed_or_renamed(world, renamed):
    holder = await world.start(world.Job, "holder", script=wait_for_go)
    await world.rig.settle()
    runs = [await world.start(world.Job, f"run {number}", "gate") for number in range(3)]
    await world.rig.settle()
    await world.rig.kill(world.rig.workers[0])
    async with world.deployed(None, renamed, names=("", "imports")) as other:
        await world.gates["gate"].reached(1 if renamed else 3)
        if renamed:
            await world.expect(other.jobs, admitted_runs=1, queued_runs=2)
        world.gates["gate"].open()
        await holder.signal(world.Job.go, None)
        await results([holder, *runs])
        await world.expect(world.jobs, admitted_runs=0, queued_runs=0)
        assert await world.health() == {}


@pytest.mark.parametrize(
    "options",
    [
        {"group": ""}, {"group": "x" * 100_000}, {"group": 5}, {"group": "a\nb"}, {"group": "\ud800"},
        {"priority": 1.5}, {"priority": "1"}, {"priority": True}, {"priority": 1 << 70},
        {"after": "soon"}, {"deadline": float("nan")},
    ],
    ids=lambda options: ascii(options)[:30],
)  # fmt: skip
@limited()
async def test_bad_option_is_refused(world, options):
    with pytest.raises(InvalidArgument, match=f"invalid {next(iter(options))}=") as raised:
        await world.start(world.Flow, "run", **options)
    assert len(str(raised.value)) < 200


@pytest.mark.parametrize("options", [{"deadline": -5}, {"deadline": 0}, {"after": 5, "deadline": 5}], ids=str)
@limited(None, {"concurrency": 1})
async def test_run_whose_deadline_has_passed_starts_no_step(world, options):
    runs = [await world.start(workflow, "run", **options) for workflow in (world.Flow, world.Job)]
    await world.rig.clock.advance(5)
    assert ([(await run.status()).status for run in runs], world.log) == (["canceled"] * 2, [])
    await world.expect(world.jobs, admitted_runs=0, queued_runs=0)
