"""What an attempt at a step reports if it has no result. These records pass between workers, and are not stored."""

from __future__ import annotations

from typing import TypeAlias

import msgspec

__all__ = ["AnySetback", "FailedAttempt", "PreventedAttempt", "Setback"]


class Setback(msgspec.Struct, frozen=True, kw_only=True, tag=True, tag_field="kind"):
    """An attempt's report of why it has no result, with the time and the worker."""

    text: str
    at: float
    worker: str
    is_abandoned: bool = False
    """Whether the run no longer awaits the step."""


class PreventedAttempt(Setback, frozen=True):
    """Something outside of the step's code has gone wrong. This does not count as a failed attempt."""

    skips_pause: bool = False


class FailedAttempt(Setback, frozen=True):
    """The step's code has raised an exception of the class ``type``. ``is_last`` forbids a retry.

    ``attempts``, ``pause`` and ``pause_max`` are the :class:`Retry` of the code that has run. The owner cannot look it
    up, because it also takes reports while ``run()`` is not loaded.
    """

    type: str
    attempts: int | None
    pause: float
    pause_max: float
    jitter: float
    """The random factor of the pause."""
    may_fail: bool
    """If false, the last attempt makes the run stuck."""
    is_last: bool = False
    declared: bytes = b""
    """The stored form of an exception that the app has declared."""
    traceback: str = ""


AnySetback: TypeAlias = PreventedAttempt | FailedAttempt
