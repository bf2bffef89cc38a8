"""A standing candidacy as one flow in the background of its client: campaign, lead, step down, and campaign again. ::

    CAMPAIGNING ──granted──► STARTING ──on_elected returns──► LEADING
      │    ▲                    │ on_elected raises, or          │ the term is lost,
      │    │                    ▼ one of these:                  │ resign() or close()
      │    │                 STEPPING_DOWN ◄─────────────────────┘
      │    │                    │ on_elected and then on_deposed have ended
      │    │                    ▼
      │    └──── released ── RELEASING ◄──close()── KEEPING: a full lease, after retire() or suspend()
      ▼ close()
    CLOSED

The end of the program or of its event loop calls retire(), and a node that stops calls suspend(): see `candidates.py`.
Both step down too.

Only that flow changes the state and starts callbacks, so they alternate and never overlap. Other threads make requests
and wait for the state. Nothing here takes a lock, because signal handlers may close a candidate.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import math
import os
import time
from collections.abc import Callable
from dataclasses import replace
from enum import Enum
from typing import Any, Final, NoReturn, final

from quorate.backends.reply import Reply, settled
from quorate.client.flow import Flow
from quorate.engine.shutdown import is_over
from quorate.errors import NodeFailed, NotHappened, QuorateError
from quorate.recipes.acquisition import Acquisition, PermitHolders
from quorate.recipes.callback_checks import check_callback
from quorate.recipes.calls import Caller, Outcome
from quorate.recipes.context import NOT_PICKLED, Notifier
from quorate.recipes.handle import HeldPermit
from quorate.recipes.options import PermitOptions, wait_seconds
from quorate.recipes.waits import Waits

__all__ = ["Candidacy"]


PAUSE_SECONDS: Final = 1.0
"""The pause after ``on_elected`` has raised, or the cluster has refused a campaign."""
CHECK_SECONDS: Final = 1.0
"""How soon a candidate notices that its event loop was closed without a shutdown."""
GOODBYE_SECONDS: Final = 1.0
"""How long the end of a program or node waits for the release, after ``on_deposed``."""

_log = logging.getLogger("quorate.recipes")


class State(Enum):
    """See the diagram above."""

    CAMPAIGNING = "campaigning"
    STARTING = "starting"
    LEADING = "leading"
    STEPPING_DOWN = "stepping down"
    KEEPING = "keeping its full lease"
    RELEASING = "releasing"
    CLOSED = "closed"


WORKING: Final = (State.STARTING, State.LEADING, State.STEPPING_DOWN)
"""The states in which the leader's work may run."""


@final
class TermHolders(PermitHolders):
    """The holder of one term. ``term.resign()`` asks the candidacy, which calls ``on_deposed`` before the release."""

    def __init__(self, options: PermitOptions, candidacy: Candidacy[Any]) -> None:
        super().__init__(options)
        self.is_resigning = False
        self._candidacy = candidacy

    def release(self, acquisition: Acquisition, timeout: float | None) -> Flow[None]:
        """Step down, and wait for the release."""
        return self._candidacy.resign(self)

    def abandon(self, acquisition: Acquisition, owner: object = None) -> None:
        """Step down without waiting."""
        if self is self._candidacy.holders:
            self.is_resigning = True
            self._candidacy.wake()
        else:
            super().abandon(acquisition)


@final
class Candidacy[T: HeldPermit]:
    """The logic of a candidate. ``make_term`` returns the handle of a term."""

    def __init__(
        self,
        options: PermitOptions,
        notifier: Notifier,
        caller: Caller,
        make_term: Callable[[PermitHolders], T],
        on_elected: Callable[[T], Any] | None,
        on_deposed: Callable[[], Any] | None,
    ) -> None:
        self.holders: TermHolders | None = None  # from the start of a term to its release
        self._on_elected = (lambda term: None) if on_elected is None else on_elected
        self._on_deposed = (lambda: None) if on_deposed is None else on_deposed
        check_callback("on_elected", self._on_elected, ("term",), caller.can_await)
        check_callback("on_deposed", self._on_deposed, (), caller.can_await)
        self.backend = options.context.backend
        self.closed: Reply[None] = Reply()
        self._patience = options.lease + options.context.timeout
        self._on_lost = options.on_lost
        self._options = replace(options, on_lost=self._lost)
        self._background = options.context.backend.background
        self._notifier = notifier
        self._caller = caller
        self._make_term = make_term
        self._process = os.getpid()
        self._state = State.CAMPAIGNING
        self._term: T | None = None
        self._is_closing = False
        self._is_retiring = False
        self._was_suspended = False
        self._resumed = settled(None)  # pending while the candidate is suspended
        self._refusal: QuorateError | None = None  # during the pause after a refused campaign
        self._waits = Waits()

    # For any thread

    def open(self) -> None:
        """Begin to campaign. Call :meth:`close` after an error."""
        try:
            self._caller.open(self.retire, self._patience)
            self._background.start(self._run())
        except BaseException:
            self._caller.close()
            raise

    @property
    def term(self) -> T | None:
        """The term, while it is certain."""
        term = self._term
        return term if term is not None and term.held else None

    def wait(self, timeout: float | None) -> Flow[T | None]:
        """Wait until ``on_elected`` has returned, and return the term. Raises why the cluster refuses a campaign."""
        term: T | None = None

        def is_decided() -> bool:
            nonlocal term  # it may be lost a moment later, and an endless wait must not return None for that
            if (refusal := self._refusal) is not None:
                raise copy.copy(refusal)
            term = self.term
            return self._has_ended() or (self._state is State.LEADING and term is not None)

        limit = wait_seconds(timeout, self._options.patience)
        if limit == math.inf and self._process != os.getpid() and not self._is_closing:
            raise NodeFailed(
                f"this candidate in {self._options.label} belongs to the parent process; create one in the child",
                outcome=NotHappened("nothing was started"),
            )
        if isinstance(self._refusal, NodeFailed) and limit and self._may_wait():
            self._refusal = None  # the node may run again, so end the pause and let the next campaign decide
            self.wake()
        yield from self._waits.until(is_decided, limit if self._may_wait() else 0.0)
        return term

    def resign(self, holders: TermHolders | None = None) -> Flow[None]:
        """End the term of these holders, or the current one, and wait for its release."""
        holders = holders or self.holders
        if holders is not None:
            holders.is_resigning = True
            yield from self._request(lambda: self.holders is not holders)

    def close(self) -> Flow[None]:
        """End the candidacy at once, and return a flow that waits for the release of its term."""
        self._is_closing = True
        self._wake_soon()
        return self._request(lambda: self._state is State.CLOSED)

    def retire(self) -> Flow[None]:
        """Like :meth:`close`, but keep a full lease."""
        self._is_retiring = True
        self.wake()
        return self._step_down()

    def suspend(self, resumed: Reply[None]) -> Flow[None]:
        """Like :meth:`retire`, but campaign again when ``resumed`` is settled."""
        self._was_suspended = True
        self._resumed = resumed
        resumed.then(lambda _: self.wake())
        self.wake()
        return self._step_down()

    def is_inside(self) -> bool:
        """Return whether one of this candidate's callbacks asks."""
        return self._caller.is_inside()

    def run_at_exit(self, flow: Flow[None]) -> None:
        """Run the flow of :meth:`retire` at the end of the interpreter, if there is a term to end."""
        if self._state in WORKING or self._state is State.RELEASING:
            self._caller.run_at_exit(flow)

    def wake(self) -> None:
        """Let all waiting flows check their conditions."""
        self._waits.wake()

    def _wake_soon(self) -> None:
        """Wake the flows from the background, where no Ctrl-C can leave a wait half settled."""
        with contextlib.suppress(QuorateError):  # the client is closed, or belongs to the parent process
            self._background.call(self.wake)

    def _has_ended(self) -> bool:
        return self._state is State.CLOSED or (self._state is State.KEEPING and self._is_retiring)

    def _must_stop(self) -> bool:
        return self._is_closing or self._is_retiring or not self._resumed.done

    def _step_down(self) -> Flow[None]:
        yield from self._request(lambda: self._state not in WORKING)
        yield from self._waits.until(lambda: self._state is not State.RELEASING, GOODBYE_SECONDS)

    def _request(self, is_done: Callable[[], bool]) -> Flow[None]:
        """Wait for a limited time, because the callback may be waiting for the caller, as by joining its thread."""
        self._wake_soon()
        if self._may_wait():
            yield from self._waits.until(is_done, self._patience)
            if not is_done() and self._state in WORKING:
                _log.warning(
                    "stopped waiting for a callback of %s after %g s: let it return sooner, or choose a longer lease",
                    self._options.label,
                    self._patience,
                )

    def _may_wait(self) -> bool:
        """A callback would wait for itself, and a forked child for a thread of its parent."""
        return self._process == os.getpid() and not self._caller.is_inside()

    def _lost(self, reason: str) -> Any:
        self.wake()
        return None if self._on_lost is None else self._on_lost(reason)

    # In the background of the client

    def _become(self, state: State) -> None:
        self._state = state
        self.wake()

    def _run(self) -> Flow[None]:
        reported = ""
        try:
            if self._caller.can_await:
                self._watch_event_loop()
            while not (self._is_closing or self._is_retiring or self._caller.check_closed()):
                try:
                    yield from self._serve_one_term()
                    reported = ""
                    yield from self._waits.until(lambda: self._resumed.done)
                except QuorateError as error:
                    if self._background.ends or is_over():
                        return
                    # The program knows that it has stopped its node. A node that has failed names a cause.
                    is_expected = self._was_suspended and isinstance(error, NodeFailed) and error.__cause__ is None
                    if reported != str(error) and not is_expected:
                        reported = str(error)
                        _log.error("cannot campaign in %s, and will keep trying: %s", self._options.label, error)
                    self._refusal = error
                    self.wake()
                    yield from self._pause(lambda: self._refusal is None)
                    self._refusal = None
        finally:
            self._caller.close()
            self.closed.set(None)
            self._become(State.CLOSED)

    def _watch_event_loop(self) -> None:
        if self._caller.check_closed():
            self.retire()
        if self._state is not State.CLOSED:
            self._background.at(time.monotonic() + CHECK_SECONDS, self._watch_event_loop)

    def _serve_one_term(self) -> Flow[None]:
        holders = TermHolders(self._options, self)
        has_failed = False
        try:
            yield from self._campaign(holders)
            if (acquisition := holders.of(None)) is None:
                return
            self._state = State.STARTING  # before the check, so that a request either is seen or waits
            if not self._must_stop():
                has_failed = not (yield from self._lead(holders))
                if self._options.full_lease and self._must_stop():
                    self._become(State.KEEPING)
                    yield from self._waits.until(
                        lambda: self._is_closing or holders.is_resigning or not self._must_stop()
                    )
            self._become(State.RELEASING)
            with contextlib.suppress(QuorateError):  # it was lost, or its release goes on in the background
                yield from PermitHolders.release(holders, acquisition, None)
        finally:
            self.holders = None
            holders.abandon_above(None, 0)  # whatever an interruption has left
            self._become(State.CAMPAIGNING)
        if has_failed:
            yield from self._pause()

    def _campaign(self, holders: TermHolders) -> Flow[None]:
        """Wait for the leadership or for close(). The request is a flow of its own, so that it can be canceled."""
        started: Reply[None] = Reply()
        ended: Reply[None] = Reply()

        def request() -> Flow[None]:
            try:
                started.set(None)
                yield from holders.acquire(self._notifier, None, math.inf)
            except QuorateError as error:
                ended.fail(error)
            finally:
                ended.set(None)
                self.wake()

        task = self._background.start(request())
        try:
            yield started  # a greenlet that is killed before its start runs no `finally`
            yield from self._waits.until(lambda: ended.done or self._must_stop())
        finally:
            if not ended.done:
                task.cancel()
        yield ended

    def _lead(self, holders: TermHolders) -> Flow[bool]:
        """Call ``on_elected``, wait for the end of the term, and call ``on_deposed``. Return False after a failure."""
        label, grant = self._options.label, holders.last_grant
        assert grant is not None, "a leader has a grant"

        def must_end() -> bool:
            return self._must_stop() or holders.is_resigning or not grant.held()

        self.holders = holders
        self._term = self._make_term(holders)
        elected = self._caller.start(f"on_elected of {label}", self._on_elected, self._term)
        elected.then(lambda _: self.wake())
        deposed: Reply[Outcome] = Reply()

        def depose(_: object) -> None:
            call = self._caller.start(f"on_deposed of {label}", self._on_deposed, is_vital=True)
            call.then(lambda _: deposed.set(call.wait()))

        try:
            yield from self._waits.until(lambda: elected.done or must_end())
            if elected.done and elected.wait() is Outcome.RETURNED:
                self._become(State.LEADING)
                yield from self._waits.until(must_end)
        finally:  # also if the client ends this flow
            self._term = None
            self._become(State.STEPPING_DOWN)
            if not elected.done:
                if grant.held():
                    grant.over = "the candidate is stepping down"  # ends a `while term.held` in on_elected
                self._caller.cancel()
            elected.then(depose)
        lease_ends = time.monotonic() + self._options.lease
        if (yield deposed) is Outcome.UNFINISHED:
            _log.warning("on_deposed of %s was interrupted, so the next leader has to wait for the lease", label)
            yield self._alarm(lease_ends)
        return elected.wait() is Outcome.RETURNED

    def _pause(self, is_cut_short: Callable[[], bool] = lambda: False) -> Flow[None]:
        passed = self._alarm(time.monotonic() + PAUSE_SECONDS)
        passed.then(lambda _: self.wake())
        yield from self._waits.until(lambda: passed.done or self._is_closing or self._is_retiring or is_cut_short())

    def _alarm(self, moment: float) -> Reply[None]:
        passed: Reply[None] = Reply()
        self._background.at(moment, lambda: passed.set(None))
        return passed

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)

    def __repr__(self) -> str:
        return f"{self._options.shown_name!r}, {self._state.value}"
