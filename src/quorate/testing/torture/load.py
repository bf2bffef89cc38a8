"""The users of a run, each in a thread of its own, and the report of its progress. Knows nothing of the servers."""

from __future__ import annotations

import threading
import time
import traceback
from collections.abc import Callable
from typing import Any, Final

from quorate.testing.torture.record import Record
from quorate.testing.torture.workloads import User, Workload

__all__ = ["TIMEOUTS", "Load", "Report", "start_thread"]

TIMEOUTS: Final = (3.0, 1.0, 0.25)
"""Timeouts of the users of a workload, in turn. Short ones leave many operations with an unknown outcome."""
PROGRESS_SECONDS: Final = 0.05
JOIN_SECONDS: Final = 60.0
ERRORS_MAX: Final = 10
"""After so many errors that a workload must not raise, its user stops."""

Report = Callable[[str, dict[str, Any]], object]


class Load:
    """The part of a run that all kinds of servers share."""

    def __init__(self, record: Record, report: Report) -> None:
        self.record = record
        self.report = report
        self.load_ends = threading.Event()
        self.user_threads: list[threading.Thread] = []

    def begin_phase(self, name: str) -> None:
        self.record.add("phase", name=name)
        self.report("phase", {"name": name})

    def sleep(self, seconds: float) -> None:
        """Wait, and report the progress meanwhile."""
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0:
            self.report("turn", {"seconds": self.record.now, "operations": self.record.acknowledged})
            time.sleep(min(left, PROGRESS_SECONDS))

    def start_user(self, workload: Workload, user: User) -> None:
        """Let a user work in a new thread."""
        self.user_threads.append(start_thread(user.name, self.use, workload, user))

    def use(self, workload: Workload, user: User) -> None:
        """Let a user work until the load ends. Runs in the user's thread."""
        errors = 0
        while not self.load_ends.is_set() and errors < ERRORS_MAX:
            try:
                workload.act(user)
            except Exception as error:
                errors += 1
                self.record.add_error(f"a client of {workload.name}", error, log=traceback.format_exc()[-2000:])
            self.load_ends.wait(user.random.expovariate(1 / workload.pause))

    def join_users(self) -> None:
        deadline = time.monotonic() + JOIN_SECONDS
        for thread in self.user_threads:
            thread.join(max(deadline - time.monotonic(), 0.0))
            if thread.is_alive():
                self.record.add_error(f"client {thread.name}", "an operation did not return")

    def finish(self, workload: Workload, user: User) -> None:
        """Let one user read back what a workload has written."""
        try:
            workload.finish(user)
        except Exception as error:
            self.record.add_error(f"the end of {workload.name}", error)


def start_thread(name: str, function: Callable[..., None], *arguments: Any) -> threading.Thread:
    """Call a function in a daemon thread."""
    thread = threading.Thread(target=function, args=arguments, name=name, daemon=True)
    thread.start()
    return thread
