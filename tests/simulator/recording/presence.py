"""Records when each worker is in the app, and when its attempts are given away, from the rows under ``live/``.

::

    joined ──its session ends──▶ absent ──it joins again──▶ joined
                                   └──the row of its process is deleted──▶ given away ──it joins again──▶ joined
"""

import dataclasses
import math

import msgspec

from quorate.store.views import EventKind


@dataclasses.dataclass(eq=False)
class Term:
    """One session of a worker in the app, and the absence that follows it. Infinity means not yet, or never."""

    worker: object
    joined_at: float
    left_at: float = math.inf
    given_away_at: float = math.inf
    given_away_by: object = None
    back_at: float = math.inf
    has_process_row: bool = False
    """Whether the worker has left the row of its process behind, so that others have to decide about it."""

    @property
    def decided_at(self):
        """When the wait for the absent worker has ended."""
        return min(self.given_away_at, self.back_at) if self.has_process_row else self.left_at


class Presence:
    """The terms of all workers. ``on_wait(term)`` is called when the wait for an absent worker begins and ends."""

    def __init__(self, world, workers, on_wait):
        self.terms = []
        self.process_rows = {}
        """The worker of each stored row of a process."""
        self._world, self._workers, self._on_wait = world, workers, on_wait

    def terms_of(self, worker):
        return [term for term in self.terms if term.worker is worker]

    def joined_workers(self, time):
        return [term.worker for term in self.terms if term.joined_at <= time < term.left_at]

    def on_change(self, event, writer):
        folder, _, name = event.name.decode().partition("/live/")[2].partition("/")
        is_put = event.kind is EventKind.PUT
        if folder == "workers":
            (self._on_worker_row if is_put else self._on_absence)(self._worker_named(name))
        elif folder == "processes" and is_put:
            self.process_rows[name] = self._worker_named(msgspec.json.decode(event.value)["worker"])
        elif folder == "processes":
            self._on_process_deleted(self.process_rows.pop(name), writer)

    def _worker_named(self, name):
        return next(worker for worker in self._workers if worker.name == name)

    def _on_worker_row(self, worker):
        for term in self.terms_of(worker)[-1:]:
            if term.left_at == math.inf:
                return
            term.back_at = self._world.now
            self._world.note("has joined again", worker)
            self._on_wait(term)
        self.terms.append(Term(worker, self._world.now))

    def _on_absence(self, worker):
        term = self.terms_of(worker)[-1]
        term.left_at, term.has_process_row = self._world.now, worker in self.process_rows.values()
        if term.has_process_row:
            self._world.note("is absent", worker)
            self._on_wait(term)
            self._world.on_cue("absent", worker.name, worker)

    def _on_process_deleted(self, worker, writer):
        term = self.terms_of(worker)[-1]
        if writer is not worker or term.left_at < math.inf:  # otherwise the worker leaves in good order
            term.given_away_at, term.given_away_by = self._world.now, writer
            self._world.note(f"gives the attempts of {worker.name} away", writer)
            self._on_wait(term)
            self._world.on_cue("given away", worker.name, worker)
