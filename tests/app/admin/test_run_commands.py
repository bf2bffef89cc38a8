"""`quorate app runs`, and stuck runs in `quorate app status`."""

import asyncio

import pytest

from app.admin.conftest import on_every_store
from app.support.apps import admin_workflow_app
from app.support.apps.admin_workflow_app import Trip
from polling import until
from quorate.app.sync import SyncRunning
from quorate.testing import replay

ESCAPE = "\x1b[2J\x9b[red]"


@pytest.fixture
def start(url, store):
    """Starts a run, and waits until it has ended, is stuck, or waits."""

    def start(id, *plan):
        run = Trip.at(id, timeout=60)
        running.call(run.start(list(plan)))
        until(lambda: (status := running.call(run.status())).status != "running" or status.waits or "down" in plan)

    admin_workflow_app.broken.clear()
    admin_workflow_app.undone.clear()
    with SyncRunning(lambda: admin_workflow_app.app.run(url, name="w1", store=store)) as running:
        until(lambda: running.call(is_indexed()))
        yield start


async def is_indexed():
    try:
        return [run async for run in admin_workflow_app.app.runs(Trip)] == []
    except admin_workflow_app.q.IndexNotReady:
        return False


def ends_as(shell, id, status):
    until(lambda: shell.json("runs show trips Trip", id)["status"]["status"] == status)


@on_every_store
def test_runs_are_counted_listed_and_shown(shell, start):
    for id, word in ("a", "hotel"), ("b", "flaky"), ("c", "wait"), ("d", "sold out"):
        start(id, word)
    ends_as(shell, "b", "completed")
    counts = {"workflow": "Trip", "stuck": 0, "running": 1, "completed": 2, "failed": 1, "canceled": 0}
    assert shell.json("runs list trips")["workflows"] == [counts]
    pages = shell.pages("runs list trips Trip --status=completed --reverse --limit=1", "runs")
    assert [[run["id"] for run in page] for page in pages] == [["b"], ["a"]]
    assert "waits for signal confirmed" in shell.run("runs list trips Trip --status=running").stdout

    (step,) = shell.json("runs show trips Trip b")["steps"]
    assert (step["name"], step["attempts"], step["value"]) == ("book", 2, "flaky")
    assert "no connection" in shell.run("runs show trips Trip b").stdout
    failed = " ".join(shell.run("runs show trips Trip d").stdout.split())
    assert "SoldOut: sold out" in failed
    assert "2 undo refund completed" in failed
    asyncio.run(replay(Trip, shell.run("runs journal trips Trip c").stdout_bytes))


def test_signal_is_checked_and_sent_once(shell, start):
    start("a", "wait", "wait")
    assert "Expected `int`" in shell.run("runs signal trips Trip a confirmed", '{"seats": "x"}', code=None).stderr
    assert "has confirmed" in shell.run("runs signal trips Trip a other", code=None).stderr
    for key, seats in ("k", 1), ("k", 1), ("l", 2):
        shell.run(f"runs signal trips Trip a confirmed --idempotency-key={key}", f'{{"seats": {seats}}}')
    ends_as(shell, "a", "completed")
    steps = shell.json("runs show trips Trip a")["steps"]
    assert [step["value"] for step in steps if step["kind"] == "signal"] == [{"seats": 1}, {"seats": 2}]


def test_cancel_compensates_and_end_does_not(shell, start):
    start("a", "wait")
    start("b", "wait")
    shell.run("runs end trips Trip b", input="n\n", code=None)
    assert shell.json("runs show trips Trip b")["status"]["status"] == "running"
    shell.run("runs end trips Trip b", input="y\n")
    shell.run("runs cancel trips Trip a")
    ends_as(shell, "a", "canceled")
    ends_as(shell, "b", "canceled")
    assert admin_workflow_app.undone == ["a"]
    assert "has ended as canceled" in shell.run("runs cancel trips Trip b").stdout


@on_every_store
def test_stuck_run_needs_attention_until_it_is_resumed(shell, start):
    admin_workflow_app.broken.add("bug")
    start("a", "hotel", "bug")
    until(lambda: "Trip has 1 stuck run" in shell.run("status trips").stdout)
    assert "stuck runs" in shell.run("status trips --strict", code=1).stdout
    assert "admin_workflow_app.py:" in shell.run("runs list trips Trip --status=stuck").stdout
    admin_workflow_app.broken.clear()
    shell.run("runs resume trips Trip a")
    ends_as(shell, "a", "completed")
    until(lambda: shell.run("status trips --strict", code=None).exit_code == 0)


def test_ids_inputs_and_errors_cannot_control_a_terminal(shell, start):
    start(ESCAPE, ESCAPE, f"sold out {ESCAPE}")
    for command, *arguments in ["list"], ["show", ESCAPE], ["journal", ESCAPE], ["cancel", ESCAPE]:
        for option in "", "--json":
            output = shell.run(f"runs {command} trips Trip {option}", *arguments).output
            assert "[red]" in output
            assert output.replace("\n", "").isprintable(), (command, option)


def test_mistakes_are_named(shell, start):
    start("a", "hotel")
    for words, text in [
        (["list", "Tour"], "expected one of Trip"),
        (["list", "Trip", "--status=done"], "invalid status 'done'"),
        (["list", "--reverse"], "add the name of a workflow"),
        (["list", "Trip", "--after=x"], "cursor"),
        (["show", "Trip", "b"], "does not exist"),
        (["show", "Trip", ""], "does not exist"),
        (["show", "Trip", "\udcff"], "udcff"),
        (["signal", "Trip", "a", "confirmed", "{"], "invalid JSON"),
        (["signal", "Trip", "a", "\udcff"], "invalid signal"),
        (["signal", "Trip", "a", "confirmed", "{}"], "has ended as completed"),
        (["resume", "Trip", "a"], "has ended as completed"),
        (["end", "Trip", "a"], "has ended as completed"),
    ]:
        result = shell.run(f"runs {words[0]} trips", *words[1:], code=None)
        assert result.exit_code != 0, words
        assert text in result.stderr, words
