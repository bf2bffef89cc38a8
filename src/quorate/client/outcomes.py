"""Turns the result of a command into a value or a typed error.

An expected outcome, such as a failed comparison or a place in a queue, is a value. Everything that the caller has to
deal with is an exception that says whether anything happened. With all statuses that become exceptions here, the
command changed nothing.
"""

from __future__ import annotations

from typing import Final

from quorate.errors import (
    ConnectionLost,
    Indeterminate,
    InvalidArgument,
    LimitExceeded,
    LockLost,
    NoRoom,
    NotHappened,
    Overloaded,
    QuorateError,
    Rejected,
    SessionLost,
    StoreFull,
)
from quorate.store.views import Limit, PermitKind, Result, Status

__all__ = [
    "EXPECTED",
    "HISTORY_ADVICE",
    "KINDS",
    "check_repeatable",
    "checked",
    "error_of",
    "invalid_answer",
    "member_error",
]

RETRY_MARGIN_SECONDS: Final = 0.05
"""With less time than this left, a request is not sent again: the answer would come too late."""

EXPECTED: Final = frozenset({Status.OK, Status.COMPARE_FAILED, Status.QUEUED, Status.WOULD_BLOCK})
"""Statuses that are values, not errors."""

_ADVICE: Final = {
    Limit.KEY_BYTES: "use a shorter key",
    Limit.VALUE_BYTES: "store a smaller value, or store the data elsewhere and its location here",
    Limit.KEYS: "delete keys that are no longer needed",
    Limit.STORE_BYTES: "delete data that is no longer needed, or give nodes with a memory limit more memory",
    Limit.TRANSACTION_OPERATIONS: "split the transaction",
    Limit.DELETE_RANGE_KEYS: "delete smaller ranges",
    Limit.SESSIONS: "one client may have half of them; close sessions that are no longer needed, or share one",
    Limit.SESSION_KEYS: "use another session for further keys",
    Limit.SESSION_PERMITS: "use another session for further locks",
    Limit.SESSION_TTL_MIN_MS: "choose a longer lease or ttl; the minimum is 0.5 s unless the cluster has another limit",
    Limit.SESSION_TTL_MAX_MS: "choose a shorter lease or ttl; the maximum is 1 h unless the cluster has another limit",
    Limit.PERMITS: "use fewer lock names",
    Limit.PERMIT_WAITERS: "try again when fewer clients are waiting",
    Limit.CLIENT_SESSIONS: "close sessions that are no longer needed, or share one",
    Limit.CLIENT_PERMITS: "release locks that are no longer needed",
    Limit.CLIENT_BYTES: "delete data that is no longer needed",
}
_SHARED_LIMITS: Final = frozenset({
    Limit.KEYS, Limit.STORE_BYTES, Limit.SESSIONS, Limit.PERMITS, Limit.PERMIT_WAITERS, Limit.CLIENT_SESSIONS,
    Limit.CLIENT_PERMITS, Limit.CLIENT_BYTES,
})  # fmt: skip
"""The limits on what many requests use together. The others refuse a request however empty the cluster is."""

HISTORY_ADVICE: Final = (
    "erase ended runs with `quorate app runs erase APP --status completed`, and set min_retention= on tasks and "
    "workflows"
)
"""The advice for the most common cause of a full store, which is an app's history.

It is defined here and not in ``quorate.app``, because a full store may refuse the writes of any client.
"""

KINDS: Final = {
    PermitKind.MUTEX: "a lock",
    PermitKind.SEMAPHORE: "a semaphore",
    PermitKind.RWLOCK: "a read-write lock",
    PermitKind.ELECTION: "an election",
}
"""The kinds of permits in words."""


def error_of(result: Result) -> QuorateError | None:
    """Return the exception for a result, or None if the result is expected.

    >>> from quorate.store.views import ResultFlag
    >>> error_of(Result(Status.OVERFLOW, ResultFlag(0), 7, 0))
    Rejected('cannot increment: the sum does not fit into a signed 64-bit integer')
    """
    status = result.status
    if status in EXPECTED:
        return None
    if status is Status.FENCED:
        return Rejected("fencing token is stale: it no longer holds the lock named in if_fence; nothing was written")
    if status is Status.LIMIT:
        return _limit(result)
    if status is Status.NOT_A_NUMBER:
        action = f"check condition {result.number}" if result.number else "increment"
        return Rejected(
            f"cannot {action}: the value is not a 64-bit decimal integer; store only digits, without a trailing newline"
        )
    if status is Status.OVERFLOW:
        return Rejected("cannot increment: the sum does not fit into a signed 64-bit integer")
    if status is Status.KIND_MISMATCH:
        used = next((words for kind, words in KINDS.items() if kind == result.number), f"kind {result.number}")
        return Rejected(f"the name is already in use as {used}; use another name, or the same kind everywhere")
    if status is Status.CAPACITY_MISMATCH:
        return Rejected(f"the name is already in use with capacity {result.number}; use the same capacity everywhere")
    if status is Status.UPGRADE_REFUSED:
        return Rejected("a read lock cannot be upgraded to a write lock; release it first, then acquire the write lock")
    if status is Status.ACQUISITION_CONFLICT:
        return Rejected("this acquisition was already used for another name in this session")
    if status is Status.NOT_HELD:
        return LockLost("not held by this acquisition")
    if status is Status.REVOKED_BY_FORCE:
        why = result.body.decode(errors="replace")
        return LockLost(f"released by an operator: {why or 'no reason given'}")
    if status is Status.NOT_FOUND:
        return Rejected("no such session or lock")
    if status is Status.SESSION_LOST:
        return SessionLost("the session has ended: it was closed, or not renewed within its ttl; open a new one")
    if status is Status.WINDOW_FULL:
        return Overloaded("too many requests in flight in this session; wait for some of them")
    if status in (Status.GAP, Status.BELOW_MARK):
        return Indeterminate(f"request numbers of the session are out of order ({status.name})")
    if status is Status.VERSION_NOT_ENABLED:
        return Rejected(f"command needs a newer version than the cluster's, {result.number}; upgrade all members")
    text = result.body.decode(errors="replace")
    return InvalidArgument(f"the store refused the command{': ' + text if text else ''}")


def _limit(result: Result) -> LimitExceeded:
    text = _describe_limit(result)
    if result.number in (Limit.KEYS, Limit.STORE_BYTES, Limit.CLIENT_BYTES):
        return StoreFull(
            f"{text}. If `quorate app status` shows that an app's history takes the room, {HISTORY_ADVICE}"
        )
    return NoRoom(text) if result.number in _SHARED_LIMITS else LimitExceeded(text)


def _describe_limit(result: Result) -> str:
    try:
        limit = Limit(result.number)
    except ValueError:  # of a newer cluster
        return f"limit number {result.number} of the cluster exceeded"
    advice = _ADVICE.get(limit)
    if limit in (Limit.CLIENT_SESSIONS, Limit.CLIENT_PERMITS, Limit.CLIENT_BYTES):
        # A long session does not keep the name for a retry.
        name = f" by client {result.body.decode(errors='replace')!r}" if result.body else ""
        return (
            f"cluster limit {limit.name} exceeded{name}; {advice}, or let an operator raise the limit: "
            f"quorate limits {limit.name.lower()}=NUMBER (quorate limits --clients shows what each client uses)"
        )
    return (
        f"cluster limit {limit.name} exceeded{'; ' + advice if advice else ''} (`quorate limits` shows and changes "
        "the limits)"
    )


def checked(result: Result) -> Result:
    """Return the result if it is expected, or raise its exception."""
    if result.status not in EXPECTED and (error := error_of(result)) is not None:
        raise error
    return result


def invalid_answer(error: InvalidArgument) -> ConnectionLost:
    """Return the exception for an answer that cannot be decoded."""
    return ConnectionLost(f"invalid answer from the node: {error}")


def check_repeatable(lost: SessionLost, seconds_left: float) -> None:
    """Return if a write can be repeated after the loss of a shared session. Otherwise raise the write's error.

    The caller does not know the session, so its loss is not an error by itself. A write is repeated only if it is
    proven that it was not applied.
    """
    if not isinstance(lost.outcome, NotHappened):
        raise Indeterminate(f"the client's session was lost during the request: {lost}") from lost
    if seconds_left <= RETRY_MARGIN_SECONDS:
        raise NotHappened(f"the client's session was lost during the request: {lost}") from lost


def member_error(text: str, advice: str = "start this member, or check its address and the network") -> str:
    """Reword the error of a client that may use only one member, for a cluster of which others have answered.

    >>> member_error("no node reachable: h:1 (refused); start the cluster (`quorate up` starts one) or correct it")
    'cannot reach h:1 (refused); start this member, or check its address and the network'
    """
    where, is_unreachable, _ = text.removeprefix("no node reachable: ").partition("; start the cluster")
    return f"cannot reach {where}; {advice}" if is_unreachable else text
