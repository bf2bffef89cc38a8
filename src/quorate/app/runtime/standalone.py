"""Runs user code that belongs to no key, such as a job or a subscription."""

from __future__ import annotations

import asyncio
import time
from typing import final

from quorate.app.common.variables import current_headers
from quorate.app.model.context import Context, Runtime, current
from quorate.app.model.extensions import CallInfo, Proceed
from quorate.app.model.functions import resolve
from quorate.errors import CallFailed

__all__ = ["JobContext", "run_standalone"]


@final
class JobContext(Context):
    """The context of one attempt at a run of a job."""

    run_id: str
    starts: dict[str, dict[bytes, int]] | None = None
    """Counts the tasks that the attempt has started, by name and arguments."""


async def run_standalone(
    runtime: Runtime, call: CallInfo | None, where: str, function: Proceed, limit: float | None = None
) -> CallFailed | None:
    """Run a function in a task and a context of its own, and return its failure, whatever it raises.

    Middleware and observers see it as ``call``. Cancelling this coroutine cancels the function without waiting for it.
    """
    context, extensions = Context(where), runtime.extensions
    if call is not None and call.kind == "job":
        context = JobContext(where)
        context.run_id = call.key
    context.runtime, context.deadline = runtime, None if limit is None else time.monotonic() + limit

    async def run() -> CallFailed | None:
        current.set(context)
        current_headers.set(None if call is None else dict(call.headers))
        observers, failure = [] if call is None else extensions.observe(call), None
        try:
            await resolve(function() if call is None else extensions.around(call, function))
        except BaseException as error:
            if is_abandoned:
                failure = CallFailed(f"{where} was interrupted", type="CancelledError")
            elif is_late and isinstance(error, asyncio.CancelledError):
                failure = extensions.exceptions.capture(TimeoutError(f"it took longer than {limit:g} s"), where)
            else:
                failure = extensions.exceptions.capture(error, where)
        context.deadline = None
        for finish in observers:
            finish(failure)
        return failure

    is_abandoned = is_late = False
    task = asyncio.create_task(run())
    try:
        await asyncio.wait([task], timeout=limit)
        if is_late := task.cancel():
            await asyncio.wait([task])
    finally:
        is_abandoned = task.cancel()
    return CallFailed(f"{where} was cancelled", type="CancelledError") if task.cancelled() else task.result()
