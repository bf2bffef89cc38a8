"""Waits until an enqueued task has a run. ``enqueue`` only stores a row, from which a worker starts the run later.

A caller waits only after a request has found no run, so the wait costs nothing if the run exists. The run's owner
serves the wait in ``tasks/intake/pending.py``. The owner notices the start without reading the store, and shares its
reads of the enqueued rows among all callers.
"""

from __future__ import annotations

import asyncio
import functools
import time
from typing import Any, Final, Literal

import msgspec

from quorate.app.calling.outage_wait import OutageWait
from quorate.app.calling.reference import Reference
from quorate.app.common.transient import is_transient
from quorate.app.model.context import current
from quorate.app.model.methods import Method, read
from quorate.app.model.retry import backoff
from quorate.app.values.codec import Codec
from quorate.errors import NoSuchRun, QuorateError

__all__ = ["WAIT_FOR_RUN_METHOD", "RunWaitResult", "wait_for_run"]

WAIT_FOR_RUN_METHOD: Final = "arrival"
"""The name of the remote method that waits for a run. Only tasks have this method."""
REQUEST_SECONDS: Final = 30.0
"""The longest time that one request waits for the run. A longer wait takes several requests."""
REPLY_SECONDS: Final = 1.0
"""The least time allowed for a reply, on top of the wait."""
REMAINING_TIME_SHARE: Final = 0.8
"""The share of its remaining time that a method or step may wait. The rest is left for handling NoSuchRun."""
RETRY_SECONDS: Final = (0.05, 2.0)


class RunWaitResult(msgspec.Struct, frozen=True):
    """The outcome of one request to wait for a run.

    After "pending", the next request passes ``revision``, so that it ignores the rows that were enqueued later.
    """

    state: Literal["started", "absent", "pending"]
    revision: int | None = None


@functools.cache
def _wait_method(task: str) -> Method:
    """Return a method that calls the owner's stream as if it were a ``@read``. The stream yields one value."""

    async def arrival(seconds: float, revision: int | None) -> RunWaitResult:
        raise NotImplementedError

    return Method(task, WAIT_FOR_RUN_METHOD, read(arrival), Codec())


async def wait_for_run(run: Any, deadline: float, outage_wait: OutageWait | None = None) -> bool:
    """Return True once the run exists, or False once none of the rows enqueued before this call can start it.

    ``run`` is a reference to the run. Raises NoSuchRun if the answer is still unknown at ``deadline``, which is a
    ``time.monotonic()`` value. With ``outage_wait``, an outage moves that deadline.
    """
    definition, now = run.definition, time.monotonic()
    if (context := current.get()) is not None and context.deadline is not None:
        deadline = min(deadline, now + REMAINING_TIME_SHARE * (context.deadline - now))
    method, revision, failure_count = _wait_method(definition.name), None, 0
    while True:
        seconds = min(max(deadline - time.monotonic(), 0.0), REQUEST_SECONDS)
        timeout = float(max(seconds + REPLY_SECONDS, run.timeout))
        reference = Reference(definition, run.caller, run.key, run.slot, timeout, None)
        try:
            arrival: RunWaitResult = await run.caller.call(reference, method, (seconds, revision), {})
        except QuorateError as error:
            if not is_transient(error):
                raise
            reason, failure_count = f"the incoming rows of its task cannot be checked ({error})", failure_count + 1
            await asyncio.sleep(min(backoff(failure_count, *RETRY_SECONDS), deadline - time.monotonic()))
        else:
            if arrival.state != "pending":
                return arrival.state == "started"
            reason, revision = "earlier incoming rows of its task remain", arrival.revision
        if time.monotonic() >= deadline and outage_wait is not None and await outage_wait.may_repeat():
            deadline = time.monotonic() + min(run.timeout, outage_wait.seconds_left)
        elif time.monotonic() >= deadline:
            raise NoSuchRun(
                f"{run!r} does not exist yet, but may be enqueued: {reason}; try again or pass a longer timeout, and "
                f"see `quorate app status {definition.app.name}` if that lasts"
            ) from None
