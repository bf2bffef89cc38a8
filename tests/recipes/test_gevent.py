"""Programs that gevent has patched: a wait blocks only its own greenlet."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

import quorate
from api.faces import url_of

PROGRAM = """
import warnings; warnings.filterwarnings("ignore", "The global interpreter lock .*gevent")  # gevent needs the GIL
from gevent import monkey; monkey.patch_all()
import asyncio, faulthandler, json, sys, time
import gevent
import quorate, quorate.aio

faulthandler.dump_traceback_later(60, exit=True)
url, way = sys.argv[1:]
client = quorate.connect(url) if way == "remote" else quorate.local()
ticks = 0

def tick():
    global ticks
    while True:
        gevent.sleep(0.005)
        ticks += 1

gevent.spawn(tick)
found = {}

def measure(name, call):
    before = ticks
    result = call()
    found[name] = [result, ticks - before]

def excluded():
    lock, inside, most = client.lock("x", timeout=30.0), [], 0
    def work():
        nonlocal most
        with lock:
            inside.append(1)
            most = max(most, len(inside))
            gevent.sleep(0.02)
            inside.pop()
    gevent.joinall([gevent.spawn(work) for _ in range(5)], raise_error=True)
    return most

def lost():
    events = []
    lock = client.lock("y", on_lost=events.append)
    lock.acquire()
    client.lock("y").force_release("deploy")
    while not events:
        gevent.sleep(0.002)
    return lock.held

def watched():
    with client.watch("k") as watch:
        gevent.spawn_later(0.1, client.put, "k", b"v")
        return watch.next(20.0).value.decode()

async def in_asyncio():
    async with quorate.aio.connect(url) as other:
        async with other.lock("z") as lock:
            await asyncio.sleep(0.1)
            return lock.held

def states():
    events = []
    client.on_state(events.append)
    client.close()
    return len(events)

measure("lock", excluded)
measure("on_lost", lost)
measure("watch", watched)
measure("waits", lambda: client.queue("q").get(timeout=0.2))
measure("asyncio", lambda: asyncio.run(in_asyncio()))
measure("on_state", states)
print(json.dumps(found))
"""


@pytest.mark.native
@pytest.mark.parametrize("way", ["remote", "embedded"])
def test_other_greenlets_run_while_one_waits(one_node: quorate.Node, way: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, f"{url_of(one_node)}/gevent/", way], capture_output=True, text=True,
        timeout=100, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert not done.stderr
    report = json.loads(done.stdout)
    assert {name: result for name, (result, _) in report.items()} == {
        "lock": 1, "on_lost": False, "watch": "v", "waits": None, "asyncio": True, "on_state": 0,
    }  # fmt: skip
    for name in ("lock", "on_lost", "watch", "waits", "asyncio"):
        assert report[name][1] > 2, f"other greenlets were blocked: {name}"


FORK_BESIDE_A_NODE = """
import warnings; warnings.filterwarnings("ignore", "The global interpreter lock .*gevent")  # gevent needs the GIL
from gevent import monkey; monkey.patch_all()
import gevent, os, sys, time
import quorate

gevent.get_hub().loop.install_sigchld()
with quorate.Node("a", data_dir=sys.argv[1], listen="127.0.0.1:0") as node:
    node.wait_ready(60)
    if not (child := os.fork()):
        time.sleep(1.5)  # the node's greenlets wake up, and find that it does not run here
        os._exit(0)
    os.waitpid(child, 0)
"""


def test_threads_of_a_node_print_nothing_in_a_forked_child(tmp_path):
    command = [sys.executable, "-c", FORK_BESIDE_A_NODE, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, done.stderr) == (0, "")
