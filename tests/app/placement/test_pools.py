"""A dedicated worker hosts only its pool, and stands by for Quorate's own components."""

from __future__ import annotations

import asyncio
import os
import subprocess

import pytest

import quorate.aio
import quorate.app as q
from app.support.apps.pool_app import Cart, Model, app, images
from app.support.fault_rig import PATIENCE, until
from app.support.paths import APPS
from cli.running import Command
from quorate import ConfigError, Unreachable

OLD_PYTHON = os.environ.get("QUORATE_825CC110_PYTHON")


async def wait_for_owners(running, **expected):
    """Wait until all slots of each component belong to exactly these workers."""
    table = running.watcher.table

    def owners():
        return {
            name.removeprefix("limit:"): {claim.worker for claim in claims.values()}
            for name, claims in table.claims.items()
            if claims and (len(claims) >= table.declarations[name].slots)
        }

    await until(owners, expected)


def test_dedicated_worker_hosts_only_its_pool_and_stands_by_for_limits_and_jobs():
    async def concurrency():
        return (await images.status()).bounds.concurrency

    async def main():
        async with quorate.aio.local() as client, app.run(client, name="g", labels=["gpu"], dedicated=True) as gpu:
            await wait_for_owners(gpu, Model={"g"}, jobs={"g"}, images={"g"})
            assert await Model.at("a").ping() == "pong"
            with pytest.raises(Unreachable, match="only dedicated workers have Cart; start one without --dedicated"):
                await Cart.at("a", timeout=0.05).ping()
            async with app.run(client, name="w"):
                others = dict.fromkeys(("Cart", "Billing", "Cache", "Metrics", "jobs", "images"), frozenset("w"))
                await wait_for_owners(gpu, Model={"g"}, **others)
            await wait_for_owners(gpu, Model={"g"}, jobs={"g"}, images={"g"})
            await until(concurrency, 1)  # a limit that has moved learns its bounds from the workers' reports

    asyncio.run(main())


def test_worker_with_a_label_that_is_not_dedicated_shares_the_pool():
    async def main():
        async with (
            quorate.aio.local() as client,
            app.run(client, name="g", labels=["gpu"], dedicated=True) as gpu,
            app.run(client, name="w", labels=["gpu"]),
        ):
            others = dict.fromkeys(("Cart", "Billing", "Cache", "Metrics", "jobs", "images"), frozenset("w"))
            await wait_for_owners(gpu, Model={"g", "w"}, **others)

    asyncio.run(main())


def test_dedicated_worker_needs_a_label():
    with pytest.raises(ConfigError, match="without a label would host nothing"):
        q.App("shop").run(dedicated=True)


@pytest.mark.slow
def test_command_passes_the_flag_to_each_worker(url):
    async def main():
        async with app.connect(url) as running:
            workers = running.watcher.table.workers
            await until(lambda: {name: one.dedicated for name, one in workers.items()}, {"g-1": True, "g-2": True})

    options = "--workers=2", "--name=g", "--label=gpu", "--dedicated"
    with Command("app", "run", "pool_app:app", f"--url={url}", *options, cwd=APPS):
        asyncio.run(main())


@pytest.mark.slow
@pytest.mark.skipif(not OLD_PYTHON, reason="QUORATE_825CC110_PYTHON is not set")
def test_planner_of_an_earlier_release_leaves_a_dedicated_worker_out(url):
    async def main(old):
        async with app.connect(url) as caller:
            others = dict.fromkeys(("Cart", "Billing", "Cache", "Metrics", "jobs", "images"), frozenset(["old"]))
            await wait_for_owners(caller, **others)
            plans = dict(caller.watcher.table.plan_revisions)
            async with app.run(url, name="g", labels=["gpu"], dedicated=True, ttl=PATIENCE):
                await wait_for_owners(caller, Model={"g"}, **others)
                assert plans.items() <= caller.watcher.table.plan_revisions.items()
                old.terminate()
                await wait_for_owners(caller, Model={"g"}, jobs={"g"}, images={"g"})

    command = [OLD_PYTHON, "-E", "-m", "quorate", "app", "run", "pool_app:app", f"--url={url}", "--name=old"]
    with subprocess.Popen(command, cwd=APPS) as old:
        try:
            asyncio.run(main(old))
        finally:
            old.kill()
