"""A file in which tasks record their attempts, and the audit that finds the cause of each repetition."""

import contextlib
import itertools
import json
import os
import time
import uuid
from collections import defaultdict
from dataclasses import dataclass
from datetime import datetime

WATCH_SECONDS = 0.5
"""How much later than the workers this process may see the end of a session."""


@dataclass
class Attempt:
    run: str
    token: str
    worker: str
    began: float
    outcome: str | None = None
    """Either "returned" or the name of an exception. None while it runs, and if its process has died."""
    ended: float | None = None

    def write(self):
        with open(os.environ["ATTEMPTS"], "ab", buffering=0) as file:
            file.write(json.dumps(vars(self)).encode() + b"\n")


@contextlib.contextmanager
def recorded(run):
    """Record an attempt. The task returns the token that this yields, so its result names the attempt that counted."""
    attempt = Attempt(run, uuid.uuid4().hex, os.environ["WORKER"], time.time())
    attempt.write()
    try:
        yield attempt.token
        attempt.outcome = "returned"
    except BaseException as error:
        attempt.outcome = type(error).__name__
        raise
    finally:
        attempt.ended = time.time()
        attempt.write()


class Attempts:
    """Follows that file, and the sessions of the workers."""

    def __init__(self, path, workers, watcher, stop_seconds):
        self.path, self.workers, self.table, self.stop_seconds = path, workers, watcher.table, stop_seconds
        self.offset, self.by_run = 0, defaultdict(dict)
        self.sessions, self.session_ends = set(), defaultdict(dict)
        path.touch()
        watcher.listen(self.follow_sessions)
        self.follow_sessions()

    def follow_sessions(self):
        sessions = {(worker.name, worker.session) for worker in self.table.workers.values()}
        for name, session in self.sessions - sessions:
            self.session_ends[name][session] = time.time() - WATCH_SECONDS
        self.sessions = sessions

    def of(self, run):
        """Return the attempts of a run, in the order in which they began."""
        with self.path.open("rb") as file:
            file.seek(self.offset)
            for line in file.read().split(b"\n")[:-1]:
                self.offset += len(line) + 1
                attempt = Attempt(**json.loads(line))
                self.by_run[attempt.run][attempt.token] = attempt
        return list(self.by_run[run].values())

    def find_cause(self, attempt, repeated_at):
        """Return what had happened to an attempt's own worker by the time of its repetition, or None."""
        name = attempt.worker
        lines = [line for line in self.workers.read_log(name).splitlines() if f"{name} lost its session" in line]
        losses = [datetime.fromisoformat(line.split()[0]).timestamp() for line in lines]
        number = sum(loss < attempt.began for loss in losses)  # only the attempt's own session can excuse it
        # A paused worker logs the loss when it wakes up, but the table shows it at once.
        ends = list(self.session_ends[name].values())
        if number < len(losses) and min([losses[number], *ends[number : number + 1]]) < repeated_at:
            return "lost its session"
        if self.workers.killed_at.get(name, repeated_at) < repeated_at:
            return "was killed"
        if self.workers.stopped_at.get(name, repeated_at) + self.stop_seconds < repeated_at:
            return "exceeded its stop time"
        return None

    def check(self, attempts, token, counts):
        """Return the problems of one run's attempts. ``token`` is its result, or None if it was canceled.

        The attempt with the durable outcome must be the last one. Another may begin later only in a worker that was
        already lost when the durable one began.
        """
        if token and not any(attempt.token == token and attempt.outcome == "returned" for attempt in attempts):
            return [f"no attempt has returned the result {token}: {attempts}"]
        problems = []
        for earlier, later in itertools.pairwise(sorted(attempts, key=lambda attempt: attempt.token == token)):
            if cause := self.find_cause(earlier, later.began):
                counts[f"attempts repeated because their worker {cause}"] += 1
            else:
                problems.append(f"repeated without a cause: {earlier}, then {later}")
        return problems
