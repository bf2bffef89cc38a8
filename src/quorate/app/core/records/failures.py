"""Errors as messages. The class of an error says whether the call happened, so it must be preserved."""

from __future__ import annotations

from typing import Final

import msgspec

from quorate import errors
from quorate.app.core.records.slots import Claim
from quorate.app.core.records.wire import Failure
from quorate.errors import CallFailed, Moved, Overloaded, QuorateError, TooLate

__all__ = [
    "ENCODING_ERRORS", "ActivationFailed", "CallPrevented", "FailedInOutage", "MovedTo", "RecentCalls", "decode_error",
    "encode_error", "failure_class",
]  # fmt: skip

TEXT_MAX: Final = 100_000
ENCODING_ERRORS: Final = (TypeError, ValueError, OverflowError, RecursionError)
"""What encoding a value raises. Decoding raises ``msgspec.DecodeError``."""

_CLASSES: Final[dict[str, type[QuorateError]]] = {
    name: getattr(errors, name)
    for name in (
        "AccessDenied", "CallCycle", "ConfigError", "Indeterminate", "InvalidArgument", "LimitExceeded", "Moved",
        "Overloaded", "Rejected", "RequestTimeout", "Unreachable", "Unsupported",
    )
}  # fmt: skip
"""The classes that travel under their own names."""
_NAMES: Final[dict[type, str]] = {cls: name for name, cls in _CLASSES.items()} | {
    errors.AccessDenied: "Rejected",  # the worker lacks a right, not the caller
    errors.NotHappened: "Unreachable",  # the store is unavailable, and the caller tries again
    QuorateError: "Indeterminate",
}
_SUBCLASSES: Final[dict[str, type[QuorateError]]] = {"NoSuchRun": errors.NoSuchRun, "RunEnded": errors.RunEnded}
"""These travel as their base class, with their own name in ``raised``."""


class MovedTo(Moved):
    """Moved, with the claim of the next owner. Its session is not known."""

    def __init__(self, text: str, claim: Claim) -> None:
        super().__init__(text)
        self.claim = claim


class CallPrevented(CallFailed):
    """Quorate itself raised the call's error, for a reason that is no fault of the code. This uses up no attempt."""


class ActivationFailed(CallPrevented):
    """The key could not be activated, so the method has not run."""

    @classmethod
    def from_hook(cls, failure: CallFailed) -> ActivationFailed:
        """Return the error for the calls that have waited for a hook that has failed."""
        error = cls(str(failure), type=failure.type, text=failure.text)
        error.__cause__, error._declared = failure.__cause__, failure._declared
        return error


class FailedInOutage(CallFailed):
    """The code passed on an error that says that something else is not available."""


class PreventedByOutage(CallPrevented, FailedInOutage):
    """The code passed on an error with which Quorate itself has reported an outage."""


def failure_class(*, is_outage: bool, is_prevented: bool) -> type[CallFailed]:
    """Return the class for the failure of a method that has run."""
    if is_prevented:
        return PreventedByOutage if is_outage else CallPrevented
    return FailedInOutage if is_outage else CallFailed


def encode_error(id: int, error: QuorateError) -> Failure:
    """Convert an error into a message."""
    message = _sendable(str(error))
    if isinstance(error, CallFailed):
        cause = None if error.original is error else encode_error(0, error.original)
        return Failure(
            id,
            "CallFailed",
            message,
            error.type,
            _sendable(error.text),
            declared=error._declared,
            cause=cause,
            has_run=not isinstance(error, ActivationFailed),
            is_outage=isinstance(error, FailedInOutage),
            is_prevented=isinstance(error, CallPrevented),
        )
    if isinstance(error, MovedTo):
        return Failure(id, "Moved", message, worker=error.claim.worker, epoch=error.claim.epoch)
    if isinstance(error, Overloaded):
        return Failure(id, "Overloaded", message, is_too_late=isinstance(error, TooLate))
    subclass = next((name for name, cls in _SUBCLASSES.items() if isinstance(error, cls)), "")
    return Failure(id, next(_NAMES[cls] for cls in type(error).__mro__ if cls in _NAMES), message, subclass)


def _sendable(text: str) -> str:
    """Escape characters that UTF-8 cannot encode, such as those in the names of some files."""
    return text[:TEXT_MAX].encode(errors="backslashreplace").decode()


def decode_error(failure: Failure) -> QuorateError:
    """Convert a message into the error that it stands for."""
    if failure.worker:
        return MovedTo(failure.message, Claim(failure.worker, 0, failure.epoch))
    if failure.is_too_late:
        return TooLate(failure.message)
    if failure.error in _CLASSES:
        return _SUBCLASSES.get(failure.raised, _CLASSES[failure.error])(failure.message)
    cls = failure_class(is_outage=failure.is_outage, is_prevented=failure.is_prevented)
    error = (cls if failure.has_run else ActivationFailed)(failure.message, type=failure.raised, text=failure.text)
    error._declared = failure.declared
    error.__cause__ = None if failure.cause is None else decode_error(failure.cause)
    return error


class RecentCalls(msgspec.Struct, omit_defaults=True):
    """The recent calls of one component in one worker, and the error of the last one that failed."""

    total: int = 0
    failed: int = 0
    error: str = ""
    errors: dict[str, int] = {}
    """For steps and runs: a text for each kind of error, with the number of failures of that kind."""
