"""The examples that users copy into services outlast long waits and outages, and stop on SIGTERM."""

from __future__ import annotations

import os
import runpy
import signal
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import quorate
from cli.running import PATIENCE, until
from cli.test_examples import EXAMPLES
from quorate.testing import ProcessCluster

OUTAGE_SECONDS = 14.0
"""Longer than all leases of the examples, and than the client's timeout."""
STANDBY_SECONDS = 65.0
"""Longer than the longest timeout in the examples."""


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_services_outlast_outages_and_stop_on_sigterm(tmp_path: Path) -> None:
    ledger, log = tmp_path / "ledger", tmp_path / "log"
    with closing(sqlite3.connect(ledger)) as database, database:
        database.executescript(runpy.run_path(str(EXAMPLES / "fenced_writer.py"))["SCHEMA"])
        database.execute("INSERT INTO fence VALUES ('fenced-writer', 0)")
    with ProcessCluster(1) as cluster, log.open("ab") as output, ExitStack() as stack:
        client = stack.enter_context(quorate.connect(cluster.url, timeout=PATIENCE))
        processes = []

        def start(*arguments: str, url: str = cluster.url) -> None:
            environment = {**os.environ, "QUORATE_URL": url}
            command = [sys.executable, "-B", *arguments]
            processes.append(subprocess.Popen(command, cwd=EXAMPLES, env=environment, stdout=output, stderr=output))
            stack.enter_context(processes[-1])
            stack.callback(processes[-1].kill)

        def check_progress(value: str) -> None:
            client.put("config/greeting", value.encode())
            runs, rows = client.count(prefix="cron/run/"), log.read_text().count('"wrote"')
            until(lambda: client.count(prefix="cron/run/") > runs and log.read_text().count('"wrote"') > rows)
            until(lambda: f"config/greeting = {value}" in log.read_text())
            until(lambda: len(client.services.discover("greeter")) == 2 and client.group("sharded-cache").members())
            assert [process.args for process in processes if process.poll() is not None] == []

        # In this namespace, the test holds what the examples wait for.
        standby_url = f"{cluster.url.rstrip('/')}/standby/"
        term = client.election("standby/cron", lease=120).campaign()
        assert client.lock("standby/fenced-writer", lease=120).acquire()
        cluster.kill("a")
        started = time.monotonic()
        for url in (cluster.url, standby_url):
            start("cron_leader.py", "--replica", "one", url=url)
            start("fenced_writer.py", "--writer", "one", "--file", str(ledger), url=url)
        start("sharded_cache.py", "--worker", "one")
        for name in ("config_watch.py", "flask_service.py", "fastapi_service.py"):
            start(name)
        for value in ("started in an outage", "ran into an outage"):
            time.sleep(OUTAGE_SECONDS)
            cluster.restart("a")
            check_progress(value)
            if value.startswith("ran"):
                time.sleep(max(started + STANDBY_SECONDS - time.monotonic(), 0))
                check_progress("waited")
                assert term.held
            cluster.kill("a")
        for process in processes:
            process.terminate()
        assert {process.wait(PATIENCE) for process in processes} <= {0, -signal.SIGTERM}
    assert "Traceback" not in log.read_text()
