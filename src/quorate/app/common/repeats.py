"""Keeps one cause, such as an outage, from writing a log line for each of a thousand components."""

from __future__ import annotations

import math
import time
from typing import Final, final

__all__ = ["Repeats"]

QUIET_SECONDS: Final = 10.0


@final
class Repeats:
    """Allows one log line about each subject every ``QUIET_SECONDS``. Subjects are constants, which bounds them.

    >>> repeats = Repeats()
    >>> repeats.may_log("claim"), repeats.may_log("claim"), repeats.may_log("plan")
    (True, False, True)
    """

    def __init__(self) -> None:
        self._quiet_until: dict[str, float] = {}

    def may_log(self, subject: str = "") -> bool:
        """Return whether the caller should write its line now."""
        now = time.monotonic()
        if now < self._quiet_until.get(subject, -math.inf):
            return False
        self._quiet_until[subject] = now + QUIET_SECONDS
        return True
