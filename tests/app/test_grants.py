"""A worker whose grant is too narrow advises one that is enough."""

import asyncio
import shlex

import pytest

import quorate
from cli.running import PATIENCE, invoke
from quorate.app import App


@pytest.mark.parametrize("right", ["--write=other/", "--read=.quorate/app/shop/"])
def test_worker_starts_with_the_grant_that_its_error_advises(tmp_path, right):
    def run(command):
        assert invoke(*shlex.split(command), cwd=tmp_path).exit_code == 0

    async def work(grant):
        async with App("shop").run(f"quorate://{node.address}?secret={tmp_path / grant}"):
            pass

    run("secret new cluster.key")
    run(f"secret grant shop --secret cluster.key {right} -o narrow.key")
    with quorate.Node("a", durability="memory", listen="127.0.0.1:0", secret=tmp_path / "cluster.key") as node:
        node.wait_ready(PATIENCE)
        with pytest.raises(quorate.AccessDenied, match=r"--write '\.quorate/app/shop/' -o new\.key") as denied:
            asyncio.run(work("narrow.key"))
        run(str(denied.value).partition(": quorate ")[2])
        asyncio.run(work("new.key"))
