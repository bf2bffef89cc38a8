"""Makes ``asyncio.timeout`` behave in a run as it does from Python 3.11.3 on. Debian 12 has 3.11.2.

A timeout cancels its task, and raises TimeoutError unless something else has canceled the task too. Before 3.11.3, it
also counts cancels from before its block, so in a clean-up it raises CancelledError. The run would then skip the rest
of that clean-up, and its journal would not replay on another patch release.

asyncio does not tell the event loop when a timeout's block begins, so this module wraps ``Timeout.__aenter__``. The
wrapper changes nothing on other event loops.
"""

from __future__ import annotations

import asyncio
import functools
import sys
from typing import Any, Final, final

__all__ = ["patch_asyncio_timeout"]


@final
class _TaskWithoutEarlierCancels:
    """A proxy for a timeout's task that counts only the cancellations since the timeout's block began."""

    def __init__(self, task: Any) -> None:
        self._task: Final = task
        self._earlier_cancels: Final[int] = task.cancelling()

    def cancel(self) -> bool:
        return bool(self._task.cancel())

    def uncancel(self) -> int:
        return max(int(self._task.uncancel()) - self._earlier_cancels, 0)


def patch_asyncio_timeout(loop_class: type) -> None:
    """Patch ``asyncio.timeout`` for event loops of this class, if this version of Python has the bug."""
    if not (3, 11) <= sys.version_info < (3, 11, 3):
        return
    timeout_class: Any = asyncio.Timeout  # type: ignore[attr-defined, unused-ignore]
    enter = timeout_class.__aenter__

    @functools.wraps(enter)
    async def enter_and_count_cancels(timeout: Any) -> Any:
        await enter(timeout)
        # A distribution may have backported the correction, which adds the attribute _cancelling.
        if isinstance(asyncio.get_running_loop(), loop_class) and not hasattr(timeout, "_cancelling"):
            timeout._task = _TaskWithoutEarlierCancels(timeout._task)
        return timeout

    timeout_class.__aenter__ = enter_and_count_cancels
