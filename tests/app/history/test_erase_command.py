"""``quorate app runs erase``, and the way out of a full store."""

import asyncio
import contextlib
import os
import re
import subprocess

import pytest
import sqlalchemy

import quorate
import quorate.app as q
from app.admin.conftest import Shell, database, on_every_store, store
from app.support.apps import history_app
from app.support.apps.health_app import health_with, speed_up_monitor
from app.support.apps.history_app import Mill
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, row_keys, until
from quorate.app.admin.task_reader import TaskReader
from quorate.app.database.rows import OutboxTable
from quorate.app.history import eraser
from quorate.app.tasks.parents import ParentMail
from quorate.cli.commands.app import run_erase

__all__ = ["database", "store"]

OLD_PYTHON = os.environ.get("QUORATE_E1BBF8D9_PYTHON")
OLD_RELEASE = pytest.param(
    True, marks=[pytest.mark.slow, pytest.mark.skipif(not OLD_PYTHON, reason="QUORATE_E1BBF8D9_PYTHON is not set")]
)


async def erase(url, options, code=0):
    return (await asyncio.to_thread(Shell(url).run, f"runs erase clinic {options}", code=code)).output


@on_every_store
@in_event_loop
async def test_command_counts_asks_and_erases_only_ended_matches(url, store):
    mill = Mill()
    async with mill.app.run(url, store=store, ttl=PATIENCE):
        await asyncio.gather(mill.end("a"), mill.end("b", "rye" * 2000), mill.end("failed", "stone"))
        await mill.Order.at("open", timeout=PATIENCE).start(0)
    mill = Mill(retention=3600)
    async with mill.app.run(url, store=store, ttl=PATIENCE) as worker:
        assert await mill.ids() == ["a", "b", "failed", "open"]  # unlike the command, this waits for the indexes
        assert "no run is selected" in await erase(url, "--yes", 2)
        assert "cancel it first" in await erase(url, "--status open --yes", 2)
        assert "cancel it first" in await erase(url, "--stage waiting --yes", 2)
        assert re.search(r"(?s)3 runs match.*pass --yes", await erase(url, "grind", 2))
        assert "no ended run matches" in await erase(url, "--older-than 1h --yes")
        assert "erased 1 of 1 ended run" in await erase(url, "--arguments rye --yes")
        assert await mill.ids() == ["a", "failed", "open"]
        assert "erased 2 of 2" in await erase(url, "--status ended --yes")
        assert await mill.ids() == ["open"]
        rows = await row_keys(worker.client, worker.store, "reminders", "search", "entries")
        assert [row for row in rows if b"/grind/" in row] == []


@in_event_loop
async def test_run_that_is_resumed_after_the_count_is_spared(url, monkeypatch):
    async def fail_again():
        await mill.grind.at("failed", timeout=PATIENCE).resume()
        await mill.end("failed", "stone")

    mill, loop = Mill(), asyncio.get_running_loop()
    monkeypatch.setattr(run_erase, "confirm", lambda _: asyncio.run_coroutine_threadsafe(fail_again(), loop).result())
    async with mill.app.run(url, ttl=PATIENCE):
        await asyncio.gather(mill.end("a"), mill.end("failed", "stone"))
        assert await mill.ids() == ["a", "failed"]  # waits for the indexes
        assert "failed was not erased: it was resumed" in await erase(url, "grind", 1)
        assert await mill.ids() == ["failed"]


@in_event_loop
async def test_child_is_spared_until_its_parent_has_the_outcome(url, monkeypatch):
    async def deliver_later(*arguments):
        await release.wait()
        return await deliver(*arguments)

    mill, release, deliver = Mill(), asyncio.Event(), ParentMail.send
    monkeypatch.setattr(ParentMail, "send", deliver_later)
    async with mill.app.run(url, ttl=PATIENCE):
        parent = mill.Order.at("parent", timeout=PATIENCE)
        await parent.start(0)
        await parent.signal(mill.Order.go, False)
        await until(lambda: mill.ids(status="failed"), ["of parent"])
        assert "still delivering its outcome" in await erase(url, "grind --yes", 1)
        release.set()
        await until(lambda: mill.app.running.mail.is_idle)
        await erase(url, "grind --yes")
        with pytest.raises(q.StepFailed, match="too hard"):
            await parent.result(timeout=PATIENCE)


@in_event_loop
async def test_run_is_erased_only_when_its_row_has_left_the_outbox(url, tmp_path, monkeypatch):
    def refuse_until_released(table, ids):
        if not is_released:
            raise OSError("held")
        return delete(table, ids)

    async def release_after_refusal(*arguments):
        nonlocal is_released
        spared = await erase_tasks(*arguments)
        is_released = is_released or bool(spared)
        return spared

    mill, is_released, delete, erase_tasks = Mill(), False, OutboxTable.delete, TaskReader.erase
    shop, engine = mill.app.database("shop"), sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db")
    shop.create_tables_sync(engine)

    @mill.app.lifespan
    def resources():
        yield {"shop": engine}
        engine.dispose()

    monkeypatch.setattr(OutboxTable, "delete", refuse_until_released)
    monkeypatch.setattr(eraser, "ERASABLE_WAIT_SECONDS", 0.0)
    async with mill.app.run(url, ttl=PATIENCE):
        with engine.begin() as connection:
            shop.send_sync(connection, mill.grind.at("a").start, "corn")
        await until(lambda: mill.ids(status="completed"), ["a"])
        assert "would start it again" in await erase(url, "grind --yes", 1)
        refusal = await asyncio.to_thread(Shell(url).run, "erase clinic grind a --yes", code=None)
        assert "would start it again" in refusal.output
        monkeypatch.setattr(eraser, "ERASABLE_WAIT_SECONDS", PATIENCE)
        monkeypatch.setattr(TaskReader, "erase", release_after_refusal)
        await asyncio.to_thread(Shell(url).run, "erase clinic grind a --yes --timeout 60")
        assert (is_released, await mill.ids()) == (True, [])


@pytest.mark.parametrize("is_old", [False, OLD_RELEASE])
@pytest.mark.parametrize("remedy", ["command", "option"])
@in_event_loop
async def test_text_of_the_refusal_leads_out_of_a_full_store(remedy, is_old, monkeypatch):
    speed_up_monitor(monkeypatch)
    async with contextlib.AsyncExitStack() as stack:
        node = stack.enter_context(quorate.Node("a", listen="127.0.0.1:0", durability="memory"))
        url, mill = f"quorate://{node.address}", Mill()
        if is_old:
            program, variables = [OLD_PYTHON, "-I", history_app.__file__], os.environ | {"QUORATE_URL": url}
            await asyncio.to_thread(subprocess.run, program, env=variables, check=True)
        else:
            await history_app.fill(url)
        client = await stack.enter_async_context(quorate.aio.connect(url, timeout=PATIENCE))
        async with mill.app.connect(client):
            with pytest.raises(quorate.LimitExceeded, match="set min_retention=") as refusal:
                await mill.grind.aenqueue("corn")
        options = re.search(r"`quorate app runs erase APP (.*?)`", str(refusal.value))[1]
        mill = Mill(min_retention=0) if remedy == "option" else mill
        await stack.enter_async_context(mill.app.run(client, ttl=PATIENCE))
        await until(lambda: mill.ids(mill.sift, status="running"), [])
        if remedy == "command":
            with pytest.raises(quorate.CallFailed, match=r"runs erase .* min_retention="):
                await mill.Note.at(1, timeout=PATIENCE).write()
            (reason,) = (await health_with(client, "store_filling"))["health"]["reasons"]
            assert re.search(r"among them 100 completed runs of grind .* runs erase .* min_retention=", reason["text"])
            assert re.search(r"erased (10[01]) of \1", await erase(url, f"{options} --yes"))
        await health_with(client)
        await mill.Note.at(1, timeout=PATIENCE).write()
        await mill.grind.at("new").aenqueue("stone")
        await until(lambda: mill.ids(status="failed"), ["failed", "new"])
        status = await asyncio.to_thread(Shell(url).run, "status clinic")
        assert ("goes back to" in status.output) == (remedy == "option")
