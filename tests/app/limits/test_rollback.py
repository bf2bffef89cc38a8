"""Workers host a limit that another version has added since their start, so a rollback strands no run."""

import asyncio
import contextlib

import pytest

from app.support.apps.limited_app import Limited, limited, results, wait_for_go
from app.support.fault_rig import end_session, until
from quorate.app.limits.client import RemoteClient
from quorate.app.placement.membership import Membership
from quorate.errors import NoQuorum

pytestmark = pytest.mark.portable

ONE = {"concurrency": 1}


def ids_in_deployed_worker(world):
    """Return some ids of runs that the worker with the limit owns."""
    table, job = world.rig.running.watcher.table, world.app.definitions["Job"]
    claims = {id: table.claim("Job", job.slot_of(id.encode())) for id in map(str, range(100))}
    return [id for id, claim in claims.items() if claim is not None and claim.worker == "deployed"][:3]


async def fill_limit(world, other):
    """Return a run that holds the new limit, and two that are queued."""
    await until(lambda: len(ids_in_deployed_worker(world)), 3)
    first, *ids = ids_in_deployed_worker(world)
    holder = await world.start(world.Job, first, script=wait_for_go)
    await world.expect(other.jobs, admitted_runs=1)
    queued = [await world.start(world.Job, id) for id in ids]
    await world.expect(other.jobs, admitted_runs=1, queued_runs=2)
    return holder, queued


@pytest.mark.parametrize("trouble", ["none", "session lost", "offer refused"])
@limited(None, None, workers=1)
async def test_queued_runs_go_on_when_the_first_deployment_of_their_limit_is_rolled_back(world, monkeypatch, trouble):
    async def refuse_once(self, session, **changes):
        if "offers" in changes:
            monkeypatch.undo()
            raise NoQuorum("the test refuses this write")
        return await announce(self, session, **changes)

    announce = Membership._announce
    if trouble == "offer refused":
        monkeypatch.setattr(Membership, "_announce", refuse_once)
    async with world.deployed(None, ONE) as other:
        holder, queued = await fill_limit(world, other)
        if trouble == "session lost":
            await end_session(world.rig.running)
    assert await results(queued) == [run.id for run in queued]
    await holder.signal(world.Job.go, None)
    await results([holder])
    await until(world.health, {})
    [server] = world.rig.running.limit_clients.servers
    await until(lambda: server.summary().admitted_runs, 0)


@limited(None, None, workers=1)
async def test_limit_holds_again_when_it_is_deployed_after_a_rollback(world):
    async with world.deployed({"concurrency": 3}, ONE) as other:
        await world.expect(other.jobs, missing_workers=())
    await until(world.health, {})
    assert "limit:jobs" not in world.app.definitions
    async with world.deployed(None, ONE) as other:
        await world.expect(other.jobs, bounds=other.jobs.bounds)
        holder, queued = await fill_limit(world, other)
        await holder.signal(world.Job.go, None)
        await results([holder, *queued])


@limited(None, {"concurrency": 5}, workers=1)
async def test_limit_keeps_its_bounds_for_a_worker_that_has_not_reported_and_names_it(world, monkeypatch):
    async def run_when_allowed(self):
        await may_report.wait()
        await run(self)

    run, may_report = RemoteClient.run, asyncio.Event()
    async with contextlib.AsyncExitStack() as stack:
        async with world.deployed(None, ONE) as strict:
            await world.expect(world.jobs, bounds=strict.jobs.bounds)
            monkeypatch.setattr(RemoteClient, "run", run_when_allowed)
            silent = Limited(None, {"concurrency": 5}, outside=world)
            await stack.enter_async_context(
                silent.app.run(world.rig.client, name="silent", store=world.rig.store, dedicated=True, labels=["x"])
            )
        await world.expect(world.jobs, bounds=strict.jobs.bounds, missing_workers=("silent",))
        may_report.set()
        await world.expect(world.jobs, bounds=world.jobs.bounds, missing_workers=())
