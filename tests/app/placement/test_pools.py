"""A dedicated worker hosts only its pool, and stands by for Quorate's own components."""

from __future__ import annotations

import asyncio

import pytest

import quorate.aio
import quorate.app as q
from app.support.apps.pool_app import Cart, Model, app, images
from app.support.fault_rig import until
from app.support.paths import APPS
from cli.running import Command
from quorate import ConfigError, Unreachable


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
