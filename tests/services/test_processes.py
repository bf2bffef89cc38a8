"""Settings and services in forked workers, and in programs patched by gevent."""

from __future__ import annotations

import subprocess
import sys

import pytest

import quorate
from api.faces import url_of

pytestmark = pytest.mark.native  # clients of other services have to be created after a fork, and outside gevent's loop

FORKED = """
import os, signal, sys, time
import quorate

client = quorate.connect(sys.argv[1])
client.put("config/rate", b"1")
settings = client.mapping("config/")
registration = client.services.register("api", "127.0.0.1", 8000)
client.services.pick("api")
reading, writing = os.pipe()
import warnings; warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
child = os.fork()
if child:
    os.read(reading, 1)
    client.put("config/rate", b"2")
    assert os.waitpid(child, 0)[1] == 0
    assert client.services.discover("api"), "the child ended its parent's registration"
    client.close()
else:
    signal.alarm(50)  # end the child if its parent has failed
    code = 1
    try:
        assert str(client.services.pick("api")) == "127.0.0.1:8000"
        os.write(writing, b"x")
        while settings["rate"] != 2:
            time.sleep(0.01)
        try:
            registration.update(weight=2.0)
        except quorate.Rejected as error:
            assert "by the parent process" in str(error)
            registration.close()
            code = 0
    finally:
        os._exit(code)
"""

GREEN = """
import warnings; warnings.filterwarnings("ignore", "The global interpreter lock .*gevent")  # gevent needs the GIL
from gevent import monkey; monkey.patch_all()
import asyncio, sys
import gevent
import quorate

client = quorate.connect(sys.argv[1])
ticks = 0

def tick():
    global ticks
    while True:
        gevent.sleep(0.005)
        ticks += 1

gevent.spawn(tick)
settings = client.mapping("config/")
with client.services.register("api", "127.0.0.1", 8000, check=lambda: True), settings.watch() as watch:
    while not client.services.discover("api"):
        gevent.sleep(0.01)
    client.services.pick("api")
    watch.next()
    gevent.spawn_later(0.2, client.put, "config/rate", b"2")
    before = ticks
    assert watch.next(30) == {"rate": 2}
    assert ticks - before >= 10, "the other greenlets stood still"
asyncio.run(asyncio.sleep(0))
client.close()
"""


def assert_program_succeeds(program: str, one_node: quorate.Node, name: str) -> None:
    url = f"{url_of(one_node).rstrip('/')}/{name}/"
    done = subprocess.run([sys.executable, "-c", program, url], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr


def test_forked_worker_continues_with_the_settings_of_its_parent(one_node: quorate.Node) -> None:
    assert_program_succeeds(FORKED, one_node, "forked")


def test_other_greenlets_run_during_waits(one_node: quorate.Node) -> None:
    assert_program_succeeds(GREEN, one_node, "green")
