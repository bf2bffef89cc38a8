"""Queues and tasks in the console: their table, pauses, lists, and the cancel of all runs that match a filter."""

import asyncio
import re
from types import SimpleNamespace

import pytest
from pydantic import SecretStr

import quorate.app as q
from app.admin.conftest import on_every_store
from cli.running import PATIENCE, until
from console.test_browser import page
from console.test_pages import MARKUP, act, target, visit, words
from console.test_repair_pages import form_of
from quorate.app.admin import runs
from quorate.app.sync import SyncRunning
from quorate.app.workflows.operations.control import RunControl
from quorate.console import bulk

__all__ = ["page"]

CANCEL_ALL = "/action?action=cancel_all&app=post"
SECRET = "open sesame"


@pytest.fixture
def post(url, store):
    """Five letters and one parcel wait in the paused queue "mail". One stamp has failed."""
    app = q.App("post")
    mail, schedules = app.queue("mail"), app.schedules()

    @app.task(queue=mail)
    async def letter(to: str, key: SecretStr) -> None: ...

    @app.task(queue=mail)
    async def parcel(to: str) -> None: ...

    @app.task(retry=q.Retry(attempts=1))
    async def stamp(text: str) -> None:
        raise ValueError(text)

    async def fill():
        await mail.pause()
        for number in range(5):
            await letter.at(f"letter-{number}", timeout=PATIENCE, group="north").start(MARKUP, SecretStr(SECRET))
        await parcel.at("parcel-0", timeout=PATIENCE).start("ben")
        await stamp.at("stamp-0", timeout=PATIENCE).start(MARKUP)

    with visit(url, store=store) as http, SyncRunning(lambda: app.run(url, name="w1", store=store)) as running:
        running.call(fill())
        until(lambda: re.search("letter mail 0 5 .* stamp default 0 0 . 0 0 0 1 ", words(http.get("/tasks"))))
        until(lambda: "stamp-0" in http.get("/runs").text)
        yield SimpleNamespace(http=http, running=running, mail=mail, schedules=schedules, letter=letter)


def listed(http, query):
    return sorted(set(re.findall(r"\b(?:letter|parcel|stamp)-\d", words(http.get(f"/runs?{query}")))))


def test_tasks_are_sorted_filtered_and_paused(post):
    def names(response):
        return re.findall(r"(letter|parcel|stamp) (?:paused )?(?:mail|default)", words(response).partition("Stuck")[2])

    http = post.http
    assert names(http.get("/tasks")) == ["letter", "parcel", "stamp"]
    assert names(by_failed := http.get(target(http.get("/tasks"), "Failed"))) == ["stamp", "letter", "parcel"]
    assert names(http.get(target(by_failed, "Failed"))) == ["letter", "parcel", "stamp"]
    assert names(http.get("/tasks?queue=mail&search=+PAR")) == ["parcel"]
    assert http.get("/tasks?sort=color").status_code == 400
    assert "parcel paused" in words(act(http, "/tasks?search=parcel", "Pause task"))
    assert "mail 1 task paused" in words(act(http, "/app", "Resume queue"))
    status = post.running.call(post.mail.status())
    assert (status.is_paused, status.paused_tasks) == (False, ("parcel",))
    until(lambda: listed(http, "status=open") == ["parcel-0"])
    assert re.search("parcel-0 .* waiting .* paused", words(http.get("/runs?workflow=parcel")))
    act(http, "/tasks?paused=1", "Resume task")
    until(lambda: not listed(http, "status=open"))


def test_lists_filter_and_show_text_as_text_without_hidden_values(post):
    http, letters = post.http, [f"letter-{number}" for number in range(5)]
    for query, ids in {
        "queue=mail&stage=waiting": [*letters, "parcel-0"], "group=north": letters, "arguments=BEN": ["parcel-0"],
        "reason=valueerror": ["stamp-0"], "older=60": [], "older=0&workflow=parcel": ["parcel-0"],
        "arguments=sesame": [], "id=parcel-0": ["parcel-0"],
    }.items():  # fmt: skip
        assert listed(http, query) == ids, query
    until(lambda: f"1 failed stamp ValueError: {MARKUP}" in words(http.get("/app")))
    assert listed(http, target(http.get("/app"), "List these runs").partition("?")[2]) == ["stamp-0"]
    for path in ("/app", "/runs", "/runs?id=letter-0", f"/runs?arguments={MARKUP[:8]}", CANCEL_ALL):
        response = http.get(path)
        assert MARKUP[:8] in words(response), path
        assert (MARKUP[:8] in response.text, SECRET in response.text) == (False, False), path
    for query in ("older=x", f"older={10**19}", "queue=none", "stage=waiting&status=failed", "after=x&status=open"):
        assert http.get(f"/runs?{query}").status_code == 400, query


def test_cancel_by_a_filter_is_guarded_shows_progress_and_can_be_interrupted(url, post, monkeypatch):
    async def cancel_two(control, workflow, id):
        if id >= "letter-2":
            await asyncio.Event().wait()
        await cancel(control, workflow, id)

    http, cancel, link = post.http, RunControl.cancel, f"{CANCEL_ALL}&workflow=letter"
    with visit(url, allow_actions=False) as reader:
        assert not re.search("Pause|Resume|Cancel ", "".join(words(reader.get(p)) for p in ("/app", "/tasks", "/runs")))
        for refused in (link, "/action?action=pause_queue&app=post&queue=default"):
            assert reader.get(refused).status_code == 403
    question = http.get(link)
    assert "Cancel 5 open runs of letter?" in words(question)
    assert http.post(form_of(question), headers={"Origin": "http://127.0.0.1:1"}).status_code == 403
    with monkeypatch.context() as patch:
        patch.setattr(RunControl, "cancel", cancel_two)
        patch.setattr(runs, "CANCELS_MAX", 1)
        patch.setattr(bulk, "WAIT_SECONDS", 0)
        progress = http.post(form_of(question)).url
        until(lambda: "Canceled 2 of 5 runs of letter…" in words(http.get(progress)))
        assert "Under way: Cancel 5 open runs" in words(http.get("/app"))
        assert "Canceled 2 of 5 runs of letter…" in words(http.post(form_of(question)))
        assert "Interrupted" not in words(http.get(form_of(http.get(progress))))
        interrupted = http.post(form_of(http.get(progress)))
    assert "Canceled 2 of 5 runs of letter Interrupted." in words(interrupted)
    question = http.get(target(interrupted, "Repeat"))
    assert "Canceled 3 of 3 runs" in words(http.post(form_of(question)))
    until(lambda: listed(http, "status=open") == ["parcel-0"])
    assert "nothing to cancel" in http.get(link).text


def test_schedules_made_at_run_time_are_listed(post):
    for name in (MARKUP, "weekly"):
        post.running.call(post.schedules.set(name, q.Cron("0 7 * * 1"), post.letter, "anna", SecretStr(SECRET)))
    response = post.http.get("/jobs")
    assert f'{MARKUP} letter "anna", "**********" ' in words(response)
    assert (MARKUP in response.text, SECRET in response.text) == (False, False)
    assert MARKUP not in (found := words(post.http.get("/jobs?search=week")))
    assert "weekly letter" in found


@on_every_store
def test_pages_without_workers_read_the_store_and_cancel_tasks(post):
    http = post.http
    post.running.close()
    page = until(lambda: "No worker runs." in (text := words(http.get("/app"))) and "mail paused no" in text and text)
    assert "without an owner" not in page
    until(lambda: re.search("mail .* mostly letter 6 .* 1 failed stamp ValueError", words(http.get("/app"))))
    assert listed(http, "arguments=ben") == listed(http, "id=parcel-0") == ["parcel-0"]
    assert "default paused" in words(act(http, "/app", "Pause queue"))
    act(http, "/runs?workflow=parcel&id=parcel-0", "Cancel run")
    assert "Canceled 5 of 5 runs" in words(http.post(form_of(http.get(f"{CANCEL_ALL}&workflow=letter"))))
    assert listed(http, "status=open&workflow=letter") == []


@pytest.mark.slow
def test_first_page_of_a_large_app_in_trouble_fits_the_screen(url, page):
    async def fail(text: str) -> None:
        raise ValueError(text * 100)

    app = q.App("large")
    queues = [app.queue(f"queue_{number}", retry=q.Retry(attempts=1)) for number in range(12)]
    tasks = [app.task(name=f"task_{number}", queue=queues[number % 12])(fail) for number in range(120)]
    page.set_viewport_size({"width": 1366, "height": 768})
    with SyncRunning(lambda: app.run(url)) as running, visit(url) as http:
        for task in tasks[:30] * 3:
            running.call(task.at(timeout=PATIENCE).start("long "))
        page.goto(f"{http.base_url}?token=right")
        page.goto(f"{http.base_url}app")
        page.locator("#failures").get_by_text("smaller groups").wait_for(state="attached")
        page.locator("#reasons summary").wait_for()
        assert page.locator("#queues tbody tr").count() == 12
        for section in ("#reasons", "#queues", "#failures", "#attempts"):
            box = page.locator(section).bounding_box()
            assert box["y"] + box["height"] <= 768, section
        page.locator("#failures summary").first.click()
        with page.expect_response("**/app"):
            pass
        with page.expect_response("**/app"):
            assert page.locator("#failures details").first.get_attribute("open") is None


def test_link_with_a_condition_that_would_be_ignored_changes_nothing(post):
    for conditions in "error=smtp", "older_than=60", "id=letter-0", "group=south&group=", "reason=+", "arguments=+":
        for link in CANCEL_ALL, "/action?action=resume_all&app=post&status=failed":
            assert post.http.get(f"{link}&{conditions}").status_code == 400, (link, conditions)
    form = post.http.get("/runs", params={"since": "2026-03-01T12:00+02:00"}).text
    assert 'value="2026-03-01T10:00:00"' in form  # a browser would drop a value that has an offset
