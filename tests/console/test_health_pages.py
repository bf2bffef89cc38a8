"""The pages say whether the cluster and an app are healthy, and why not."""

import asyncio
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from app.support.apps.health_app import breakable_app, speed_up_monitor, worker
from app.support.apps.history_app import PATIENCE, Mill
from cli.running import until
from console.test_pages import MARKUP, visit, words
from quorate.app.admin.connection import Admin
from quorate.app.stats.problems import KEPT_MAX
from quorate.app.sync import SyncRunning
from quorate.console import apps
from quorate.errors import RequestTimeout
from quorate.testing import ProcessCluster


def test_app_page_shows_backlog_versions_running_calls_and_events(url, monkeypatch):
    def shows(pattern):
        return until(lambda: re.search(pattern, words(http.get("/app"))))

    speed_up_monitor(monkeypatch)
    patient = breakable_app("build-7")
    with visit(url) as http:
        with SyncRunning(lambda: worker(patient, url)) as running, ThreadPoolExecutor() as pool:
            shows(r"clinic healthy .* Store up the cluster Backlog No message waits.* w1 \S+ build-7 active")
            patient.broken.update(["nurse", "surgeon"])
            try:
                running.call(patient.ward("a").plan(-600))
                pool.submit(running.call, patient.ward("<b>").operate())
                shows(r"clinic needs attention .* Ward has 1 overdue reminder.* Ward overdue reminders 1 1\d min")
                shows(r"Running longest .* Ward '<b>' operate \S+ m?s 0 w1")
            finally:
                patient.broken.clear()
            shows("clinic healthy")
        shows("clinic unavailable .* no worker runs.* Store unknown .* Backlog unknown .* left w1 .* joined w1")


def test_app_page_shows_how_far_history_goes_back(url, monkeypatch):
    speed_up_monitor(monkeypatch)
    mill = Mill(min_retention=3600)
    with visit(url) as http, SyncRunning(lambda: mill.app.run(url, ttl=PATIENCE)) as running:
        running.call(mill.end("a"))
        until(lambda: re.search(r"History .*Goes back to grind [\w. ]+ Methods", words(http.get("/app"))))


def test_first_page_names_an_app_that_is_unavailable(url, monkeypatch):
    speed_up_monitor(monkeypatch)
    with visit(url) as http:
        with SyncRunning(lambda: worker(breakable_app(), url)):
            until(lambda: re.search("Cluster healthy (?!1 app).* clinic healthy", words(http.get("/"))))
        assert "clinic healthy" not in words(http.get("/"))
        pattern = "Cluster healthy 1 app: unavailable .* clinic unavailable .* without an owner"
        until(lambda: re.search(pattern, words(http.get("/"))))


def test_first_page_does_not_wait_for_silent_workers_or_call_them_healthy(url, monkeypatch):
    questions, may_time_out = [], []

    async def ignore(admin, worker, request, result, seconds):
        questions.append(request)
        while not may_time_out:
            await asyncio.sleep(0.01)
        raise RequestTimeout("silent")

    speed_up_monitor(monkeypatch)
    with visit(url) as http, SyncRunning(lambda: worker(breakable_app(), url)):
        until(lambda: "clinic healthy" in words(http.get("/")))
        monkeypatch.setattr(Admin, "ask", ignore)
        until(lambda: "clinic healthy" not in words(http.get("/")) and questions)
        until(lambda: re.search("1 app: unknown .* clinic unknown its workers have not", words(http.get("/"))))
        assert len(questions) == 1
        may_time_out.append(True)
        until(lambda: "clinic unknown no report from w1" in words(http.get("/")))


def test_what_fails_has_one_row_for_equal_errors(url, monkeypatch):
    speed_up_monitor(monkeypatch)
    patient = breakable_app()
    patient.broken.add("nurse")
    with visit(url) as http, SyncRunning(lambda: worker(patient, url)) as running:
        for key in (MARKUP, "b", "c"):
            running.call(patient.ward(key).plan(-1))
        response = until(lambda: "and 2 more" in words(response := http.get("/app")) and response)
    section = words(response).partition("What fails")[2]
    assert section.count("OSError: no nurse") == 1
    assert all(f"Ward {key!r}" in section for key in (MARKUP, "b", "c"))
    assert MARKUP not in response.text


def test_failures_are_grouped_by_error_across_workers():
    def failure(subject, error, worker, second, retry_at=None):
        return {
            "component": "Cart", "subject": subject, "action": "add", "worker": worker, "error": error, "failures": 2,
            "failed_at": f"2030-01-01T00:00:{second:02}Z", "retry_at": retry_at,
        }  # fmt: skip

    many = [failure(f"key {number}", "down", "w1", number) for number in range(KEPT_MAX)]
    down, bug = apps.group_failures([failure("a", "bug", "w2", 1), *many, failure("b", "down", "w2", 59, "soon")])
    assert (len(down["subjects"]), down["failures"], down["workers"]) == (KEPT_MAX + 1, 2 * KEPT_MAX + 2, ["w1", "w2"])
    assert (down["failed_at"], down["retry_at"], down["is_partial"]) == ("2030-01-01T00:00:59Z", "soon", True)
    assert (bug["error"], bug["retry_at"], bug["is_partial"]) == ("bug", None, False)


@pytest.mark.slow
def test_cluster_page_is_not_green_once_the_quorum_is_lost():
    with ProcessCluster(durability="memory") as cluster, visit(cluster.url) as http:
        until(lambda: "healthy 3 of 3 members up" in words(http.get("/")))
        leader = cluster.leader()
        for name in (leader, next(name for name in cluster.names if name != leader)):
            cluster.kill(name)
        assert not re.search("healthy|3 of 3", words(http.get("/")))
