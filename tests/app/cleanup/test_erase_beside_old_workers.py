"""Erasing, expiry and receipts beside workers of Quorate 0.2, whose interpreter is named by QUORATE_FB1F381_PYTHON."""

import asyncio
import contextlib
import os
import subprocess

import pytest

from app.admin.conftest import Shell
from app.support.apps import erasure_app
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.support.stored_rows import database, kinds, on_every_store, rows, store
from quorate import CallFailed
from quorate.app.delivery import receipts
from quorate.app.state import write_time

__all__ = ["database", "store"]

OLD_PYTHON = os.environ.get("QUORATE_FB1F381_PYTHON")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not OLD_PYTHON, reason="QUORATE_FB1F381_PYTHON is not set")]
KEYS = "abcdefghijkl"


@contextlib.asynccontextmanager
async def old_worker(url, store):
    """Yield whether the worker has started."""
    command = [OLD_PYTHON, "-I", erasure_app.__file__, url, "old", store]
    with subprocess.Popen(command, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            yield await asyncio.to_thread(process.stdout.readline) == "ready\n"
            process.stdin.close()
            await asyncio.to_thread(process.wait, PATIENCE)
        finally:
            process.kill()


async def share_slots(running):
    claims = running.watcher.table.claims
    await until(
        lambda: sorted(claim.worker for claim in claims.get("Customer", {}).values()), ["new", "new", "old", "old"]
    )


async def pay_around(customer, id):
    for key, to in zip(KEYS, KEYS[1:] + KEYS[0], strict=True):
        await customer.at(key, timeout=PATIENCE).pay(to, id)
    for key in KEYS:
        await until(lambda key=key: has_once(customer, key, id))


async def has_once(customer, key, id):
    return (await customer.at(key, timeout=PATIENCE).payments()).get(id) == 1


@on_every_store
@pytest.mark.parametrize("creator", ["old", "new"])
@in_event_loop
async def test_app_can_roll_back_until_an_operator_releases_receipts(not_finalized, url, store, creator, monkeypatch):
    monkeypatch.setattr(receipts, "RELEASE_SECONDS", 0.05)
    app, customer, _ = erasure_app.declare()
    shell, command = Shell(url), f"release-receipts customers -y --store {store}"
    if creator == "old":
        async with old_worker(url, store) as has_started:
            assert has_started
    async with app.run(url, name="new", ttl=PATIENCE, store=store) as running:
        for id in ("upgrade", "rollback"):
            async with old_worker(url, store) as has_started:
                assert has_started
                await share_slots(running)
                await pay_around(customer, id)
                refusal = await asyncio.to_thread(shell.run, command, code=None)
                assert "needs Quorate 0.3 in all workers of the app: upgrade or stop old" in refusal.stderr
            await pay_around(customer, f"after {id}")
        await until(lambda: has_kind(running, "message"), False)
        assert sum(row.kind == "received" for row in await rows(running)) == len(KEYS)
        assert (await asyncio.to_thread(shell.json, command))["released"] == len(KEYS)
        await pay_around(customer, "released")
        await until(lambda: has_kind(running, "received"), False)
        async with old_worker(url, store) as has_started:
            assert not has_started


async def has_kind(running, kind):
    return kind in await kinds(running)


@on_every_store
@in_event_loop
async def test_erase_and_expiry_wait_for_the_last_old_worker(url, store, monkeypatch, caplog):
    monkeypatch.setattr(write_time, "LATENESS_SECONDS_MIN", 0.05)
    monkeypatch.setattr("quorate.app.core._core.KEPT_SECONDS", 0.0)
    app, customer, _ = erasure_app.declare(expire=0.2)
    async with contextlib.AsyncExitStack() as stack:
        async with old_worker(url, store):
            running = await stack.enter_async_context(app.run(url, name="new", ttl=PATIENCE, store=store))
            await share_slots(running)
            key = next(key for key in KEYS if ("Customer", customer.at(key).slot) in running.host.owned)
            await customer.at(key, timeout=3).move("street")
            with pytest.raises(CallFailed, match=r"state\.erase\(\) needs Quorate 0\.3 in all workers"):
                await customer.at(key, timeout=PATIENCE).remove()
            assert await customer.at(key, timeout=PATIENCE).look() == "street"
            assert "the keys of Customer do not expire yet" in caplog.text
        await until(lambda: rows(running), [])
        async with old_worker(url, store) as has_started:
            assert not has_started
