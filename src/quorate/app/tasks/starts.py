"""Lets a worker see the start of a task that was enqueued or sent through an outbox, at the first claim of its row.

The caller has stored the row without asking a worker. So this is where the input is checked against the worker's
version of the function, and where middleware and observers see the start, as a message.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

from msgspec.structs import replace

from quorate.app.common.variables import current_headers
from quorate.app.core._core import MESSAGE_SECONDS
from quorate.app.core.records.call_id import CallId, fingerprint
from quorate.app.model.context import Context, Runtime, current
from quorate.app.model.extensions import CallInfo
from quorate.app.model.functions import resolve
from quorate.app.model.methods import RETENTION_SECONDS
from quorate.app.tasks.new_rows import start_arguments
from quorate.app.tasks.row import TaskRow
from quorate.app.values import flags
from quorate.app.workflows.replay.program import Program
from quorate.errors import CallFailed

__all__ = ["admit"]

_NOT_PROCEEDED: Final = "a middleware has returned without awaiting proceed()"


async def admit(program: Program, row: TaskRow, runtime: Runtime) -> TaskRow:
    """Return a row without its ``signature``, and with the input and the headers that its attempts get.

    Raises Unsupported if this version of the task would drop a part of the input, InvalidArgument if the input does not
    fit, and CallFailed if a middleware has refused the start.
    """
    assert row.signature is not None, "the row has not been admitted yet"
    start, data = program.cls.__quorate__.methods["start"], row.input
    input = start.receive_arguments(start_arguments(data), row.signature)[0]
    if row.signature != start.signature:
        data = flags.copy_flags(program.encode(input, program.input_type, "the input", is_received=True), data)
    headers, extensions = row.headers, program.extensions
    if (call := extensions.describe("message", program.name, row.id, "start", headers)) is not None:
        if extensions.middleware or extensions.injectors:  # a task of its own keeps their context variables apart
            headers = await asyncio.create_task(_run_middleware(call, row, runtime))
        else:
            for finish in extensions.observe(call):
                finish(None)
    return replace(row, signature=None, input=data, headers=headers)


async def _run_middleware(call: CallInfo, row: TaskRow, runtime: Runtime) -> dict[str, str] | None:
    """Pass a start through middleware and observers, and return the headers that are in effect inside of them."""
    extensions, where, now = runtime.extensions, f"{row.task}.start()", time.monotonic()
    context = Context("start")
    context.runtime, context.deadline = runtime, now + MESSAGE_SECONDS
    # If the first attempt is lost, this runs again. The calls that middleware makes then get the same ids.
    caller = fingerprint(row.task, row.id, row.incarnation)[:24]
    context.call_id = CallId(caller, 0, 0, now + RETENTION_SECONDS, is_for_message=True, keeps_no_result=True)
    current.set(context)
    current_headers.set(row.headers)
    headers, has_proceeded = None, False

    async def proceed() -> None:
        nonlocal headers, has_proceeded
        headers, has_proceeded = extensions.outgoing_headers(), True

    observers, failure = extensions.observe(call), None
    try:
        async with asyncio.timeout(MESSAGE_SECONDS):
            await resolve(extensions.around(call, proceed))
        if not has_proceeded:
            failure = CallFailed(f"{where} was refused: {_NOT_PROCEEDED}", type="Rejected", text=_NOT_PROCEEDED)
    except asyncio.CancelledError:
        failure = CallFailed(f"{where} was interrupted", type="CancelledError")
        if (task := asyncio.current_task()) is not None and task.cancelling():
            raise
    except BaseException as error:
        failure = extensions.exceptions.capture(error, where)
    finally:
        context.deadline = None
        for finish in observers:
            finish(failure)
    if failure is not None:
        raise failure
    return headers
