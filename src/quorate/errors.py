"""Every exception that Quorate raises. The class tells whether the operation happened.

This module imports nothing else of Quorate. The tree is part of the public interface::

    QuorateError
    ├ NotHappened      nothing was written; safe to retry            ← NotLeader, NoQuorum, Overloaded, Rejected,
    │                                                                  AccessDenied, Unsupported, Moved, Unreachable,
    │                                                                  CallCycle, LockBusy, TooLate, NeverSupported
    ├ Indeterminate    the operation may have happened               ← RequestTimeout, ConnectionLost
    ├ SessionLost      you no longer own anything of the session     ← LockLost
    ├ Compacted        the requested history no longer exists
    ├ ReplicaStopped   this copy of a replicated object has stopped
    ├ InvalidArgument  (also ValueError)                             ← NoSuchRun, RunEnded
    ├ LimitExceeded                                                  ← NoRoom, StoreFull
    ├ ConfigError
    ├ EmptyRing        (also LookupError)
    ├ CallFailed       the called component raised an error          ← StepFailed
    ├ WaitTimeout      the run of a workflow has waited in vain
    ├ RunCanceled      the run of a workflow was canceled (also Canceled, which is only a BaseException)
    └ NodeFailed       the node in this process has stopped          ← StorageError, InvariantBroken
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Iterable, Iterator
from typing import Any, Self, cast

__all__ = [
    "AccessDenied",
    "CallCycle",
    "CallFailed",
    "Canceled",
    "Compacted",
    "ConfigError",
    "ConnectionLost",
    "EmptyRing",
    "Indeterminate",
    "InvalidArgument",
    "InvariantBroken",
    "LimitExceeded",
    "LockBusy",
    "LockLost",
    "Moved",
    "NeverSupported",
    "NoQuorum",
    "NoRoom",
    "NoSuchRun",
    "NodeFailed",
    "NotHappened",
    "NotLeader",
    "Overloaded",
    "QuorateError",
    "Rejected",
    "ReplicaStopped",
    "RequestTimeout",
    "RunCanceled",
    "RunEnded",
    "SessionLost",
    "StepFailed",
    "StorageError",
    "StoreFull",
    "TooLate",
    "Unreachable",
    "Unsupported",
    "WaitTimeout",
]


_MESSAGE_MAX = 10_000


def shortened(message: str) -> str:
    """Cut the middle out of a message that quotes a huge input. Its start names the input, and its end the remedy."""
    if len(message) <= _MESSAGE_MAX:
        return message
    return f"{message[:300]} … ({len(message) - 800:,} more characters) … {message[-500:]}"


class QuorateError(Exception):
    """Base class of all errors of this package.

    ``outcomes`` is None, except after a batch such as ``put_many``: then it has a revision or an error for each part.
    ``stored`` is None, except after enqueuing tasks: then it says how many of the first are certainly stored.
    """

    outcomes: list[int | QuorateError] | None = None
    stored: int | None = None
    _is_from_store = False  # the state store of an app has raised it


class NotHappened(QuorateError):
    """The operation did not happen: nothing was written to the log. It is safe to retry."""

    @property
    def holders(self) -> list[Any]:
        """Empty, except in a :class:`LockBusy`."""
        return []


class LockBusy(NotHappened):
    """A lock, a permit or a leadership was not granted in time, because others hold it."""

    __slots__ = ("_holders",)  # claims stay out of vars(error), which programs log as JSON

    def __init__(self, message: str, *, holders: Iterable[Any] = ()) -> None:
        super().__init__(message)
        self._holders = list(holders)

    @property
    def holders(self) -> list[Any]:
        """A :class:`Claim` for each holder, at most 100."""
        return self._holders

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self.args, {**vars(self), "_holders": self._holders}


class NotLeader(NotHappened):
    """The node that was asked is not the leader. ``leader`` names the leader, or is None."""

    def __init__(self, message: str = "this node is not the leader", *, leader: str | None = None) -> None:
        super().__init__(message if leader is None else f"{message}; the leader is {leader}")
        self.leader = leader


class NoQuorum(NotHappened):
    """Too few members answered to decide anything."""


class Overloaded(NotHappened):
    """A queue is full, or a call could not have finished in time. Try again after a pause."""


class TooLate(Overloaded):
    """A worker has not started a call, because it estimates that the call could not finish within its timeout."""


class Rejected(NotHappened):
    """The cluster understood the request and refused it. The message says why."""


class AccessDenied(NotHappened):
    """The caller has not proved its identity, or lacks the right that the request needs."""


class Unsupported(NotHappened):
    """This backend, or a member with an older version, cannot do what was asked. Nothing was changed."""


class NeverSupported(Unsupported):
    """This kind of backend or store cannot do what was asked, so no upgrade would help."""


class Moved(NotHappened):
    """The worker that was asked does not own the component's slot."""


class Unreachable(NotHappened):
    """No worker that could take the call can be reached."""


class CallCycle(NotHappened):
    """A component called itself through other components, and would wait forever."""


class Indeterminate(QuorateError):
    """The request was sent and its outcome is unknown. It may or may not have happened.

    ``id`` is None, except after ``enqueue``: then it is the id of the task that may be stored.
    """

    id: str | None = None


class RequestTimeout(Indeterminate):
    """No answer arrived within the timeout."""


class ConnectionLost(Indeterminate):
    """The connection ended before the answer arrived."""


class SessionLost(QuorateError):
    """The session has ended, and its locks and keys are gone. ``outcome`` is the result of a pending operation."""

    def __init__(self, message: str = "the session is lost", *, outcome: QuorateError | None = None) -> None:
        super().__init__(message)
        self.outcome = outcome


class LockLost(SessionLost):
    """The lock is no longer held, although its holder did not release it."""


class Compacted(QuorateError):
    """The requested history no longer exists. ``first_available`` is the oldest revision still there, if known."""

    def __init__(
        self, message: str = "the history asked for is compacted", *, first_available: int | None = None
    ) -> None:
        super().__init__(message)
        self.first_available = first_available


class ReplicaStopped(QuorateError):
    """This copy of a replicated object cannot follow its log any further. A pending command may have been stored."""


class InvalidArgument(QuorateError, ValueError):
    """An argument has an invalid value. The message says what is allowed."""

    def __str__(self) -> str:
        return shortened(super().__str__())


class LimitExceeded(QuorateError):
    """The request is above a limit of the cluster, or above a fixed one in :mod:`quorate.limits`."""


class NoRoom(LimitExceeded):
    """Something that all requests share is used up, such as the sessions. The same request may succeed later."""


class StoreFull(NoRoom):
    """The store has reached its limit for keys or bytes, or a client its share. Deletes still work."""


class ConfigError(QuorateError):
    """The settings cannot work. The message says what to change."""

    def __str__(self) -> str:
        return shortened(super().__str__())


class EmptyRing(QuorateError, LookupError):
    """A key was looked up in a ring, or another placement, without any node."""

    def __init__(self, message: str = "the ring has no node; add one before looking up keys") -> None:
        super().__init__(message)


class CallFailed(QuorateError):
    """The called component raised an error. ``type`` is the name of the exception and ``text`` its message.

    The writes of an idempotent call are dropped. Nothing else that the component did before the error is undone.
    """

    _declared: bytes = b""  # the encoded exception, if its class is declared with @app.error

    def __init__(self, message: str, *, type: str = "", text: str = "") -> None:
        super().__init__(message)
        self.type = type
        self.text = text

    @property
    def original(self) -> CallFailed:
        """The failure of the innermost nested call that led to this one, or else this one itself."""
        return self.__cause__.original if isinstance(self.__cause__, CallFailed) else self


class StepFailed(CallFailed):
    """The last attempt at a step of a workflow has failed. ``type`` and ``text`` are those of its exception."""

    _position = 0


class WaitTimeout(QuorateError):
    """The run of a workflow has waited for a signal or for another run until its timeout."""


class Canceled(BaseException):
    """The run of a workflow was canceled.

    This is raised once in ``run``, where it is also an ``asyncio.CancelledError``, and passes ``except Exception``.
    Anywhere else it is a :class:`RunCanceled`, and so is the result of ``Canceled(text)``.
    """

    def __new__(cls, *arguments: object) -> Self:
        """Choose the subclass, as ``OSError`` does."""
        return cast("Self", super().__new__(RunCanceled if cls is Canceled else cls, *arguments))


class RunCanceled(Canceled, QuorateError):
    """``result()`` or ``execute()`` has no result, because that run was canceled. This is an ordinary exception."""


class NoSuchRun(InvalidArgument):
    """A workflow has no run with this id: it was never started, or its retention has passed.

    It is also raised if the timeout ends before an enqueued task gets its run. The message then says that the task
    may be enqueued.
    """


class RunEnded(InvalidArgument):
    """The run of a workflow has ended, so the request has changed nothing."""


class NodeFailed(QuorateError):
    """The node in this process has stopped. ``outcome`` is the result of a pending operation."""

    def __init__(self, message: str, *, outcome: QuorateError | None = None) -> None:
        super().__init__(message)
        self.outcome = outcome


class StorageError(NodeFailed):
    """A file cannot be read or written. ``file`` and ``offset`` (in bytes) say where, and ``advice`` what to do."""

    def __init__(
        self,
        reason: str,
        *,
        file: str | None = None,
        offset: int | None = None,
        advice: str | None = None,
        outcome: QuorateError | None = None,
    ) -> None:
        place = "" if file is None else f"{file}: " if offset is None else f"{file}, offset {offset}: "
        super().__init__(f"{place}{reason}" + (f". {advice}" if advice else ""), outcome=outcome)
        self.reason = reason
        self.file = file
        self.offset = offset
        self.advice = advice


class InvariantBroken(NodeFailed):
    """An internal rule of the protocol does not hold. The node stops to protect the data."""


def after_effect(error: QuorateError, effect: str) -> QuorateError:
    """Return the error for a call whose later step has failed, after an earlier one has had an ``effect``.

    The error of that step may say that nothing has happened, which is not true of the call.

    >>> after_effect(NoQuorum("no leader"), "500 keys are deleted")
    Indeterminate('500 keys are deleted, and then: no leader')
    """
    unknown = Indeterminate(f"{effect}, and then: {error}")
    unknown.__cause__ = error
    if isinstance(error, (NotHappened, LimitExceeded)):
        return unknown
    if isinstance(error, (SessionLost, NodeFailed)) and isinstance(error.outcome, NotHappened):
        error = copy.copy(error)  # other calls may have got the same object
        error.outcome = unknown
    return error


@contextlib.contextmanager
def having_done(effect: str) -> Iterator[None]:
    """Pass the errors of the block through :func:`after_effect`."""
    try:
        yield
    except QuorateError as error:
        if (truthful := after_effect(error, effect)) is error:
            raise
        raise truthful from error


def batch_error(error: QuorateError, outcomes: list[Any], summary: str) -> QuorateError:
    """Return the error of a batch of separate writes, from its first error and the outcome of each write."""
    if not isinstance(error, LimitExceeded) and not all(map(_has_not_happened, outcomes)):
        error = after_effect(error, "other writes of the batch may have been applied")
    error.outcomes = outcomes
    error.args = (f"{error} ({summary})",)
    return error


def _has_not_happened(outcome: object) -> bool:
    return isinstance(getattr(outcome, "outcome", outcome), (NotHappened, LimitExceeded))
