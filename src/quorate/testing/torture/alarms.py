"""Record what nodes report about their histories. :mod:`quorate.testing.torture.checks` decides what was justified."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, final

from quorate.testing.torture.cluster import ClusterNode
from quorate.testing.torture.record import Record

__all__ = ["Alarms"]


@final
class Alarms:
    """Writes an ``alarm`` event whenever a number in a node's ``history`` reaches a new high. For all threads."""

    def __init__(self, record: Record) -> None:
        self._record = record
        self._lock = threading.Lock()
        self._highest: dict[tuple[object, str], int] = {}  # by process and name: a restarted node counts from zero

    def observe(self, node: ClusterNode, read_status: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Read the status of a node, record its alarms, and return it."""
        process, asked_at = node.child.process, self._record.now
        status = read_status()
        with self._lock:
            for name in ("differs", "rollbacks", "missing"):
                count = status["history"][name]
                if count > self._highest.get((process, name), 0):
                    self._highest[process, name] = count
                    self._record.add("alarm", node=node.name, what=name, count=count, asked=asked_at)
        return status
