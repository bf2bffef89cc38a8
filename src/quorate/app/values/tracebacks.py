"""Formats the traceback that a run stores for its operators. Unlike Python's own text, it shows no hidden value."""

from __future__ import annotations

import itertools
import traceback
from collections.abc import Iterator
from types import FrameType
from typing import Final

from quorate.app.values.exceptions import Exceptions, members_of

__all__ = ["TRACEBACK_BYTES_MAX", "ChildTraceback", "format_traceback"]

TRACEBACK_BYTES_MAX: Final = 8000
"""A longer traceback loses its beginning."""
FRAMES_MAX: Final = 30
ERRORS_MAX: Final = 8
"""How many exceptions a traceback shows: the error itself, its causes, and the members of a group."""
TEXT_CHARACTERS_MAX: Final = 1000
_CALLING_MODULES: Final = ("quorate.app.", "asyncio.", "concurrent.")
_CUT: Final = "[the beginning is left out]\n"


class ChildTraceback(Exception):
    """The ``__cause__`` of an error that stands for one in a child process. ``text`` is the child's traceback."""

    def __init__(self, text: str) -> None:
        super().__init__(f"in the child process:\n{text}")
        self.text: Final = text


def format_traceback(error: BaseException, exceptions: Exceptions) -> str:
    """Return the traceback of an error and its causes, in at most ``TRACEBACK_BYTES_MAX`` bytes of UTF-8."""
    data = "".join(_format_chain(error, exceptions, set())).encode(errors="backslashreplace")
    if len(data) <= TRACEBACK_BYTES_MAX:
        return data.decode()
    return _CUT + data[len(_CUT) - TRACEBACK_BYTES_MAX :].decode(errors="ignore")


def _format_chain(error: BaseException, exceptions: Exceptions, seen: set[int]) -> Iterator[str]:
    seen.add(id(error))
    if isinstance(error.__cause__, ChildTraceback):
        yield error.__cause__.text
        return
    cause = error.__cause__ if error.__suppress_context__ else error.__context__
    if cause is not None and id(cause) not in seen and len(seen) < ERRORS_MAX:
        yield from _format_chain(cause, exceptions, seen)
        yield "\nThat error has caused this one:\n\n" if error.__suppress_context__ else "\nWhile handling it:\n\n"
    yield from _format_one(error, exceptions)
    for number, member in enumerate(members := members_of(error), 1):
        if id(member) not in seen and len(seen) < ERRORS_MAX:
            yield f"\nError {number} of {len(members)} in that group:\n\n"
            yield from _format_chain(member, exceptions, seen)


def _format_one(error: BaseException, exceptions: Exceptions) -> Iterator[str]:
    if frames := list(itertools.dropwhile(_is_before_user_code, traceback.walk_tb(error.__traceback__))):
        yield "Traceback (most recent call last):\n"
        if len(frames) > FRAMES_MAX:
            yield f"  [{len(frames) - FRAMES_MAX:,} earlier calls]\n"
        yield from traceback.StackSummary.extract(iter(frames[-FRAMES_MAX:])).format()
    cls, text = type(error), exceptions.text_of(error)
    name = cls.__qualname__ if cls.__module__ == "builtins" else f"{cls.__module__}.{cls.__qualname__}"
    yield f"{name}: {_shorten(text)}\n" if text else f"{name}\n"
    if isinstance(notes := getattr(error, "__notes__", None), list):
        yield from (f"{_shorten(note)}\n" for note in notes[-3:] if isinstance(note, str))


def _is_before_user_code(position: tuple[FrameType, int]) -> bool:
    return str(position[0].f_globals.get("__name__")).startswith(_CALLING_MODULES)


def _shorten(text: str) -> str:
    return text if len(text) <= TEXT_CHARACTERS_MAX else f"{text[: TEXT_CHARACTERS_MAX - 1]}…"
