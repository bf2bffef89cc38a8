"""Ctrl-C while a client starts one of its threads reaches the program, and the client goes on working."""

import subprocess
import sys

import pytest

from api.faces import shared_node, url_of
from quorate._process.inherited import DaemonThread

# These run in processes of their own, because an interrupted start can leave a thread that waits for ever.
INTERRUPTIONS = """
import gc, queue, sys, threading, time
import quorate
from quorate.client.callbacks import CallbackThread

def is_interrupted(point, function, *arguments):
    # Python handles a signal when it enters a function, and when a function written in C has returned.
    def count(frame, event, argument):
        nonlocal point
        if event == "c_return" and frame.f_code is threading.Thread.start.__code__ and argument.__name__ == "__enter__":
            return  # here Python itself may keep a lock of `threading`, and no later thread of the process runs
        while frame and frame.f_code is not threading.Thread.start.__code__:
            frame = frame.f_back
        point -= frame is not None and event in ("call", "c_return")
        if point == 0:
            raise KeyboardInterrupt
    gc.disable()  # Python drops an exception that is raised in a callback of the collector
    try:
        sys.setprofile(count)
        function(*arguments)
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
        gc.enable()
    assert point > 0, "the interruption was lost"
    return False

point = 1
"""

CALLBACKS = """
calls = queue.SimpleQueue()
while is_interrupted(point, (thread := CallbackThread()).call, lambda: calls.put(threading.get_ident())):
    thread.call(calls.put, "next")
    assert calls.get(timeout=60) != threading.get_ident()
    assert calls.get(timeout=60) == "next"
    point += 1
print(point)
"""

FIRST_LOCK = """
def event_threads():
    return {thread for thread in threading.enumerate() if thread.name == "quorate-calls" and thread.is_alive()}

def use_lock(client):
    with client.lock("x", timeout=60):
        pass

while True:
    before = event_threads()
    with quorate.connect(sys.argv[1]) as client:
        if not is_interrupted(point, use_lock, client):
            break
        use_lock(client)
        deadline = time.monotonic() + 20
        while len(threads := event_threads() - before) != 1:
            assert time.monotonic() < deadline, (point, threads)
            time.sleep(0.002)
    point += 1
print(point)
"""


def count_points(program, *arguments):
    command = [sys.executable, "-c", INTERRUPTIONS + program, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr
    return int(done.stdout)


def test_callback_is_made_once_and_in_its_thread():
    assert count_points(CALLBACKS) > 3


def test_client_has_one_thread_for_events_after_an_interrupted_first_lock():
    with shared_node(None) as node:
        assert count_points(FIRST_LOCK, url_of(node)) > 3


def test_failure_to_start_is_not_taken_for_an_interruption():
    thread = DaemonThread(lambda: None, "twice")
    thread.start()
    try:
        raise KeyError("earlier")
    except KeyError:
        with pytest.raises(RuntimeError, match="once"):
            thread.start()
