"""A replica that gunicorn's master opens continues in workers of gevent, whose greenlets survive the fork."""

from __future__ import annotations

import http.client
import os
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from api.faces import url_of
from python_path import python_path

APPLICATION = """
import os, time, quorate
from replicated.objects import Stock

replica = quorate.connect(timeout=60).replicated(f"web-{os.getpid()}", Stock, log_bytes=2000)
future = replica.submit(Stock.add, "master")
future.add_done_callback(repr)
future.result()
time.sleep(0.01)  # lets the follower begin its next wait


def application(environ, start_response):
    from quorate.recipes.context import SLICE_SECONDS

    total = replica.call(Stock.add, "pen")
    if total == 1:
        time.sleep(2 * SLICE_SECONDS)  # the wait that was inherited from the master ends meanwhile
    with replica.read(consistency="linearizable") as stock:
        start_response("200 OK", [])
        return [b"%d %d" % (total, stock.counts["pen"])]
"""


@pytest.mark.parametrize("patch", ["from gevent import monkey; monkey.patch_all()", ""], ids=["master", "worker"])
def test_preloaded_replica_applies_each_command_once(one_node: Any, tmp_path: Path, patch: str) -> None:
    (tmp_path / "web.py").write_text(patch + APPLICATION)
    pytest.importorskip("gunicorn")
    paths = {"HOME": str(tmp_path), "PYTHONPATH": python_path(Path(__file__).parents[1])}
    with socket.create_server(("127.0.0.1", 0)) as listener, (tmp_path / "log").open("w+") as log:
        options = ["-k", "gevent", "--preload", "--workers", "2", "--bind", f"fd://{listener.fileno()}"]
        with subprocess.Popen(
            [sys.executable, "-m", "gunicorn", "web:application", *options],
            cwd=tmp_path,
            env={**os.environ, **paths, "QUORATE_URL": url_of(one_node)},
            pass_fds=[listener.fileno()],
            stderr=log,
        ) as server:
            try:
                for total in range(1, 41):
                    with closing(http.client.HTTPConnection(*listener.getsockname(), timeout=60)) as connection:
                        connection.request("GET", "/")
                        assert connection.getresponse().read() == b"%d %d" % (total, total), Path(log.name).read_text()
                assert "the replica" not in Path(log.name).read_text()
                assert "Traceback" not in Path(log.name).read_text()
            finally:
                server.terminate()


PENDING_CALLBACK = """
from gevent import monkey; monkey.patch_all()
import os, threading, gevent
from quorate.client.callbacks import CallbackThread

callbacks, forked = CallbackThread(), threading.Event()
callbacks.call(forked.wait)
callbacks.call(os.write, 1, b"called")
gevent.get_hub().loop.install_sigchld()  # or gevent misses a child that ends at once
child = os.fork()
forked.set()
gevent.idle()
if child:
    os.waitpid(child, 0)
"""


def test_callback_that_is_pending_at_a_fork_runs_only_in_the_parent() -> None:
    result = subprocess.run([sys.executable, "-c", PENDING_CALLBACK], capture_output=True, timeout=60, check=True)
    assert result.stdout == b"called"
