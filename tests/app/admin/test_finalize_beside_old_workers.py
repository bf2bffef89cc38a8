"""Finalizing with workers, callers and commands of Quorate 0.3, 0.4 and 0.6.

QUORATE_735118FA_PYTHON, QUORATE_825CC110_PYTHON and QUORATE_60881CC4_PYTHON name their interpreters.
"""

import asyncio
import contextlib
import json
import os
import subprocess
from typing import NamedTuple

import pytest

from app.admin.conftest import on_every_store
from app.support.apps import upgraded_app, upgraded_tasks
from app.support.apps.upgraded_app import Vote, app
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from postgres.conftest import installed
from quorate.testing import PostgresServer

pytestmark = pytest.mark.slow
REFUSAL = "for Quorate 0.7 and later"
RELEASES = {"0.3": ("735118FA", 2), "0.4": ("825CC110", 3), "0.6": ("60881CC4", 5)}


class Release(NamedTuple):
    name: str
    python: str
    file_version: int


@pytest.fixture(params=RELEASES)
def release(request):
    commit, file_version = RELEASES[request.param]
    if not (python := os.environ.get(f"QUORATE_{commit}_PYTHON")):
        pytest.skip(f"QUORATE_{commit}_PYTHON is not set")
    return Release(request.param, python, file_version)


@contextlib.asynccontextmanager
async def old_worker(release, url, store, program=upgraded_app):
    """Yield "ready", or the reason why the worker has not started."""
    command = [release.python, "-I", program.__file__, "work", url, store]
    with subprocess.Popen(command, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            yield (await asyncio.to_thread(process.stdout.readline)).strip()
            process.stdin.close()
            await asyncio.to_thread(process.wait, PATIENCE)
        finally:
            process.kill()


async def start_of_old_worker(release, url, store):
    async with old_worker(release, url, store) as outcome:
        return outcome


async def old(release, *words):
    """Return the output of a program in the old release."""
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": 2 * PATIENCE}
    return " ".join((await asyncio.to_thread(subprocess.run, [release.python, "-I", *words], **options)).stdout.split())


async def old_signal(release, url, *words):
    return await old(release, upgraded_app.__file__, "signal", url, *words)


async def old_command(release, url, command, *words):
    return await old(release, "-m", "quorate", "app", command, "votes", *words, f"--url={url}", "--timeout=60")


@on_every_store
@in_event_loop
async def test_app_rolls_back_until_it_is_finalized(release, url, store, shell):
    assert await start_of_old_worker(release, url, store) == "ready"
    async with app.run(url, name="new", ttl=PATIENCE, store=store):
        await Vote.at("1", timeout=PATIENCE).start(2)
        await Vote.at("1", timeout=PATIENCE).signal(Vote.yes, "anna", idempotency_key="a")
    async with contextlib.AsyncExitStack() as stack:
        async with old_worker(release, url, store) as outcome:
            assert outcome == "ready"
            assert await old_signal(release, url, "1", "yes", "anna", "a") == "sent"
            running = await stack.enter_async_context(app.run(url, name="new", ttl=PATIENCE, store=store))
            answer = await asyncio.to_thread(shell.json, f"finalize votes -y --store {store}")
            assert (answer["finalized"], answer["waiting_for"]) == (False, ["old"])
            assert running.watcher.table.rolls_back_to == release.name
        await until(lambda: running.watcher.table.finalized_format, 7)
        assert REFUSAL in await start_of_old_worker(release, url, store)

        run = Vote.at("1", timeout=PATIENCE)
        assert await old_signal(release, url, "1", "yes", "anna", "a") == "sent"
        assert await old_signal(release, url, "1", "yes", "ben", "b") == "sent"
        await run.signal(Vote.yes, "ben", idempotency_key="b")
        reused = await old_signal(release, url, "1", "yes", "eve", "b")
        assert reused.startswith("InvalidArgument: Vote '1': this idem")
        assert await old_signal(release, url, "1", "no", "cleo", "b") == "sent"
        assert await run.result(timeout=PATIENCE) == ["ANNA", "BEN", "CLEO"]
        errors = ("InvalidArgument", "InvalidArgument") if release.name == "0.3" else ("RunEnded", "NoSuchRun")
        for id, error in zip("12", errors, strict=True):
            assert (await old_signal(release, url, id, "no", "late", "c")).startswith(f"{error}: ")


@on_every_store
@in_event_loop
async def test_new_app_and_its_copies_refuse_the_old_release(release, url, store, shell, tmp_path):
    async with app.run(url, ttl=PATIENCE, store=store):
        await Vote.at("1", timeout=PATIENCE).start(0)
    assert REFUSAL in await start_of_old_worker(release, url, store)
    await asyncio.to_thread(shell.run, f"export votes --store {store}", str(tmp_path / "new"))
    refusal = f"has version 6, and this release reads {release.file_version}"
    assert refusal in await old_command(release, f"{url}-a", "import", str(tmp_path / "new"))

    await old_command(release, url, "export", str(tmp_path / "old"), "--store", store)
    shell.url = f"{url}-b"
    await asyncio.to_thread(shell.run, "import votes", str(tmp_path / "old"))
    assert REFUSAL in await start_of_old_worker(release, shell.url, "cluster")
    if store != "cluster":
        await old_command(release, f"{url}-c", "adopt", "--store", store)
        assert REFUSAL in await start_of_old_worker(release, f"{url}-c", store)


@in_event_loop
async def test_export_of_the_old_release_can_go_back_to_it_after_its_import(release, url, shell, tmp_path):
    assert await start_of_old_worker(release, url, "cluster") == "ready"
    await old_command(release, url, "export", str(tmp_path / "old"))
    shell.url = f"{url}-copy"
    await asyncio.to_thread(shell.run, "import votes", str(tmp_path / "old"))
    async with app.run(shell.url, ttl=PATIENCE, store="cluster"):
        await Vote.at("1", timeout=PATIENCE).start(0)
    assert await start_of_old_worker(release, shell.url, "cluster") == "ready"


@pytest.mark.parametrize("release", ["0.4", "0.6"], indirect=True)
@in_event_loop
async def test_postgres_alone_rolls_back_until_it_is_finalized_and_old_commands_keep_that(release, shell):
    with installed(PostgresServer, {"fsync": "off"}) as server:
        url = shell.url = server.store_url()
        assert await start_of_old_worker(release, url, "cluster") == "ready"
        async with app.run(url, ttl=PATIENCE, store="cluster"):
            await Vote.at("1", timeout=PATIENCE).start(0)
        assert "is finalized" in await old_command(release, url, "finalize", "--yes")
        assert await start_of_old_worker(release, url, "cluster") == "ready"

        await asyncio.to_thread(shell.run, "finalize votes -y")
        assert "finalized: yes" in await old_command(release, url, "status")
        assert "is finalized" in await old_command(release, url, "finalize", "--yes")
        assert REFUSAL in await start_of_old_worker(release, url, "cluster")
        async with app.run(url, ttl=PATIENCE, store="cluster") as running:
            assert running.watcher.table.finalized_format == 7
            assert await old_signal(release, url, "1", "no", "anna", "a") == "sent"
            assert await Vote.at("1", timeout=PATIENCE).result(timeout=PATIENCE) == ["ANNA"]


@pytest.mark.parametrize("release", ["0.6"], indirect=True)
@pytest.mark.parametrize("setup", ["nodes", "state in postgres", "postgres alone"])
@in_event_loop
async def test_tasks_outlast_an_upgrade_and_old_programs_go_on(release, setup, url, database, shell, tmp_path):
    url = shell.url = database.store_url() if setup == "postgres alone" else url
    store = database.store_url() if setup == "state in postgres" else "cluster"
    folder, serving, runs = str(tmp_path), [], []

    async def add_worker(is_old):
        serving.append(worker := await stack.enter_async_context(contextlib.AsyncExitStack()))
        if is_old:
            assert await worker.enter_async_context(old_worker(release, url, store, upgraded_tasks)) == "ready"
        else:
            await worker.enter_async_context(upgraded_tasks.app.run(url, ttl=PATIENCE, store=store))

    async def command(*words):
        return await old(release, "-m", "quorate", "app", *words, f"--url={url}", "--timeout=60")

    async def count_executing():
        return json.loads(await command("queues", "notes", "--json"))["queues"][0]["executing"]

    async with upgraded_tasks.app.connect(url) as caller, contextlib.AsyncExitStack() as stack:
        table, tasks = caller.watcher.table, [upgraded_tasks.note.at(str(n), timeout=PATIENCE) for n in range(24)]
        await add_worker(is_old=True)
        await add_worker(is_old=True)
        for is_old in (False, False, True, True, False, False):  # an upgrade, a rollback, and another upgrade
            for run in tasks[len(runs) :][:4]:
                await run.start(folder, str(len(runs)))
                runs.append(run)
            await serving.pop(0).aclose()
            await add_worker(is_old)
            assert table.rolls_back_to == "0.6"
        await asyncio.to_thread(shell.run, f"finalize notes -y --store {store}")
        await until(lambda: (table.finalized_format, len(table.processes)), (7, 2))
        async with old_worker(release, url, store, upgraded_tasks) as outcome:
            assert REFUSAL in outcome
        assert [await run.result(timeout=PATIENCE) for run in runs] == list(map(str, range(24)))

        (tmp_path / "hold").touch()
        stack.callback((tmp_path / "hold").unlink)
        await upgraded_tasks.note.at("held", timeout=PATIENCE).start(folder, "held")
        await until((tmp_path / "held").exists)
        assert await old(release, upgraded_tasks.__file__, "use", url, folder) == "enqueued started 1 running 27"
        assert "finalized: yes" in await command("status", "notes")
        assert await command("state", "get", "notes", "Tally", "7") == "1"
        assert "started" in await command("runs", "list", "notes", "note", "--status=completed")
        # To ask the owner of a run, that release needs a stored kind without any marker that it does not know.
        assert "has one activation and no key" in await command("runs", "show", "notes", "note", "held")
        await until(count_executing, 1)  # counts are cached
    assert "completed" in await command("runs", "show", "notes", "note", "held", f"--store={store}")
    assert {path.read_text() for path in tmp_path.iterdir()} == {"attempt\n"}
