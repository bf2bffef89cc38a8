"""The orders example starts with one command and no other service, and keeps its orders across a kill."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from app.support.type_checks import run_mypy
from cli.running import PATIENCE, until

EXAMPLE = Path(__file__).parents[2] / "examples" / "orders"
ORDER = {"customer": "anna", "product": "vase", "count": 2}


@contextlib.contextmanager
def shop(folder):
    """Yield a client of a new server, and a function that waits for a line of its output. The end kills the server."""

    def line(part):
        return until(lambda: next((line for line in log.read_text("utf-8").splitlines() if part in line), None))

    log = folder / "log"
    command = [sys.executable, "-m", "uvicorn", "web:api", "--port=0", f"--app-dir={EXAMPLE}"]
    clean = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
    with (
        log.open("wb") as output,
        subprocess.Popen(command, cwd=folder, env=clean, stdout=output, stderr=output) as server,
    ):
        try:
            address = line("Uvicorn running on").partition("running on ")[2].split()[0]
            with httpx.Client(base_url=address, timeout=PATIENCE, trust_env=False) as client:
                yield client, line
        finally:
            server.kill()


def test_orders_take_from_the_stock_and_a_schedule_sends_a_digest(tmp_path):
    with shop(tmp_path) as (client, line):
        assert client.post("/orders", json=ORDER).json() == {"id": 1}
        line("mail to anna: order 1 is confirmed")
        assert client.post("/orders", json=ORDER).json() == {"id": 2}
        line("mail to anna: order 2 is rejected")
        assert [client.get(f"/orders/{id}").json()["status"] for id in (1, 2)] == ["confirmed", "rejected"]
        assert client.get("/orders/3").status_code == 404
        assert client.put("/digests/anna", json={"cron": "often"}).status_code == 422
        assert client.put("/digests/anna", json={"cron": "* * * * * *"}).status_code == 204
        line("mail to anna: confirmed orders so far: 1")
        assert client.delete("/digests/anna").status_code == 204


@pytest.mark.slow
def test_accepted_order_is_fulfilled_once_after_a_kill(tmp_path):
    with shop(tmp_path) as (client, _):
        assert client.post("/orders", json=ORDER).status_code == 202
    with shop(tmp_path) as (client, line):
        until(lambda: client.get("/orders/1").json()["status"] == "confirmed")
        client.post("/orders", json=ORDER | {"count": 1})
        line("order 2 is confirmed")


@pytest.mark.slow
def test_example_passes_strict_type_checks(tmp_path):
    result = run_mypy(tmp_path, EXAMPLE, "--config-file=", ".")
    assert result.returncode == 0, result.stdout + result.stderr
