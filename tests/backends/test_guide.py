"""The guide to ZooKeeper, etcd and Consul works, and so does the advice of health that leads to its last step."""

import asyncio
import dataclasses
import re
import subprocess
import sys
from pathlib import Path

import pytest

import quorate.aio
import quorate.app as q
from app.support.apps.health_app import health_with, speed_up_monitor
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from backends.servers import CONSUL, ETCD
from backends.setups import PATIENCE, POSTGRES
from package.pages import Page, blocks
from quorate.app.health import crowding

TREE = Path(__file__).parents[2]


@pytest.fixture
def database(deployments):
    return deployments.new(POSTGRES, "plain").url.partition("&namespace=")[0]


@pytest.mark.slow
@pytest.mark.parametrize("service", ["zookeeper-3.8", ETCD, CONSUL])
def test_examples_work_as_shown(deployments, service, database, tmp_path):
    url = deployments.new(service, "plain").url
    text = (TREE / "docs/guide/stores.md").read_text(encoding="utf-8")
    text = text.replace("zookeeper://zk.example:2181/shop", url)
    program, *others = blocks(text.replace("postgresql://shop@db.example/shop", f"'{database}'"))
    examples = [block for block in others if "backends/test_guide" in block.mark]
    assert examples
    with Page(tmp_path, TREE, url, {}) as page:
        page.run(program, f"line {program.line}")
        for block in examples:
            page.run(dataclasses.replace(block, mark=""), f"line {block.line}")


@pytest.mark.parametrize("service", ["zookeeper-3.8", CONSUL])
@in_event_loop
async def test_health_gives_the_command_that_moves_a_crowded_state(deployments, service, database, monkeypatch, caplog):
    speed_up_monitor(monkeypatch)
    monkeypatch.setattr(crowding, "SAMPLE_SECONDS", 0.2)
    monkeypatch.setattr(crowding, "KEYS_MAX", 5)
    app, url = q.App("clinic"), f"{deployments.new(service, 'plain').url}?timeout={PATIENCE}"
    lab = app.queue("lab")

    @app.task(queue=lab)
    async def double(number: int) -> int:
        return 2 * number

    async with quorate.aio.connect(url) as client:
        async with app.run(client, ttl=30):
            await health_with(client)
            for number in range(6):
                await double.at(str(number), timeout=PATIENCE).execute(number)
            [reason] = (await health_with(client, "store_crowded"))["health"]["reasons"]
            await lab.pause()
            await double.at("7", timeout=PATIENCE).start(7)
        assert "quorate app migrate clinic" in caplog.text
        async with app.connect(client):
            await double.at("6").aenqueue(6)
        command = re.findall("`(.*)`", reason["text"])[0].replace("postgresql://USER@HOST/DATABASE", database)
        monkeypatch.setenv("QUORATE_URL", url)
        await asyncio.to_thread(subprocess.run, [sys.executable, "-m", *command.split()], check=True)
        monkeypatch.setenv("QUORATE_APP_STORE", database)
        async with app.run(client, ttl=30) as worker:
            await lab.resume()
            await until(lambda: worker.client.count(prefix="task-ids/"), 0)
            await health_with(client)
            assert [await double.at(id).run.result(timeout=PATIENCE) for id in "1567"] == [2, 10, 12, 14]
