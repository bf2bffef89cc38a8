"""Members of a set of partitions in processes of their own, and the laws that their reports have to obey."""

from __future__ import annotations

import contextlib
import itertools
import json
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any, NamedTuple

from polling import until

WORKER = Path(__file__).with_name("partition_worker.py")
COUNT = 6


class Event(NamedTuple):
    at: float
    kind: str
    number: int
    token: int
    position: int
    member: str


class Fleet(contextlib.ExitStack):
    """The processes use threads and asyncio in turns."""

    def __init__(self, url: str, folder: Path, lease: float) -> None:
        super().__init__()
        self.url, self.folder, self.lease = url, folder, lease
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._faces = itertools.cycle(["threads", "asyncio"])

    def start(self, member: str, url: str | None = None, **options: Any) -> None:
        arguments = json.dumps({"member": member, "lease": self.lease, **options})
        command = [sys.executable, WORKER, url or self.url, next(self._faces), str(COUNT), arguments]
        with (self.folder / f"{member}.events").open("ab") as events:
            process = self.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=events))
        self.callback(process.kill)
        self.processes[member] = process

    def exit(self, member: str) -> None:
        self.processes[member].stdin.close()
        assert self.processes[member].wait(60) == 0

    def signal(self, member: str, number: signal.Signals) -> None:
        self.processes[member].send_signal(number)

    def events(self, since: float = 0.0) -> list[Event]:
        files = self.folder.glob("*.events")
        events = (Event(*json.loads(line), file.stem) for file in files for line in file.read_text().split("\n")[:-1])
        return sorted(event for event in events if event.at >= since)

    def settle(self, *members: str) -> dict[int, str]:
        """Wait until these members commit in all partitions, in even shares, and return the owners."""
        since = time.monotonic()

        def even_owners() -> dict[int, str] | None:
            latest = {event.number: event for event in sorted(self.events(since), key=lambda event: event.token)}
            owners = {number: event.member for number, event in latest.items() if event.kind == "committed"}
            shares = [Counter(owners.values())[member] for member in members]
            return owners if sum(shares) == COUNT and max(shares) - min(shares) <= 1 else None

        return until(even_owners, 120)

    def check_laws(self) -> None:
        """Check that the owners of each partition follow each other by token, in time and by checkpoint."""
        tenures: dict[tuple[int, int], list[Event]] = defaultdict(list)
        for event in self.events():
            tenures[event.number, event.token].append(event)
        for _, keys in itertools.groupby(sorted(tenures), lambda key: key[0]):
            held_until, committed, attempted = 0.0, 0, 0
            for events in (tenures[key] for key in keys):
                assert len({event.member for event in events}) == 1
                assert committed <= events[0].position <= attempted, events[0]
                held = [event.at for event in events if event.kind == "held"]
                assert all(at > held_until for at in held), events[0]
                held_until = max(held, default=held_until)
                committed = max(event.position for event in events if event.kind in ("begin", "committed"))
                attempted = max(attempted, *(event.position for event in events))

    def pause_and_kill(self) -> None:
        """Let others take over from a paused member, and from a killed one."""
        self.start("a"), self.start("b")
        self.settle("a", "b")
        self.signal("a", signal.SIGSTOP)
        self.settle("b")
        self.signal("a", signal.SIGCONT)
        self.settle("a", "b")
        assert any(event.member == "a" and event.kind == "lost" for event in self.events())
        self.signal("b", signal.SIGKILL)
        self.settle("a")
        self.check_laws()
