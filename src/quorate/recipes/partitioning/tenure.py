"""One partition in one member, from its claim until it may be released. ::

    LOADING ──checkpoint is read──► CALLING ──returns──► RESTING
       ▲                            │     │
       └──────── PAUSING ◄──raises──┘     │ stop()
                                          ▼
                                       STOPPING ──stop_seconds, or revoke()──► CANCELING
                                          │ the call ends                         │ it ends, or is left behind
                                          ▼                                       │
                                         OVER ◄───────────────────────────────────┘

In the states without a call, stop() and revoke() lead to OVER at once. A tenure has no flow of its own, because
hundreds of them may move together, and each wait of a flow would delay all of them.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, NamedTuple, Protocol, final

from quorate.backends.reply import Reply
from quorate.client.backend import ClientSession
from quorate.client.background import BackgroundTask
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


class State(Enum):
    """See the diagram above."""

    LOADING = "loading"
    CALLING = "calling"
    PAUSING = "pausing"
    RESTING = "resting"
    STOPPING = "stopping"
    CANCELING = "canceling"
    OVER = "over"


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
    """The ownership of one partition under one token. ``on_over`` is called when its claim may be released."""

    def __init__(
        self,
        table: Table,
        options: MemberOptions,
        session: ClientSession,
        number: int,
        token: int,
        on_over: Callable[[Tenure], None],
    ) -> None:
        self.number: Final = number
        self.token: Final = token
        self.label: Final = f"partition {number} of {table.name}"
        self.checkpoint: bytes | None = None
        self.end: str | None = None  # why this process may not work on the partition any more
        self.waits: Final = Waits()
        self._table = table
        self._options = options
        self._session = session
        self._background = table.context.backend.background
        self._on_over = on_over
        self._state = State.LOADING
        self._timer: BackgroundTask | None = None  # ends the state
        self._is_stopping = False
        self._called_at = 0.0
        self._pause_seconds = PAUSE_SECONDS_MIN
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
        """Ask the function to return. :meth:`advance` has to follow, and wakes it where no Ctrl-C can interrupt."""
        self._is_stopping = True

    def revoke(self, reason: str) -> None:
        """End the ownership at once, and cancel the function. :meth:`advance` has to follow."""
        if self.end is None:
            self._is_stopping, self.end = True, reason
            if self._call is not None and not self._call.ended.done:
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
            self._advance_soon()
            raise LockLost(f"this process does not own {self.label} any more: {self.end}")
        return outcome

    def _advance_soon(self, _: object = None) -> None:
        with contextlib.suppress(QuorateError):  # the client is closed, which has ended the tenure
            self._background.call(self.advance)

    # In the background of the client

    def begin(self, parts: list[Any]) -> None:
        """Call the function with the checkpoint in the result of a get. Read it if the answer had no room for it."""
        match parts:
            case [None]:
                self.checkpoint = None
            case [KeyValue() as row]:
                self.checkpoint = row.value
            case _:
                self._load()
                return
        backend, session, holder = self._table.context.backend, self._session, object()
        occupy(session, holder)
        self._enter(State.CALLING)
        self._called_at = time.monotonic()
        self._call = self._options.function.start(self)
        self._call.ended.then(lambda _: vacate(backend, session, holder))
        self._call.ended.then(self._advance_soon)

    def advance(self) -> None:
        """React to :meth:`stop`, :meth:`revoke` or the end of the call."""
        call = self._call
        if self._state is State.OVER:
            return
        if not self.is_stopping():
            if self._state is State.CALLING and call is not None and call.ended.done:
                if call.ended.wait():
                    self._enter(State.RESTING)
                else:
                    self._pause()
            return
        self.waits.wake()
        if call is None or call.ended.done:
            self._finish()
        elif not self.held():
            self._cancel("its lease was lost")
        elif self._state is State.CALLING:
            self._enter(State.STOPPING, (self._options.stop_seconds, self._give_up))

    def _enter(self, state: State, timer: tuple[float, Callable[[], None]] | None = None) -> None:
        """Change the state. ``timer`` says how long it lasts at most, and what happens then."""
        if self._timer is not None:
            self._timer.cancel()
        self._state = state
        self._timer = timer and self._background.at(time.monotonic() + timer[0], timer[1])

    def _pause(self) -> None:
        if self._state is State.CALLING and time.monotonic() - self._called_at >= PAUSE_SECONDS_MAX:
            self._pause_seconds = PAUSE_SECONDS_MIN
        self._enter(State.PAUSING, (self._pause_seconds, self._load))
        self._pause_seconds = min(2 * self._pause_seconds, PAUSE_SECONDS_MAX)

    def _load(self) -> None:
        """Read the checkpoint. A failed call needs that too, because a commit that raised may have been applied."""
        self._enter(State.LOADING)
        self._background.start(self._read_checkpoint())

    def _read_checkpoint(self) -> Flow[None]:
        get = commands.do_get(self._table.checkpoint_key(self.number))
        try:
            parts = (yield from self._as_owner(get, self._table.context.timeout)).parts
        except QuorateError as error:
            parts, reason = [], str(error)
        else:
            reason = "it is larger than the cluster's limit RESULT_BYTES"
        if self.is_stopping():
            self.advance()
        elif parts and parts[0] is not False:
            self.begin(parts)
        else:
            _log.warning("cannot read the checkpoint of %s, and will keep trying: %s", self.label, reason)
            self._pause()

    def _give_up(self) -> None:
        seconds = self._options.stop_seconds
        _log.warning(
            "the function of %s has not returned within %g s, and the partition moves anyway: check `stopping` more "
            "often, or raise stop_seconds",
            self.label,
            seconds,
        )
        self._cancel(f"its function did not return within {seconds:g} s")

    def _cancel(self, reason: str) -> None:
        if self._state is not State.CANCELING:
            self._enter(State.CANCELING, (self._options.function.cancel_seconds, self._finish))
            self.revoke(reason)

    def _finish(self) -> None:
        self._enter(State.OVER)
        self.revoke("it was handed over" if self._session.held() else "its lease was lost")
        self._on_over(self)
