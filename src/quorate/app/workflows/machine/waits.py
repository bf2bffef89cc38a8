"""The sleeps, signals and children that a loaded run waits for, and which of these waits ends next."""

from __future__ import annotations

import heapq
import itertools
import math
from collections import deque
from typing import Final, TypeAlias, final

import msgspec

from quorate.app.core.records.runs import Error, JournalEntry, RunRecord
from quorate.app.workflows.journal.commit import ReadRows, WantedRows
from quorate.app.workflows.journal.reading import LARGE_BYTES
from quorate.app.workflows.journal.records import CHILD_END
from quorate.app.workflows.replay.replay import Replay, Step

__all__ = ["Waits", "entry_of_wait"]

Outcomes: TypeAlias = list[tuple[str, JournalEntry]]

_ENCODED_NONE: Final = msgspec.msgpack.encode(None)


def entry_of_wait(step: Step) -> JournalEntry:
    """Return the journal entry of a wait that has no outcome yet."""
    return JournalEntry(step.kind, step.name, step.since, step.line, until=step.until)


def _is_value_omitted(arrival: JournalEntry | None) -> bool:
    """Return whether this is a child's outcome whose large value was dropped from memory, and must be read again."""
    return arrival is not None and not arrival.value and arrival.error is None


@final
class Waits:
    """Orders and indexes the sleeps, signals and children that ``run()`` awaits.

    A wait that ``run()`` has abandoned is dropped lazily, when it reaches the front of its heap or queue.
    """

    def __init__(self, replay: Replay, run_name: str) -> None:
        self._replay = replay
        self._run_name = run_name
        self._ends: list[tuple[float, int, Step, JournalEntry | None]] = []
        """A heap of (time, order, wait, outcome). The outcome is a child's, or None for a sleep or a timeout."""
        self._tie_breaker = itertools.count()
        self._waits_by_source: dict[str, deque[Step]] = {}
        """The waits for signals and children, by ``Step.source``.

        A signal's source is its name. A child's source is the journal key of the call that subscribed to its outcome.
        """
        self._children: dict[str, JournalEntry] = {}
        """The outcomes that children have sent, by the journal key of the call that subscribed to the outcome."""

    def add_child(self, source: str, outcome: JournalEntry) -> None:
        """Register a child's stored outcome. ``source`` is the journal key of the call that subscribed to it.

        A large value is not kept in memory. It is read from the store again when a wait for the child ends.
        """
        if len(outcome.value) > LARGE_BYTES:
            outcome = msgspec.structs.replace(outcome, value=b"")
        self._children[source] = outcome
        for step in self._waits_by_source.pop(source, ()):
            self._add_child_outcome(step, outcome)

    def _add_child_outcome(self, step: Step, outcome: JournalEntry) -> None:
        # An outcome that arrived after this wait's timeout is left for another wait.
        if step.until is None or outcome.started <= step.until:
            heapq.heappush(self._ends, (outcome.started, next(self._tie_breaker), step, outcome))

    def _index_new_waits(self) -> None:
        new_waits, self._replay.new_waits = self._replay.new_waits, []
        for step in filter(self._is_awaited, new_waits):
            if step.kind == "child" and step.source in self._children:
                self._add_child_outcome(step, self._children[step.source])
            elif step.source:
                self._waits_by_source.setdefault(step.source, deque()).append(step)
            if step.until is not None:
                heapq.heappush(self._ends, (step.until, next(self._tie_breaker), step, None))

    def _is_awaited(self, step: Step) -> bool:
        return self._replay.waits.get(step.key) is step

    def _peek_next_end(self) -> tuple[float, int, Step, JournalEntry | None] | None:
        if self._replay.new_waits:
            self._index_new_waits()
        while self._ends and not self._is_awaited(self._ends[0][2]):
            heapq.heappop(self._ends)
        return self._ends[0] if self._ends else None

    def _signaled_waits(self, record: RunRecord) -> list[Step]:
        """Return the oldest open wait for each signal name that has an unread signal."""
        if not record.signals:
            return []
        queues = [self._waits_by_source[name] for name in record.signals if name in self._waits_by_source]
        for queue in queues:
            while queue and not self._is_awaited(queue[0]):
                queue.popleft()
        return [queue[0] for queue in queues if queue]

    @property
    def next_time(self) -> float:
        """The earliest time at which a wait ends: by its timeout, or by the outcome of a child."""
        return math.inf if (end := self._peek_next_end()) is None else end[0]

    def has_event(self, record: RunRecord, now: float) -> bool:
        """Return whether :meth:`take_events` may return an outcome now."""
        end = self._peek_next_end()
        return (end is not None and (end[0] <= now or end[3] is not None)) or bool(self._signaled_waits(record))

    def wanted_rows(self, record: RunRecord) -> WantedRows | None:
        """Return the rows that :meth:`take_events` needs, if any."""
        end = self._peek_next_end()
        child = end[2].source if end is not None and _is_value_omitted(end[3]) else ""
        signals = tuple(step.source for step in self._signaled_waits(record)) if record.signals else ()
        return WantedRows(signals, child) if signals or child else None

    def take_events(
        self, record: RunRecord, rows: ReadRows, now: float, count_max: int, size_max: int
    ) -> tuple[Outcomes, str]:
        """Return the outcomes of the waits that ended first, and the name of the signal that they consume, if any."""
        events = list[tuple[tuple[float, float], Step, JournalEntry | None]]()
        if (end := self._peek_next_end()) is not None and (end[0] <= now or end[3] is not None):
            events.append(((end[0], math.inf), end[2], rows.child if _is_value_omitted(end[3]) else end[3]))
        signaled_waits = self._signaled_waits(record)
        for step in signaled_waits:
            signal = rows.signals[step.source]
            # If this wait began after the run was last recorded as waiting (``record.passed``), it receives a stored
            # signal even if its timeout has passed.
            if step.position > record.passed:
                events.append(((min(signal.started, step.since), signal.started), step, signal))
            # Otherwise, a signal that arrived after the timeout is left for another wait.
            elif step.until is None or signal.started <= step.until:
                events.append(((signal.started, signal.started), step, signal))
        if not events:
            return [], ""
        (ended, _), step, arrival = min(events, key=lambda event: event[0])
        outcomes = [(step.key, self._create_outcome(step, arrival, now))]
        if count_max > 1 and not signaled_waits:
            # Add more outcomes to the same commit. But after the first outcome, run() may wait for a signal or a child
            # outcome that is already stored, and must receive it before any later timeout. So if the run has stored
            # either, add no timeout that is later than `ended`, the time at which the first wait ended.
            until = min(ended, now) if record.signals or self._children else now
            outcomes += self._take_more(step, until, now, count_max, size_max - outcomes[0][1].size)
        return outcomes, step.source if arrival is not None and step.kind == "signal" else ""

    def _take_more(self, first: Step, until: float, now: float, count_max: int, bytes_left: int) -> Outcomes:
        """Return more outcomes for the commit that ends the wait ``first``, as many as fit.

        Only two kinds of ended wait are taken: sleeps, and waits for children. An earlier outcome in the commit may
        make ``run()`` abandon such a wait, which loses nothing. A wait for a signal is never taken, because abandoning
        it would lose the signal that it has consumed.
        """
        outcomes_by_key: dict[str, JournalEntry | None] = {first.key: None}
        while (end := self._peek_next_end()) is not None and len(outcomes_by_key) < count_max:
            time, _, step, arrival = end
            if step.key not in outcomes_by_key:
                if (arrival is None and time > until) or step.kind == "signal" or _is_value_omitted(arrival):
                    break
                entry = self._create_outcome(step, arrival, now)
                if (bytes_left := bytes_left - entry.size) < 0:
                    break
                entry.shares_commit, outcomes_by_key[step.key] = True, entry
            heapq.heappop(self._ends)
        return [(key, entry) for key, entry in outcomes_by_key.items() if entry is not None]

    def _create_outcome(self, step: Step, arrival: JournalEntry | None, now: float) -> JournalEntry:
        entry = entry_of_wait(step)
        entry.ended = now
        if arrival is not None and step.key.rpartition("@")[0].endswith(f".{CHILD_END}"):
            entry.value, entry.until = _ENCODED_NONE, None  # the code never receives the outcome of this child
        elif arrival is not None:
            entry.value, entry.error, entry.until = arrival.value, arrival.error, None
        elif step.kind == "sleep":
            entry.value = _ENCODED_NONE
        else:
            entry.error = Error("WaitTimeout", f"{self._run_name} timed out waiting for {step.name}")
        return entry
