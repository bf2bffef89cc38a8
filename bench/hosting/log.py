"""The log of one scenario, and the figures that follow from it.

The tasks, their sender and the scenario append to one plain file, so no figure depends on the system under test.
"""

from __future__ import annotations

import collections
import json
import os
import time
from pathlib import Path
from typing import NamedTuple

LOG, URL, PROCESS = "BENCH_LOG", "BENCH_URL", "BENCH_PROCESS"
"""The environment variables with the path of the log, the URL of the database, and the name of a process."""


class Entry(NamedTuple):
    time: float
    kind: str
    """A task is ``sent``, ``accepted``, ``begun`` and ``done``. The scenario notes ``event``, ``down`` and ``up``."""
    task: str
    process: str


def note(path: str | Path, kind: str, task: str = "") -> None:
    """Append an entry in one write, so that the entries of several processes do not mix."""
    entry = Entry(time.monotonic(), kind, task, os.environ.get(PROCESS, ""))
    with open(path, "ab", buffering=0) as file:
        file.write(f"{json.dumps(entry)}\n".encode())


class Log:
    """The entries so far."""

    def __init__(self, path: Path) -> None:
        lines = path.read_text("utf-8").split("\n")[:-1]  # the last line may be incomplete
        self._entries = sorted(map(Entry._make, json.loads(f"[{','.join(lines)}]")))

    def select(self, kind: str, prefix: str = "") -> list[Entry]:
        return [entry for entry in self._entries if entry.kind == kind and entry.task.startswith(prefix)]

    def first_times(self, kind: str, prefix: str = "") -> dict[str, float]:
        return {entry.task: entry.time for entry in reversed(self.select(kind, prefix))}

    def repeated(self, kind: str) -> dict[str, int]:
        """Return the tasks that have several entries of this kind, and how many."""
        counts = collections.Counter(entry.task for entry in self.select(kind))
        return {task: count for task, count in counts.items() if count > 1}

    def lost(self) -> set[str]:
        """Return the tasks that the system has accepted, and that are not done."""
        return self.first_times("accepted").keys() - self.first_times("done").keys()

    def waits(self) -> list[float]:
        """Return the sorted waits of the short tasks since the event, without the outage.

        A task that is refused while the database is up waits until a later one begins, as if its sender had retried.
        Otherwise a system would gain by refusing tasks.
        """
        begun, lost, start, outages = self.first_times("begun"), self.lost(), self._event_time(), self._outages()
        waits = []
        next_begin = next_send = self._entries[-1].time
        for sent in reversed(self.select("sent", "short")):
            returned, next_send = next_send, sent.time
            if sent.task in begun:
                next_begin = begun[sent.task]
            elif sent.task in lost or any(down <= returned < up for down, up in outages):
                continue
            if next_begin > start:
                waits.append(_seconds_outside(outages, sent.time, next_begin))
        return sorted(waits)

    def seconds_to_last_repeat(self) -> float:
        """Return the time from the event until the last repeated attempt began."""
        repeated = self.repeated("begun")
        return max(entry.time for entry in self.select("begun") if entry.task in repeated) - self._event_time()

    def _event_time(self) -> float:
        return self.select("event")[0].time

    def _outages(self) -> list[tuple[float, float]]:
        return [(down.time, up.time) for down, up in zip(self.select("down"), self.select("up"), strict=True)]


def _seconds_outside(outages: list[tuple[float, float]], start: float, end: float) -> float:
    return end - start - sum(max(0.0, min(end, up) - max(start, down)) for down, up in outages)
