"""An app with more components than fit into a transaction starts, moves and is operated as a small one is."""

import asyncio
import contextlib
import json
import logging

import pytest
from click.testing import CliRunner

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, Gate, new_node, until
from app.support.large_apps import declare_workflows, is_settled, large_app
from quorate.app.placement import membership
from quorate.app.placement.table import COMPONENTS, WORKERS
from quorate.app.stores.cluster import ClusterStore
from quorate.cli import main as cli
from quorate.errors import ConfigError, NoQuorum, Rejected

pytestmark = pytest.mark.own_store
WORKFLOWS = 130


async def command(url, *arguments):
    return await asyncio.to_thread(CliRunner().invoke, cli, ["app", *arguments, "--url", url, "--timeout", "40"])


def logged(caplog):
    """Return the app's log, without the lines that only say that the machine is slow."""
    lines = [record.getMessage() for record in caplog.records if record.name == "quorate.app"]
    return [line for line in lines if "event loop" not in line and "waits until others" not in line]


@contextlib.asynccontextmanager
async def half_registered(app, client, monkeypatch):
    """Start a worker, and hold it after its first transaction. Yields the gate that holds it, and its start."""
    gate, commit = Gate(), membership.commit_with_reserve

    async def commit_and_wait(transaction, **options):
        monkeypatch.setattr(membership, "commit_with_reserve", commit)
        committed = await commit(transaction, **options)
        await gate.wait()
        return committed

    monkeypatch.setattr(membership, "commit_with_reserve", commit_and_wait)
    async with contextlib.AsyncExitStack() as stack:
        starting = asyncio.create_task(stack.enter_async_context(app.run(client, name="slow", ttl=PATIENCE)))
        await gate.reached()
        space = client.namespace(".quorate/app/large/")
        assert 0 < await space.count(prefix=COMPONENTS) < len(app.definitions)
        assert await space.count(prefix=WORKERS) == 0
        yield gate, starting


@in_event_loop
async def test_workers_that_start_together_serve_all_tasks_and_log_nothing(url, caplog):
    caplog.set_level(logging.INFO, "quorate.app")
    app, flows = large_app(WORKFLOWS)
    async with contextlib.AsyncExitStack() as stack:
        starts = (stack.enter_async_context(app.run(url, name=name, ttl=30)) for name in "ab")
        first, _ = await asyncio.gather(*starts)
        await until(lambda: is_settled(first.watcher.table, 2))
        assert [await flows[number].execute(1) for number in (0, WORKFLOWS - 1)] == [1, WORKFLOWS]
        assert [line for line in logged(caplog) if "over directly" not in line] == []


@in_event_loop
async def test_next_worker_completes_a_registration_that_was_cut_short(monkeypatch):
    monkeypatch.setattr(membership, "DECLARATIONS_MAX", 3)
    app, flows = large_app(8)
    async with quorate.aio.local() as client:
        async with half_registered(app, client, monkeypatch) as (_, starting):
            starting.cancel()
            await asyncio.wait([starting])
        async with app.run(client, ttl=PATIENCE):
            assert [await flow.execute(0) for flow in flows.values()] == list(flows)


@pytest.mark.parametrize("slots", [2, 3])
@in_event_loop
async def test_registration_meets_a_worker_that_declares_some_of_the_same_flows(slots, monkeypatch):
    monkeypatch.setattr(membership, "DECLARATIONS_MAX", 3)
    (app, flows), other = large_app(8), q.App("large")
    declare_workflows(other, [4, 20], slots=slots)
    async with (
        quorate.aio.local() as client,
        half_registered(app, client, monkeypatch) as (gate, starting),
        other.run(client, ttl=PATIENCE),
    ):
        gate.open()
        if slots == 3:
            with pytest.raises(ConfigError, match="flow_4 is sharded with 2 slots here"):
                await starting
        else:
            await starting
            assert [await flow.execute(0) for flow in flows.values()] == list(flows)


@in_event_loop
async def test_worker_whose_name_is_taken_declares_nothing(monkeypatch):
    monkeypatch.setattr(membership, "DECLARATIONS_MAX", 3)
    async with quorate.aio.local() as client, large_app(1)[0].run(client, name="w", ttl=PATIENCE) as worker:
        with pytest.raises((Rejected, quorate.SessionLost)):  # a slow machine may lose so short a lease
            await large_app(8)[0].run(client, name="w", ttl=0.5).__aenter__()
        assert await worker.client.count(prefix=COMPONENTS) == 1


@in_event_loop
async def test_outage_of_the_store_logs_one_line_for_all_components(monkeypatch, caplog):
    asked = set()

    async def fail(store, start, end, limit):
        asked.add(tuple(start.split(b"/")[:2]))
        raise NoQuorum("no leader")

    monkeypatch.setattr("quorate.app.common.repeats.QUIET_SECONDS", 3600)
    app, _ = large_app(20)
    async with quorate.aio.local() as client, contextlib.AsyncExitStack() as stack:
        with monkeypatch.context() as patch:
            patch.setattr(ClusterStore, "_range", fail)
            worker = await stack.enter_async_context(app.run(client, ttl=PATIENCE))
            folders = {(folder, name.encode()) for folder in (b"reminders", b"state") for name in app.definitions}
            await until(lambda: folders <= asked)
        await until(lambda: is_settled(worker.watcher.table, 1))
    assert sorted(line.partition(" of ")[0] for line in logged(caplog)) == [
        "cannot read the reminders and messages",
        "the indexes",
    ]


@in_event_loop
async def test_large_app_is_exported_imported_and_removed(url, tmp_path, caplog):
    app, flows = large_app(WORKFLOWS, slots=1)
    async with app.run(url, ttl=30) as worker:
        table = worker.watcher.table
        await until(lambda: is_settled(table, 1))
        assert await flows[WORKFLOWS - 1].at("kept").execute(1) == WORKFLOWS
    status = await command(url, "status", "large")
    assert status.output.count("without an owner") == 10
    assert f"and {WORKFLOWS - 10} more of this kind" in status.output
    file = str(tmp_path / "large.export")
    for arguments in (["export", "large", file], ["remove", "large", "--yes"], ["import", "large", file]):
        result = await command(url, *arguments)
        assert result.exit_code == 0, result.output
    smaller = q.App("large")
    [last] = declare_workflows(smaller, [WORKFLOWS - 1], slots=1).values()
    async with smaller.run(url, ttl=30):
        assert await last.at("kept").result() == WORKFLOWS
        await until(lambda: f"no worker declares {WORKFLOWS - 4} more" in caplog.text)
    assert sum("no worker declares" in line for line in logged(caplog)) == 4


@in_event_loop
async def test_workflow_without_a_worker_for_its_label_hides_no_other_runs():
    app, flows = large_app(2)
    for name in "flow_7", "flow_8":

        @app.workflow(name=name, slots=2, where=["gpu"])
        class OnGpu(q.Workflow[None, None]):
            async def run(self, input: None) -> None:
                pass

    advice = "no worker has the labels gpu; start one with `quorate app run MODULE:APP --label gpu`"

    async def completed():
        page = json.loads((await command(url, "runs", "list", "large", "--json")).stdout)
        return {row["workflow"]: row["completed"] for row in page["workflows"]}, page.get("uncounted")

    with new_node() as url:
        async with app.run(url, ttl=PATIENCE) as worker:
            await flows[1].execute(1)
            uncounted = [{"workflow": name, "reason": advice} for name in ("flow_7", "flow_8")]
            await until(completed, ({"flow_0": 0, "flow_1": 1}, uncounted))
            listed = await command(url, "runs", "list", "large")
            assert (listed.exit_code, listed.stderr) == (0, f"the runs of flow_7, flow_8 are not counted: {advice}\n")
            refused = await command(url, "runs", "list", "large", "flow_7")
            assert refused.exit_code != 0
            assert advice in refused.output
            assert "index" not in refused.output
            assert f"flow_7 has 2 slots without an owner: {advice}" in (await command(url, "status", "--json")).stdout
            async with app.run(url, labels=["gpu"], ttl=PATIENCE):
                await until(lambda: is_settled(worker.watcher.table, 2))
            assert await completed() == ({"flow_0": 0, "flow_1": 1, "flow_7": 0, "flow_8": 0}, None)
