"""The verdict on an app follows present facts, and says the same to the command and to the metrics."""

import asyncio
import contextlib
import os
import subprocess
import sys

import pytest

import quorate.aio
import quorate.app as q
from app.admin.conftest import Shell, impatient
from app.support.apps.health_app import (
    Refusal,
    breakable_app,
    eventually,
    health_with,
    healthy,
    speed_up_monitor,
    worker,
)
from app.support.event_loop import in_event_loop
from cli.alerts import samples, value
from cli.running import PATIENCE, fetch, until
from quorate import CallFailed, ConfigError, RequestTimeout, Unsupported
from quorate.app.admin import handler
from quorate.app.admin.connection import open_admin
from quorate.app.admin.status import read_health, read_status
from quorate.app.health import backlog, monitor
from quorate.app.health import status as health_status
from quorate.app.model.clock import Clock
from quorate.app.placement import history
from quorate.app.placement.table import Table
from quorate.app.stats import traffic
from quorate.app.stores.cluster import ClusterStore
from quorate.app.sync import SyncRunning

__all__ = ["impatient"]


@pytest.fixture
def patient(monkeypatch):
    speed_up_monitor(monkeypatch)
    return breakable_app("1.0")


def texts(document):
    return [reason["text"] for reason in document["health"]["reasons"]]


@in_event_loop
async def test_failing_activations_count_until_they_are_old(patient, monkeypatch):
    async with healthy(patient) as client:
        patient.broken.add("bed")
        for key in "abc":
            with pytest.raises(CallFailed):
                await patient.ward(key).visit()
        [text] = texts(await health_with(client, "calls_failing"))
        assert text.startswith("100% of the recent calls to Ward failed on w1: Ward 'c' could not be activated")
        await eventually(lambda: value(patient.scrape(), "quorate_app_health", status="needs_attention"))
        assert value(patient.scrape(), "quorate_app_failing_ratio", component="Ward") == 1
        assert value(patient.scrape(), "quorate_app_events_total", event="activation_failed") == 3
        monkeypatch.setattr("quorate.app.core._core.OUTCOME_SECONDS", 0.0)
        await health_with(client)


@in_event_loop
async def test_declared_errors_and_a_single_interruption_raise_no_alarm(patient):
    async with healthy(patient) as client, open_admin(client, "clinic") as admin:
        for _ in range(5):
            with pytest.raises(Refusal):
                await patient.ward("a").visit(False)
        patient.broken.add("surgeon")
        with pytest.raises(RequestTimeout):
            await patient.ward("a", timeout=0.5).operate()

        async def failing():
            return (await read_status(admin))["failing"]

        assert [row["action"] for row in await eventually(failing)] == ["operate() interrupted"]
        assert (await read_health(admin, PATIENCE))["health"]["reasons"] == []


@in_event_loop
async def test_set_aside_message_outlasts_its_worker(patient, impatient, monkeypatch):
    monkeypatch.setattr(health_status, "FAILURES_MIN", 1000)
    async with quorate.aio.local() as client:
        async with worker(patient, client):
            patient.broken.add("doctor")
            await patient.ward("a").refer("b")
            await health_with(client, "messages_set_aside")
        document = await health_with(client, "no_owner", "no_worker")
        assert (document["backlog"], document["store"]["state"], document["running"]) == (None, "unknown", None)
        successor = breakable_app()
        async with worker(successor, client):
            [row] = (await health_with(client, "messages_set_aside"))["backlog"]
            assert (row["component"], row["kind"], row["count"], row["is_partial"]) == ("Ward", "set_aside", 1, False)
            assert await eventually(lambda: value(successor.scrape(), "quorate_app_backlog", kind="set_aside")) == 1


@in_event_loop
async def test_waiting_messages_are_a_reason_once_they_are_old_or_too_many(patient, monkeypatch):
    async with quorate.aio.local() as client, worker(patient, client, labels=[]):
        await patient.ward("a").refer("lab", 30)
        document = await health_with(client, "no_owner", where=lambda document: document["backlog"])
        cause = "no worker has the labels lab; start one with `quorate app run MODULE:APP --label lab`"
        assert (document["backlog"][0]["count"], texts(document)) == (
            30,
            [f"Lab has 2 slots without an owner: {cause}"],
        )
        with monkeypatch.context() as patch:
            patch.setattr(health_status, "LATE_SECONDS", 0.0)
            assert "Ward has 30 waiting messages" in texts(await health_with(client, "no_owner", "messages_waiting"))[1]
        await health_with(client, "no_owner")
        monkeypatch.setattr(backlog, "ROWS_MAX", 20)
        assert "at least 20 waiting messages" in texts(await health_with(client, "no_owner", "messages_waiting"))[1]
        async with worker(patient, client, "w2"):
            await health_with(client, where=lambda document: document["backlog"] == [])


@pytest.mark.parametrize("future_reminders", [0, 40])
@in_event_loop
async def test_overdue_reminder_is_found_among_future_ones(future_reminders, patient, monkeypatch):
    monkeypatch.setattr(backlog, "ROWS_MAX", 10)
    async with healthy(patient) as client:
        for key in "abcdefgh":
            await patient.ward(key).plan(3600, future_reminders // 8)
        await health_with(client, where=lambda document: document["backlog"] == [])
        patient.broken.add("nurse")
        await patient.ward("z").plan(-600)
        [text] = texts(await health_with(client, "reminders_overdue"))
        assert text == "Ward has 1 overdue reminder, for 10 minutes"
        patient.broken.clear()
        await health_with(client)


@in_event_loop
async def test_count_reads_a_bounded_number_of_rows_and_bytes(monkeypatch):
    class CountingStore:
        rows = reads = 0

        async def entries(self, *arguments):
            rows = await ClusterStore(running.client).entries(*arguments)
            self.rows, self.reads = self.rows + len(rows), self.reads + 1
            return rows

    async def count():
        store = CountingStore()
        piles = await backlog.BacklogCounter(store, running.watcher.table, Clock()).count()
        return store.reads, store.rows, piles["Ward"].waiting.is_partial

    patient = breakable_app()
    async with quorate.aio.local() as client, worker(patient, client, labels=[]) as running:
        assert await count() == (6, 0, False)
        for key in "abcde":
            await patient.ward(key).refer("lab", 40)
        monkeypatch.setattr(backlog, "ROWS_MAX", 100)
        assert await count() == (7, 100, True)
        monkeypatch.setattr(backlog, "BYTES_MAX", 1)
        assert await count() == (6, backlog.FIRST_PAGE_ROWS, True)


@in_event_loop
async def test_silent_store_is_unknown_and_then_down(patient, monkeypatch):
    async with healthy(patient) as client, open_admin(client, "clinic") as admin:
        answers, get = asyncio.Event(), ClusterStore.get

        async def wait_and_get(*arguments):
            await answers.wait()
            return await get(*arguments)

        async def state():
            return (await read_health(admin, 0.2))["store"]["state"]

        with monkeypatch.context() as patch:
            patch.setattr(monitor, "DOUBT_SECONDS", 0.0)
            patch.setattr(monitor, "PROBE_SECONDS", 0.5)
            patch.setattr(ClusterStore, "get", wait_and_get)
            assert texts(await health_with(client, "store_down")) == [
                "the store has not answered for 0.5 s (seen by w1)"
            ]
        await health_with(client)
        monkeypatch.setattr(monitor, "DOUBT_SECONDS", 0.0)
        monkeypatch.setattr(monitor, "PROBE_SECONDS", PATIENCE)
        monkeypatch.setattr(ClusterStore, "get", wait_and_get)
        await eventually(lambda: is_equal(state(), "unknown"))


async def is_equal(awaitable, expected):
    return await awaitable == expected


@in_event_loop
async def test_worker_without_reports_is_unknown_and_another_one_counts(patient, monkeypatch):
    serve = handler.RequestHandler._serve

    async def refuse(self, request, start_by):
        if self._host is old.host:
            raise Unsupported("this worker does not know the request")
        return await serve(self, request, start_by)

    async with (
        quorate.aio.local() as client,
        worker(breakable_app(), client, "old") as old,
        worker(patient, client, "new"),
    ):
        monkeypatch.setattr(handler.RequestHandler, "_serve", refuse)
        document = await health_with(client, "unknown", where=lambda document: document["backlog"] == [])
        assert texts(document) == ["no report from old: this worker does not know the request"]
        async with open_admin(client, "clinic") as admin:
            assert [row["version"] for row in (await read_status(admin))["workers"]] == ["1.0", None]
        assert value(patient.scrape(), "quorate_app_info", version="1.0") == 1


@in_event_loop
async def test_longest_running_calls_come_first(patient):
    async with healthy(patient) as client:
        patient.broken.add("surgeon")
        calls = []
        for count, key in enumerate("aab", 1):
            calls.append(asyncio.ensure_future(patient.ward(key).operate()))
            document = await health_with(
                client,
                where=lambda document, count=count: sum(1 + row["waiting"] for row in document["running"]) == count,
            )
        rows = [(row["subject"], row["method"], row["waiting"], row["worker"]) for row in document["running"]]
        assert rows == [("Ward 'a'", "operate", 1, "w1"), ("Ward 'b'", "operate", 0, "w1")]
        patient.broken.clear()
        await asyncio.gather(*calls)


@in_event_loop
async def test_joins_losses_and_moves_are_listed(patient, monkeypatch):
    def has(kind, name):
        return lambda document: any((event["kind"], event["worker"]) == (kind, name) for event in document["events"])

    monkeypatch.setattr(history, "MOVES_SECONDS", 0.01)
    async with healthy(patient) as client:
        async with worker(patient, client, "w2"):
            await health_with(client, where=has("moved", "w1"))
        await health_with(client, where=has("moved", "w2"))
        async with worker(patient, client, "w3") as running:
            await running.membership._session.close()
            events = (await health_with(client, where=has("lost", "w3")))["events"]
    changes = [(event["kind"], event["worker"]) for event in reversed(events) if event["kind"] != "moved"]
    assert changes[:5] == [("joined", "w1"), ("joined", "w2"), ("left", "w2"), ("joined", "w3"), ("lost", "w3")]
    assert sum(event["slots"] for event in events if event["to"] == "w2") == 3


def test_status_exits_with_1_if_unavailable_and_with_strict_unless_healthy(patient, url):
    shell = Shell(url)
    shell.run("status", code=0)
    shell.run("status --strict", code=1)
    with SyncRunning(lambda: worker(patient, url)) as running:
        until(lambda: shell.run("status --strict", code=None).exit_code == 0)
        output = shell.run("status clinic").output
        assert output.startswith("app clinic: healthy\nstore: the cluster (up)\n")
        assert output.splitlines()[3].split()[-1] == "1.0"
        patient.broken.add("nurse")
        running.call(patient.ward("a").plan(-600))
        until(lambda: shell.run("status --strict", code=None).exit_code == 1)
        output = until(lambda: "overdue reminders" in (text := shell.run("status").output) and text)
        assert output.startswith("app clinic: needs attention\n  Ward has 1 overdue reminder")
    assert shell.json("status", code=1)["apps"][0]["health"]["status"] == "unavailable"


def test_one_broken_worker_is_not_hidden_by_the_calls_of_others():
    table = Table()
    table.workers = dict.fromkeys(["good", "bad"])
    reports = {
        "good": health_status.Report(is_store_up=True, calls={"Ward": traffic.RecentCalls(10_000, 400)}, backlog={}),
        "bad": health_status.Report(is_store_up=True, calls={"Ward": traffic.RecentCalls(4, 3, "OSError")}),
    }
    assert [reason.text for reason in health_status.judge(table, reports).reasons] == [
        "75% of the recent calls to Ward failed on bad: OSError (the latest)"
    ]


@pytest.mark.parametrize("version", [1.2, "x" * 101, "a\nb"])
def test_invalid_version_is_refused(version):
    with pytest.raises(ConfigError, match="invalid version"):
        q.App("clinic", version=version)


def test_global_registry_in_the_multiprocess_mode_is_warned_about(tmp_path):
    program = "import quorate.app as q; q.App('web').enable_metrics()"
    environment = {**os.environ, "PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}
    result = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True)
    assert "pass the registry that has the MultiProcessCollector to enable_metrics()" in result.stderr


WEB = """
import contextlib
from prometheus_client import CollectorRegistry, make_asgi_app, multiprocess
from starlette.applications import Starlette
from starlette.routing import Mount
import quorate.app as q

app, registry = q.App("web"), CollectorRegistry()
multiprocess.MultiProcessCollector(registry)
app.enable_metrics(registry)

@app.sharded(slots=4)
class Page(q.Component[str]): ...

@contextlib.asynccontextmanager
async def lifespan(_):
    async with app.run(ttl=60):
        yield

api = Starlette(routes=[Mount("/", make_asgi_app(registry))], lifespan=lifespan)
"""


@pytest.mark.slow
def test_any_process_of_uvicorn_shows_the_metrics_of_all(url, tmp_path):
    def processes():
        with contextlib.suppress(OSError):
            text = fetch(str(tmp_path / "socket"), "/metrics")[1]
            if value(text, "quorate_app_health", status="healthy") == 2 and value(text, "quorate_app_slots") == 4:
                return {dict(labels)["process"] for _, labels in samples(text)}
        return None

    (tmp_path / "web.py").write_text(WEB)
    dead = tmp_path / "quorate-web" / "1"
    dead.parent.mkdir()
    dead.write_text("quorate_app_store_up 0\n")
    os.utime(dead, (0, 0))
    command = [sys.executable, "-m", "uvicorn", "web:api", "--workers=2", "--uds=socket"]
    environment = {**os.environ, "PROMETHEUS_MULTIPROC_DIR": str(tmp_path), "QUORATE_URL": url}
    with subprocess.Popen(command, cwd=tmp_path, env=environment) as server:
        try:
            assert len(until(processes)) == 2
        finally:
            server.terminate()
    assert [path for path in dead.parent.iterdir() if path.name.isdecimal()] == []
