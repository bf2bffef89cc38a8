"""Ctrl-C leaves none of our own locks held, wherever it strikes. The programs run alone, because they take signals."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import dataclasses, signal, time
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
            pass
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
    "connection to an app": (
        "running = SyncRunning.__new__(SyncRunning); running._locks = {}; "
        "check(lambda: enter(running._lock()), lambda: any(lock.locked() for lock in running._locks.values()))"
    ),
}


@pytest.mark.parametrize("use", USES)
def test_interrupt_leaves_no_lock_held(use: str) -> None:
    result = subprocess.run([sys.executable, "-c", PROGRAM + USES[use]], capture_output=True, text=True, timeout=100)
    assert result.returncode == 0, result.stderr
