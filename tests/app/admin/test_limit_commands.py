"""`quorate app limits`, and runs by group."""

import pytest

from app.support.apps.limited_app import Limited, wait_for_go
from polling import until
from quorate.app.sync import SyncRunning

MARKUP = "<b>[red]"


@pytest.fixture
def busy(url):
    """An app whose limit ``jobs`` has one holder and three queued runs."""
    world = Limited({"concurrency": 2}, {"concurrency": 1})
    with SyncRunning(lambda: world.app.run(url, name="w1")) as world.running:
        world.running.call(world.start(world.Job, "holder", script=wait_for_go, group="a"))
        until(lambda: world.running.call(world.jobs.status()).admitted_runs == 1)
        for id, group, priority in [("a1", "a", 0), ("a2", "a", 0), ("b1", MARKUP, 7)]:
            world.running.call(world.start(world.Job, id, group=group, priority=priority))
        until(lambda: world.running.call(world.jobs.status()).queued_runs == 3)
        yield world


def test_limits_are_listed_with_their_holders_and_waiters(shell, busy):
    lines = [line.split() for line in shell.run("limits limited").stdout.splitlines()]
    assert ["jobs", "1", "at", "once", "1", "3"] in [line[:6] for line in lines]
    assert ["model", "2", "at", "once", "0", "0", "0.0"] in lines
    shown = shell.run("limits limited jobs").stdout
    assert ("waiters: 0 steps, 3 runs" in shown, "Job 'holder'" in shown, MARKUP in shown) == (True, True, True)
    (limit,) = shell.json("limits limited jobs")["limits"]
    assert [(lane["group"], lane["priority"], lane["waiting"]) for lane in limit["lanes"]] == [
        (MARKUP, 7, 1),
        ("a", 0, 2),
    ]


def test_limit_is_paused_and_resumed(shell, busy):
    assert shell.run("limits limited model --pause --for 500").stdout.startswith("model is paused for ")
    assert shell.run("limits limited model --pause").stdout == "model is paused until it is resumed\n"
    run = busy.running.call(busy.start(busy.Flow, "held"))
    until(lambda: shell.json("limits limited model")["limits"][0]["waiting_steps"] == 1)
    assert shell.json("limits limited model --resume") == {"done": True, "limit": "model", "paused": False}
    assert busy.running.call(run.result(timeout=30)) == "held"
    for arguments, text in [
        ("other", "expected one of jobs, model"), ("--pause", "LIMIT --pause"), ("model --for 1", "LIMIT --pause"),
        ("model --pause --resume", "exclude each other"), ("model --pause --for nan", "nan"),
    ]:  # fmt: skip
        result = shell.run(f"limits limited {arguments}", code=None)
        assert result.exit_code != 0
        assert text in result.output


def test_runs_are_listed_by_group_with_and_without_an_index(shell, busy):
    def ids(workflow, *options):
        result = shell.run(f"runs list limited {workflow} --json", *options, code=None)
        return result.exit_code or [run["id"] for run in shell.json(f"runs list limited {workflow}", *options)["runs"]]

    until(lambda: ids("Job", "--group=a") == ["a1", "a2", "holder"])
    assert ids("Job", "--group=a", "--status=queued", "--reverse") == ["a2", "a1"]
    assert "waits for admission to the limit jobs" in " ".join(shell.run("runs show limited Job a1").stdout.split())
    for number in range(5):
        busy.running.call(busy.start(busy.Plain, f"p{number}", script=wait_for_go, group="ab"[number == 4]))
    until(lambda: ids("Plain", "--group=b", "--limit=2") == ["p4"])


def test_queue_survives_an_export_and_an_import(url, shell, busy, tmp_path):
    busy.running.close()
    shell.run("export limited", str(tmp_path / "state"))
    shell.run("remove limited --yes")
    shell.run("import limited", str(tmp_path / "state"))
    with SyncRunning(lambda: busy.app.run(url)) as running:
        assert running.call(busy.jobs.status()).queued_runs == 3
        running.call(busy.Job.at("holder", timeout=30).signal(busy.Job.go, None))
        running.call(busy.Job.at("a2").result(timeout=30))
    assert busy.log == ["b1", "a1", "a2"]


def test_places_of_a_workflow_that_was_removed_and_is_declared_again_are_returned(url, shell, busy):
    busy.running.close()
    shell.run("remove limited Job --yes")
    with SyncRunning(lambda: busy.app.run(url)) as running:
        run = running.call(busy.start(busy.Job, "a1", "new", group="c"))
        assert running.call(run.result(timeout=20)) == "new"
        running.call(busy.expect(busy.jobs, admitted_runs=0, queued_runs=0))


def test_limit_with_runs_is_not_removed(shell, busy):
    busy.running.close()
    assert "runs wait for it" in " ".join(shell.run("remove limited limit:jobs --yes", code=None).output.split())
    shell.run("remove limited limit:model --yes")
