"""A new run gets a free permit without messages. That needs a real clock, and so real workers."""

import asyncio
import contextlib
import functools

import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate import Unreachable
from quorate.app.limits import client, server

FOREVER = 3600.0


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr(server, "QUEUING_SECONDS", 0.0)
    monkeypatch.setattr(server, "DIRECT_SECONDS", FOREVER)
    monkeypatch.setattr(client, "ANSWER_SECONDS", PATIENCE)


class Jobs:
    """An app whose runs wait for ``release`` if their id begins with "long". ``messages`` has those about permits."""

    def __init__(self, **bounds):
        self.app, self.begun, self.messages, self.release = q.App("jobs"), [], [], asyncio.Event()
        self.limit, jobs = self.app.limit("jobs", **bounds), self

        @self.app.workflow(limit=self.limit, slots=2)
        class Job(q.Workflow[None, None]):
            async def run(self, input: None) -> None:
                await self.work()

            @q.step
            async def work(self) -> None:
                jobs.begun.append(self.id)
                if self.id.startswith("long"):
                    await jobs.release.wait()

        self.Job = Job

    @contextlib.asynccontextmanager
    async def serve(self):
        async with (
            quorate.aio.local() as node,
            self.app.run(node, ttl=30) as worker,
            contextlib.AsyncExitStack() as stack,
        ):
            stack.callback(self.release.set)
            worker.caller.send_once = functools.partial(self._send_messages, worker.caller.send_once)
            await until(lambda: worker.engine.limit_clients.by_component["limit:jobs"].is_busy, False)
            yield worker

    async def _send_messages(self, send, owner, calls):
        answers = await send(owner, calls)
        self.messages += [call.method.partition(".")[2] for call in calls]
        return answers

    async def start(self, id, **options):
        await (run := self.Job.at(id, timeout=PATIENCE)).start(None, **options)
        return run

    async def counts(self):
        status = await self.limit.status()
        return status.admitted_runs, status.queued_runs


@in_event_loop
async def test_short_runs_under_a_free_limit_send_no_messages():
    jobs = Jobs(concurrency=10)
    async with jobs.serve():
        runs = await asyncio.gather(*(jobs.start(f"long{number}", group="x", priority=3) for number in range(10)))
        holders = (await jobs.limit.status()).holders
        assert sorted(holder.name for holder in holders) == [f"Job {run.id!r}" for run in runs]
        assert {(holder.group, holder.priority) for holder in holders} == {("x", 3)}
        jobs.release.set()
        await until(jobs.counts, (0, 0))
        assert ({(await run.status()).status for run in runs}, jobs.messages) == ({"completed"}, [])


@pytest.mark.parametrize("bounds", [{"concurrency": 1}, {"per_group": 1}])
@in_event_loop
async def test_run_queues_behind_a_direct_holder(bounds):
    jobs = Jobs(**bounds)
    async with jobs.serve():
        await jobs.start("long")
        queued = await jobs.start("queued")
        await until(jobs.counts, (1, 1))
        assert (await queued.status()).status == "queued"
        jobs.release.set()
        await until(jobs.counts, (0, 0))
        assert jobs.begun == ["long", "queued"]


@in_event_loop
async def test_paused_limit_grants_nothing_directly():
    jobs = Jobs(concurrency=10)
    async with jobs.serve():
        await jobs.limit.pause(FOREVER)
        await jobs.start("a")
        await until(jobs.counts, (0, 1))


@in_event_loop
async def test_long_run_becomes_an_ordinary_holder(monkeypatch):
    monkeypatch.setattr(server, "DIRECT_SECONDS", 0.0)
    jobs = Jobs(concurrency=1)
    async with jobs.serve():
        await jobs.start("long")
        await until(lambda: jobs.messages, ["admit"])
        monkeypatch.setattr(client.DirectPermits, "release", None)  # only a message can return the permit
        jobs.release.set()
        await until(jobs.counts, (0, 0))


@in_event_loop
async def test_permit_comes_back_if_the_answer_is_lost(monkeypatch):
    jobs, request = Jobs(concurrency=1), client.RemoteClient._request_directly

    async def lose_answer(self, *changes):
        assert await request(self, *changes) == [True]
        raise Unreachable("the answer is lost")

    monkeypatch.setattr(server, "DIRECT_SECONDS", 0.0)
    monkeypatch.setattr(client.RemoteClient, "_request_directly", lose_answer)
    async with jobs.serve():
        await (await jobs.start("a")).result(timeout=PATIENCE)
        await until(jobs.counts, (0, 0))


@in_event_loop
async def test_next_server_counts_the_direct_holders_and_frees_the_others(monkeypatch):
    jobs = Jobs(concurrency=2)
    monkeypatch.setattr(client.DirectPermits, "release", lambda self, name: None)
    async with jobs.serve() as worker:
        await jobs.start("long")
        await (await jobs.start("ended")).result(timeout=PATIENCE)
        await jobs.start("long urgent", priority=9)
        await jobs.start("last", priority=8)
        await until(jobs.counts, (2, 2))
        monkeypatch.setattr(server, "DIRECT_SECONDS", 0.0)
        next(iter(worker.engine.limit_clients.servers))._activation.fail()
        await until(lambda: jobs.begun, ["long", "ended", "long urgent"])
        await until(jobs.counts, (2, 1))
        jobs.release.set()
        await until(jobs.counts, (0, 0))
