"""The sleeps, signals and children for which a loaded run waits, and which of them ends next."""

from __future__ import annotations

import heapq
import itertools
import math
from collections import deque
from collections.abc import Mapping
from typing import Any, Final, final

import msgspec

from quorate.app.core.records.runs import Error, JournalEntry
from quorate.app.workflows.journal.records import CHILD
from quorate.app.workflows.journal.stored import StoredRun
from quorate.app.workflows.replay.replay import Replay, Step

__all__ = ["Waits", "entry_of"]

_NONE: Final = msgspec.msgpack.encode(None)


def entry_of(step: Step) -> JournalEntry:
    """Return the open entry of a wait."""
    return JournalEntry(step.kind, step.name, step.since, step.line, until=step.until)


@final
class Waits:
    """Sorts ``replay.waits``. A wait that the code has given up stays here until it is in front."""

    def __init__(self, replay: Replay, stored: StoredRun) -> None:
        self._replay = replay
        self._stored = stored
        self._ends: list[tuple[float, int, Step, JournalEntry | None]] = []
        """A heap of timeouts, and of the outcomes that children have sent."""
        self._order = itertools.count()
        self._by_source: dict[str, deque[Step]] = {}
        self._children: dict[str, JournalEntry] = {}

    def restore(self, entries: Mapping[str, JournalEntry]) -> None:
        """Note the outcomes of children in a journal."""
        self._children.update((key[len(CHILD) :], entry) for key, entry in entries.items() if key.startswith(CHILD))

    def add_child(self, source: str, outcome: JournalEntry) -> None:
        """Note the outcome of a child."""
        self._children[source] = outcome
        for step in self._by_source.pop(source, ()):
            self._add_arrival(step, outcome)

    def _add_arrival(self, step: Step, outcome: JournalEntry) -> None:
        if step.until is None or outcome.started <= step.until:  # otherwise it stays for another wait
            heapq.heappush(self._ends, (outcome.started, next(self._order), step, outcome))

    def _update(self) -> None:
        new, self._replay.new_waits = self._replay.new_waits, []
        for step in filter(self._is_open, new):
            if step.kind == "child" and step.source in self._children:
                self._add_arrival(step, self._children[step.source])
            elif step.source:
                self._by_source.setdefault(step.source, deque()).append(step)
            if step.until is not None:
                heapq.heappush(self._ends, (step.until, next(self._order), step, None))

    def _is_open(self, step: Step) -> bool:
        return self._replay.waits.get(step.key) is step

    def _first_end(self) -> tuple[float, int, Step, JournalEntry | None] | None:
        if self._replay.new_waits:
            self._update()
        while self._ends and not self._is_open(self._ends[0][2]):
            heapq.heappop(self._ends)
        return self._ends[0] if self._ends else None

    def _signaled(self) -> list[Step]:
        """Return the first wait for each name that has an unread signal."""
        queues = [self._by_source[name] for name in self._stored.record.signals if name in self._by_source]
        for queue in queues:
            while queue and not self._is_open(queue[0]):
                queue.popleft()
        return [queue[0] for queue in queues if queue]

    @property
    def next_time(self) -> float:
        """The time of the next timeout."""
        return math.inf if (end := self._first_end()) is None else end[0]

    def has_event(self, now: float) -> bool:
        """Return whether :meth:`take_events` has one to return."""
        end = self._first_end()
        return (end is not None and (end[0] <= now or end[3] is not None)) or bool(self._signaled())

    async def take_events(self, now: float, fields: dict[str, Any]) -> list[tuple[str, JournalEntry]]:
        """Return the outcomes of the waits that have ended first, if any. A signal is removed through ``fields``."""
        stored, events = self._stored, list[tuple[tuple[float, float], Step, JournalEntry | None]]()
        if (end := self._first_end()) is not None and (end[0] <= now or end[3] is not None):
            events.append(((end[0], math.inf), end[2], end[3]))
        has_signals = False
        for step in self._signaled():
            has_signals = True
            signal = await stored.next_signal(step.source)
            assert signal is not None, "the record counts it"
            if step.position > stored.record.passed:  # the run is here for the first time, so no signal is late
                events.append(((min(signal.started, step.since), signal.started), step, signal))
            elif step.until is None or signal.started <= step.until:  # otherwise it stays for another wait
                events.append(((signal.started, signal.started), step, signal))
        if not events:
            return []
        (ended, _), step, arrival = min(events, key=lambda event: event[0])
        if arrival is not None and step.kind == "signal":
            fields["signals"] = await stored.remove_signal(step.source)
        outcomes = [(step.key, self._outcome(step, arrival, now))]
        if stored.is_finalized and not has_signals:
            outcomes += self._take_more(step, ended, now, outcomes[0][1].size)
        return outcomes

    def _take_more(self, first: Step, ended: float, now: float, size: int) -> list[tuple[str, JournalEntry]]:
        """Return the other sleeps and children that have ended and fit into the commit.

        The code may give one up when it gets an earlier one. That loses nothing, as it would lose a signal. It may
        also go on to wait for a signal or a child that is stored already, and that must win over a later timeout.
        """
        until = min(ended, now) if self._stored.record.signals or self._children else now
        taken: dict[str, JournalEntry | None] = {first.key: None}
        while (end := self._first_end()) is not None and len(taken) < self._stored.entries_max // 2:
            time, _, step, arrival = end
            if step.key not in taken:
                if (arrival is None and time > until) or step.kind == "signal":
                    break
                entry = self._outcome(step, arrival, now)
                if (size := size + entry.size) > self._stored.value_max // 2:
                    break
                entry.shares_commit, taken[step.key] = True, entry
            heapq.heappop(self._ends)
        return [(key, entry) for key, entry in taken.items() if entry is not None]

    def _outcome(self, step: Step, arrival: JournalEntry | None, now: float) -> JournalEntry:
        entry = entry_of(step)
        entry.ended = now
        if arrival is not None:
            entry.value, entry.error, entry.until = arrival.value, arrival.error, None
        elif step.kind == "sleep":
            entry.value = _NONE
        else:
            entry.error = Error("WaitTimeout", f"{self._stored.state.key.shown} timed out waiting for {step.name}")
        return entry
