"""The console opens where an operator needs it, and a list that is cut begins with what needs attention."""

import re
from itertools import pairwise

import pytest

import quorate.app as q
from cli.running import PATIENCE, until
from console.test_pages import target, visit, words
from quorate.app.sync import SyncRunning
from quorate.console import apps
from quorate.console.queues import rank_queue, rank_task

IDLE = dict.fromkeys(["incoming", "delayed", "waiting", "executing", "retrying", "failed", "stuck", "depth"], 0)


async def postpone() -> None:
    raise q.RetryAfter(3600)


def test_link_opens_the_only_app_and_otherwise_the_cluster(url):
    with visit(url) as http:
        assert http.get("/?token=right").url == http.base_url
        for name, first_page in ("one", "app?app=one"), ("two", ""):
            app = q.App(name)
            app.task(postpone)
            with SyncRunning(lambda app=app: app.run(url)):
                assert http.get("/?token=right").url == f"{http.base_url}{first_page}"
                assert http.get("/").url == http.base_url
                assert http.get("/slots?token=right").url == f"{http.base_url}slots"


def test_busy_queue_is_the_first_of_eleven_and_its_postponed_tasks_have_a_title(url):
    app = q.App("books")
    for letter in "abcdefghijk":
        task = app.task(name=f"task_{letter}", queue=app.queue(f"queue_{letter}"))(postpone)
    with SyncRunning(lambda: app.run(url)) as running, visit(url) as http:
        running.call(task.at("later", timeout=PATIENCE).start())
        until(lambda: "1 retrying task_k postponed by RetryAfter" in words(http.get("/app")))
        page = http.get("/app")
        assert "".join(re.findall(r">queue_(\w)</a>", page.text)) == "kabcdefghij"
        assert "11 queues" in words(page)
        assert "task_k later" in words(http.get(target(page, "List these runs")))


def test_queues_are_ranked_by_their_need_of_attention():
    cases = [
        {"states": ["behind"], "depth": 9}, {"is_held_up": True, "depth": 1}, {"stuck": 1}, {"depth": 2490},
        {"depth": 3}, {"states": ["paused"]}, {"failed": 2}, {"retrying": 1}, {"executing": 1}, {"delayed": 9}, {},
    ]  # fmt: skip
    queues = [IDLE | {"states": [], "paused_tasks": [], "is_held_up": False} | case for case in cases]
    assert all(first < second for first, second in pairwise(map(rank_queue, queues)))


def test_tasks_are_ranked_by_their_need_of_attention():
    cases = [{"stuck": 1}, {"is_paused": True}, {"incoming": 5}, {"failed": 1}, {"delayed": 1000}, {}]
    tasks = [IDLE | {"name": "task", "is_paused": False} | case for case in cases]
    assert all(first < second for first, second in pairwise(map(rank_task, tasks)))


@pytest.mark.parametrize("has_tasks", [True, False])
def test_many_reasons_of_one_kind_hide_no_other_kind(has_tasks):
    kinds = [*5 * ["no_owner"], *5 * ["queue_paused"], "runs_stuck", "unknown"]
    reasons = [{"kind": kind, "component": "", "text": ""} for kind in kinds]
    shown = apps.select_reasons({"health": {"reasons": reasons}, "workers": ["w1"]}, has_tasks=has_tasks)
    assert [reason["kind"] for reason in shown[:3]] == ["no_owner", "queue_paused", "runs_stuck"]
    assert len(shown) == len(reasons)


def test_failing_and_busy_methods_come_first():
    methods = {"a": {"calls": 1, "errors": 0}, "b": {"calls": 9, "errors": 0}, "c": {"calls": 1, "errors": 1}}
    assert apps.order_methods(methods) == ["c", "b", "a"]
