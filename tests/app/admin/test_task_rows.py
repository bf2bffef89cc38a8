"""Commands on the rows of tasks: without workers, beside workflows, and through a worker's small answers."""

import quorate.app as q
from app.support.event_loop import in_event_loop
from polling import until
from quorate.app.admin.connection import open_admin
from quorate.app.admin.run_check import RunCheck
from quorate.app.admin.run_reader import open_runs
from quorate.app.sync import SyncRunning
from quorate.app.workflows.replay.program import programs_of
from quorate.testing import run_app

LARGE = 600_000


def declare():
    app = q.App("office")

    @app.task(retention=1e6)
    async def echo(text: str) -> str:
        return text

    @app.workflow(slots=1)
    class Flow(q.Workflow[int, None]):
        async def run(self, seconds: int) -> None:
            await self.sleep(seconds)

    return app, echo, Flow


def test_without_workers_tasks_are_changed_and_workflows_are_refused(url, shell):
    app, echo, flow = declare()
    with SyncRunning(lambda: app.run(url, stop_seconds=0.1)) as running:
        running.call(echo.at("later", after=3600, timeout=60).start("a"))
        running.call(flow.at("open", timeout=60).start(3600))
        running.call(flow.at("done", timeout=60).execute(0))
        until(lambda: len(shell.json("runs list office")["workflows"]) == 2)
    assert "only a worker can cancel a run of a workflow" in shell.run("runs cancel office Flow open", code=None).stderr
    for words, success in ("cancel office --status open", "canceled"), ("erase office --status ended", "erased"):
        runs = shell.json(f"runs {words} --yes", code=1)["runs"]
        outcomes = {run["workflow"]: (run["outcome"], "only a worker" in run["error"]) for run in runs}
        assert outcomes == {"echo": (success, False), "Flow": ("refused", True)}
    assert shell.json("runs list office echo")["runs"] == []


def test_worker_reads_runs_that_exceed_one_answer(url, shell, monkeypatch):
    def lack_driver(*arguments):
        raise ImportError("asyncpg")

    app, echo, _ = declare()
    monkeypatch.setattr("quorate.app.admin.run_reader.open_for_reading", lack_driver)
    with SyncRunning(lambda: app.run(url, stop_seconds=0.1)) as running:
        for id in "abc":
            running.call(echo.at(id, timeout=60).execute(id * LARGE))
        assert [run["id"] for run in shell.json("runs list office echo --reverse")["runs"]] == [*"cba"]
        report = shell.json("runs show office echo b")
        assert (report["input"], report["result"]) == (["b" * LARGE], "b" * LARGE)


@in_event_loop
async def test_check_finds_the_tasks_that_new_code_cannot_take():
    old, new = q.App("office"), q.App("office")

    async def takes_text(value: str) -> None: ...
    async def takes_number(value: int) -> None: ...

    tasks = [old.task(name=name)(takes_text) for name in ("same", "retyped", "deleted")]
    new.task(name="same")(takes_text)
    new.task(name="retyped")(takes_number)
    async with run_app(old, workers=1) as rig, open_admin(rig.client, "office") as admin, open_runs(admin) as runs:
        for task in tasks:
            await task.at("started", after=3600).start("a")
            await task.at("enqueued", after=3600).aenqueue("a")
        report = await RunCheck(programs_of(new.definitions), new.definitions).run(runs)
    groups = [(group.workflow, group.outcome, group.count) for group in report.groups]
    assert (report.open, groups) == (6, [("retyped", "becomes_stuck", 2), ("deleted", "undeclared", 2)])
