"""Before Python 3.12, the garbage collector can run inside one operation, such as the copy of a list.

It runs finalizers there, so a signal handler or another thread can change the list meanwhile.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import quorate

PROGRAM = """
import contextlib, gc, itertools, sys
import quorate
from quorate import op

def interrupted(work, handler, at):
    '''Collect at the first allocation of each line, and call the handler in one of those collections.'''
    count, unused = itertools.count(1), []

    def on_collection(phase, details):
        if phase == "stop" and next(count) == at:
            with contextlib.suppress(quorate.Rejected):  # it may interrupt the same read
                handler()

    def on_line(frame, event, argument):
        gc.disable()
        for _ in range(90):
            unused.append([])  # Python keeps 80 dead lists, and reuses them without a collection
        gc.enable()
        return on_line

    gc.callbacks.append(on_collection)
    gc.set_threshold(1, 10**6)
    sys.settrace(on_line)
    work()
    sys.settrace(None)
    gc.callbacks.clear()
    return next(count) > at

def result(client):
    future = client.submit(op.increment("count"))
    return lambda: (future.done, future.result()), future.result

def result_with_timeout(client):
    future = client.submit(op.increment("count"))
    return lambda: future.result(60), future.result

def releases(client):
    for name in "xy":
        with client.lock(name, background_release=True):
            pass
    return client._core.releases.drain, client._core.releases.drain

with quorate.Node("a", durability="memory") as node, node.client() as client:
    at = 1
    while interrupted(*globals()[sys.argv[1]](client), at):
        at += 1
    print(at)
"""


@pytest.mark.parametrize("work", ["result", "result_with_timeout", "releases"])
def test_finalizer_can_do_the_same_work_in_any_collection(work):
    environment = {**os.environ, "PYTHONMALLOC": "debug"}  # so that a use of freed memory crashes at once
    command = [sys.executable, "-X", "faulthandler", "-c", PROGRAM, work]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert int(done.stdout) > 1 or sys.version_info >= (3, 12)


@pytest.mark.parametrize("package", ["api", "backends", "client", "mapping", "recipes", "replicated", "services"])
def test_code_that_threads_share_copies_its_fields_atomically(package):
    """See engine/slot.py."""
    pattern = re.compile(r"\b_\w+(?:\.copy\(\)|\[:(?::-1|1)?\](?! =))")
    files = [path for path in (Path(quorate.__file__).parent / package).rglob("*") if path.suffix in (".py", ".pyx")]
    assert files
    assert [(path.name, found) for path in files for found in pattern.findall(path.read_text("utf-8"))] == []
