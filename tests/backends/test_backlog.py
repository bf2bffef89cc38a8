"""A backlog of enqueued tasks on ZooKeeper and Consul, which have no pages."""

import subprocess
import sys
from pathlib import Path

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.tasks.test_queues import Shop
from backends.servers import CONSUL
from backends.setups import PATIENCE, POSTGRES


@pytest.mark.parametrize("service", ["zookeeper-3.8", CONSUL])
@in_event_loop
async def test_backlog_drains_into_postgresql_beside_rows_that_nobody_can_start(deployments, service):
    deployment, shop, newer = deployments.new(service, "plain"), Shop(concurrency=16), q.App("shop")
    database = deployments.new(POSTGRES, "plain").url.partition("&namespace=")[0]
    names = [f"{group}{number}" for group in "abc" for number in range(30)]

    @newer.task
    def unknown() -> None: ...

    async with newer.connect(deployment.url):
        await unknown.at(timeout=PATIENCE).aenqueue_many([()] * 300)
    async with shop.app.connect(deployment.url):
        for group in "abc":
            await shop.work.at(group=group, timeout=PATIENCE).aenqueue_many((one,) for one in names if group in one)
        async with shop.app.run(f"{deployment.url}?timeout={PATIENCE}", store=database, ttl=30):
            await until(lambda: len(shop.begun) >= len(names))
            await shop.work.at(timeout=PATIENCE).aenqueue("late")
            await until(lambda: sorted(shop.begun), sorted([*names, "late"]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "row"), [("state", "while 20 wait"), ("history", "20 have ended"), ("drain", "ran once")]
)
def test_benchmark_of_traffic_runs(deployments, part, row):
    arguments = ["size", f"--traffic={part}", "--backlog=20", f"--on={deployments.new(CONSUL, 'plain').url}"]
    assert row in subprocess.check_output(
        [sys.executable, "-m", "bench", *arguments], cwd=Path(__file__).parents[2], text=True
    )
