"""Records the stall marks, from the rows under ``live/stalls/``."""

import dataclasses
import math

from quorate.store.views import EventKind


@dataclasses.dataclass(eq=False)
class StallMark:
    worker: object
    author: object
    sent_at: float
    since: float
    until: float = math.inf

    def __str__(self):
        return f"{self.author.name}'s stall mark on {self.worker.name}"


class StallMarks(list):
    """All marks of a story, in the order in which they were stored."""

    def __init__(self, world, workers):
        super().__init__()
        self._world, self._workers = world, workers

    def on_change(self, event, wall_time):
        """``wall_time`` is when the command was sent, by the clock of its sender."""
        if not (name := event.name.decode().partition("/live/stalls/")[2]):
            return
        workers = {worker.name: worker for worker in self._workers}
        if event.kind is EventKind.PUT:
            author, now = workers[event.value.decode()], self._world.now
            self.append(mark := StallMark(workers[name], author, now - abs(author.wall_time() - wall_time), now))
            self._world.note(f"gets a stall mark from {mark.author.name}", mark.worker)
        else:
            mark = next(mark for mark in reversed(self) if mark.worker.name == name)
            mark.until = self._world.now
            self._world.note("loses its stall mark", mark.worker)
