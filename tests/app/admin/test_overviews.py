"""What commands show of an app with many tasks, of killed attempts, and of retries without an error."""

import re
import types

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.support.large_apps import declare_tasks
from app.tasks.test_queues import Shop, stage_of
from quorate.app.admin import runs
from quorate.app.admin.connection import open_admin
from quorate.app.admin.failures import group_failures
from quorate.app.admin.queues import _describe_queue, read_queues
from quorate.app.admin.run_reader import open_runs
from quorate.app.admin.run_rows import RunFilter
from quorate.app.admin.run_search import list_page
from quorate.app.health.status import judge
from quorate.app.placement.table import Table
from quorate.app.sync import SyncRunning
from quorate.app.tasks.counting.figures import Trend, load_of
from quorate.cli.commands.app.placement import _show_status
from quorate.testing import run_app


def test_status_summarizes_the_slots_that_are_in_order(url, shell, capsys):
    def shown():
        _show_status(document)
        return capsys.readouterr().out

    app = q.App("books")
    declare_tasks(app, range(3))
    for number in range(20):
        app.sharded(slots=2)(types.new_class(f"Book{number}", (q.Component[str],)))
    with SyncRunning(lambda: app.run(url)):
        [document] = shell.json("status books", code=None)["apps"]
    components = document["components"]
    assert len(components) == 20
    for component in components:
        component.update(owned=2, moving=0)
    document["health"]["reasons"] = []
    assert "slots: 40 of 40 owned, in 20 components" in shown()
    assert "Book" not in shown()

    for component in components[:12]:
        component["moving"] = 1
    components[-1]["owned"] = 1
    names = re.findall(r"^Book\d+", shown(), re.M)
    assert (names[0], len(names), "and 3 more" in shown()) == (components[-1]["name"], 10, True)

    document["history"] = [{"workflow": f"flow_{day}", "since": f"2026-03-{day}T00:00:00Z"} for day in range(10, 30)]
    assert re.findall(r"^flow_(\d+)", shown(), re.M) == [str(day) for day in range(29, 19, -1)]
    stopped = shell.run("status books", code=1).stdout
    assert "slots: 0 of 40 owned" in stopped
    assert stopped.index("no worker runs") < stopped.index("Book")


def test_queues_give_the_same_advice_once(url, shell):
    app = q.App("prints")
    for name, labels in {"mail": [], "pdf": [], "scan": ["gpu"], "sms": []}.items():
        app.task(name=name, queue=app.queue(name), where=labels)(lambda: None)
    with SyncRunning(lambda: app.run(url, labels=["gpu"])):
        pass
    assert shell.run("queues prints").stderr.splitlines()[:3] == [
        "no worker executes the queue mail: start one with `quorate app run MODULE:APP --queue mail`",
        "the same applies to: pdf, sms",
        "no worker executes the queue scan: start one with `quorate app run MODULE:APP --queue scan --label gpu`",
    ]


def test_health_names_the_queue_with_the_oldest_wait_first():
    queues = [q.QueueStatus("a", is_paused=True), q.QueueStatus("b", is_paused=True, waiting=1, oldest_wait=9)]
    reasons = judge(Table(), {}, list(map(load_of, queues))).reasons
    assert [reason.component for reason in reasons if reason.kind == "queue_paused"] == ["queue:b", "queue:a"]


@pytest.mark.parametrize("names", [["long"], ["long", "next"]], ids=["alone", "with a backlog"])
@in_event_loop
async def test_killed_attempt_waits_while_no_worker_runs(names):
    shop = Shop()
    async with run_app(shop.app, workers=1) as rig, open_admin(rig.client, "shop") as admin, open_runs(admin) as reader:
        await shop.start(*names)
        await until(lambda: shop.begun == ["long"])
        await rig.kill(rig.workers[0])
        await until(lambda: not admin.table.workers and reader.is_unattended("work"))
        [jobs] = (await read_queues(admin))["queues"]
        assert (jobs["executing"], jobs["waiting"], jobs["oldest_wait"] > 0) == (0, len(names), True)
        status = await shop.queue.status()
        assert (status.executing, status.waiting) == (0, len(names))
        for stage, ids in ("executing", []), ("waiting", names), ("", names):
            rows = (await list_page(reader, RunFilter("work", stage=stage))).rows
            assert {row.id: row.stage for row in rows} == dict.fromkeys(ids, "waiting")
        run = (await reader.report("work", "long")).status
        assert (run.stage, run.worker, run.since) == ("waiting", None, run.started)
        assert run.reason == "no worker runs; its attempt goes on if its worker is only frozen or cut off"
        assert all(row.reason == (run.reason if row.id == "long" else "no worker runs") for row in rows)


@in_event_loop
async def test_cancel_of_waiting_tasks_spares_the_attempt_of_an_absent_worker(monkeypatch):
    """To a command, a frozen worker looks like a killed one, but its attempt goes on."""

    async def lose_the_worker(*_):
        await rig.kill(rig.workers[0])
        await until(lambda: not admin.table.workers and reader.is_unattended("work"))

    shop = Shop()
    monkeypatch.setattr(runs, "wait_for_arrivals", lose_the_worker)
    async with run_app(shop.app, workers=1) as rig, open_admin(rig.client, "shop") as admin, open_runs(admin) as reader:
        await shop.start("long", "next")
        await until(lambda: shop.begun == ["long"])
        selection = await runs.select_for_cancel(reader, RunFilter("work", stage="waiting"))
        assert selection.ids_by_workflow() == {"work": ["next"]}


@in_event_loop
async def test_each_group_of_failures_has_a_title_and_errors_come_first():
    app = q.App("shop")
    errors = [q.RetryAfter(3600), q.RetryAfter(1800), q.GiveUp(), OSError(), ValueError("\nin the second line")]

    @app.task(retry=q.Retry(pause=3600, pause_max=3600))
    async def fail(number: int) -> None:
        raise errors[number]

    async with run_app(app, workers=1) as rig, open_admin(rig.client, "shop") as admin, open_runs(admin) as reader:
        for number, error in enumerate(errors):
            run = await fail.at(timeout=PATIENCE).start(number)
            expected = ("failed", None) if isinstance(error, q.GiveUp) else ("running", "retrying")
            await until(lambda run=run: stage_of(run), expected)
        groups = (await group_failures(reader)).groups
        for group, name in zip(groups, ["GiveUp", "OSError", "ValueError", "RetryAfter"], strict=True):
            assert name in group.title
            assert len((await list_page(reader, group.filter)).rows) == group.count


@pytest.mark.parametrize(
    ("obstacle", "seconds"),
    [
        ({"is_paused": True}, None), ({"no_worker": "start one"}, None), ({"paused_tasks": ("busy",)}, None),
        ({"paused_tasks": ("idle",)}, 9),
    ],
)  # fmt: skip
def test_queue_has_no_estimate_while_some_of_its_tasks_cannot_begin(obstacle, seconds):
    status = q.QueueStatus(
        "jobs", waiting=9, tasks={"busy": q.TaskCounts(waiting=9), "idle": q.TaskCounts()}, **obstacle
    )
    assert _describe_queue(status, Trend([], 0, 1, 9), None)["seconds_until_empty"] == seconds
