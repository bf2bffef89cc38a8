"""Every HTTP server answers beside more idle connections than its process has descriptors."""

import contextlib
import http.client
import re
import resource
import socket

import pytest

from app.support.paths import APPS
from cli.running import PATIENCE, Command
from quorate.testing import ProcessCluster

CROWD = 1500
DESCRIPTORS = 1024


@pytest.fixture(scope="module")
def url():
    with ProcessCluster(1, durability="memory") as cluster:
        yield cluster.url


@pytest.fixture
def descriptors():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < 2 * CROWD:
        pytest.skip(f"this process may open only {hard} files")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * CROWD), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        ("app run admin_app:app --http=127.0.0.1:0", 200),
        ("app run admin_app:app --http=127.0.0.1:0 --reload", 200),
        ("console --listen=0", 401),
    ],
    ids=["worker", "supervisor", "console"],
)
def test_request_is_answered_beside_idle_connections(arguments, status, url, descriptors):
    pytest.importorskip("uvicorn")
    with Command(*arguments.split(), cwd=APPS, QUORATE_URL=url) as command, contextlib.ExitStack() as stack:
        resource.prlimit(command.process.pid, resource.RLIMIT_NOFILE, (DESCRIPTORS, DESCRIPTORS))
        address = "127.0.0.1", int(re.search(r"127\.0\.0\.1:(\d+)", command.line("127.0.0.1:"))[1])
        for number in range(CROWD):
            idle = stack.enter_context(socket.create_connection(address, timeout=PATIENCE))
            if number % 50 == 0:  # this also keeps the queue of the listener from overflowing
                with contextlib.closing(http.client.HTTPConnection(*address, timeout=PATIENCE)) as probe:
                    probe.request("GET", "/live")
                    assert probe.getresponse().status == status
        if "console" in arguments:  # tests/node/test_health.py has the time limit of the others
            idle.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\nGET /")
            assert idle.makefile("rb").read().startswith(b"HTTP/1.1 401")
