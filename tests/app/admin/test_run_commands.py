"""`quorate app runs`, and stuck runs in `quorate app status`."""

import asyncio
import contextlib

import pytest

import quorate.app as q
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


@pytest.fixture
def staged(url):
    """The app "office", whose task "mail" has one run in each stage, with that stage as its id."""
    app = q.App("office")

    @app.task(queue=app.queue("jobs", concurrency=1), retry=q.Retry(pause=3600, pause_max=3600))
    async def mail(stage: str) -> None:
        if stage == "retrying":
            raise OSError("down")
        await asyncio.Future()

    async def is_listed(stage):
        with contextlib.suppress(q.IndexNotReady):
            return [run.id async for run in app.runs(mail, stage=stage)] == [stage]

    with SyncRunning(lambda: app.run(url, stop_seconds=0.1)) as running:
        for stage in "retrying", "executing", "waiting", "delayed":
            running.call(mail.at(stage, after=3600 * (stage == "delayed"), timeout=60).start(stage))
            until(lambda stage=stage: running.call(is_listed(stage)))
        yield


def test_runs_of_a_task_are_listed_by_stage(shell, staged):
    for stage in "retrying", "executing", "waiting", "delayed":
        [run] = shell.json(f"runs list office mail --limit 1 --stage {stage}")["runs"]
        assert (run["id"], run["stage"]) == (stage, stage)
    assert "executing" in shell.run("runs list office mail --stage executing").output.split("executing", 1)[1]
    for mistake, advice in [
        ("mail --stage busy", "expected one of delayed, waiting, executing, retrying"),
        ("mail --stage waiting --status failed", "leave the status out"),
    ]:
        assert advice in shell.run(f"runs list office {mistake}", code=2).output


def ends_as(shell, id, status):
    until(lambda: shell.json("runs show trips Trip", id)["status"]["status"] == status)


@on_every_store
def test_runs_are_counted_listed_and_shown(shell, start):
    for id, word in ("a", "hotel"), ("b", "flaky"), ("c", "wait"), ("d", "sold out"):
        start(id, word)
    ends_as(shell, "b", "completed")
    counts = {"workflow": "Trip", "stuck": 0, "queued": 0, "running": 1, "completed": 2, "failed": 1, "canceled": 0}
    assert shell.json("runs list trips")["workflows"] == [counts]
    pages = shell.pages("runs list trips Trip --status=completed --reverse --limit=1", "runs")
    assert [[run["id"] for run in page] for page in pages] == [["b"], ["a"]]
    assert "waits for signal confirmed" in shell.run("runs list trips Trip --status=running").stdout

    (step,) = shell.json("runs show trips Trip b")["steps"]
    assert (step["name"], step["attempts"], step["value"]) == ("book", 2, "flaky")
    assert [failure["worker"] for failure in step["failures"]] == ["w1"]
    assert step["traceback"].endswith("OSError: no connection\n")
    assert "no connection (in w1)" in " ".join(shell.run("runs show trips Trip b").stdout.split())
    failed = " ".join(shell.run("runs show trips Trip d").stdout.split())
    assert "SoldOut: sold out" in failed
    assert "2 undo refund completed" in failed
    asyncio.run(replay(Trip, shell.run("runs journal trips Trip c").stdout_bytes))


def test_last_traceback_is_shown_as_text(shell, start):
    admin_workflow_app.broken.add(ESCAPE)
    start("a", "flaky", ESCAPE)
    ends_as(shell, "a", "stuck")
    assert shell.json("runs show trips Trip a")["traceback"].endswith(f"ValueError: {ESCAPE}\n")
    shown = shell.run("runs show trips Trip a").stdout.partition("last traceback:")[2]
    assert shown.endswith("raise ValueError(word)\n  ValueError: \\x1b[2J\\x9b[red]\n")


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


def stuck_ids(shell):
    return sorted(run["id"] for run in shell.json("runs list trips Trip --status=stuck")["runs"])


@on_every_store
def test_filter_resumes_each_matching_run_once(shell, start, monkeypatch):
    monkeypatch.setattr("quorate.app.admin.run_search.PAGE_RUNS", 1)
    admin_workflow_app.broken.update(["bug", "Flaw"])
    for id, word in ("a", "bug"), ("b", "Flaw"), ("c", "bug"), ("d", "bug"):
        start(id, "hotel", word)
    first, _, third, _ = shell.json("runs list trips Trip --status=stuck")["runs"]

    def resumed(*filter):
        runs = shell.json("runs resume trips Trip", *filter)["runs"]
        until(lambda: stuck_ids(shell) == [*"abcd"])  # the cause remains
        assert {run["outcome"] for run in runs} <= {"resumed"}
        return "".join(run["id"] for run in runs)

    assert resumed("--status=stuck") == resumed("--line", first["line"]) == "abcd"
    assert resumed("--error=fLAW") == "b"
    assert resumed("--error=bug", "--since", third["started"][:10], "--before=2999-01-01T00:00Z") == "acd"
    assert resumed("--since=2999-01-01") == resumed("--before=2001-01-01") == resumed("--line=other.py:1") == ""
    assert "no failed run of Trip matches" in shell.run("runs resume trips Trip --status=failed").stdout
    assert len(shell.json("runs show trips Trip b")["repairs"]) == 3
    admin_workflow_app.broken.clear()
    assert shell.run("runs resume trips Trip --error=bug").stdout == "resumed 3 of 3 stuck runs of Trip\n"
    ends_as(shell, "d", "completed")


def test_cancel_with_a_filter_says_that_stuck_runs_stay_open(shell, start):
    admin_workflow_app.broken.add("bug")
    start("a", "bug")
    start("b", "wait")
    assert "stuck" not in shell.run("runs cancel trips Trip --status=running --yes").stderr
    assert "1 stuck run will be canceled only once" in shell.run("runs cancel trips Trip --status=stuck --yes").stderr
    assert shell.json("runs show trips Trip a")["status"]["status"] == "stuck"


def test_filter_goes_on_after_a_refusal_and_lists_the_steps_that_are_repeated(shell, start):
    admin_workflow_app.broken.add("bug")
    start(ESCAPE, "bug")
    start("b", "hotel", "flight", "bug")
    start("c", "hotel", "flight", "car", "bug")
    assert "expected a position from 1 to 3" in shell.run("runs resume trips Trip b --from-step=4", code=2).stderr
    refusal = shell.run("runs resume trips Trip --status=stuck --from-step=2", code=2).stderr
    assert "3 step book" in " ".join(refusal.split())
    assert "pass --yes" in refusal
    assert shell.json("runs show trips Trip b")["repairs"] == []
    admin_workflow_app.broken.clear()
    result = shell.run("runs resume trips Trip --status=stuck --from-step=2 --yes", code=1)
    assert result.stdout == "resumed 2 of 3 stuck runs of Trip from step 2\n"
    assert "[red] was not resumed" in result.stderr
    assert result.stderr.replace("\n", "").isprintable()
    ends_as(shell, "c", "completed")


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
        (["resume", "Trip"], "pass an ID, or a filter"),
        (["resume", "Trip", "a", "--status=stuck"], "either an ID or a filter"),
        (["resume", "Trip", "--error="], "would select every run"),
        (["resume", "Trip", "--status=running"], "only stuck and failed runs"),
        (["resume", "Trip", "--since=yesterday"], "is not a time"),
        (["resume", "Tour", "--status=stuck"], "expected one of Trip"),
        (["resume", "Trip", "a", "--from-step=0"], "not in the range"),
        (["resume", "Trip", "a", "--from-step=1"], "only stuck and failed runs"),
        (["resume", "Trip", "b", "--from-step=1"], "does not exist"),
        (["end", "Trip", "a"], "has ended as completed"),
    ]:
        result = shell.run(f"runs {words[0]} trips", *words[1:], code=None)
        assert result.exit_code != 0, words
        assert text in result.stderr, words
