"""Removes variables from the frames of tracebacks. The files, lines and names of functions stay.

Error trackers and debug pages show the variables of each frame. Quorate's frames hold encoded values and URLs, in which
no ``repr()`` masks a secret. So do the frames of the libraries that Quorate calls, such as a database driver.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterator
from types import FrameType, FunctionType, TracebackType
from typing import Final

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


def members_of(error: BaseException) -> tuple[BaseException, ...]:
    """Return the members of an exception group, and nothing for any other exception."""
    return error.exceptions if isinstance(error, BaseExceptionGroup) else ()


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
    try:
        frame.clear()
    except RuntimeError:  # the function is running or suspended
        return False
    return True
