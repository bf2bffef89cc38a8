"""Errors name what is wrong, not something that looks the same from where they are raised."""

import contextlib
import json

import pytest

import quorate
from app.support.apps.health_app import breakable_app, eventually, worker
from app.support.event_loop import in_event_loop
from cli.running import Command, invoke
from quorate.testing import ProcessCluster
from quorate.testing.processes import reserve_port


@pytest.mark.slow
def test_member_that_is_down_has_its_name_and_its_own_advice(tmp_path):
    with ProcessCluster(durability="memory") as cluster:
        cluster.kill("b")
        cluster.leader()
        result = invoke("status", "--timeout=2", cwd=tmp_path, QUORATE_URL=cluster.url)
        assert result.exit_code == 1
        assert ["b", cluster.members["b"], "no", "answer"] in map(str.split, result.output.splitlines())
        assert "; start this member, or check its address" in result.output
        assert "quorate up" not in result.output
        result = invoke("status", "--json", "--timeout=2", cwd=tmp_path, QUORATE_URL=cluster.url)
        assert sorted(member["name"] for member in json.loads(result.output)["members"]) == ["a", "b", "c"]


@pytest.mark.slow
@in_event_loop
async def test_caller_from_before_a_restore_is_told_to_restart(tmp_path):
    caller, patient = breakable_app(), breakable_app()
    with reserve_port() as port:
        address = f"127.0.0.1:{port.getsockname()[1]}"
        url = f"quorate://{address}"
        serve = "serve", "--name=a", f"--listen={address}"
        async with contextlib.AsyncExitStack() as stack:
            with Command(*serve, "--data-dir=old", cwd=tmp_path) as node:
                node.line("started")
                await stack.enter_async_context(caller.app.connect(url))
                async with worker(patient, url):
                    await caller.ward("a").visit()
                await eventually(lambda: not caller.app.running.watcher.table.workers)
                assert node.end() == 0
            assert invoke("snapshot", "save", "old", "backup", cwd=tmp_path).exit_code == 0
            assert invoke("snapshot", "restore", "backup", "new", "--name=a", cwd=tmp_path).exit_code == 0
            stack.enter_context(Command(*serve, "--data-dir=new", cwd=tmp_path)).line("started")

            async def error():
                with pytest.raises(quorate.Unreachable) as raised:
                    await caller.ward("a", timeout=0.1).visit()
                return "no worker of the app" not in str(raised.value) and str(raised.value)

            async with worker(patient, url):
                text = await eventually(error)
            assert "the cluster was replaced, as by a restore from a backup" in text
            assert "restart this program" in text
