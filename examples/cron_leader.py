"""Run a periodic job on exactly one of several replicas, while the replicas are stopped and killed.

    quorate up -- python examples/cron_leader.py

Each replica is a process that campaigns in the same election. The leader runs the job and records each run in the
cluster. The write carries the leader's fencing token, so a deposed leader that wakes up late cannot record anything.

The script sends SIGTERM to the first leader, which resigns, and SIGKILL to the second. It then checks that every run
was recorded exactly once, with no gaps.

A run is recorded after the job, so the next leader repeats a run that a crash interrupted (at least once). Recording it
before the job would skip that run instead (at most once). For exactly once, write the job's result and the record in
one transaction.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from typing import Any

import quorate
from quorate import op

# The address of the cluster that `quorate up` starts by default.
DEFAULT_URL = "quorate://127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
ELECTION = "cron"
RUN_PREFIX = "cron/run/"
LEASE = 2.0  # seconds until an unresponsive leader is replaced
TIMEOUT = 60.0

# The replica: this is the part that you would put in your service.


def job(number: int) -> None:
    """The periodic work goes here."""


def run_replica(name: str, url: str, interval: float) -> None:
    """Campaign for the leadership, and run the job while leading, until SIGTERM."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # leaving the block resigns
    with quorate.connect(url) as client:
        election = client.election(ELECTION, lease=LEASE)
        candidate = election.candidate(name.encode(), on_elected=lambda term: emit("elected", token=term.token))
        while term := candidate.wait():
            with contextlib.suppress(quorate.NotHappened, quorate.Indeterminate):  # deposed, or an outage
                number = client.count(prefix=RUN_PREFIX) + 1
                job(number)
                record = client.transaction().when(op.missing(run_key(number)))
                if record.then(op.put(run_key(number), name.encode())).commit(if_fence=(ELECTION, term.token)):
                    emit("ran", number=number)
            time.sleep(interval)


def run_key(number: int) -> str:
    return f"{RUN_PREFIX}{number:06d}"


def emit(kind: str, **fields: Any) -> None:
    """Send an event to the driver, as a line of JSON."""
    print(json.dumps({"kind": kind, **fields}), flush=True)


# The driver: this part starts the replicas, signals the leaders, and checks the records.


class Replicas:
    """The replica processes, and one queue of all their events."""

    def __init__(self, url: str, interval: float) -> None:
        self.arguments = ["--url", url, "--every", str(interval)]
        self.processes: dict[str, subprocess.Popen[str]] = {}
        self.events: queue.Queue[tuple[str, dict[str, Any]]] = queue.Queue()

    def start_one(self) -> None:
        name = f"replica-{len(self.processes) + 1}"
        command = [sys.executable, __file__, "--replica", name, *self.arguments]
        self.processes[name] = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        threading.Thread(target=self._read_events, args=(name,), daemon=True).start()

    def _read_events(self, name: str) -> None:
        process = self.processes[name]
        assert process.stdout is not None
        for line in process.stdout:
            self.events.put((name, json.loads(line)))
        if process.wait() > 0:
            self.events.put((name, {"kind": "failed"}))

    def wait_for_leader(self, runs: int) -> str:
        """Wait until a new leader has run the job this many times, and return its name."""
        started = time.monotonic()
        leader = None
        while True:
            name, event = self.events.get(timeout=TIMEOUT)
            if event["kind"] == "failed":
                raise SystemExit(f"{name} failed; see its output above")
            if event["kind"] == "elected":
                leader = name
                print(f"{name} elected after {(time.monotonic() - started) * 1000:.0f} ms, with token {event['token']}")
            elif name == leader:
                print(f"    run {event['number']} on {name}")
                runs -= 1
                if runs == 0:
                    return name

    def kill_all(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()


def rotate_leaders(replicas: Replicas, runs: int) -> None:
    """Replace the leader twice: first with a clean shutdown, then with a crash."""
    leader = replicas.wait_for_leader(runs)
    for signum in (signal.SIGTERM, signal.SIGKILL):
        print(f"sending {signum.name} to {leader}")
        old_process = replicas.processes[leader]
        old_process.send_signal(signum)
        leader = replicas.wait_for_leader(runs)
        old_process.wait()
        replicas.start_one()


def check_records(client: quorate.Client) -> bool:
    """Print a summary, and return whether each run was recorded exactly once."""
    records = client.range(prefix=RUN_PREFIX)
    for number, record in enumerate(records, 1):
        if record.key.decode() != run_key(number) or record.version != 1:  # the version counts the writes of a key
            print(f"FAILED: run {number} is missing or was recorded twice")
            return False
    runs_by_replica = Counter(record.value.decode() for record in records)
    summary = ", ".join(f"{count} on {name}" for name, count in sorted(runs_by_replica.items()))
    print(f"OK: {len(records)} runs ({summary}), each recorded exactly once")
    return True


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--url", default=os.environ.get("QUORATE_URL", DEFAULT_URL), help="cluster URL (default: QUORATE_URL)"
    )
    parser.add_argument("--replicas", type=int, default=3, help="number of replicas (default: %(default)s)")
    parser.add_argument("--every", type=float, default=0.2, help="seconds between runs (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=4, help="runs before a leader is replaced (default: %(default)s)")
    parser.add_argument("--replica", help=argparse.SUPPRESS)  # set by the driver
    args = parser.parse_args()
    if args.replica:
        run_replica(args.replica, args.url, args.every)
        return 0

    with quorate.connect(args.url) as client:
        client.delete_range(prefix=RUN_PREFIX)
        replicas = Replicas(args.url, args.every)
        try:
            for _ in range(args.replicas):
                replicas.start_one()
            rotate_leaders(replicas, args.runs)
        finally:
            replicas.kill_all()
        return 0 if check_records(client) else 1


if __name__ == "__main__":
    sys.exit(main())
