"""Describes a *bug*, an unexpected exception in a workflow's code: what was raised, and at which line."""

from __future__ import annotations

import asyncio
import dis
import logging
import traceback
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from quorate.app.core.asyncio_internals import (
    exception_of,
    has_unretrieved_exception,
)
from quorate.app.values.exceptions import members_of
from quorate.app.values.tracebacks import format_traceback
from quorate.app.workflows.journal.records import shorten, to_stored_error
from quorate.app.workflows.replay.loop import RunLoop, is_cancellation
from quorate.app.workflows.replay.program import Program
from quorate.app.workflows.replay.steps import Fault

__all__ = ["CanceledBug", "describe_bug", "find_waiting_line", "report_unawaited"]

_AWAIT_OPCODES: Final = ("JUMP_BACKWARD_NO_INTERRUPT", "YIELD_VALUE", "RESUME")
"""The bytecode instructions at which a traceback shows an exception that was thrown into a coroutine at an await."""

_log = logging.getLogger("quorate.app")


class CanceledBug(msgspec.Struct, frozen=True):
    """How far a run had come when ``run()`` raised an unexpected exception (a bug) that made the run stuck.

    ``compensations`` counts the registered compensations, and ``steps`` has the keys of the steps without an outcome.
    ``children`` has the keys with which ``execute()`` has started children that may be running.

    If the run is then canceled, these values are stored in the cancel's journal entry. A later replay with fixed code
    runs past the bug before it reaches the cancel. The replay then discards the steps and compensations that it has
    added after the bug, so that the run ends in the same way as before the fix.
    """

    compensations: int
    steps: tuple[str, ...]
    children: tuple[str, ...] = ()


def describe_bug(program: Program, error: BaseException, subject: str) -> Fault:
    """Return the fault for an exception that makes a run stuck. ``subject`` names the code that raised it.

    For an exception group, describe the first member that would make the run stuck on its own.
    """
    exceptions = program.extensions.exceptions
    while members := members_of(error):
        error = next(member for member in members if to_stored_error(member, exceptions) is None)
    line = program.line_in(reversed(list(traceback.walk_tb(error.__traceback__))))
    reason = f"{subject} raised {type(error).__name__}: {exceptions.text_of(error)}".removesuffix(": ")
    if exceptions.is_declared(error):
        reason = (
            f"{subject} raised {type(error).__name__}, which cannot be stored because its arguments or attributes are "
            "too large or cannot be encoded: correct them, and resume the run"
        )
    if type(error) is RuntimeError and _is_from_asyncio(error):
        reason += "; if it awaits an object of the worker's event loop, move that into a @q.step"
    return Fault(shorten(reason), line or program.first_line, error, format_traceback(error, exceptions))


def _is_from_asyncio(error: BaseException) -> bool:
    """Return whether asyncio itself raised an error, and not the user's code.

    There are two such cases: an asyncio task has thrown the error into its coroutine at an await, or a lock or queue
    has found that it belongs to another event loop.
    """
    if (last := error.__traceback__) is None:
        return False
    while last.tb_next is not None:
        last = last.tb_next
    frame = last.tb_frame
    is_at_await = last.tb_lasti >= 0 and dis.opname[frame.f_code.co_code[last.tb_lasti]] in _AWAIT_OPCODES
    return is_at_await or frame.f_globals.get("__name__") == "asyncio.mixins"


def report_unawaited(program: Program, id: str, loop: RunLoop, *, is_silent: bool) -> None:
    """Log the unexpected exceptions of asyncio tasks that nothing has awaited yet. Call this when no task can run.

    The run does not become stuck, because its code may still await the failed task and catch the exception. With
    ``is_silent``, nothing is logged.
    """
    failed = [task for task in loop.failed if has_unretrieved_exception(task)]
    loop.failed.clear()
    for task in failed:
        error = exception_of(task)
        is_bug = (
            error is not None
            and not is_cancellation(error)
            and not to_stored_error(error, program.extensions.exceptions)
        )
        if is_bug or is_silent:
            task.exception()  # mark it as retrieved, or asyncio would log it each time a replay frees the task
        if error is not None and is_bug and not is_silent:
            fault = describe_bug(program, error, "a task that nothing has awaited so far")
            _log.error("%s %r has a bug at %s: %s", program.name, id, fault.line, fault.reason, exc_info=fault.error)


def find_waiting_line(program: Program, tasks: Iterable[asyncio.Task[Any]]) -> str:
    """Return ``file:line`` of the await in user code at which one of ``tasks`` is suspended. The first match wins."""
    for task in tasks:
        frames, awaited = [], task.get_coro()
        while (frame := getattr(awaited, "cr_frame", None)) is not None:
            frames.append((frame, frame.f_lineno))
            awaited = awaited.cr_await  # type: ignore[union-attr]
        if line := program.line_in(reversed(frames)):
            return line
    return program.first_line
