"""All state that a fork must renew, also if the host does not tell Python about the fork."""

import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

import quorate
from app.support.apps.forking_host import FORKS, PATIENCE, STATES
from app.support.paths import APPS
from python_path import python_path

SOURCE = Path(quorate.__file__).parent
UNSAFE = {
    r"register_at_fork\(after_in_child": "a host may skip this hook: use after_fork()",
    r"\brandom\.(?!SystemRandom)\w+\(": "a host may seed this generator, and a fork copies it: use `secrets`",
}


def run_host(program, *arguments, url, folder):
    """Run a program of ``APPS``, which has the checks. Return its exit code and its errors."""
    path = python_path(Path(__file__).parents[1])
    with subprocess.Popen(
        [sys.executable, APPS / program, *arguments], env={**os.environ, "QUORATE_URL": url, "PYTHONPATH": path},
        cwd=folder, stderr=subprocess.PIPE, text=True, start_new_session=True,
    ) as host:  # fmt: skip
        try:
            _, errors = host.communicate(timeout=4 * PATIENCE)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(host.pid, signal.SIGKILL)
    sys.stderr.write(errors)
    return host.returncode, errors


@pytest.mark.parametrize(
    ("fork", "states"),
    [
        pytest.param("libc", STATES, id="libc-all"),
        *(pytest.param(fork, STATES, id=f"{fork}-all", marks=pytest.mark.slow) for fork in FORKS if fork != "libc"),
        *(pytest.param("libc", [state], id=f"libc-{state}", marks=pytest.mark.slow) for state in STATES),
    ],
)
def test_child_has_its_own_state_and_leaves_that_of_its_parent(fork, states, url):
    with tempfile.TemporaryDirectory() as folder:  # tmp_path may be too long for the socket of a shared node
        assert run_host("forking_host.py", fork, *states, url=url, folder=folder) == (0, "")


@pytest.mark.parametrize("pattern", UNSAFE)
def test_source_avoids_what_a_fork_breaks(pattern):
    files = [path for path in SOURCE.rglob("*") if path.suffix in (".py", ".pyx", ".pxi")]
    users = [path.relative_to(SOURCE) for path in files if re.search(pattern, path.read_text(encoding="utf-8"))]
    assert [path for path in users if path.parts[0] != "testing"] == [], UNSAFE[pattern]


FORK_WHILE_LISTENING = """
import asyncio, os, sys, threading
from quorate.app.transport.server import Server

is_bound, is_forking = threading.Event(), threading.Event()

def ask_for_fork(frame, event, function):
    if event == "c_return" and function.__name__ == "listen":
        is_bound.set()
        is_forking.wait()

async def listen():
    sys.setprofile(ask_for_fork)
    server = Server("shop", b"secret", lambda connection: None)
    print(await server.start("127.0.0.1:0"), flush=True)

sys.setswitchinterval(60)  # a fork that does not wait comes before the thread's next line
os.register_at_fork(before=is_forking.set)  # the newest hook runs first
(thread := threading.Thread(target=asyncio.run, args=[listen()])).start()
is_bound.wait()
if os.fork() == 0:
    os.write(2, b"+")
    sys.stdin.read()
else:
    thread.join()
os._exit(0)
"""


def test_child_that_is_forked_while_a_worker_opens_its_port_does_not_keep_it():
    """With that port open, the dead worker would seem frozen, and could not start again at its address."""
    command, pipe = [sys.executable, "-W", "ignore", "-c", FORK_WHILE_LISTENING], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as parent:
        assert (parent.wait(PATIENCE), parent.stderr.read(1)) == (0, "+")
        host, port = parent.stdout.readline().split(":")
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((host, int(port))).close()
