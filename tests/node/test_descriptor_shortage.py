"""A process without free descriptors: its node and its client refuse requests for a while instead of stopping."""

from __future__ import annotations

import contextlib
import resource
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import quorate

PROGRAM = """
import resource, sys, time
import quorate

resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
node = quorate.Node("a", data_dir=sys.argv[1]).start()
client = node.client()
client.wait_ready(10)
files = []
try:
    while True:
        files.append(open("/dev/null"))
except OSError:
    pass
deadline = time.monotonic() + 60
for number in range(80):
    while True:
        try:
            client.put(f"k{number % 5}", b"x" * 900_000)
            break
        except quorate.Overloaded:
            assert time.monotonic() < deadline
            time.sleep(0.05)
assert node.running
del files
node.stop()
"""

CROWDED = """
import contextlib, resource, sys, time
import quorate

resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
with quorate.Node("a", listen="127.0.0.1:0", durability="memory") as node:
    node.wait_ready()
    files = [open("/dev/null") for _ in range(int(sys.argv[1]))]
    print(node.address, flush=True)
    most = 0
    while (connections := node.status()["connections"])["accepted"] < 300:
        most = max(most, connections["strangers"])
        time.sleep(0.001)
    print(max(most, connections["strangers"]), flush=True)
    files += [open("/dev/null") for _ in range(16)]
"""

RECOVERING = """
import contextlib, logging, os, resource, socket, sys, threading, time
import quorate

def use(timeout):
    client.put("key", b"value", timeout=timeout)
    with client.lock("lock", timeout=timeout):
        pass

def connections():
    for name in os.listdir("/dev/fd"):
        with contextlib.suppress(OSError):
            connection = socket.fromfd(int(name), socket.AF_INET, socket.SOCK_STREAM)
            if connection.getsockname()[:1] == ("127.0.0.1",):
                yield connection

failures = []
threading.excepthook = sys.unraisablehook = failures.append
logging.lastResort.addFilter(lambda record: not record.exc_info or failures.append(record))
while os.open(os.devnull, os.O_RDONLY) < 64:
    pass  # so the client cannot reuse a descriptor that it closes during the shortage
limits = resource.getrlimit(resource.RLIMIT_NOFILE)
with quorate.connect(sys.argv[1]) as client:
    if sys.argv[2] == "used":
        use(60)
    doomed = list(connections())
    assert doomed or sys.argv[2] == "new"
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, limits[1]))
    for connection in doomed:
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
    with contextlib.suppress(quorate.QuorateError, OSError):  # the first lock imports a module
        use(0.5)
    time.sleep(0.5)
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert not failures, failures
    deadline = time.monotonic() + 60
    while True:
        try:
            use(10)
            break
        except quorate.QuorateError:  # a slow machine may have lost the session
            assert time.monotonic() < deadline
assert not failures, failures
"""


def check_recovery(url: str, state: str) -> None:
    """Break the connections of a "new" or "used" client while its process has no descriptors, and use it afterward."""
    subprocess.run([sys.executable, "-c", RECOVERING, url, state], timeout=200, check=True)


@pytest.mark.parametrize("state", ["new", "used"])
def test_client_works_again_after_the_shortage(state: str) -> None:
    with quorate.Node("a", listen="127.0.0.1:0", durability="memory") as node:
        node.wait_ready()
        check_recovery(f"quorate://{node.address}", state)


SHORTAGE_DURING_START = """
import errno, gc, os, socket, sys
import quorate

def refuse_once(*arguments):
    socket.socketpair = socketpair
    raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

failures = []
sys.unraisablehook = failures.append
with quorate.connect(sys.argv[1], timeout=60) as client:
    socketpair, socket.socketpair = socket.socketpair, refuse_once
    with client.election("election").candidate() as candidate:  # it campaigns in the client's event loop
        assert candidate.wait().held
gc.collect()
assert socket.socketpair is socketpair
assert not failures, failures
"""


def test_shortage_during_the_start_of_an_event_loop_prints_no_traceback() -> None:
    with quorate.Node("a", listen="127.0.0.1:0", durability="memory") as node:
        node.wait_ready()
        command = [sys.executable, "-c", SHORTAGE_DURING_START, f"quorate://{node.address}"]
        subprocess.run(command, timeout=200, check=True)


def test_node_keeps_running_without_free_descriptors(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", PROGRAM, tmp_path / "data"], timeout=120, check=True)
    with quorate.Node("a", data_dir=tmp_path / "data") as node, node.client() as client:
        client.wait_ready(30)
        assert [client.get(f"k{number}").value == b"x" * 900_000 for number in range(5)] == [True] * 5


@pytest.mark.parametrize("open_files", [0, 140])
def test_idle_strangers_leave_descriptors_for_the_log(open_files: int) -> None:
    command = [sys.executable, "-c", CROWDED, str(open_files)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as node, contextlib.ExitStack() as stack:
        assert node.stdout is not None
        stack.callback(node.kill)
        host, _, port = node.stdout.readline().rpartition(":")
        for _ in range(300):
            stack.enter_context(socket.create_connection((host, int(port)), 60))
        assert int(node.stdout.readline()) <= 200 // 4
        assert node.wait(60) == 0


def test_client_connections_leave_descriptors_for_the_log(tmp_path: Path) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with quorate.Node("a", listen="127.0.0.1:0", data_dir=tmp_path) as node, contextlib.ExitStack() as stack:
        node.wait_ready()
        highest = max(int(path.name) for path in Path("/dev/fd").iterdir())
        while (filler := stack.enter_context(socket.socket())).fileno() <= highest:
            pass  # earlier tests leave gaps between the descriptors that are in use
        lowest_free = filler.fileno() + 1
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free + 31, hard))
        with contextlib.suppress(quorate.QuorateError), quorate.connect(f"quorate://{node.address}") as client:
            client.put("k", b"v", timeout=1)
        assert node.status()["clients"]["turned_away"] > 0
        assert node.status()["clients"]["connected"] == 0
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        with quorate.connect(f"quorate://{node.address}") as client:
            client.put("k", b"v")
