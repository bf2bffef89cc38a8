"""Ctrl-C leaves no internal lock held, no future unfinished, and no callback without a thread."""

from __future__ import annotations

import functools
import itertools
import subprocess
import sys
import threading

import pytest

from quorate.client.callbacks import CallbackThread
from quorate.client.flow import Future, Pause
from quorate.errors import Indeterminate

PROGRAM = """
import contextlib, dataclasses, signal, time
import quorate
from quorate.app.sync import SyncRunning
from quorate.client.flow import Future, Pause
from quorate.engine.slot import Turn

def check(use, is_held):
    for number in range(1, 1000):
        try:
            signal.setitimer(signal.ITIMER_REAL, number * 1e-7 + 2e-5)
            for _ in range(10_000):  # a finalizer may swallow the interrupt
                use()
            time.sleep(0.1)
        except KeyboardInterrupt:
            assert not is_held()  # also while the traceback keeps its frames alive
        signal.setitimer(signal.ITIMER_REAL, 0)
        assert not is_held()

def enter(block):
    with block:
        pass

def wait_for_futures(timeout):
    futures = [Future(iter(()))]

    def wait():
        futures[0] = Future(pause for pause in [Pause(0.0)])
        futures[0].exception(timeout)

    check(wait, lambda: futures[0]._lock._is_owned())

def enter_by_stack(block, is_held):
    with contextlib.ExitStack() as stack:  # it looks for the methods in the class
        stack.enter_context(block)
        assert is_held()
    assert not is_held()

@dataclasses.dataclass
class Counter:
    count: int = 0

    @quorate.command
    def add(self) -> None:
        self.count += 1

signal.signal(signal.SIGALRM, signal.default_int_handler)
"""
REPLICA = "with quorate.local() as client, client.replicated('counter', Counter) as replica: "
USES = {
    "turn": "turn = Turn(); check(lambda: enter(turn.taken()), turn._lock._is_owned)",
    "future": "wait_for_futures(None)",
    "future with a timeout": "wait_for_futures(30)",
    "read of a replica": REPLICA + "check(lambda: enter(replica.read()), replica._host.gate.is_held)",
    "read in an ExitStack": REPLICA + "enter_by_stack(replica.read(), replica._host.gate.is_held)",
    "turn in an ExitStack": "turn = Turn(); enter_by_stack(turn.taken(), turn._lock._is_owned)",
    "connection to an app": (
        "running = SyncRunning.__new__(SyncRunning); running._locks = {}; "
        "check(lambda: enter(running._lock()), lambda: any(lock.locked() for lock in running._locks.values()))"
    ),
}


@pytest.mark.parametrize("use", USES)
def test_interrupt_leaves_no_lock_held(use: str) -> None:
    result = subprocess.run([sys.executable, "-c", PROGRAM + USES[use]], capture_output=True, text=True, timeout=100)
    assert result.returncode == 0, result.stderr


def is_interrupted(call, point: int) -> bool:
    """Raise KeyboardInterrupt at one of the points of our own code where Python handles a signal."""

    def count(frame, event, argument):
        nonlocal point
        point -= event in ("call", "c_return") and frame.f_globals["__name__"].startswith("quorate.")
        if point == 0:
            raise KeyboardInterrupt

    try:
        sys.setprofile(count)
        call()
    except KeyboardInterrupt:
        pass
    finally:
        sys.setprofile(None)
    return point <= 0


@pytest.mark.parametrize("timeout", [None, 60])
def test_future_ends_after_an_interrupt_at_each_point(timeout: float | None) -> None:
    def flow():
        yield Pause(0.0)
        yield Pause(0.0)
        return "result"

    for point in itertools.count(1):
        future = Future(flow())
        if not is_interrupted(functools.partial(future.result, timeout), point):
            break
        assert isinstance(future.exception(60), Indeterminate) or future.result() == "result"
    assert point > 5


def test_callbacks_run_in_order_after_an_interrupt_at_each_point() -> None:
    for point in itertools.count(1):
        callbacks, called, ended = CallbackThread(), [], threading.Event()
        if not is_interrupted(functools.partial(callbacks.call, called.append, "first"), point):
            break
        callbacks.call(called.append, "second")
        callbacks.call(ended.set)
        assert ended.wait(20)
        assert called in (["second"], ["first", "second"])
    assert point > 2
