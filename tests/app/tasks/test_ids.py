"""The id that ``enqueue`` returns works at once, from every side, and the task can ask for it."""

import os
import threading

import pytest

import quorate.aio
import quorate.app as q
from app.admin.conftest import shell
from app.support.apps import enqueue_app
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from quorate import ConfigError, InvalidArgument
from quorate.app.sync import SyncRunning
from quorate.testing import run_app, run_inline

__all__ = ["shell"]

ANSWERS = {"status": "queued", "cancel": "canceled", "result": "done", "resume": "not resumable"}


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
@in_event_loop
async def test_each_request_from_each_kind_of_code_finds_an_enqueued_task():
    office = Office()
    async with office.run(workers=2):
        for name, ask in office.askers.items():
            for request, answer in ANSWERS.items():
                assert await ask(request, "never enqueued") == "unknown", (name, request)
                assert await ask(request, await office.handle_for(request).aenqueue()) == answer, (name, request)


@in_event_loop
async def test_cancel_follows_enqueue_at_once():
    office = Office()
    async with office.run(workers=2):
        for _ in range(50):
            assert await office.askers["program"]("cancel", await office.handle_for("cancel").aenqueue()) == "canceled"


def test_sync_program_finds_an_enqueued_task(url):
    office = Office()
    with (
        SyncRunning(lambda: office.app.run(url, ttl=PATIENCE, stop_seconds=0.1)),
        office.app.connect_sync(url) as running,
    ):
        assert running.call(office.job.at(office.job.enqueue()).result()) == "done"
        run = office.handle_for("cancel")
        run.enqueue()
        running.call(run.cancel())
        assert running.call(run.status()).status == "canceled"


@in_event_loop
async def test_routes_find_an_enqueued_task():
    fastapi = pytest.importorskip("fastapi")
    from app.support.web import serve
    from quorate.app.http import router

    office, api = Office(), fastapi.FastAPI()
    api.include_router(router(office.app, expose=[office.job], authorize=lambda *_: q.Allow("anna"), timeout=PATIENCE))
    routes = [("GET", "", 200), ("GET", "/result", 202), ("POST", "/cancel", 202)]
    async with office.run(), serve(api, "") as web:
        for method, path, code in routes:
            for id, expected in (await office.handle_for("status").aenqueue(), code), ("unknown", 404):
                response = await web.request(method, f"/job/{id}{path}", headers={"Content-Type": "application/json"})
                assert response.status_code == expected, (path, response.text)


def test_commands_find_an_enqueued_task(url, shell):
    office = Office()
    commands = {"show": "queued", "journal": "entries", "cancel": "cancel", "end --yes": "ends it", "resume": "stuck"}
    with SyncRunning(lambda: office.app.run(url, ttl=PATIENCE, stop_seconds=0.1)):
        for command, text in commands.items():
            id = office.handle_for("status").enqueue()
            assert text in shell.run(f"runs {command} office job {id}", code=None if command == "resume" else 0).output
            assert "does not exist" in shell.run(f"runs {command} office job unknown", code=None).stderr


# q.run_id()


@in_event_loop
async def test_run_id_in_tasks_and_steps_on_any_worker():
    app, meeting = q.App("office"), threading.Barrier(2)

    @app.task
    async def on_loop() -> str:
        return q.run_id()

    @app.task(queue=app.queue("single", concurrency=1))
    def in_thread() -> str:
        meeting.wait(PATIENCE)  # so one of two runs executes in the other worker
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
