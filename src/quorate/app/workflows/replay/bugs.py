"""Describes the bugs in the code of a run: what was raised, and at which line."""

from __future__ import annotations

import asyncio
import dis
import logging
import traceback
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from quorate.app.values.exceptions import members_of
from quorate.app.workflows.journal.records import shorten, store_error
from quorate.app.workflows.replay.loop import RunLoop, is_cancellation
from quorate.app.workflows.replay.program import Program
from quorate.app.workflows.replay.steps import Fault

__all__ = ["CanceledBug", "describe_bug", "report_unawaited", "waiting_line"]

_AWAITS: Final = ("YIELD_FROM", "JUMP_BACKWARD_NO_INTERRUPT", "YIELD_VALUE", "RESUME")
"""The instructions at which Python 3.10, 3.11, 3.12 and 3.13 show an exception that was thrown into a coroutine."""

_log = logging.getLogger("quorate.app")


class CanceledBug(msgspec.Struct, frozen=True):
    """The value of a cancel that has ended a bug: how many compensations the run had, and the keys of open steps.

    Code in which the bug is fixed goes further before it meets the cancel, and has to end in the same way.
    """

    compensations: int
    steps: tuple[str, ...]


def describe_bug(program: Program, error: BaseException, subject: str) -> Fault:
    """Return the fault for an exception that may not end a run. Of a group, it describes the first such member."""
    exceptions = program.extensions.exceptions
    while members := members_of(error):
        error = next(member for member in members if store_error(member, exceptions) is None)
    line = program.line_in(reversed(list(traceback.walk_tb(error.__traceback__))))
    reason = f"{subject} raised {type(error).__name__}: {exceptions.text_of(error)}".removesuffix(": ")
    if exceptions.is_declared(error):
        reason = (
            f"{subject} raised {type(error).__name__}, which cannot be stored because its arguments or attributes are "
            "too large or cannot be encoded: correct them, and resume the run"
        )
    if type(error) is RuntimeError and _is_from_asyncio(error):
        reason += "; if it awaits an object of the worker's event loop, move that into a @q.step"
    return Fault(shorten(reason), line or program.first_line, error)


def _is_from_asyncio(error: BaseException) -> bool:
    """Return whether a task has thrown an error into its coroutine, or a lock or a queue has checked its loop."""
    if (last := error.__traceback__) is None:
        return False
    while last.tb_next is not None:
        last = last.tb_next
    frame = last.tb_frame
    is_at_await = last.tb_lasti >= 0 and dis.opname[frame.f_code.co_code[last.tb_lasti]] in _AWAITS
    return is_at_await or frame.f_globals.get("__name__") == "asyncio.mixins"


def report_unawaited(program: Program, id: str, loop: RunLoop, *, is_silent: bool) -> None:
    """Log the bugs of tasks that nothing has awaited by the time that all tasks wait.

    The run goes on. It may await such a task later, and only then does the error leave ``run`` or get caught.
    """
    failed = [task for task in loop.failed if task._log_traceback]
    loop.failed.clear()
    for task in failed:
        error = task._exception
        is_bug = (
            error is not None and not is_cancellation(error) and not store_error(error, program.extensions.exceptions)
        )
        if is_bug or is_silent:
            task.exception()  # or asyncio would log it whenever a replay frees the task
        if error is not None and is_bug and not is_silent:
            fault = describe_bug(program, error, "a task that nothing has awaited so far")
            _log.error("%s %r has a bug at %s: %s", program.name, id, fault.line, fault.reason, exc_info=fault.error)


def waiting_line(program: Program, tasks: Iterable[asyncio.Task[Any]]) -> str:
    """Return the line at which the first of some tasks waits in the user's code."""
    for task in tasks:
        frames, awaited = [], task.get_coro()
        while (frame := getattr(awaited, "cr_frame", None)) is not None:
            frames.append((frame, frame.f_lineno))
            awaited = awaited.cr_await  # type: ignore[union-attr]
        if line := program.line_in(reversed(frames)):
            return line
    return program.first_line
