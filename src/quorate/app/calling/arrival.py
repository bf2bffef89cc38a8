"""Lets a request that has found no run wait for it, because the task may still be a row of ``enqueue``.

The wait is a request of its own, so the usual path pays nothing. The run's owner serves it with
``tasks/intake/pending.py``: it sees the start without a read, and shares its reads of the rows among all callers.
"""

from __future__ import annotations

import asyncio
import functools
import time
from typing import Any, Final, Literal

import msgspec

from quorate.app.calling.reference import Reference
from quorate.app.core.transient import is_transient
from quorate.app.model.context import current
from quorate.app.model.methods import Method, read
from quorate.app.model.retry import backoff
from quorate.app.values.codec import Codec
from quorate.errors import NoSuchRun, QuorateError, Unsupported

__all__ = ["ARRIVAL", "Arrival", "wait_for_run"]

ARRIVAL: Final = "arrival"
"""The name of the request. Only the runs of tasks have it."""
REQUEST_SECONDS: Final = 30.0
"""How long one request waits."""
REPLY_SECONDS: Final = 1.0
"""The least time allowed for a reply, on top of the wait."""
REMAINING_TIME_SHARE: Final = 0.8
"""A method or step waits for at most this share of its remaining time, so that it can still handle NoSuchRun."""
RETRY_SECONDS: Final = (0.05, 2.0)


class Arrival(msgspec.Struct, frozen=True):
    """How a wait has ended. If it is "pending", the next request passes ``revision``, so later rows do not count."""

    state: Literal["started", "absent", "pending"]
    revision: int | None = None


@functools.cache
def _arrival_method(task: str) -> Method:
    """Return a method that calls the owner's stream as if it were a ``@read``. The stream yields one value."""

    async def arrival(seconds: float, revision: int | None) -> Arrival:
        raise NotImplementedError

    return Method(task, ARRIVAL, read(arrival), Codec())


async def wait_for_run(run: Any, deadline: float) -> bool:
    """Return True once a run exists, or False once no earlier row of its task can start it.

    ``run`` is a reference. Raises NoSuchRun if neither is known at ``deadline``, a time of ``time.monotonic()``.
    """
    definition, now = run.definition, time.monotonic()
    if (context := current.get()) is not None and context.deadline is not None:
        deadline = min(deadline, now + REMAINING_TIME_SHARE * (context.deadline - now))
    method, revision, failure_count = _arrival_method(definition.name), None, 0
    while True:
        seconds = min(max(deadline - time.monotonic(), 0.0), REQUEST_SECONDS)
        timeout = float(max(seconds + REPLY_SECONDS, run.timeout))
        reference = Reference(definition, run.caller, run.key, run.slot, timeout, None)
        try:
            arrival: Arrival = await run.caller.call(reference, method, (seconds, revision), {})
        except Unsupported:  # the owner runs Quorate 0.6.0 or earlier
            return False
        except QuorateError as error:
            if not is_transient(error):
                raise
            reason, failure_count = f"the incoming rows of its task cannot be checked ({error})", failure_count + 1
            await asyncio.sleep(min(backoff(failure_count, *RETRY_SECONDS), deadline - time.monotonic()))
        else:
            if arrival.state != "pending":
                return arrival.state == "started"
            reason, revision = "earlier incoming rows of its task remain", arrival.revision
        if time.monotonic() >= deadline:
            raise NoSuchRun(
                f"{run!r} does not exist yet, but may be enqueued: {reason}; try again or pass a longer timeout, and "
                f"see `quorate app status {definition.app.name}` if that lasts"
            ) from None
