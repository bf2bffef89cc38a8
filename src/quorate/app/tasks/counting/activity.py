"""What one worker contributes to the rates of the queues. The store forgets a run that has ended, so it cannot tell."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from typing import final

from quorate.app.tasks.counting.figures import RATE_SECONDS, Activity
from quorate.app.tasks.row import TaskRow

__all__ = ["OwnActivity"]

type _BySecond = defaultdict[int, Counter[str]]


@final
class OwnActivity:
    """Counts the runs whose end this worker has stored. ``now`` is the time for rows."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._earlier_ends = Counter[str]()
        self._ends: _BySecond = defaultdict(Counter)
        self._starts: _BySecond = defaultdict(Counter)
        """The ended runs of each task, by the second of their end and by that of their enqueue."""

    def note_change(self, old: TaskRow | None, new: TaskRow) -> None:
        """Note a row that this worker has stored."""
        if (ended := new.ended) is None or old is None or old.ended is not None:
            return
        if int(ended) not in self._ends:
            self._forget_before(ended - RATE_SECONDS)
        self._ends[int(ended)][new.task] += 1
        if new.enqueued > ended - RATE_SECONDS:
            self._starts[int(new.enqueued)][new.task] += 1

    def _forget_before(self, moment: float) -> None:
        for second in [second for second in self._ends if second < moment]:
            self._earlier_ends.update(self._ends.pop(second))
        for second in [second for second in self._starts if second < moment]:
            del self._starts[second]

    def report(self) -> Activity:
        """Return the answer to ``ReportActivity``."""
        self._forget_before(self._now() - RATE_SECONDS)
        starts, ends = (sum(counts.values(), Counter[str]()) for counts in (self._starts, self._ends))
        return Activity(dict(self._earlier_ends + ends), dict(starts), dict(ends))
