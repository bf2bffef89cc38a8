"""Each alert rule fires when its situation is caused, and not before. tests/postgres has the outage of the store."""

import asyncio
import contextlib
import errno
import re
import shutil
import socket
import time
from dataclasses import replace
from pathlib import Path

import pytest

import quorate.aio
import quorate.app as q
from app.admin.conftest import impatient
from app.conftest import address, url
from app.support.apps.health_app import Refusal, breakable_app, eventually, healthy, speed_up_monitor, worker
from app.support.event_loop import in_event_loop
from cli.alerts import RULES, check_alerts, needs_promtool, value
from cli.running import Command, fetch, is_listening, until
from node.clusters import PATIENT, Cluster
from node.test_unknown_peers import hello
from postgres.conftest import cluster
from quorate import CallFailed, Indeterminate, Overloaded, RequestTimeout
from quorate.app.health import monitor
from quorate.app.health import status as health_status
from quorate.app.runtime import mailbox
from quorate.app.sync import SyncRunning
from quorate.node.cluster.split_brain import SplitBrainGuard
from quorate.node.reports.metrics import metrics_text
from quorate.store import commands

__all__ = ["address", "cluster", "impatient", "url"]

ALERTS = re.findall(r"alert: (\w+)", RULES.read_text())
WORKERS = "quorate-workers"


def test_every_rule_has_a_test():
    files = "cli/test_alerts.py", "postgres/test_outage_health.py", "app/workflows/test_step_limits.py"
    tests = "".join((Path(__file__).parents[1] / file).read_text() for file in files)
    assert [name for name in ALERTS if f'"{name}"' not in tests] == []


# Nodes


def scrape(nodes):
    return [metrics_text([node.status()]) if node.running else None for node in nodes.nodes.values()]


@needs_promtool
@pytest.mark.slow
def test_lost_members_raise_alerts():
    with Cluster() as nodes:
        leader, before = nodes.leader(), scrape(nodes)
        first, second = (node for node in nodes.running if node is not leader)
        first.stop()
        for _ in range(101):
            for pending in [leader.propose(commands.put("k", "v"), timeout=60) for _ in range(100)]:
                pending.wait()
        check_alerts("quorate", before, scrape(nodes), "QuorateNodeDown", "QuorateFollowerBehind")
        leader.stop()
        until(lambda: second.status()["leader"] is None)
        check_alerts("quorate", before, scrape(nodes), "QuorateNoLeader")


@needs_promtool
def test_elections_and_another_cluster_raise_alerts():
    with Cluster() as nodes:
        leader = nodes.leader()
        before = scrape(nodes)
        host, _, port = str(leader.first_members[leader.id][1]).rpartition(":")
        with socket.create_connection((host, int(port))) as stranger:
            stranger.sendall(hello(b"someone else's..", 2, 1))
            until(lambda: leader.status()["connections"]["wrong_cluster"])
        check_alerts("quorate", before, scrape(nodes), "QuorateWrongCluster", quiet=["QuorateFrequentElections"])
        leader.stop()
        until(lambda: any(node.status()["role"] == "leader" for node in nodes.running))
        check_alerts("quorate", before, scrape(nodes), "QuorateFrequentElections")


@needs_promtool
def test_slow_and_full_disks_raise_alerts(tmp_path):
    with Cluster(1, tmp_path, faults=True) as nodes:
        node, faults = nodes.leader(), nodes.faults["a"]

        def has_written_until(name, least, **labels):
            with contextlib.suppress(Indeterminate, Overloaded):
                node.execute(commands.put("k", bytes(100_000 if name.endswith("full") else 1)), timeout=1.0)
            return value(scrape(nodes)[0], name, **labels) >= least

        # The disk of this machine may be slow without any help, so there is no scrape from before.
        faults.slow("sync", seconds=0.03)
        until(lambda: has_written_until("quorate_disk_sync_seconds", 0.02, quantile="0.99"))
        faults.clear()
        before = scrape(nodes)
        check_alerts("quorate", [None], before, "QuorateDiskSlow")
        faults.fail("allocate", error=errno.ENOSPC)
        until(lambda: has_written_until("quorate_disk_full", 1))
        check_alerts("quorate", before, scrape(nodes), "QuorateDiskFull")
        faults.clear()


@needs_promtool
def test_failing_snapshots_raise_alerts(tmp_path):
    with Cluster(1, tmp_path, faults=True, config=replace(PATIENT, snapshot_log_bytes=1 << 20)) as nodes:
        node, before = nodes.leader(), scrape(nodes)
        nodes.faults["a"].fail("write", path=".part")

        def has_written_until(name):
            with contextlib.suppress(Indeterminate, Overloaded):
                node.execute(commands.put("k", bytes(500_000)))
            return value(scrape(nodes)[0], name)

        until(lambda: has_written_until("quorate_snapshot_failing"))
        check_alerts("quorate", before, scrape(nodes), "QuorateSnapshotsFailing")
        until(lambda: has_written_until("quorate_log_full"))
        check_alerts("quorate", before, scrape(nodes), "QuorateSnapshotsFailing", "QuorateLogFull")


@needs_promtool
def test_lost_file_raises_an_alert(tmp_path):
    with Cluster(1, tmp_path) as nodes:
        node, before = nodes.leader(), scrape(nodes)
        (tmp_path / "a" / "IDENTITY").unlink()
        until(lambda: node.status()["disk"]["lost"])
        check_alerts("quorate", before, scrape(nodes), "QuorateFilesLost")


@needs_promtool
def test_restored_disk_raises_an_alert(tmp_path):
    with Cluster(3, tmp_path) as nodes:
        leader, before = nodes.leader(), scrape(nodes)
        follower = next(node for node in nodes.running if node is not leader)
        follower.stop()
        shutil.copytree(tmp_path / follower.name, tmp_path / "copy")
        follower.start()
        leader.execute(commands.put("k", "v"), timeout=60)
        last_index = leader.status()["last_index"]
        until(lambda: leader.status()["followers"][follower.name]["match"] >= last_index)
        follower.stop()
        shutil.copytree(tmp_path / "copy", tmp_path / follower.name, dirs_exist_ok=True)
        follower.start()
        until(lambda: follower.status()["history"]["rollbacks"] and nodes.leader())
        check_alerts("quorate", before, scrape(nodes), "QuorateDiskWentBack")


@needs_promtool
def test_second_cluster_raises_an_alert():
    guard = SplitBrainGuard()
    with Cluster(1, split_brain_guard=guard) as nodes, Cluster(1) as others:
        node, before = nodes.leader(), scrape(nodes)
        guard.watch([others.leader().address])
        until(lambda: node.status()["other_cluster"]["nodes"])
        check_alerts("quorate", before, scrape(nodes), "QuorateTwoClusters")


@needs_promtool
def test_copied_node_raises_an_alert():
    with Cluster(1) as nodes:
        node, before = nodes.leader(), scrape(nodes)
        node.bulletin.post("duplicates", {"count": 2})  # tests/autopilot/test_real_split_brains.py has real copies
        check_alerts("quorate", before, scrape(nodes), "QuorateCopiedNode")


# Workers


@pytest.fixture
def patient(monkeypatch):
    speed_up_monitor(monkeypatch)
    return breakable_app()


async def scrape_with(patient, name, **labels):
    return [await eventually(lambda: value(text := patient.scrape(), f"quorate_app_{name}", **labels) and text)]


@contextlib.asynccontextmanager
async def situation(patient, *names, quiet=()):
    """Yield the client of a healthy app, and a list for the scrape of what the block has caused."""
    async with healthy(patient) as client:
        before, after = await scrape_with(patient, "health", status="healthy"), []
        yield client, after
    check_alerts(WORKERS, before, after, *names, quiet=quiet)


@needs_promtool
@in_event_loop
async def test_busy_app_raises_no_alert(patient):
    async with situation(patient, quiet=set(ALERTS) - {"QuorateWorkLate"}) as (_, after):
        await patient.ward("a").refer("b", 5)
        await patient.ward("a").plan(3600)
        for _ in range(5):
            with pytest.raises(Refusal):
                await patient.ward("a").visit(False)
        after += await scrape_with(patient, "health", status="healthy")


@needs_promtool
@pytest.mark.parametrize(("part", "calls"), [("doctor", 1), ("bed", 3)], ids=["rare calls", "activations"])
@in_event_loop
async def test_failing_calls_raise_an_alert(part, calls, patient):
    async with situation(patient, "QuorateCallsFailing") as (_, after):
        patient.broken.add(part)
        for _ in range(calls):
            with pytest.raises(CallFailed):
                await patient.ward("a").visit()
        after += await scrape_with(patient, "health_reason" if calls > 1 else "calls_total")


@needs_promtool
@in_event_loop
async def test_overloaded_key_raises_an_alert(patient, monkeypatch):
    for limit in "QUEUE_MAX", "CALLS_MAX":
        monkeypatch.setattr(mailbox, limit, 100)
    async with situation(patient, "QuorateKeyOverloaded") as (_, after):
        patient.broken.add("surgeon")
        calls = [asyncio.ensure_future(patient.ward("a").operate()) for _ in range(110)]
        after += await scrape_with(patient, "events_total", event="overloaded")
        patient.broken.clear()
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert {type(outcome) for outcome in outcomes} <= {type(None), Overloaded, RequestTimeout}


@needs_promtool
@in_event_loop
async def test_overdue_reminder_raises_alerts(patient):
    async with situation(patient, "QuorateBacklog", "QuorateWorkLate") as (_, after):
        patient.broken.add("nurse")
        await patient.ward("a").plan(-600)
        await scrape_with(patient, "lateness_seconds_count")
        after += await scrape_with(patient, "health_reason", reason="reminders_overdue")


@needs_promtool
@in_event_loop
async def test_messages_for_a_component_without_a_worker_raise_alerts(patient, monkeypatch):
    async with quorate.aio.local() as client, worker(patient, client, labels=[]):
        async with worker(breakable_app(), client, "w2"):
            before = await scrape_with(patient, "health", status="healthy")
        monkeypatch.setattr(health_status, "LATE_SECONDS", 0.0)
        await patient.ward("a").refer("lab")
        after = await scrape_with(patient, "health_reason", reason="messages_waiting")
    check_alerts(WORKERS, before, after, "QuorateSlotsWithoutOwner", "QuorateBacklog")


@needs_promtool
@in_event_loop
async def test_set_aside_message_raises_an_alert_also_after_a_restart(patient, impatient):
    async with quorate.aio.local() as client:
        async with worker(patient, client):
            before = await scrape_with(patient, "health", status="healthy")
            patient.broken.add("doctor")
            await patient.ward("a").refer("b")
            await scrape_with(patient, "backlog", kind="set_aside")
        async with worker(successor := breakable_app(), client):
            after = await scrape_with(successor, "backlog", kind="set_aside")
    check_alerts(WORKERS, before, after, "QuorateMessageSetAside")


@needs_promtool
@in_event_loop
async def test_stuck_run_raises_an_alert_also_in_a_worker_without_the_workflow(patient):
    other = breakable_app()

    @other.app.workflow(slots=1)
    class Referral(q.Workflow[int, float]):
        async def run(self, beds: int) -> float:
            return 1 / beds

    async with quorate.aio.local() as client, worker(patient, client), worker(other, client, "w2"):
        await eventually(lambda: value(patient.scrape(), "quorate_app_backlog", kind="stuck") == 0)
        before = await scrape_with(patient, "health", status="healthy")
        await Referral.at("a", timeout=60).start(0)
        after = await scrape_with(patient, "health_reason", reason="runs_stuck", component="Referral")
    check_alerts(WORKERS, before, after, "QuorateRunStuck")


@needs_promtool
@in_event_loop
async def test_deployment_that_would_leave_a_run_stuck_raises_an_alert(patient):
    def build(version, beds):
        app = q.App("clinic", version=version)

        @app.workflow(slots=1)
        class Referral(q.Workflow[int, None]):
            async def run(self, days: int) -> None:
                await self.sleep(days * 86_400 / beds)

        return app, Referral

    (first, referral), (second, _) = build("1", 1), build("2", 0)
    first.enable_metrics(patient.registry)
    async with quorate.aio.local() as client:
        async with first.run(client):
            await referral.at("a", timeout=60).start(1)
            while not (await referral.at("a", timeout=60).status()).waits:
                await asyncio.sleep(0.01)
            before = await scrape_with(patient, "health", status="healthy")
        second.enable_metrics(patient.registry)
        async with second.run(client):
            after = await scrape_with(patient, "runs_would_be_stuck", component="Referral")
    check_alerts(WORKERS, before, after, "QuorateRunWouldBeStuck")


def shop_with_a_backlog():
    app = q.App("shop")
    pdf = app.queue("pdf", behind=0)

    @app.task(queue=pdf)
    async def render(order: int) -> None: ...

    return app, pdf, render


@needs_promtool
@in_event_loop
async def test_queue_that_is_behind_raises_an_alert(patient):
    app, pdf, render = shop_with_a_backlog()
    app.enable_metrics(patient.registry)
    async with quorate.aio.local() as client, app.run(client):
        await pdf.pause()
        before = await scrape_with(patient, "queue_paused", queue="pdf")
        await render.start(1)
        after = await scrape_with(patient, "health_reason", reason="queue_behind", component="queue:pdf")
    assert value(after[0], "quorate_app_queue_backlog", queue="pdf", stage="waiting") == 1
    assert value(after[0], "quorate_app_task_backlog", task="render", stage="waiting") == 1
    check_alerts(WORKERS, before, after, "QuorateQueueBehind")


@needs_promtool
def test_queue_without_workers_is_exported_and_raises_an_alert(url, tmp_path):
    def scrape_when(waiting):
        def has_it(text):
            return value(text, "quorate_app_queue_backlog", queue="pdf", stage="waiting") == waiting

        return [until(lambda: is_listening(path) and has_it(text := fetch(path, "/metrics")[1]) and text)]

    (app, _, render), path = shop_with_a_backlog(), str(tmp_path / "http")
    with SyncRunning(lambda: app.run(url)):
        pass
    with Command("app", "queues", "shop", "--metrics=unix:http", cwd=tmp_path, QUORATE_URL=url) as command:
        before = scrape_when(0)
        with SyncRunning(lambda: app.connect(url)):
            render.enqueue_many([(1,), (2,)])
        after = scrape_when(2)
        command.end()
    assert value(after[0], "quorate_app_queue_workers") == 0
    check_alerts("quorate-queues", before, after, "QuorateQueueBehind")


@needs_promtool
@in_event_loop
async def test_growing_store_raises_an_alert(patient, monkeypatch):
    monkeypatch.setattr("quorate.app.health.growth.SAMPLE_SECONDS", 0.01)
    async with situation(patient, "QuorateStoreFilling") as (_, after):
        monkeypatch.setattr("quorate.app.health.growth.seconds_left", lambda samples, limit: 3600.0)
        after += await scrape_with(patient, "health_reason", reason="store_filling")


@needs_promtool
@in_event_loop
async def test_key_that_reports_trouble_raises_an_alert(patient, monkeypatch):
    monkeypatch.setattr("quorate.app.health.checks.PAUSE_SECONDS", 0.05)
    async with situation(patient, "QuorateWorkerUnhealthy") as (_, after):
        await patient.ward("a").visit()
        patient.broken.add("oxygen")
        after += await scrape_with(patient, "health_reason", reason="keys_unhealthy")


@needs_promtool
@in_event_loop
async def test_blocked_event_loop_raises_an_alert(patient, monkeypatch):
    async with situation(patient, "QuorateWorkerUnhealthy") as (_, after):
        monkeypatch.setattr(monitor, "STALE_SECONDS", 0.1)
        time.sleep(0.1)
        after.append(patient.scrape())


CRASHING = """
import os
import quorate.app as q

app = q.App("crashing")

@app.daemon(per="worker")
class Fuse(q.Component[None]):
    async def on_activate(self):
        self.every(0.05, self.check)

    async def check(self):
        if os.path.exists("blown"):
            os._exit(1)

if os.path.exists("blown"):
    os._exit(1)
"""


@needs_promtool
@pytest.mark.slow
def test_workers_that_crash_in_a_loop_or_are_gone_raise_alerts(url, tmp_path):
    def scrape_when(condition):
        return [until(lambda: is_listening(path) and condition(text := fetch(path, "/metrics")[1]) and text)]

    (tmp_path / "crashing.py").write_text(CRASHING)
    path = str(tmp_path / "http")
    with Command(
        "app", "run", "crashing:app", "--workers=2", "--http=unix:http", cwd=tmp_path, QUORATE_URL=url
    ) as command:
        before = scrape_when(lambda text: value(text, "quorate_app_process_ready") == 2)
        (tmp_path / "blown").touch()
        after = scrape_when(lambda text: (value(text, "quorate_app_process_restarts_total") or 0) >= 3)
        check_alerts(WORKERS, before, after, "QuorateWorkerCrashing", "QuorateWorkerNotReady")
        command.end()
    assert not is_listening(path)
    check_alerts(WORKERS, before, [None], "QuorateWorkerDown", "QuorateNoWorkers")
