"""Whose turn it is among the groups of a priority. This module does no I/O.

Groups take turns in the order of their names. A *turn* is a round and a group, and each task remembers its last one.
Workers exchange that through the store, and the later turn counts. One turn for the whole queue would not do: the
groups of a task that has no room for a while, or that only some workers execute, would be skipped in every round.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, final

import msgspec

__all__ = ["GroupTurns", "Turn"]

type Turn = tuple[int, str]

PRIORITIES_MAX: Final = 8
"""A task remembers its last turn for this many priorities."""
_BEFORE_FIRST: Final[Turn] = (0, "\U0010ffff")
_decode: Final = msgspec.msgpack.Decoder(dict[int, tuple[int, str]]).decode


@final
class GroupTurns:
    """The last turns of the tasks of one queue."""

    def __init__(self) -> None:
        self._last: dict[str, dict[int, Turn]] = {}
        self._changed: set[str] = set()

    def last(self, task: str, priority: int) -> Turn:
        """Return the last turn of a task."""
        return self._last.get(task, {}).get(priority, _BEFORE_FIRST)

    def order(self, priority: int, groups: Mapping[str, Iterable[str]]) -> list[Turn]:
        """Return the next turn of each group, the earliest first. ``groups`` has the tasks that wait in each.

        A task that has fallen behind catches up by one round at most.
        """
        last = {task: self.last(task, priority) for tasks in groups.values() for task in tasks}
        lead_round, lead_group = max(last.values())
        floor, turns = (lead_round - 1, lead_group), []
        for group, tasks in groups.items():
            round, last_group = max(min(map(last.__getitem__, tasks)), floor)
            turns.append((round + (group <= last_group), group))
        return sorted(turns)

    def advance(self, tasks: Iterable[str], priority: int, turn: Turn) -> None:
        """Note a turn for all tasks that have competed for it."""
        for task in tasks:
            if turn > self.last(task, priority):
                turns = self._last.setdefault(task, {})
                turns.pop(priority, None)
                turns[priority] = turn
                if len(turns) > PRIORITIES_MAX:
                    del turns[next(iter(turns))]
                self._changed.add(task)

    def adopt(self, stored: Mapping[str, bytes]) -> None:
        """Learn the turns that other workers have stored."""
        changed = set(self._changed)
        for task, data in stored.items():
            for priority, turn in _decode(data).items():
                self.advance((task,), priority, turn)
        self._changed = changed

    def take_changes(self) -> dict[str, bytes]:
        """Return the stored form of the turns that this worker has advanced since the last call."""
        changed, self._changed = self._changed, set()
        return {task: msgspec.msgpack.encode(self._last[task]) for task in changed}
