"""`quorate app run`: HTTP, logs, lifespans and reloading."""

import contextlib
import json
import os
import shutil
import signal
import sys
from pathlib import Path

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from app.support.apps.counter_app import Counter, app
from app.support.paths import APPS
from cli.running import PATIENCE, Command, until
from quorate import CallFailed
from quorate.cli.commands.app.reload import watch_files


@pytest.fixture
def run(url, tmp_path):
    shutil.copy(APPS / "counter_app.py", tmp_path)
    return lambda *options, **environment: Command(
        "app", "run", "counter_app:app", f"--url={url}", *options, cwd=tmp_path, **environment
    )


def http_client(command):
    address = json.loads(command.line("serving HTTP"))["address"]
    return httpx.Client(base_url=f"http://{address}", timeout=PATIENCE, trust_env=False)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_probes_metrics_and_logs(workers, run, url, tmp_path):
    (tmp_path / "hold").touch()
    with run(f"--workers={workers}", "--http=127.0.0.1:0", "--log-format=JSON") as command, http_client(command) as web:
        assert json.loads(command.line("opened"))["level"] == "INFO"
        assert (web.get("/live").status_code, web.get("/ready").status_code) == (200, 503)
        (tmp_path / "hold").unlink()
        processes = [json.loads(command.line("worker started"))["pid"] for _ in range(workers)]
        if workers > 1:
            os.kill(processes[0], signal.SIGKILL)
            command.line("worker started")
        until(lambda: web.get("/ready").is_success)
        with app.connect_sync(url) as running:
            assert running.call(Counter.at("a", timeout=PATIENCE).add()) == 1
            with pytest.raises(CallFailed, match="SystemExit"):
                running.call(Counter.at("a", timeout=PATIENCE).exit())
        assert "ModuleNotFoundError" not in command.line("SystemExit")
        families = list(text_string_to_metric_families(web.get("/metrics").text))
        samples = {family.name: family.samples for family in families}
        assert len(samples) == len(families)
        assert {sample.labels["method"] for sample in samples["quorate_app_calls"]} == {"add", "exit"}
        assert len({sample.labels.get("process") for sample in samples["quorate_app_slots"]}) == workers
        assert command.end() == 0
        assert [json.loads(line)["message"] for line in command.lines()].count("closed") == workers


@pytest.mark.slow
def test_worker_with_a_blocked_event_loop_is_not_live(run, url):
    with run("--http=127.0.0.1:0", "--log-format=json") as command, http_client(command) as web:
        with app.connect_sync(url) as running:
            running.call(Counter.at("a", timeout=PATIENCE).block())
            until(lambda: web.get("/live").status_code == 503)
        assert web.get("/metrics").is_success


@pytest.mark.slow
def test_failing_lifespan_is_logged_with_its_traceback(run):
    with run("--log-level=error", "--http=127.0.0.1:0", NO_DATABASE="1") as command:
        [line] = command.lines()
        assert "the lifespan resources() failed, so the worker did not start: OSError: no database" in line
        assert "counter_app.py" in line
        assert command.process.wait(PATIENCE) == 1


@pytest.mark.parametrize("has_watchfiles", [True, False])
def test_only_the_programs_python_files_are_watched(has_watchfiles, tmp_path, monkeypatch):
    if not has_watchfiles:
        monkeypatch.setitem(sys.modules, "watchfiles", None)
    monkeypatch.chdir(tmp_path)
    for folder in ".hidden", "env", "shop":
        Path(folder).mkdir()
    with contextlib.closing(watch_files(0.02)) as changes:
        assert next(changes) == []
        for name in "env/pyvenv.cfg", "env/a.py", ".hidden/a.py", "notes.txt", "shop/a.py":
            Path(name).touch()
        assert until(lambda: next(changes)) == ["shop/a.py"]
