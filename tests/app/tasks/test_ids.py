"""The id that ``enqueue`` returns works at once, from every side, and the task can ask for it."""

import asyncio
import contextlib
import os
import threading

import pytest

import quorate.aio
import quorate.app as q
from app.admin.conftest import shell
from app.support.apps import enqueue_app
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate import ConfigError, InvalidArgument, NoQuorum
from quorate.app.calling import arrival, caller
from quorate.app.delivery.relay import Relay
from quorate.app.sync import SyncRunning
from quorate.app.tasks.intake import pending, relay
from quorate.app.tasks.intake.relay import IncomingTasks
from quorate.app.tasks.intake.rows import INCOMING
from quorate.app.workflows.operations.component import Runs
from quorate.testing import run_app, run_inline

__all__ = ["shell"]

REMAIN = "earlier incoming rows of its task remain"
ANSWERS = {"status": "queued", "cancel": "canceled", "result": "done", "resume": "not resumable"}


class Gate:
    """Holds up the starts of the task ``job``. If ``opens`` is set, it lets them pass once a request waits for one."""

    def __init__(self, monkeypatch, held_as="row"):
        self.is_open, self.opens, self.waits = False, True, 0
        find_obstacle, start, wait = IncomingTasks.find_obstacle, Runs._start, pending.PendingStarts.wait

        def hold_row(incoming, task):
            return find_obstacle(incoming, task) if self.is_open or task != "job" else "held"

        async def hold_start(run, *arguments):
            await until(lambda: self.is_open or run.__quorate_program__.name != "job")
            return await start(run, *arguments)

        async def note_wait(starts, task, key, has_run, seconds, revision):
            if (first := await wait(starts, task, key, has_run, 0.0, revision)).state != "pending":
                return first
            self.is_open, self.waits = self.is_open or self.opens, self.waits + 1
            return await wait(starts, task, key, has_run, seconds, first.revision)

        monkeypatch.setattr(pending.PendingStarts, "wait", note_wait)
        monkeypatch.setattr(relay, "BLOCKED_SECONDS", 0.02)
        if held_as == "row":
            monkeypatch.setattr(IncomingTasks, "find_obstacle", hold_row)
        else:
            monkeypatch.setattr(Runs, "_start", hold_start)


@pytest.fixture
def gate(monkeypatch):
    return Gate(monkeypatch)


class Office:
    """An app in which each kind of code can make a request to a run of ``job``."""

    def __init__(self):
        self.app = app = q.App("office")

        @app.task
        async def job() -> str:
            return "done"

        async def ask(request: str, id: str) -> str:
            run = job.at(id, timeout=PATIENCE)
            try:
                answer = await getattr(run, request)()
            except (InvalidArgument, q.StepFailed) as error:
                return "unknown" if "never started" in str(error) else "not resumable"
            return answer if request == "result" else (answer or await run.status()).status

        @app.task
        def ask_in_thread(request: str, id: str) -> str:
            return q.wait(ask(request, id))

        @app.workflow(slots=1)
        class Asking(q.Workflow[tuple[str, str], str]):
            async def run(self, input: tuple[str, str]) -> str:
                return await ask(*input)

        @app.sharded(slots=1)
        class Desk(q.Component[str]):
            @q.call(idempotent=True)
            async def ask(self, request: str, id: str) -> str:
                return await ask(request, id)

        ask_in_task, self.job, self.workflow = app.task(ask), job, Asking
        self.askers = {
            "program": ask,
            "task": lambda *input: ask_in_task.at(timeout=PATIENCE).execute(*input),
            "thread": lambda *input: ask_in_thread.at(timeout=PATIENCE).execute(*input),
            "workflow": lambda *input: Asking.at("-".join(input), timeout=PATIENCE).execute(input),
            "component": lambda *input: Desk.at("a", timeout=PATIENCE).ask(*input),
        }

    def handle_for(self, request):
        return self.job.at(after=None if request == "result" else 3600, timeout=PATIENCE)

    def run(self, workers=1):
        return run_app(self.app, workers=workers, store=os.environ.get("QUORATE_APP_STORE", "cluster"))


@pytest.mark.portable
@pytest.mark.parametrize("becomes_message", [False, True])
@in_event_loop
async def test_each_request_from_each_kind_of_code_waits_for_its_row(becomes_message, gate, monkeypatch):
    if becomes_message:
        monkeypatch.setattr(Relay, "_find_direct_starts", lambda self, rows: ([], list(rows)))
    office = Office()
    async with office.run(workers=2):
        for name, ask in office.askers.items():
            for request, answer in ANSWERS.items():
                assert await ask(request, "never enqueued") == "unknown", (name, request)
                gate.is_open = False
                assert await ask(request, await office.handle_for(request).aenqueue()) == answer, (name, request)
                assert gate.is_open


@pytest.mark.portable
@in_event_loop
async def test_start_that_is_a_message_of_the_relay_is_awaited_only_by_its_own_id(monkeypatch):
    monkeypatch.setattr(Relay, "_find_direct_starts", lambda self, rows: ([], list(rows)))
    office, gate = Office(), Gate(monkeypatch, "message")
    async with office.run() as rig:
        id = await office.job.aenqueue()
        await until(lambda: rig.running.client.count(prefix=INCOMING), 0)
        assert (await office.askers["program"]("status", "other"), gate.waits) == ("unknown", 0)
        assert (await office.job.at(id).result(), gate.is_open) == ("done", True)


@in_event_loop
async def test_cancel_follows_enqueue_at_once():
    office = Office()
    async with office.run(workers=2):
        for _ in range(50):
            assert await office.askers["program"]("cancel", await office.handle_for("cancel").aenqueue()) == "canceled"


@in_event_loop
async def test_error_says_that_rows_remain_or_cannot_be_read(gate, monkeypatch):
    office, gate.opens = Office(), False

    async def fail(*arguments):
        raise NoQuorum("no leader")

    async def error_of(request):
        with contextlib.suppress(quorate.NotHappened, quorate.Indeterminate):  # the machine is too slow for the timeout
            with pytest.raises(q.NoSuchRun) as raised:
                await request()
            return REMAIN if REMAIN in str(raised.value) else "cannot be checked" in str(raised.value)

    async with office.run() as rig:
        run = office.job.at(await office.job.aenqueue(), timeout=0.2)
        for request in run.status, run.cancel, lambda: run.result(timeout=0):
            await until(lambda request=request: error_of(request), REMAIN)
        await until(lambda: rig.running.queues.pending._checks, {})
        monkeypatch.setattr(pending.EarlierRows, "are_gone", fail)
        await until(lambda: error_of(run.status))


@in_event_loop
async def test_workflow_outlasts_rows_that_remain(gate, monkeypatch):
    monkeypatch.setattr(caller, "RUN_WAIT_SECONDS", 0.0)
    office, gate.opens = Office(), False
    async with quorate.aio.local() as client, office.app.run(client):
        asking = asyncio.create_task(office.askers["workflow"]("result", await office.job.aenqueue()))
        await until(lambda: gate.waits > 1)
        gate.is_open = True
        assert await asking == "done"


@in_event_loop
async def test_wait_survives_the_death_of_the_owner(gate):
    office, gate.opens = Office(), False
    async with office.run(workers=2) as rig, office.app.connect(rig.client):
        run = office.job.at(await office.job.aenqueue()).run
        result = asyncio.create_task(run.result())
        await until(lambda: gate.waits > 0)
        await rig.kill(rig.worker_of(run))
        gate.is_open = True
        assert await result == "done"


@in_event_loop
async def test_later_rows_do_not_prolong_the_wait(gate, monkeypatch):
    monkeypatch.setattr(arrival, "REQUEST_SECONDS", 0.02)
    office, gate.opens = Office(), False
    async with office.run() as rig:
        await office.job.aenqueue()
        [earlier] = await rig.running.client.range(prefix=INCOMING)
        asking = asyncio.create_task(office.askers["program"]("result", "unknown"))
        await until(lambda: gate.waits > 1)
        for priority in -1, 0, 1:
            await office.job.at(priority=priority).aenqueue_many([()] * 100)
        waits = gate.waits
        await until(lambda: gate.waits > waits + 2)
        assert not asking.done()
        await rig.running.client.delete(earlier.key)
        assert await asking == "unknown"


@in_event_loop
async def test_requests_share_their_checks_and_each_check_reads_one_row(gate, monkeypatch):
    office, gate.opens, counts, read = Office(), False, [], quorate.aio.Client.range
    monkeypatch.setattr(pending, "READ_PAUSE_SECONDS", 3600)

    async def count_rows(client, *arguments, **options):
        rows = await read(client, *arguments, **options)
        counts.append(len(rows))
        return rows

    async with quorate.aio.local() as client, office.app.connect(client) as running:
        await office.job.aenqueue_many([()] * 2000)
        monkeypatch.setattr(quorate.aio.Client, "range", count_rows)
        check = pending._SharedCheck(running.client, "job")
        revision = (await read(running.client, prefix=INCOMING, limit=1)).revision
        assert not any(await asyncio.gather(*(check.are_gone(revision, float("inf")) for _ in range(100))))
        assert counts == [1]


def test_sync_program_waits(url, gate):
    office = Office()
    with (
        SyncRunning(lambda: office.app.run(url, ttl=PATIENCE, stop_seconds=0.1)),
        office.app.connect_sync(url) as running,
    ):
        assert running.call(office.job.at(office.job.enqueue()).result()) == "done"
        gate.is_open, run = False, office.handle_for("cancel")
        run.enqueue()
        running.call(run.cancel())
        assert running.call(run.status()).status == "canceled"


@in_event_loop
async def test_routes_wait(gate):
    fastapi = pytest.importorskip("fastapi")
    from app.support.web import serve
    from quorate.app.http import router

    office, api = Office(), fastapi.FastAPI()
    api.include_router(router(office.app, expose=[office.job], authorize=lambda *_: q.Allow("anna"), timeout=PATIENCE))
    routes = [("GET", "", 200), ("GET", "/result", 202), ("POST", "/cancel", 202)]
    async with office.run(), serve(api, "") as web:
        for method, path, code in routes:
            gate.is_open = False
            for id, expected in (await office.handle_for("status").aenqueue(), code), ("unknown", 404):
                response = await web.request(method, f"/job/{id}{path}", headers={"Content-Type": "application/json"})
                assert response.status_code == expected, (path, response.text)


def test_commands_wait(url, shell, gate):
    office = Office()
    commands = {"show": "queued", "journal": "entries", "cancel": "cancel", "end --yes": "ends it", "resume": "stuck"}
    with SyncRunning(lambda: office.app.run(url, ttl=PATIENCE, stop_seconds=0.1)):
        for command, text in commands.items():
            gate.is_open = command == "cancel"  # it follows the rows by itself, for as long as they move
            id = office.handle_for("status").enqueue()
            assert text in shell.run(f"runs {command} office job {id}", code=None if command == "resume" else 0).output
            assert "never started" in shell.run(f"runs {command} office job unknown", code=None).stderr
    with office.app.connect_sync(url):
        assert REMAIN in shell.run(f"runs show office job {office.job.enqueue()}", code=None).stderr


# q.run_id()


@in_event_loop
async def test_run_id_in_tasks_and_steps_on_any_worker():
    app, meeting = q.App("office"), threading.Barrier(2)

    @app.task
    async def on_loop() -> str:
        return q.run_id()

    @app.task(queue=app.queue("single", concurrency=1))
    def in_thread() -> str:
        meeting.wait(PATIENCE)  # so one of two runs executes in a worker that does not own it
        return q.run_id()

    @app.workflow(slots=1)
    class Flow(q.Workflow[None, list[str]]):
        async def run(self, input: None) -> list[str]:
            with pytest.raises(ConfigError, match=r"q\.run_id\(\) works only"):
                q.run_id()
            return [await self.on_loop(), await self.in_thread()]

        @q.step
        async def on_loop(self) -> str:
            return q.run_id()

        @q.step
        def in_thread(self) -> str:
            return q.run_id()

    async with run_app(app, workers=2):
        for task in on_loop, in_thread:
            ids = [await task.aenqueue(), await task.at("größe").aenqueue()]
            assert [await task.at(id).result(timeout=PATIENCE) for id in ids] == ids
        assert await Flow.at("a").execute(None, timeout=PATIENCE) == ["a", "a"]
        with pytest.raises(ConfigError, match=r"q\.run_id\(\) works only"):
            await on_loop()


@in_event_loop
async def test_run_id_in_a_child():
    async with quorate.aio.local() as client, enqueue_app.app.run(client, ttl=PATIENCE, processes=1):
        id = await enqueue_app.name_run.aenqueue()
        assert await enqueue_app.name_run.at(id).result() == id


def test_run_id_in_an_inline_test():
    app, seen = q.App("office"), []

    @app.task
    def plain() -> None:
        seen.append(q.run_id())

    @app.task
    async def outer() -> None:
        plain.at("inner").enqueue()
        plain()

    with run_inline(app):
        first, second = plain.enqueue(), outer.enqueue()
        assert seen == [first, "inner", second]
        plain()
        assert len(set(seen)) == 4
        with pytest.raises(ConfigError):
            q.run_id()
