"""Which errors are worth a retry. Every loop that retries during an outage uses ``is_transient``."""

from __future__ import annotations

from typing import Final

from quorate.errors import Indeterminate, LockBusy, Moved, NoQuorum, NotHappened, NotLeader, Overloaded, Unreachable

__all__ = ["is_transient"]

_TRANSIENT_ERRORS: Final = (Indeterminate, LockBusy, Moved, NoQuorum, NotLeader, Overloaded, Unreachable)


def is_transient(error: BaseException) -> bool:
    """Return whether the same request may succeed later, because a worker, store or lock is unavailable for now.

    This does not mean that a retry is safe: after ``Indeterminate``, the request may have happened. A store raises a
    plain ``NotHappened`` for an outage. The other subclasses of ``NotHappened`` are refusals, which need a person to
    act.
    """
    return isinstance(error, _TRANSIENT_ERRORS) or type(error) is NotHappened
