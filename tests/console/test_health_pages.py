"""The pages say whether the cluster and an app are healthy, and why not."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from app.support.apps.health_app import breakable_app, speed_up_monitor, worker
from cli.running import until
from console.test_pages import visit, words
from quorate.app.sync import SyncRunning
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


@pytest.mark.slow
def test_cluster_page_is_not_green_once_the_quorum_is_lost():
    with ProcessCluster(durability="memory") as cluster, visit(cluster.url) as http:
        until(lambda: "healthy 3 of 3 members up" in words(http.get("/")))
        leader = cluster.leader()
        for name in (leader, next(name for name in cluster.names if name != leader)):
            cluster.kill(name)
        assert not re.search("healthy|3 of 3", words(http.get("/")))
