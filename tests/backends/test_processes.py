"""Clients of other services in forked workers, and in programs patched by gevent.

The tests with a Quorate cluster use the same programs.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from app.test_forks import run_host
from backends.servers import CONSUL, Cluster
from node.test_descriptor_shortage import check_recovery
from recipes.test_gevent import PROGRAM as GREEN
from services.test_processes import FORKED

CONFIGURED = """
import os, random, signal, socket, sys, threading
import quorate

def break_pipes(frame, event, function):
    if event == "c_call" and function.__name__ in ("send", "sendall"):
        if getattr(function.__self__, "family", None) == socket.AF_INET:
            writes.append(signal.raise_signal(signal.SIGPIPE))  # as if the server had just closed the connection

writes = []
threading.setprofile(break_pipes)
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
socket.setdefaulttimeout(0.000_001)
os.closerange(0, 2)
with quorate.connect(sys.argv[1]) as one, quorate.connect(sys.argv[1]) as other:
    random.seed(1)
    with one.lock("seeded"):
        random.seed(1)
        assert not other.lock("seeded").acquire(timeout=0)
        assert os.path.samestat(os.fstat(1), os.stat(os.devnull))
assert writes and not signal.pthread_sigmask(signal.SIG_BLOCK, [])
"""


def run(program: str, *arguments: str) -> str:
    done = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    return done.stdout


def test_forked_worker_continues_with_the_settings_of_its_parent(plain_url: str) -> None:
    assert run(FORKED, plain_url) == ""  # the program has the checks, and fails if one does


def test_child_of_a_host_that_skips_the_fork_hooks_has_its_own_state(plain_url: str, tmp_path: Path) -> None:
    states = ["client", "locks_and_sessions", "other_recipes", "live_views"]
    assert run_host("forking_host.py", "libc", *states, url=plain_url, folder=tmp_path) == (0, "")


def test_client_works_in_a_configured_process(plain_url: str) -> None:
    assert run(CONFIGURED, plain_url) == ""


@pytest.mark.parametrize("state", ["new", "used"])
def test_client_works_again_after_a_shortage_of_descriptors(plain_url: str, state: str) -> None:
    check_recovery(plain_url, state)


def test_other_greenlets_run_while_one_waits_for_a_lock(plain_url: str) -> None:
    report = json.loads(run(GREEN, plain_url, "remote"))
    assert report["lock"][0] == 1
    for name in ("lock", "on_lost", "watch", "waits", "asyncio"):
        assert report[name][1] > 2, f"no other greenlet ran during {name}"


INTERRUPTED_READS = """
import sys, time
import quorate

def interrupt(frame, event, argument):
    global left
    left -= event in ("call", "c_return")  # where Python handles a signal
    if left == 0:
        raise KeyboardInterrupt
    time.sleep(0)  # lets the client's threads fall asleep

sys.unraisablehook = lambda _: None  # some points are in finalizers
with quorate.connect(sys.argv[1], timeout=20) as client:
    point = left = 0
    while left <= 0:
        assert client.get("key") is None
        point = left = point + 1
        try:
            sys.setprofile(interrupt)
            client.get("key")
            sys.setprofile(None)
        except KeyboardInterrupt:
            pass
print(point > 10)
"""


def test_client_answers_after_an_interruption_at_each_point_of_a_read(plain_url: str) -> None:
    assert run(INTERRUPTED_READS, plain_url) == "True\n"


IDLE_CHILD = """
import warnings; warnings.filterwarnings("ignore", "The global interpreter lock .*gevent")  # gevent needs the GIL
from gevent import monkey; monkey.patch_all()
import os, select, socket, sys, time
import quorate

def note_traffic(frame, event, function):
    if event == "c_call" and getattr(getattr(function, "__self__", None), "family", None) == socket.AF_INET:
        if function.__name__.startswith(("send", "recv", "connect")):
            traffic.add(function.__name__)

with quorate.connect(sys.argv[1], timeout=60) as client:
    ttl = max(client.capabilities.ttl_range[0], 6)
    with client.session(ttl), client.watch("count") as watch:
        traffic, (ended, end) = set(), os.pipe()
        if not (child := os.fork()):
            os.close(end)
            sys.setprofile(note_traffic)
            select.select([ended], [], [])
            print(sorted(traffic), flush=True)
            os._exit(0)
        renewed_at = time.monotonic() + ttl / 2
        while time.monotonic() < renewed_at:
            revision = client.put("count", b"")
            assert watch.next(60).revision == revision
            select.select([], [], [], 0.1)
        os.close(end)
        os.waitpid(child, 0)
"""


def test_child_under_gevent_leaves_the_connections_and_sessions_of_its_parent_alone(plain_url: str) -> None:
    """Unlike threads, greenlets survive a fork. They would take the parent's answers, and renew its sessions."""
    assert run(IDLE_CHILD, plain_url) == "[]\n"


@pytest.mark.slow
def test_child_under_gevent_leaves_encrypted_connections_to_consul_alone() -> None:
    with Cluster(CONSUL, tls=True) as cluster:
        assert run(IDLE_CHILD, f"{cluster.url}/app?ca={cluster.tls.authority}") == "[]\n"


CLOSED_BEFORE_FORK = """
import warnings; warnings.filterwarnings("ignore", "The global interpreter lock .*gevent")  # gevent needs the GIL
from gevent import monkey; monkey.patch_all()
import gevent, os, sys, time
import quorate

sys.stderr = sys.stdout
gevent.get_hub().loop.install_sigchld()
with quorate.connect(sys.argv[1], timeout=60) as client, client.watch("k") as watch:
    client.put("k", b"1")
    watch.next(60)
if not (child := os.fork()):
    time.sleep(0.5)  # the parent's greenlets wake up and end
    sys.stdout.flush()
    os._exit(0)
print(os.waitpid(child, 0)[1])
"""


def test_child_under_gevent_prints_nothing_about_a_client_that_was_just_closed(plain_url: str) -> None:
    assert run(CLOSED_BEFORE_FORK, plain_url) == "0\n"


SWITCHES = """
import warnings; warnings.filterwarnings("ignore", "The global interpreter lock .*gevent")  # gevent needs the GIL
from gevent import monkey; monkey.patch_all()
import asyncio, greenlet
from quorate.backends.postgres.thread import LoopThread

async def count_switches():
    switches = []
    greenlet.settrace(lambda *event: switches.append(event))
    await asyncio.sleep(0.01)
    return len(switches)

print(LoopThread(lambda: None).ask(count_switches).wait())
"""


def test_thread_for_postgresql_waits_in_no_greenlet() -> None:
    """At exit, Python ends a daemon thread without the GIL. Inside a greenlet, that can crash the process."""
    assert run(SWITCHES) == "0\n"
