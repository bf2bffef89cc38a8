"""One partition in one member, from its claim until it may be released. ::

    claimed ──► calling ──raises──► pausing ──checkpoint read again──► calling
                   │ returns           │
                   ▼                   │
                 resting               │        stop(), from any of the three: the call gets ``stop_seconds``
                   │                   │        revoke(): the call is canceled at once
                   ▼                   ▼
                 over: the member releases the claim

The states are the places at which :meth:`Tenure.run` waits.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol, final

from quorate.backends.reply import Reply
from quorate.client.backend import ClientSession
from quorate.client.flow import Flow
from quorate.errors import InvalidArgument, LockLost, QuorateError, SessionLost
from quorate.recipes.claims import has_token
from quorate.recipes.names import Outcome, transact
from quorate.recipes.occupancy import occupy, vacate
from quorate.recipes.partitioning.table import Table
from quorate.recipes.waits import Waits
from quorate.store import KeyValue, commands

__all__ = ["Call", "Function", "MemberOptions", "Tenure"]

CHECKPOINT_BYTES_MAX: Final = 65_536
"""A checkpoint is a position, and a new owner reads many of them with its claims."""
PAUSE_SECONDS_MIN: Final = 0.1
PAUSE_SECONDS_MAX: Final = 30.0
"""The pause after a failed call doubles up to this. A call that lasts as long resets it."""

_log = logging.getLogger("quorate.recipes")


class Call(NamedTuple):
    """A call of the user's function. ``ended`` says whether it has returned, and any thread may ``cancel`` it."""

    ended: Reply[bool]
    cancel: Callable[[], object]


class Function(Protocol):
    """The user's function, with the way in which it runs."""

    cancel_seconds: float
    """How long a canceled call may take to end before its partition moves."""

    def handle(self, tenure: Tenure) -> Any:
        """Return the argument of the function."""

    def start(self, tenure: Tenure) -> Call:
        """Begin a call, unless the tenure is stopping by then. Its exception goes to :meth:`Tenure.report`."""

    def is_inside(self) -> bool:
        """Return whether a running call itself asks."""


@dataclass(frozen=True)
class MemberOptions:
    """The checked arguments of a member. Times are in seconds."""

    name: str
    data: bytes
    function: Function
    lease: float
    stop_seconds: float
    wait_for_restart: float


@final
class Tenure:
    """The ownership of one partition under one token."""

    def __init__(self, table: Table, options: MemberOptions, session: ClientSession, number: int, token: int) -> None:
        self.number: Final = number
        self.token: Final = token
        self.label: Final = f"partition {number} of {table.name}"
        self.checkpoint: bytes | None = None
        self.end: str | None = None  # why this process may not work on the partition any more
        self.waits: Final = Waits()
        self._table = table
        self._options = options
        self._session = session
        self._is_stopping = False
        self._is_loaded = False  # `checkpoint` is the stored one
        self._committed_at = 0  # the revision of `checkpoint`, if it was committed here
        self._call: Call | None = None
        self.handle: Final = options.function.handle(self)

    # For any thread

    def held(self) -> bool:
        """Return whether this process certainly owns the partition, by its own clock."""
        return self.end is None and self._session.held()

    def is_stopping(self) -> bool:
        """Return whether the function has to return. A process that wakes from a pause knows this at once."""
        return self._is_stopping or not self._session.held()

    def stop(self) -> None:
        """Ask the function to return."""
        if not self._is_stopping:
            self._is_stopping = True
            self.waits.wake()

    def revoke(self, reason: str) -> None:
        """End the ownership at once, and cancel the function."""
        if self.end is None:
            self._is_stopping, self.end = True, reason
            if self._call is not None:
                self._call.cancel()
            self.waits.wake()

    def commit(self, checkpoint: bytes, timeout: float | None) -> Flow[None]:
        """Store a checkpoint. Raises LockLost if the claim is gone."""
        if len(checkpoint) > CHECKPOINT_BYTES_MAX:
            raise InvalidArgument(
                f"invalid checkpoint of {len(checkpoint):,} bytes: expected at most {CHECKPOINT_BYTES_MAX:,}; store "
                "the data elsewhere, and commit where it is"
            )
        put = commands.do_put(self._table.checkpoint_key(self.number), checkpoint)
        outcome = yield from self._as_owner(put, self._table.context.seconds(timeout))
        if outcome.revision > self._committed_at:  # the answers of concurrent commits may be taken in any order
            self.checkpoint, self._committed_at = checkpoint, outcome.revision

    def report(self, error: BaseException) -> None:
        """Log the exception of a call, unless it only says that the partition has moved."""
        if not self.is_stopping():
            _log.error("the function of %s raised an exception, and will be called again", self.label, exc_info=error)
        elif not isinstance(error, LockLost):
            _log.error("the function of %s raised an exception while it was stopping", self.label, exc_info=error)

    def _as_owner(self, operation: bytes, timeout: float) -> Flow[Outcome]:
        """Run an operation if the claim still exists. The member's session keeps it behind all earlier commits."""
        is_owner = has_token(self._table.claim_key(self.number), self.token)
        try:
            outcome = yield from transact(self._table.context, [is_owner], [operation], timeout, self._session)
        except SessionLost as lost:
            raise LockLost(f"this process does not own {self.label} any more: {lost}", outcome=lost.outcome) from None
        if not outcome.succeeded:
            self.revoke("its claim was deleted")
            raise LockLost(f"this process does not own {self.label} any more: {self.end}")
        return outcome

    # In the background of the client

    def load(self, parts: list[Any]) -> None:
        """Take the checkpoint from the result of a get. That is missing or False if the answer had no room for it."""
        match parts:
            case [None]:
                self.checkpoint, self._is_loaded = None, True
            case [KeyValue() as row]:
                self.checkpoint, self._is_loaded = row.value, True

    def run(self) -> Flow[None]:
        """Call the function, and again after each failure. Return when the claim may be released."""
        pause = PAUSE_SECONDS_MIN
        try:
            while not self.is_stopping():
                began = time.monotonic()
                if (self._is_loaded or (yield from self._read_checkpoint())) and (yield from self._call_function()):
                    yield from self.waits.until(self.is_stopping)
                    break
                self._is_loaded = False  # a commit that has raised may have been applied
                if time.monotonic() - began >= PAUSE_SECONDS_MAX:
                    pause = PAUSE_SECONDS_MIN
                yield from self.waits.until(self.is_stopping, pause)
                pause = min(2 * pause, PAUSE_SECONDS_MAX)
        finally:
            self.revoke("it was handed over" if self._session.held() else "its lease was lost")

    def _read_checkpoint(self) -> Flow[bool]:
        get = commands.do_get(self._table.checkpoint_key(self.number))
        try:
            self.load((yield from self._as_owner(get, self._table.context.timeout)).parts)
        except QuorateError as error:
            if not self.is_stopping():
                _log.warning("cannot read the checkpoint of %s, and will keep trying: %s", self.label, error)
        return self._is_loaded

    def _call_function(self) -> Flow[bool]:
        """Make one call, and return whether it has returned. A call that ignores ``stop_seconds`` is left behind."""
        options, backend, session, holder = self._options, self._table.context.backend, self._session, object()
        occupy(session, holder)
        self._call = call = options.function.start(self)
        call.ended.then(lambda _: vacate(backend, session, holder))
        call.ended.then(self.waits.wake)
        yield from self.waits.until(lambda: call.ended.done or self.is_stopping())
        if not (yield from self.waits.until(lambda: call.ended.done or not self.held(), options.stop_seconds)):
            _log.warning(
                "the function of %s has not returned within %g s, and the partition moves anyway: check `stopping` "
                "more often, or raise stop_seconds",
                self.label,
                options.stop_seconds,
            )
            self.revoke(f"its function did not return within {options.stop_seconds:g} s")
        if not call.ended.done:
            self.revoke("its lease was lost")
            yield from self.waits.until(lambda: call.ended.done, options.function.cancel_seconds)
            return False
        self._call = None
        return call.ended.wait()
