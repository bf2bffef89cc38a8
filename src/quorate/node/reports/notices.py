"""What a node with ``peers`` has to tell a person, as topics of its bulletin. Each has a number and a ``report``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

__all__ = ["DUPLICATES", "KEPT_FOLDERS", "PILOT_ERRORS", "describe_notices", "has_alarm"]

DUPLICATES: Final = "duplicates"
"""The ``count`` of running nodes that share their id with another one."""
PILOT_ERRORS: Final = "pilot_errors"
"""The ``count`` of unexpected errors in the pilot's thread. The report ends when the thread works again."""
KEPT_FOLDERS: Final = "kept_folders"
"""The ``count`` and the ``bytes`` of the folders with the files of former clusters. This is not an alarm."""


def has_alarm(statuses: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether any of these nodes needs a person."""
    return any(status.get(topic, {}).get("report") for status in statuses for topic in (DUPLICATES, PILOT_ERRORS))


def describe_notices(statuses: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the different reports in the statuses of some nodes."""
    topics = DUPLICATES, PILOT_ERRORS, KEPT_FOLDERS
    return sorted({status.get(topic, {}).get("report") for status in statuses for topic in topics} - {None})
