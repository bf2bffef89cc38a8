"""Show why a distributed lock needs fencing tokens.

    quorate up -- python examples/fenced_writer.py
    quorate up -- python examples/fenced_writer.py --without-check

Several processes compete for a lock. The holder checks that it still has the lock, computes something, and writes to a
SQLite database. The script pauses the holder between the check and the write, until its lease has expired and another
process has written. When the paused process resumes, it writes as if it still held the lock.

No check inside that process can prevent the stale write, but the database can: it remembers the highest token that it
has seen, and rejects lower ones. With --without-check it accepts every token, and the stale writes get in.

The script also kills holders, to show how quickly the lock passes on after a crash.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import queue
import random
import signal
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import quorate

# The address of the cluster that `quorate up` starts by default.
DEFAULT_URL = "quorate://127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
LOCK_NAME = "fenced-writer"
ROWS_PER_TURN = 5  # rows that a holder writes before it releases the lock
COMPUTE_SECONDS = 0.03
FAULT_INTERVAL_SECONDS = 0.3
TIMEOUT = 60.0

SCHEMA = """
CREATE TABLE fence (lock TEXT PRIMARY KEY, token INTEGER NOT NULL);
CREATE TABLE ledger (number INTEGER PRIMARY KEY AUTOINCREMENT, token INTEGER NOT NULL, writer TEXT NOT NULL);
"""

# The writer: this is the part that you would put in your service.


class Ledger:
    """The resource that the lock protects. The same technique works with any database."""

    def __init__(self, path: Path, *, check_tokens: bool) -> None:
        self.db = sqlite3.connect(path, timeout=TIMEOUT, isolation_level=None)
        self.check_tokens = check_tokens

    def append(self, token: int, writer: str) -> bool:
        """Append a row, unless a writer with a higher token has written before. Return whether it was appended."""
        # The check and the write must be in the same transaction.
        self.db.execute("BEGIN IMMEDIATE")
        update = self.db.execute(
            "UPDATE fence SET token = :token WHERE lock = :lock AND token <= :token",
            {"token": token, "lock": LOCK_NAME},
        )
        if self.check_tokens and update.rowcount == 0:
            self.db.execute("ROLLBACK")
            return False
        self.db.execute("INSERT INTO ledger (token, writer) VALUES (?, ?)", (token, writer))
        self.db.execute("COMMIT")
        return True


def run_writer(name: str, url: str, lease: float, ledger: Ledger) -> None:
    """Acquire the lock and write rows, over and over, until the process is killed."""
    pause_requested = threading.Event()
    signal.signal(signal.SIGUSR1, lambda *_: pause_requested.set())
    with quorate.connect(url) as client:
        while True:
            token = 0
            try:
                with client.lock(LOCK_NAME, lease=lease, timeout=math.inf) as lock:
                    token = lock.token
                    for _ in range(ROWS_PER_TURN):
                        if not lock.held:
                            break
                        emit("computing", token)
                        time.sleep(COMPUTE_SECONDS)
                        if pause_requested.is_set():
                            # Simulate a frozen VM. SIGSTOP stops every thread, so the lease is not renewed.
                            pause_requested.clear()
                            emit("paused", token)
                            os.kill(os.getpid(), signal.SIGSTOP)
                        emit("wrote" if ledger.append(token, name) else "rejected", token)
            except quorate.LockLost, quorate.NoQuorum, quorate.Indeterminate:  # in an outage, the release fails
                emit("lost", token)


def emit(kind: str, token: int) -> None:
    """Send an event to the driver, as a line of JSON."""
    print(json.dumps({"kind": kind, "token": token}), flush=True)


# The driver: this part starts the writers, pauses and kills them, and checks the database.


class Event(NamedTuple):
    writer: str
    kind: str
    token: int


class Writers:
    """The writer processes, and one queue of all their events."""

    def __init__(self, arguments: list[str]) -> None:
        self.arguments = arguments
        self.processes: dict[str, subprocess.Popen[str]] = {}
        self.events: queue.Queue[Event] = queue.Queue()
        self.rejected_writes = 0

    def start_one(self) -> None:
        name = f"writer-{len(self.processes) + 1}"
        command = [sys.executable, __file__, "--writer", name, *self.arguments]
        self.processes[name] = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        threading.Thread(target=self._read_events, args=(name,), daemon=True).start()

    def _read_events(self, name: str) -> None:
        process = self.processes[name]
        assert process.stdout is not None
        for line in process.stdout:
            self.events.put(Event(name, **json.loads(line)))
        if process.wait() != -signal.SIGKILL:
            self.events.put(Event(name, "failed", 0))

    def next_event(self) -> Event:
        event = self.events.get(timeout=TIMEOUT)
        if event.kind == "failed":
            raise SystemExit(f"{event.writer} failed; see its output above")
        if event.kind == "rejected":
            self.rejected_writes += 1
        return event

    def wait_for(self, kind: str, *, writer: str | None = None, token_above: int = 0) -> Event:
        """Return the next event that matches."""
        while True:
            event = self.next_event()
            if event.kind == kind and event.token > token_above and writer in (None, event.writer):
                return event

    def current_holder(self) -> Event:
        """Skip old events, and return a new one from the holder of the lock."""
        while not self.events.empty():
            self.next_event()
        return self.wait_for("computing")

    def pause_holder(self) -> None:
        """Pause the holder between its check and its write, until another writer has written."""
        name = self.current_holder().writer
        self.processes[name].send_signal(signal.SIGUSR1)
        paused = self.wait_for("paused", writer=name)
        started = time.monotonic()
        try:
            successor = self.wait_for("wrote", token_above=paused.token)
        finally:
            self.processes[name].send_signal(signal.SIGCONT)
        print(
            f"paused {name} (token {paused.token}); {successor.writer} wrote with token {successor.token} "
            f"after {time.monotonic() - started:.2f} s; resumed {name}"
        )
        self.wait_for("lost", writer=name)

    def kill_holder(self) -> None:
        """Kill the holder, wait until another writer has the lock, and start a replacement."""
        holder = self.current_holder()
        time.sleep(random.uniform(0, COMPUTE_SECONDS))
        self.processes[holder.writer].kill()
        started = time.monotonic()
        successor = self.wait_for("computing", token_above=holder.token)
        print(
            f"killed {holder.writer} (token {holder.token}); {successor.writer} got token {successor.token} "
            f"after {(time.monotonic() - started) * 1000:.0f} ms"
        )
        self.start_one()

    def kill_all(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()


def inject_faults(args: argparse.Namespace, path: Path) -> int:
    """Run the writers while pausing and killing them. Return the number of rejected writes."""
    arguments = ["--url", args.url, "--lease", str(args.lease), "--file", str(path)]
    if args.without_check:
        arguments.append("--without-check")
    writers = Writers(arguments)
    try:
        for _ in range(args.writers):
            writers.start_one()
        for number in range(max(args.pauses, args.kills)):
            time.sleep(FAULT_INTERVAL_SECONDS)
            if number < args.pauses:
                writers.pause_holder()
            if number < args.kills:
                writers.kill_holder()
    finally:
        writers.kill_all()
    return writers.rejected_writes


def count_stale(tokens: list[int]) -> int:
    """Return how many tokens are lower than an earlier one."""
    highest = stale = 0
    for token in tokens:
        if token < highest:
            stale += 1
        highest = max(highest, token)
    return stale


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--url", default=os.environ.get("QUORATE_URL", DEFAULT_URL), help="cluster URL (default: QUORATE_URL)"
    )
    parser.add_argument("--writers", type=int, default=4, help="number of writers (default: %(default)s)")
    parser.add_argument("--pauses", type=int, default=3, help="holders to pause (default: %(default)s)")
    parser.add_argument("--kills", type=int, default=3, help="holders to kill (default: %(default)s)")
    parser.add_argument("--lease", type=float, default=1.0, help="lease of the lock in seconds (default: %(default)s)")
    parser.add_argument("--without-check", action="store_true", help="let the database accept stale tokens")
    parser.add_argument("--file", type=Path, help=argparse.SUPPRESS)  # set by the driver
    parser.add_argument("--writer", help=argparse.SUPPRESS)  # set by the driver
    args = parser.parse_args()
    if args.writer:
        run_writer(args.writer, args.url, args.lease, Ledger(args.file, check_tokens=not args.without_check))
        return 0

    with tempfile.TemporaryDirectory(prefix="fenced-writer-") as directory:
        path = Path(directory) / "ledger.sqlite"
        with closing(sqlite3.connect(path)) as db, db:
            db.executescript(SCHEMA)
            db.execute("INSERT INTO fence VALUES (?, 0)", (LOCK_NAME,))
        rejected = inject_faults(args, path)
        with closing(sqlite3.connect(path)) as db:
            tokens = [token for (token,) in db.execute("SELECT token FROM ledger ORDER BY number")]
    stale = count_stale(tokens)
    print(f"{len(tokens)} rows from {len(set(tokens))} tokens; stale writes rejected: {rejected}, accepted: {stale}")
    return 1 if stale and not args.without_check else 0


if __name__ == "__main__":
    sys.exit(main())
