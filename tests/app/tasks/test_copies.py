"""The rows of tasks in exports, migrations, adoptions and removals."""

import asyncio
import contextlib

import pytest
from msgspec.structs import replace

import quorate.aio
import quorate.app as q
from app.admin.conftest import Shell, database, on_every_store, store
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from quorate.app.admin import task_copies
from quorate.app.admin.task_copies import TaskPlace
from quorate.app.stores.binding import open_catalog
from quorate.app.tasks.row import TaskClaim
from quorate.app.tasks.stores.interface import Change
from quorate.app.workflows.journal.records import compute_step_id
from quorate.errors import Unreachable

__all__ = ["database", "store"]

on_postgres = pytest.mark.parametrize("store", [pytest.param("postgres", marks=pytest.mark.slow)], indirect=True)


class Mill:
    """An app with a task that has completed, one that executes, one that waits, and one that was enqueued."""

    def __init__(self):
        self.app, self.step_ids = q.App("mill"), []

        @self.app.task
        async def job(id: str) -> str:
            self.step_ids.append((id, q.step_id()))
            return id

        self.job = job

    async def leave_tasks(self, url, store):
        async with self.app.run(url, store=store):
            await self.job.at("completed").execute("completed")
            for id in "executing", "waiting":
                await self.job.at(id, after=3600).start(id)
        async with self.app.connect(url):
            await self.job.at("enqueued").aenqueue("enqueued")
        claim = TaskClaim("gone", 1 << 62, "", 1, 1.0)  # no other cluster ever reaches this revision
        async with open_tasks(url, store) as tasks:
            executing, waiting = await tasks.get([("job", "executing"), ("job", "waiting")])
            await tasks.exchange([
                Change(executing, replace(executing.row, state="executing", claim=claim, due=1.0)),
                Change(waiting, replace(waiting.row, state="waiting", due=1.0)),
            ])  # fmt: skip
        self.expected = [(row.id, compute_step_id(row.incarnation, "job#1", 0)) for row, _ in (executing, waiting)]

    async def finish(self, url, store):
        ids = ["completed", "enqueued", "executing", "waiting"]
        async with self.app.run(url, store=store):
            assert [await self.job.at(id).result(timeout=PATIENCE) for id in ids] == ids
        assert [id for id, _ in sorted(self.step_ids)] == ids
        assert sorted(self.step_ids)[2:] == self.expected


@contextlib.asynccontextmanager
async def open_tasks(url, store):
    async with quorate.aio.connect(url, timeout=PATIENCE) as cluster:
        with open_catalog("mill", store) as catalog:
            async with TaskPlace(cluster.namespace(".quorate/app/mill/"), catalog).open() as tasks:
                yield tasks


async def stored_ids(url, store):
    async with open_tasks(url, store) as tasks:
        return sorted([stored.row.id async for page in tasks.read_all() for stored in page])


async def run(url, command, code=0):
    return (await asyncio.to_thread(Shell(url).run, command, code=code)).output


@on_every_store
@in_event_loop
async def test_tasks_survive_an_export_but_claims_do_not(url, store, tmp_path):
    await (mill := Mill()).leave_tasks(url, store)
    await run(url, f"export mill {tmp_path}/file --store {store}")
    await run(f"{url}-new", f"import mill {tmp_path}/file")
    await mill.finish(f"{url}-new", "cluster")
    assert "add --replace" in await run(f"{url}-new", f"import mill {tmp_path}/file", code=1)


@on_every_store
@in_event_loop
async def test_import_replaces_the_tasks_that_workers_have_seen(url, store, tmp_path):
    await (mill := Mill()).leave_tasks(url, store)
    await run(url, f"export mill {tmp_path}/file --store {store}")
    async with mill.app.run(url, store=store, queues=[]):
        await mill.job.at("after the export").start("after the export")
    await run(url, f"import mill {tmp_path}/file --store {store} --replace")
    assert await stored_ids(url, store) == ["completed", "enqueued", "executing", "waiting"]
    await mill.finish(url, store)


@on_postgres
@in_event_loop
async def test_tasks_move_to_a_database_and_back_although_the_command_is_interrupted(url, store, monkeypatch):
    async def erase_one(tasks, rows):
        await erase_rows(tasks, rows[:1])
        if rows:
            raise Unreachable("the cluster is away")

    await (mill := Mill()).leave_tasks(url, "cluster")
    erase_rows = task_copies.erase_rows
    with monkeypatch.context() as patch:
        patch.setattr(task_copies, "erase_rows", erase_one)
        assert "the cluster is away" in await run(url, f"migrate mill --to-store {store}", code=None)
    await run(url, f"migrate mill --to-store {store}")
    assert (await stored_ids(url, "cluster"), len(await stored_ids(url, store))) == ([], 4)
    await run(url, f"migrate mill --store {store} --to-store cluster --replace")
    await mill.finish(url, "cluster")
    await run(url, f"migrate mill --to-store {store} --replace")  # the table still has them as they were
    await mill.finish(url, store)


@on_postgres
@in_event_loop
async def test_database_is_handed_over_without_the_claims_of_its_former_cluster(url, store):
    await (mill := Mill()).leave_tasks(url, store)
    await run(url, f"migrate mill --store {store} --to-url {url}-new")
    assert await stored_ids(url, "cluster") == []
    await mill.finish(f"{url}-new", store)


@on_every_store
@pytest.mark.parametrize("target", ["mill", "mill job"])
@in_event_loop
async def test_remove_erases_rows(url, store, target):
    await Mill().leave_tasks(url, store)
    assert "4 tasks" in await run(url, f"remove {target} --yes --store {store}")
    assert await stored_ids(url, store) == await stored_ids(url, "cluster") == []
