"""Finalizing with workers, callers and commands of Quorate 0.3, whose interpreter QUORATE_735118FA_PYTHON names."""

import asyncio
import contextlib
import os
import subprocess

import pytest

from app.admin.conftest import on_every_store
from app.support.apps import upgraded_app
from app.support.apps.upgraded_app import Vote, app
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until

OLD_PYTHON = os.environ.get("QUORATE_735118FA_PYTHON")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not OLD_PYTHON, reason="QUORATE_735118FA_PYTHON is not set")]
REFUSAL = "for Quorate 0.4 and later"


@contextlib.asynccontextmanager
async def old_worker(url, store):
    """Yield "ready", or the reason why the worker has not started."""
    command = [OLD_PYTHON, "-I", upgraded_app.__file__, "work", url, store]
    with subprocess.Popen(command, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            yield (await asyncio.to_thread(process.stdout.readline)).strip()
            process.stdin.close()
            await asyncio.to_thread(process.wait, PATIENCE)
        finally:
            process.kill()


async def start_of_old_worker(url, store):
    async with old_worker(url, store) as outcome:
        return outcome


async def old(*words):
    """Return the output of a program in the old release."""
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": 2 * PATIENCE}
    return " ".join((await asyncio.to_thread(subprocess.run, [OLD_PYTHON, "-I", *words], **options)).stdout.split())


async def old_signal(url, *words):
    return await old(upgraded_app.__file__, "signal", url, *words)


async def old_command(url, command, *words):
    return await old("-m", "quorate", "app", command, "votes", *words, f"--url={url}", "--timeout=60")


@on_every_store
@in_event_loop
async def test_app_rolls_back_until_it_is_finalized(url, store, shell):
    assert await start_of_old_worker(url, store) == "ready"
    async with app.run(url, name="new", ttl=PATIENCE, store=store):
        await Vote.at("1", timeout=PATIENCE).start(2)
        await Vote.at("1", timeout=PATIENCE).signal(Vote.yes, "anna", idempotency_key="a")
    async with contextlib.AsyncExitStack() as stack:
        async with old_worker(url, store) as outcome:
            assert outcome == "ready"
            assert await old_signal(url, "1", "yes", "anna", "a") == "sent"
            running = await stack.enter_async_context(app.run(url, name="new", ttl=PATIENCE, store=store))
            answer = await asyncio.to_thread(shell.json, f"finalize votes -y --store {store}")
            assert (answer["finalized"], answer["waiting_for"]) == (False, ["old"])
        await until(lambda: running.watcher.table.is_finalized)
        assert REFUSAL in await start_of_old_worker(url, store)

        run = Vote.at("1", timeout=PATIENCE)
        assert await old_signal(url, "1", "yes", "anna", "a") == "sent"
        assert await old_signal(url, "1", "yes", "ben", "b") == "sent"
        await run.signal(Vote.yes, "ben", idempotency_key="b")
        assert (await old_signal(url, "1", "yes", "eve", "b")).startswith("InvalidArgument: Vote '1': this idem")
        assert await old_signal(url, "1", "no", "cleo", "b") == "sent"
        assert await run.result(timeout=PATIENCE) == ["ANNA", "BEN", "CLEO"]
        assert (await old_signal(url, "1", "no", "late", "c")).startswith("InvalidArgument: ")
        assert (await old_signal(url, "2", "no", "lost", "c")).startswith("InvalidArgument: ")


@on_every_store
@in_event_loop
async def test_new_app_and_its_copies_refuse_the_old_release(url, store, shell, tmp_path):
    async with app.run(url, ttl=PATIENCE, store=store):
        await Vote.at("1", timeout=PATIENCE).start(0)
    assert REFUSAL in await start_of_old_worker(url, store)
    await asyncio.to_thread(shell.run, f"export votes --store {store}", str(tmp_path / "new"))
    assert "has version 3, and this release reads 2" in await old_command(f"{url}-a", "import", str(tmp_path / "new"))

    await old_command(url, "export", str(tmp_path / "old"), "--store", store)
    shell.url = f"{url}-b"
    await asyncio.to_thread(shell.run, "import votes", str(tmp_path / "old"))
    assert REFUSAL in await start_of_old_worker(shell.url, "cluster")
    if store != "cluster":
        await old_command(f"{url}-c", "adopt", "--store", store)
        assert REFUSAL in await start_of_old_worker(f"{url}-c", store)


@in_event_loop
async def test_export_of_the_old_release_is_not_finalized_by_its_import(url, shell, tmp_path):
    assert await start_of_old_worker(url, "cluster") == "ready"
    await old_command(url, "export", str(tmp_path / "old"))
    shell.url = f"{url}-copy"
    await asyncio.to_thread(shell.run, "import votes", str(tmp_path / "old"))
    async with app.run(shell.url, ttl=PATIENCE, store="cluster"):
        await Vote.at("1", timeout=PATIENCE).start(0)
    assert await start_of_old_worker(shell.url, "cluster") == "ready"
