"""Decides whether a refused signal should be sent again later.

During a deployment, a run may be on an old worker whose code does not declare a new signal yet. The signal then waits
for a newer worker. The receiver refuses an unknown signal with a plain InvalidArgument, so the sender recognizes a
refusal by its text.
"""

from __future__ import annotations

import math
import re
from typing import Final, final

from quorate.app.model.clock import Clock
from quorate.app.placement.watcher import TableWatcher
from quorate.errors import InvalidArgument, QuorateError

__all__ = ["DeclaredSignals", "refused_signal"]

GRACE_SECONDS: Final = 600.0
"""How long a signal still waits after the last worker that declares it has left. That worker may only be restarting."""

_REFUSAL: Final = re.compile(r"unknown signal '(\w+)': [\w-]+ has [\w, ]+$")


def refused_signal(error: QuorateError) -> str | None:
    """Return the name of the signal that the worker of a run does not know, or None for any other error.

    >>> refused_signal(InvalidArgument("Order 'o1': unknown signal 'paid': Order has none"))
    'paid'
    """
    refusal = _REFUSAL.search(str(error)) if isinstance(error, InvalidArgument) else None
    return None if refusal is None else refusal[1]


@final
class DeclaredSignals:
    """The signals that any worker has declared recently.

    They are read from the list of workers, because the worker that delivers a signal may not declare it itself.
    """

    def __init__(self, watcher: TableWatcher, clock: Clock) -> None:
        self._table = watcher.table
        self._clock = clock
        self._watched_since = clock.now()
        self._worker_changes = -1
        self._declared_now: list[tuple[str, str]] = []
        self._last_declared_at: dict[tuple[str, str], float] = {}
        """When each signal, by workflow and name, was last declared.

        Expired entries are dropped when the workers change.
        """
        self._update()
        watcher.listen(self._update)

    def _update(self) -> None:
        if self._worker_changes == self._table.worker_changes:
            return
        self._worker_changes, now = self._table.worker_changes, self._clock.now()
        recent = {
            signal: left_at for signal, left_at in self._last_declared_at.items() if now < left_at + GRACE_SECONDS
        }
        self._last_declared_at = recent | dict.fromkeys(self._declared_now, now)
        self._declared_now = list(
            dict.fromkeys((workflow, name) for workflow, offer in self._table.offers() for name in offer.signals)
        )

    def must_wait(self, workflow: str, error: QuorateError, sent_at: float) -> bool:
        """Return whether ``error`` is the refusal of a signal that a newer worker may still accept."""
        if (name := refused_signal(error)) is None:
            return False
        # If the message is older than this worker, a worker that declares the signal may have left just before this one
        # started.
        unwatched_until = self._watched_since if sent_at < self._watched_since else -math.inf
        left_at = self._last_declared_at.get((workflow, name), unwatched_until)
        return (workflow, name) in self._declared_now or self._clock.now() < left_at + GRACE_SECONDS
