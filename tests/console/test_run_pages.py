"""The pages of runs, and the layout of a timeline."""

import html
import re
from datetime import UTC, datetime

import pytest

from app.admin.test_run_commands import ends_as, staged, start
from app.support.apps import admin_workflow_app
from app.tasks.test_ids import Office
from cli.running import until
from console.test_browser import page
from console.test_pages import MARKUP, act, confirm, target, visit, words
from quorate.app.sync import SyncRunning
from quorate.app.workflows.operations.control import AttemptReport, StepReport
from quorate.console import runs
from quorate.console.timeline import lay_out

__all__ = ["page", "staged", "start"]


def at(seconds):
    return None if seconds is None else datetime.fromtimestamp(seconds, UTC)


def step(kind, state, started, ended, *failures):
    attempts = tuple(AttemptReport(at(start), at(end), "error") for start, end in failures)
    return StepReport(1, kind, "name", state, "", False, at(started), at(ended), None, 1, attempts, None, None, "")


def test_long_wait_leaves_room_for_short_steps():
    steps = [[step("step", "completed", 2, 3, (0, 1))], [step("signal", "waiting", 3, None)]]
    timeline = lay_out(steps, 0, 86400, is_linear=False)
    attempts, (wait,) = timeline.rows
    assert [(bar.kind, bar.x) for bar in attempts] == [("pause", 11.11), ("failed", 0), ("completed", 22.22)]
    assert [(gap.x, gap.seconds) for gap in timeline.gaps] == [(wait.x, 86397)]
    assert (timeline.ticks[0], timeline.ticks[1], timeline.ticks[-1]) == (0, 2.25, 86400)
    assert lay_out(steps, 0, 86400, is_linear=True).ticks == pytest.approx([0, 21600, 43200, 64800, 86400])


@pytest.mark.parametrize(("started", "ended"), [(5, 5), (5, 4)], ids=["no time", "clocks differ"])
def test_bar_is_visible_and_inside_the_axis(started, ended):
    ((bar,),) = lay_out([[step("step", "completed", started, ended)]], 5, 5, is_linear=False).rows
    assert 0 <= bar.x < bar.x + bar.width <= 100


def test_pages_list_runs_and_show_their_values_as_text(url, start, monkeypatch):
    monkeypatch.setattr(runs, "PAGE_ROWS", 2)
    monkeypatch.setattr(runs, "OVERVIEW_RUNS", 1)
    start(MARKUP, MARKUP, f"sold out {MARKUP}")
    start("a", "one", "two", "three")
    start("b")
    start("c", "down")
    with visit(url, allow_actions=False) as http:
        overview, failed = http.get("/runs"), http.get("/runs", params={"id": MARKUP})
        for response in overview, failed:
            assert f"SoldOut: sold out {MARKUP}" in words(response)
            assert MARKUP not in response.text
        assert "refund compensation completed" in words(failed)
        latest = http.get(target(http.get(target(overview, "All completed runs")), "a"))
        assert "2 to 3 of 3" in words(latest)
        assert 'Result "one"' in words(http.get(target(latest, "Earlier steps")))
        assert "No steps" in words(http.get("/runs?id=b"))
        until(lambda: "next attempt" in words(http.get("/runs?id=c")))
        assert "Cancel run" not in words(http.get("/runs?id=c"))
        assert "does not exist" in words(http.get("/runs?id=d"))
        assert [http.get(f"/runs?{query}").status_code for query in ("status=x", "workflow=x")] == [400, 400]


def test_page_shows_the_last_traceback_and_the_worker_of_a_failure(url, shell, start):
    admin_workflow_app.broken.add(MARKUP)
    start("a", "flaky", MARKUP)
    ends_as(shell, "a", "stuck")
    with visit(url) as http:
        response = http.get("/runs?id=a")
        assert f"raise ValueError(word) ValueError: {MARKUP}" in words(response).partition("Last traceback")[2]
        assert MARKUP not in response.text
        assert ", in w1 OSError: no connection" in words(response)
        assert 'raise OSError("no connection")' in words(http.get(target(response, "Show in full")))


def test_page_lists_the_runs_of_a_task_by_stage(url, staged):
    with visit(url, allow_actions=False) as http:
        overview, stages = http.get("/runs?app=office"), ["delayed", "waiting", "executing", "retrying"]
        for stage in stages:
            tab = html.unescape(re.search(rf'href="([^"]*)"\s*>{stage.capitalize()}\b', overview.text)[1])
            listed = http.get(tab).text
            assert [id for id in stages if f"id={id}" in listed] == [stage]
        assert http.get("/runs?app=office&stage=x").status_code == 400


def test_actions_steer_runs(url, shell, start):
    admin_workflow_app.broken.add("bug")
    for id, word in ("a", "bug"), ("b", "wait"), ("c", "wait"), ("d", "wait"):
        start(id, word)
    with visit(url) as http:
        until(lambda: "Trip has 1 stuck run" in words(http.get("/app")))
        assert "ValueError" in words(http.get(target(http.get("/app"), "Trip")))
        admin_workflow_app.broken.clear()
        for id, label in ("a", "Resume run"), ("b", "Cancel run"), ("c", "End without compensation"):
            assert "Done:" in words(act(http, f"/runs?id={id}", label))
        signal = "/action?action=signal&app=trips&workflow=Trip&id=d&signal=confirmed&value="
        assert [confirm(http, http.get(signal + value)).status_code for value in ("{", "1", "{}")] == [400, 400, 200]
    for id, status in zip("abcd", ["completed", "canceled", "canceled", "completed"], strict=True):
        ends_as(shell, id, status)
    assert admin_workflow_app.undone == ["b"]


@pytest.mark.slow
def test_timeline_is_live_and_keeps_a_step_unfolded(url, start, page):
    start("a", "hotel", "wait")
    with visit(url) as http:
        page.goto(f"{http.base_url}?token=right")
        page.goto(f"{http.base_url}runs?id=a")
        assert page.evaluate("document.documentElement.scrollWidth") == 390
        page.locator("#step-1 summary").press("Enter")
        confirm(http, http.get("/action?action=signal&app=trips&workflow=Trip&id=a&signal=confirmed&value={}"))
        page.locator("#result").wait_for()
        assert page.locator("#step-1 dl").is_visible()


def test_page_of_a_task_exists_once_it_is_enqueued(url):
    office = Office()
    with SyncRunning(lambda: office.app.run(url, stop_seconds=0.1)):
        office.job.enqueue()
        with visit(url) as http:
            for query in {}, {"workflow": "job"}:
                query["id"] = office.handle_for("status").enqueue()
                assert "open for" in words(http.get("/runs", params=query))
