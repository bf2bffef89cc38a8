"""What a worker knows about the lanes of some tasks. It surveys them while it is busy, and listens while it is idle.

All idle workers listen at first, and race for a new row. One that keeps losing stops listening, and looks only now and
then. So a steady flow of single tasks wakes one worker, and the others still take over if that one is full or stalls.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final, NamedTuple, final

from quorate.app.runtime.tasks import Tasks
from quorate.app.tasks.execution.turns import GroupTurns
from quorate.app.tasks.row import TaskLane
from quorate.app.tasks.stores.interface import Mark, TaskStore
from quorate.errors import QuorateError

__all__ = ["Lanes", "ProducerParts"]

SURVEY_LANES = 128
"""A survey returns this many lanes, and two more for each task. So it has one whole group behind its start."""
KNOWN_LANES_MAX: Final = 1024
"""If more lanes are reported than this, they are forgotten and surveyed."""
FRESH_SECONDS_MIN: Final = 0.01
FRESH_SECONDS_MAX: Final = 0.1
FRESH_FACTOR: Final = 40
"""A survey stays valid for this many times its duration. A row that is stored meanwhile may be overtaken."""
PAUSE_SECONDS_PER_WORKER: Final = 0.025
PAUSE_SECONDS_MAX: Final = 1.0
"""The pause of a worker that keeps losing grows with the number of workers, so together they look at a fixed rate."""
RETRY_SECONDS: Final = 0.25


class ProducerParts(NamedTuple):
    """What the producers of one worker share. ``wake`` makes the worker plan its next request."""

    store: TaskStore
    tasks: Tasks
    wake: Callable[[], None]
    count_workers: Callable[[], int]


@final
class Lanes:
    """The known lanes: for each priority and group, the tasks that may have rows there."""

    def __init__(self, surroundings: ProducerParts) -> None:
        self.known: Final[dict[int, dict[str, dict[str, None]]]] = {}
        self.turns: Final = GroupTurns()
        self.is_window = False
        """Whether one priority has so many groups that only the next ones are known. Each is dropped after its turn."""
        self._store, self._tasks, self._wake, self._count_workers = surroundings
        self._covered: frozenset[str] = frozenset()
        """The tasks of the last survey or news."""
        self._is_complete = False
        """Whether ``known`` has all lanes that these tasks had at ``_mark``."""
        self._mark: Mark = None
        self._mark_of_request: Mark = None
        self._fresh_until = 0.0
        self._listener: asyncio.Task[None] | None = None
        self._listened: frozenset[str] = frozenset()
        self._misses = 0
        """How many times in a row this worker has been woken in vain."""
        self._has_news = self._is_pausing = False

    def add(self, lane: TaskLane) -> None:
        """Note that a lane may have rows."""
        self.known.setdefault(lane.priority, {}).setdefault(lane.group, {})[lane.task] = None
        if len(self.known) + len(self.known[lane.priority]) > KNOWN_LANES_MAX:
            self.forget()

    def note_request(self) -> None:
        """Note that the worker is about to ask the store for rows."""
        self._mark_of_request = self._mark

    def remove(self, priority: int, group: str, tasks: tuple[str, ...]) -> None:
        """Note that the last request has found the lanes of these tasks empty."""
        self._mark = self._mark_of_request  # news that came before the answer may be newer, and has to be heard again
        groups = self.known.get(priority, {})
        for task in tasks:
            groups.get(group, {}).pop(task, None)
        if not groups.get(group):
            groups.pop(group, None)
        if not groups:
            self.known.pop(priority, None)

    def note_claim(self) -> None:
        """Note that this worker has got a row."""
        self._misses, self._has_news = 0, False

    def forget(self) -> None:
        """Stop listening, and let the next plan begin with a survey."""
        self._stop_listening()
        self.known.clear()
        self._covered = frozenset()

    # While the worker is busy

    def is_stale(self, ready: frozenset[str]) -> bool:
        """Return whether a survey has to precede a claim for these tasks."""
        if self._is_pausing and not self.known:
            return False
        if not ready <= self._covered:
            return True
        if not self._is_complete and not self._has_lanes_of(ready):
            return True
        return time.monotonic() >= self._fresh_until and (self._is_pausing or not ready <= self._listened)

    def _has_lanes_of(self, tasks: frozenset[str]) -> bool:
        return any(not tasks.isdisjoint(known) for groups in self.known.values() for known in groups.values())

    async def survey(self, tasks: frozenset[str]) -> None:
        """Read the lanes of these tasks, or the most urgent ones if there are many."""
        self.forget()
        began, limit = time.monotonic(), SURVEY_LANES + 2 * len(tasks)
        survey = await self._store.survey(tasks, None, limit)
        self.turns.adopt(survey.turns)
        lanes = list(survey.lanes)
        self.is_window = not survey.is_complete and lanes[0].priority == lanes[-1].priority
        if self.is_window:
            lanes = await self._read_window(tasks, lanes, limit)
        elif not survey.is_complete:
            lanes = [lane for lane in lanes if lane.priority > lanes[-1].priority]
        for lane in lanes:
            self.known.setdefault(lane.priority, {}).setdefault(lane.group, {})[lane.task] = None
        self._covered, self._is_complete, self._mark = tasks, survey.is_complete, survey.mark
        now = time.monotonic()
        self._fresh_until = now + min(max(FRESH_FACTOR * (now - began), FRESH_SECONDS_MIN), FRESH_SECONDS_MAX)

    async def _read_window(self, tasks: frozenset[str], first_lanes: list[TaskLane], limit: int) -> list[TaskLane]:
        """Return the lanes of the highest priority whose turns are next."""
        priority = first_lanes[0].priority
        _, group = max(self.turns.last(task, priority) for task in tasks)
        survey = await self._store.survey(tasks, (priority, group), limit)
        self.turns.adopt(survey.turns)
        lanes = [lane for lane in survey.lanes if lane.priority == priority and lane.group != group]
        if lanes and (survey.is_complete or survey.lanes[-1].priority < priority):
            return lanes
        lanes = lanes or first_lanes
        return [lane for lane in lanes if lane.group != lanes[-1].group] or lanes  # the last group may lack tasks

    # While the worker is idle

    def listen(self, tasks: frozenset[str]) -> None:
        """Wake the worker when one of these tasks, which have room, gets a row."""
        if self._is_pausing or tasks == self._listened or not (self._is_complete and tasks <= self._covered):
            return
        self._stop_listening()
        if tasks:
            self._misses += self._has_news
            self._has_news, self._is_pausing = False, self._misses > 1
            self._listened = tasks
            self._listener = self._tasks.start(self._pause(tasks) if self._is_pausing else self._listen(tasks))

    def _stop_listening(self) -> None:
        if self._listener is not None:
            self._listener.cancel()
        self._listener, self._listened, self._is_pausing = None, frozenset(), False

    async def _pause(self, tasks: frozenset[str]) -> None:
        await asyncio.sleep(min(PAUSE_SECONDS_PER_WORKER * self._count_workers(), PAUSE_SECONDS_MAX))
        self._is_pausing, self._misses = False, 1
        await self._listen(tasks)

    async def _listen(self, tasks: frozenset[str]) -> None:
        lanes = None
        try:
            lanes, self._mark = await self._store.wait_for_rows(tasks, self._mark)
        except QuorateError:
            await asyncio.sleep(RETRY_SECONDS)
        self._listener, self._listened, self._has_news = None, frozenset(), True
        self._covered = frozenset() if lanes is None else tasks
        self._fresh_until = time.monotonic() + FRESH_SECONDS_MIN
        for lane in lanes or ():
            self.add(lane)
        self._wake()
