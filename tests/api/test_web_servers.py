"""Workers of gunicorn, with and without preloading, and of uvicorn share a node."""

from __future__ import annotations

import http.client
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import quorate
from python_path import python_path

APPLICATION = """
import os, quorate

node = quorate.Node("web", data_dir=os.environ["DATA"], shared=True).start()
client = node.client()


def application(environ, start_response):  # WSGI
    count = client.increment("hits", timeout=60)
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [b"%d %d %d" % (count, os.getpid(), node.running)]


async def asgi(scope, receive, send):
    if scope["type"] == "http":
        count = client.increment("hits", timeout=60)
        body = b"%d %d %d" % (count, os.getpid(), node.running)
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": body})
"""

GUNICORN = ["gunicorn", "web:application", "--workers", "3", "--bind", "fd://{}", "--log-level", "error"]
SERVERS = {
    "gunicorn-sync": GUNICORN,
    "gunicorn-preload": [*GUNICORN, "--preload"],
    "gunicorn-threads": [*GUNICORN, "--worker-class", "gthread", "--threads", "2"],
    "uvicorn": ["uvicorn", "web:asgi", "--workers", "3", "--fd", "{}", "--log-level", "error"],
}


@contextmanager
def server(name: str, folder: Path) -> Iterator[int]:
    """Run a web server with three workers, and yield its port."""
    pytest.importorskip(name.partition("-")[0])
    (folder / "web.py").write_text(APPLICATION)
    paths = python_path(folder)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        descriptor = listening.fileno()
        process = subprocess.Popen(
            [sys.executable, "-m", *(part.format(descriptor) for part in SERVERS[name])],
            cwd=folder,
            env={**os.environ, "DATA": str(folder / "data"), "PYTHONPATH": paths},
            pass_fds=[descriptor],
            start_new_session=True,
        )
        try:
            yield listening.getsockname()[1]
        finally:
            process.terminate()
            try:
                process.wait(60)
            finally:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)
                    process.wait()


def ask(port: int) -> tuple[int, int, bool]:
    """Send a request. Return its number, the worker that answered, and whether that worker runs the node."""
    line = http.client.HTTPConnection("127.0.0.1", port, timeout=100)
    try:
        line.request("GET", "/")
        answer = line.getresponse()
        assert answer.status == 200
        count, worker, runs = answer.read().split()
        return int(count), int(worker), runs == b"1"
    finally:
        line.close()


@pytest.mark.slow
@pytest.mark.parametrize("name", SERVERS)
def test_no_request_is_lost_when_the_worker_that_runs_the_node_is_killed(name: str, tmp_path: Path) -> None:
    with server(name, tmp_path) as port:
        answered = 0
        for _ in range(3):
            seen: dict[int, bool] = {}
            while len(seen) < 2:
                count, worker, runs = ask(port)
                answered += 1
                assert count >= answered
                seen[worker] = runs
            holders = [worker for worker, runs in seen.items() if runs]
            if holders:  # with --preload, the node runs in the parent of the workers
                os.kill(holders[0], signal.SIGKILL)
        assert ask(port)[0] > answered
    with quorate.Node("web", data_dir=tmp_path / "data") as node:
        node.wait_ready(100)
        assert int(node.client().get("hits").value) > answered
