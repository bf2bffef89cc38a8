"""Words for snapshots that fail or do not end, for the log, ``quorate status`` and the console."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any, Final

__all__ = ["SnapshotLog", "describe_snapshots"]

REMINDER_SECONDS: Final = 60.0

_log: Final = logging.getLogger("quorate.node")


def describe_snapshots(status: Mapping[str, Any]) -> str:
    """Return what is wrong with the snapshots of the node that has this status, or nothing.

    >>> describe_snapshots({"snapshot": {"failing": 1, "log_bytes": 3 << 20, "trouble": "no space"}})
    'snapshots fail (no space), so its log has grown to 3 MiB; the node tries again by itself'
    """
    snapshot = status.get("snapshot", {})
    if not (snapshot.get("failing") or snapshot.get("log_full")):
        return ""
    log = f"so its log has grown to {snapshot['log_bytes'] / 2**20:,.0f} MiB"
    if snapshot.get("log_full"):
        log += " and has no room for more writes"
    if snapshot.get("failing"):
        return f"snapshots fail ({snapshot.get('trouble')}), {log}; the node tries again by itself"
    return f"snapshots take too long, {log}; check its disk, and how often its process restarts"


class SnapshotLog:
    """Logs the trouble with a node's snapshots when it begins or gets worse, once a minute, and when it has ended."""

    def __init__(self, name: str) -> None:
        self._extra = {"fields": {"node": name}}
        self._level = logging.NOTSET  # of the trouble that was logged last
        self._logged_at = float("-inf")
        self._failures = 0

    def check(self, status: Mapping[str, Any], now: float) -> None:
        """Compare a status with the earlier ones."""
        snapshot = status["snapshot"]
        is_due = now - self._logged_at >= REMINDER_SECONDS
        if trouble := describe_snapshots(status):
            level = logging.ERROR if snapshot["log_full"] else logging.WARNING
            if is_due or level > self._level:
                _log.log(level, "%s", trouble, extra=self._extra)
                self._level, self._logged_at = level, now
            self._failures = snapshot["failed"]
        elif self._level:
            _log.info("a snapshot has shortened the log", extra=self._extra)
            self._level, self._failures = logging.NOTSET, snapshot["failed"]
        elif snapshot["failed"] > self._failures and is_due:  # one that was sent or received, or a passing failure
            _log.warning("a snapshot has failed: %s", snapshot["trouble"], extra=self._extra)
            self._logged_at, self._failures = now, snapshot["failed"]
