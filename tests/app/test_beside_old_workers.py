"""New features beside workers of release 0f045d3, whose interpreter is named by QUORATE_0F045D3_PYTHON."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess

import pytest

from app.support.apps import account_worker
from app.support.apps.account_worker import Account, app
from app.support.fault_rig import PATIENCE, Link, until
from quorate import CallFailed, Unsupported

OLD_PYTHON = os.environ.get("QUORATE_0F045D3_PYTHON")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not OLD_PYTHON, reason="QUORATE_0F045D3_PYTHON is not set"),
    pytest.mark.usefixtures("not_finalized"),
]

FEATURES = {
    "map": lambda key: Account.at(key, timeout=PATIENCE).book("b1", 5),
    "send": lambda key: Account.at(key, timeout=PATIENCE).wire("ben", -5),
    "idempotency_key": lambda key: Account.at(key, timeout=PATIENCE, idempotency_key="r1").credit(5),
}


@contextlib.contextmanager
def old_worker(url, name="old"):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([OLD_PYTHON, "-I", account_worker.__file__, url, name, "40"], text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


async def key_of(worker):
    """Return a key of a worker, once two workers share the slots evenly."""
    table = app.running.watcher.table
    await until(lambda: sum(claim.worker == worker for claim in table.claims.get("Account", {}).values()), 4)
    for key in map(str, range(100)):
        if await Account.at(key, timeout=PATIENCE).owner() == worker:
            return key
    raise AssertionError(f"{worker} owns no key")


@pytest.mark.parametrize("feature", FEATURES)
def test_feature_waits_for_the_last_old_worker_and_then_keeps_old_workers_out(url, feature):
    async def main():
        async with app.run(url, name="new", ttl=PATIENCE, stop_seconds=0):
            with old_worker(url) as old:
                old_key, key = await key_of("old"), await key_of("new")
                with pytest.raises((Unsupported, CallFailed)) as raised:
                    await FEATURES[feature](key)
                assert isinstance(raised.value, Unsupported) or raised.value.type.endswith("Unsupported")
                if feature == "idempotency_key":
                    with pytest.raises(Unsupported):
                        await FEATURES[feature](old_key)
                old.stdin.close()
                await until(lambda: list(app.running.watcher.table.workers), ["new"])
            await FEATURES[feature](key)
            assert await Account.at(key, timeout=PATIENCE).balance() == 5

    asyncio.run(main())
    with old_worker(url) as old:
        output, errors = old.communicate(timeout=PATIENCE)
    assert (old.returncode, output) == (1, "")
    assert "ConfigError" in errors


def test_old_worker_finds_the_result_that_a_new_one_stored(url):
    async def main():
        async with Link() as link, app.connect(url):
            anna = Account.at("anna", timeout=PATIENCE)
            async with app.run(url, name="new", ttl=PATIENCE, listen=link.listen, advertise=link.advertise):
                await anna.balance()
                link.drops_replies = True
                call = asyncio.ensure_future(anna.credit(10))
                await until(Account.at("anna", timeout=PATIENCE).balance, 10)
                link.is_refusing = True
                link.reset()
            with old_worker(url):
                assert (await call, await anna.balance(), await anna.owner()) == (10, 10, "old")

    asyncio.run(main())


def test_nested_calls_work_between_old_and_new_workers(url):
    async def main():
        async with app.run(url, name="new", ttl=PATIENCE, stop_seconds=0):
            with old_worker(url):
                keys = await key_of("old"), await key_of("new")
                await Account.at(keys[0], timeout=PATIENCE).transfer(keys[1], 10)
                await Account.at(keys[1], timeout=PATIENCE).transfer(keys[0], 3)
                assert [await Account.at(key, timeout=PATIENCE).balance() for key in keys] == [-7, 7]

    asyncio.run(main())
