"""A program that exits with busy clients prints nothing."""

from __future__ import annotations

import logging
import subprocess
import sys

import pytest

import quorate
from node.clusters import until
from quorate.client.flow import Flow, Pause, run

PROGRAM = """
import threading, time
import quorate

client = quorate.local()
held = client.lock("held")
held.acquire()
begun = []

def wait(call):
    begun.append(call)
    while True:
        call()

calls = {
    "lock": lambda: client.lock("held").acquire(timeout=30),
    "queue": lambda: client.queue("jobs").get(30),
    "watch": lambda: client.watch("k").next(30),
    "get": lambda: client.get("k"),
}
threading.Thread(target=wait, args=(calls[CALL],), daemon=True).start()
while not begun:
    time.sleep(0.01)
time.sleep(0.2)  # lets the thread begin its wait, which nothing else shows
"""


@pytest.mark.parametrize("call", ["lock", "queue", "watch", "get"])
def test_daemon_thread_that_waits_is_silent_at_exit(call: str) -> None:
    program = PROGRAM.replace("CALL", repr(call))
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert ended.stderr == ""


def test_background_work_after_the_client_closed_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    client = quorate.local()
    backend = client._core.backend
    background = backend.background
    ended: list[str] = []

    def asks() -> Flow[None]:
        try:
            while True:
                yield from backend.barrier(5.0)
                yield Pause(0.001)
        finally:
            ended.append("flow")

    def calls() -> None:
        try:
            run(backend.barrier(5.0))
        finally:
            ended.append("call")

    close = background.close

    def close_late() -> None:
        """Let both calls use the closed client before its thread ends."""
        ended.clear()
        background.start(asks())
        background.call(calls)
        until(lambda: {"flow", "call"} <= set(ended), 20)
        close()

    background.close = close_late  # type: ignore[method-assign]
    with caplog.at_level(logging.WARNING):
        client.close()
    assert not caplog.records


LOSS_AT_EXIT = """
import atexit, queue, threading

threads = queue.SimpleQueue()
atexit.register(lambda: print(threads.get(timeout=30) in existing))  # runs after the node has stopped
import quorate

lock = quorate.local().lock("x", on_lost=lambda reason: threads.put(threading.current_thread()))
lock.acquire()
existing = threading.enumerate()
"""


def test_loss_at_exit_starts_no_thread() -> None:
    assert subprocess.check_output([sys.executable, "-c", LOSS_AT_EXIT], timeout=60) == b"True\n"
