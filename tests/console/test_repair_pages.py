"""Counts of runs, and their repair: singly, from a step, and all that match a filter."""

import asyncio
import html
import re
from types import SimpleNamespace

import pytest

import quorate.app as q
from cli.running import PATIENCE, until
from console.test_pages import MARKUP, act, confirm, target, visit, words
from quorate.app.sync import SyncRunning
from quorate.app.workflows.operations.control import RunControl
from quorate.console import runs
from quorate.errors import RequestTimeout

RESUME_ALL = "/action?action=resume_all&app=mill&workflow=Batch"


@pytest.fixture
def mill(url):
    """A workflow with a step for each word. "bug ..." makes it stuck and "fail" makes it fail, until it is fixed."""
    app, effects, fixed = q.App("mill"), [], []

    @app.workflow(slots=4)
    class Batch(q.Workflow[list[str], None]):
        async def run(self, plan: list[str]) -> None:
            for word in plan:
                if word == "undoable":
                    self.on_failure(self.undo)
                elif word == "jam":
                    await self.sift()
                elif word.startswith("bug") and not fixed:
                    raise ValueError(word)
                else:
                    await self.grind(word)

        @q.step(retry=q.Retry(attempts=1))
        async def grind(self, word: str) -> None:
            if word == "fail" and not fixed:
                raise KeyError(word)
            effects.append(word)

        @q.step(retry=q.Retry(attempts=1), on_exhausted="stuck")
        async def sift(self) -> None:
            if not fixed:
                raise OSError("jammed")

        @q.step
        async def undo(self) -> None:
            effects.append("undo")

    def status(id):
        return running.call(Batch.at(id, timeout=PATIENCE).status()).status

    def start(id, *plan):
        running.call(Batch.at(id, timeout=PATIENCE).start(list(plan)))
        until(lambda: status(id) != "running")

    async def is_indexed():
        try:
            return [run async for run in app.runs(Batch)] == []
        except q.IndexNotReady:
            return False

    with SyncRunning(lambda: app.run(url, name="w1")) as running:
        until(lambda: running.call(is_indexed()))
        yield SimpleNamespace(start=start, status=status, effects=effects, fix=lambda: fixed.append(True))


def form_of(page):
    """Return the address to which the form of a page is posted."""
    action = re.search(r'<form method="post"(?: action="([^"]*)")?', page.text)[1]
    return page.url.join(html.unescape(action or ""))


def test_runs_are_counted_by_status(url, mill):
    for id, word in enumerate(["rye", "oat", "corn", "bug", "bug", "fail"]):
        mill.start(str(id), word)
    with visit(url) as http:
        until(lambda: re.search("All 6 Stuck 2 .*Running 0 Completed 3 Failed 1 Canceled 0", words(http.get("/runs"))))
        mill.start("later", "bug")
        until(lambda: "All 7 Stuck 3" in words(http.get("/runs?status=failed")))


def test_slow_count_does_not_hold_up_the_page(url, mill, monkeypatch):
    counts = []

    async def count_forever(admin, workflow):
        counts.append(workflow)
        await asyncio.Event().wait()

    monkeypatch.setattr(runs, "count_by_status", count_forever)
    mill.start("a", "bug")
    with visit(url) as http:
        for _ in range(2):
            assert re.search("counting….*ValueError", words(http.get("/runs")))
    assert counts == ["Batch"]


def test_bulk_resume_changes_only_the_runs_that_were_confirmed(url, mill):
    for id, word in ("a", "bug in Oven"), ("b", "bug in oven"), (MARKUP, f"bug in oven {MARKUP}"), ("other", "bug"):
        mill.start(id, word)
    with visit(url) as http:
        assert "Resume all that match" in words(http.get("/runs?status=stuck"))
        confirmation = http.get(f"{RESUME_ALL}&status=stuck&reason=OVEN&line=&since=2020-01-01T00:00&before=")
        assert "Resume 3 stuck runs of Batch?" in words(confirmation)
        mill.start("later", "bug in oven")
        confirm(http, http.get("/action", params={"action": "end", "app": "mill", "workflow": "Batch", "id": MARKUP}))
        mill.fix()
        result = http.post(form_of(confirmation))
        assert re.search(f"Resumed 2 of 3 runs of Batch 1 refused.* {re.escape(MARKUP)} refused \\w", words(result))
        assert MARKUP not in confirmation.text + result.text
        assert words(http.post(form_of(confirmation))) == words(result)
    until(lambda: mill.status("a") == mill.status("b") == "completed")
    assert mill.status("other") == mill.status("later") == "stuck"


def test_bulk_resume_does_not_call_a_lost_answer_a_refusal(url, mill, monkeypatch):
    async def time_out(control, workflow, id, **options):
        raise RequestTimeout("no answer in time")

    mill.start("a", "bug")
    monkeypatch.setattr(RunControl, "resume", time_out)
    with visit(url) as http:
        result = words(http.post(form_of(http.get(f"{RESUME_ALL}&status=stuck"))))
    assert re.search("Resumed 0 of 1 run of Batch 1 without an answer.* a unknown no answer in time", result)


def test_repairs_need_permission_origin_and_a_preview(url, mill):
    mill.start("a", "rye", "bug")
    mill.fix()
    links = f"{RESUME_ALL}&status=stuck", "/action?action=resume_from&app=mill&workflow=Batch&id=a&step=1"
    with visit(url, allow_actions=False) as http:
        assert "Resume" not in words(http.get("/runs?status=stuck")) + words(http.get("/runs?id=a"))
        assert {http.get(link).status_code for link in links} == {403}
    with visit(url) as http:
        for link in links:
            assert http.post(form_of(http.get(link)), headers={"Origin": "http://127.0.0.1:1"}).status_code == 403
            assert http.post(link).status_code == 405
        assert http.post("/confirm?id=guess").status_code == http.post("/result?id=guess").status_code == 400
        for query in ("running", "failed", "stuck&since=noon", "stuck&before=2020-01-01", "stuck&line=other.py:1"):
            assert http.get(f"{RESUME_ALL}&status={query}").status_code == 400
        assert [http.get(links[1][:-1] + step).status_code for step in ("0", "3", "x")] == [400] * 3
        assert http.get("/result?id=guess").status_code == 400
    assert (mill.status("a"), mill.effects) == ("stuck", ["rye"])


def test_failed_run_is_resumed_and_its_timeline_says_so(url, mill):
    mill.start("a", "rye", "fail")
    mill.fix()
    with visit(url) as http:
        assert "Done: Resume" in words(act(http, "/runs?id=a", "Resume run"))
        until(lambda: mill.status("a") == "completed")
        assert re.search('"rye" .* Resumed .* when it had failed.* "fail"', words(http.get("/runs?id=a")))
    assert mill.effects == ["rye", "fail"]


def test_step_that_has_made_its_run_stuck_is_not_shown_as_retrying(url, mill):
    mill.start("a", "rye", "jam")
    with visit(url) as http:
        text = words(http.get("/runs?id=a&show=trouble"))
        assert re.search("sift step stuck .* OSError: jammed", text)
        assert "next attempt" not in text
        mill.fix()
        act(http, "/runs?id=a", "Resume run")
        until(lambda: re.search("Resumed .* when it was stuck.* sift step .*retried", words(http.get("/runs?id=a"))))


def test_compensated_run_is_refused_and_can_only_start_over(url, mill):
    mill.start("plain", "fail")
    mill.start("undone", "undoable", "rye", "fail")
    mill.fix()
    with visit(url) as http:
        result = words(http.post(form_of(http.get(f"{RESUME_ALL}&status=failed"))))
        assert re.search("Resumed 1 of 2 runs .* undone refused .*compensation", result)
        response = http.get("/runs?id=undone")
        assert ("Resume run" in response.text, response.text.count("Resume from here")) == (False, 1)
        link = target(response, "Resume from step 1")
        assert "has run a compensation" in http.get(link.replace("step=1", "step=2")).text
        assert "Done:" in words(http.post(form_of(http.get(link))))
    until(lambda: mill.status("plain") == mill.status("undone") == "completed")


def test_resume_from_a_step_lists_what_takes_effect_again(url, mill):
    mill.start("a", "rye", "oat", "<img src=x>", "bug")
    mill.fix()
    with visit(url) as http:
        link = target(http.get("/runs?id=a&show=all&from=2"), "Resume from here")
        confirmation = http.get(link)
        text = words(confirmation)
        assert re.search('from step 2.* 2 steps and calls take effect again.* 2 grind "oat".* 3 grind "<img', text)
        assert "rye" not in text
        assert "<img src=x>" not in confirmation.text
        assert mill.status("a") == "stuck"
        assert "Done:" in words(http.post(form_of(confirmation)))
        until(lambda: mill.status("a") == "completed")
        assert re.search('"rye" .* Resumed from step 2 .* when it was stuck.* "oat"', words(http.get("/runs?id=a")))
        assert "only stuck and failed" in http.get(link).text
    assert mill.effects == ["rye", "oat", "<img src=x>", "oat", "<img src=x>", "bug"]


def test_resume_from_a_step_is_refused_if_the_run_has_gone_on(url, mill):
    mill.start("a", "rye", "bug")
    mill.fix()
    with visit(url) as http:
        confirmation = http.get(target(http.get("/runs?id=a"), "Resume from step 1"))
        act(http, "/runs?id=a", "Resume run")
        until(lambda: mill.status("a") == "completed")
        assert "has ended as completed" in http.post(form_of(confirmation)).text
    assert mill.effects == ["rye", "bug"]
