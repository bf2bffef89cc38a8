"""Removes variables from the frames of tracebacks. The files, lines and names of functions stay.

Error trackers and debug pages show the variables of each frame. Quorate's frames hold encoded values and URLs, in which
no ``repr()`` masks a secret. So do the frames of the libraries that Quorate calls, such as a database driver.
"""

from __future__ import annotations

import builtins
import gc
import inspect
import opcode
import sys
import traceback
from collections.abc import Iterator
from types import FrameType, FunctionType, TracebackType
from typing import Any, Final, cast

__all__ = ["free_locals", "hide_own_locals", "is_own_frame", "members_of"]

_LIBRARIES: Final = sys.stdlib_module_names | {
    "aiosqlite", "asgiref", "asyncpg", "django", "kazoo", "msgspec", "pg8000", "psycopg", "psycopg2", "psycopg_pool",
    "pydantic", "sqlalchemy", "uvloop",
    "ddtrace", "opentelemetry", "sentry_sdk", "wrapt",
}  # fmt: skip
"""The packages to which Quorate passes values or passwords, and those that wrap their functions."""
_MASKING_MODULE: Final = "django.views.decorators.debug"
"""The module of Django's ``@sensitive_variables``, whose frames keep their variables.

Django reads those frames to learn which of the program's variables it has to mask.
"""
_RESUMABLE: Final = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


def members_of(error: BaseException) -> tuple[BaseException, ...]:
    """Return the members of an exception group, and nothing for any other exception."""
    module = builtins if sys.version_info >= (3, 11) else sys.modules.get("exceptiongroup")  # the backport
    return cast(Any, error).exceptions if isinstance(error, getattr(module, "BaseExceptionGroup", ())) else ()


def is_own_frame(module: object, is_caller_own: bool) -> bool:
    """Return whether a frame in the named module belongs to Quorate, or to a library that Quorate has called."""
    package = str(module).partition(".")[0]
    return package == "quorate" or (is_caller_own and package in _LIBRARIES)


def hide_own_locals(error: BaseException) -> None:
    """Remove the variables of Quorate's frames from an error and its causes. The program's frames keep theirs."""
    pending: list[tuple[BaseException | None, bool]] = [(error, False)]
    seen = set()
    for one, is_caller_own in pending:
        if one is not None and id(one) not in seen:
            seen.add(id(one))
            # The traceback of a cause begins where it was caught, which may be inside the library that raised `one`.
            is_origin_own = _hide_in_traceback(one, is_caller_own)
            pending += [(cause, is_origin_own) for cause in (one.__cause__, one.__context__, *members_of(one))]


def _hide_in_traceback(error: BaseException, is_own: bool) -> bool:
    """Hide the variables in the traceback of one error, and return whether its last frame is Quorate's."""
    previous, entry = None, error.__traceback__
    while entry is not None:
        module = entry.tb_frame.f_globals.get("__name__")
        is_own = is_own_frame(module, is_own)
        if is_own and module != _MASKING_MODULE and not _clear(entry.tb_frame):
            entry = _copy_without_locals(entry)
            if previous is None:
                error.with_traceback(entry)
            else:
                previous.tb_next = entry
        previous, entry = entry, entry.tb_next
    return is_own


def _copy_without_locals(entry: TracebackType) -> TracebackType:
    """Return an entry with the same module, file, function name and line, whose frame has no variables."""

    def generate() -> Iterator[None]:  # a generator has a frame before it runs
        yield

    frame, line = entry.tb_frame, max(entry.tb_lineno or 0, 0)  # some instructions have no line
    code = generate.__code__.replace(
        co_filename=frame.f_code.co_filename, co_name=frame.f_code.co_name, co_firstlineno=line
    )
    return TracebackType(entry.tb_next, FunctionType(code, frame.f_globals)().gi_frame, 0, line)


def free_locals(error: BaseException) -> None:
    """Free the local variables of the finished frames in the tracebacks of an error and its causes.

    The tracebacks stay. If a variable refers to the error, as in most retry loops, the reference cycle would otherwise
    keep all the variables alive until the garbage collector's next full pass.
    """
    errors: list[BaseException | None] = [error]
    seen = set()
    for one in errors:
        if one is None or id(one) in seen:
            continue
        seen.add(id(one))
        errors += (one.__cause__, one.__context__, *members_of(one))
        for frame, _ in traceback.walk_tb(one.__traceback__):
            _clear(frame)


def _clear(frame: FrameType) -> bool:
    """Free the variables of a frame if its function has ended. Return whether they were freed."""
    if _may_be_suspended(frame):
        return False
    try:
        frame.clear()
    except RuntimeError:  # the function is still running
        return False
    frame.f_locals  # noqa: B018  # before Python 3.13, this empties the copy that Sentry has made
    return True


def _may_be_suspended(frame: FrameType) -> bool:
    """Return whether ``frame.clear()`` might close a suspended coroutine or generator. Python 3.13 raises instead."""
    if sys.version_info >= (3, 13) or not frame.f_code.co_flags & _RESUMABLE:
        return False
    if sys.version_info >= (3, 11):
        return not gc.is_tracked(frame)  # a frame is tracked once its function has ended
    if frame.f_lasti < 0:  # the function has not begun, as in _copy_without_locals()
        return True
    # Python 3.10 suspends a frame at a `yield`, or at the instruction before an `await` or a `yield from`.
    last, *following = (opcode.opname[code] for code in frame.f_code.co_code[frame.f_lasti : frame.f_lasti + 4 : 2])
    return last == "YIELD_VALUE" or following == ["YIELD_FROM"]
