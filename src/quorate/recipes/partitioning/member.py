"""A member of a set of partitions over all of its sessions. ::

    open() ──► serving ──close(), or the end of the program──► closed
                │   ▲
                │   └── joins again, once its name is free and its node runs
                ▼
              outside: the session was lost, or the node in this process has stopped

Like a candidate of an election, a member stops its work before its client, its node or its program ends, because each
of these would let the next owners begin. So it is one of the open candidacies of `recipes/candidates.py`.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Callable
from typing import Final, final

from quorate.backends.reply import Reply, settled
from quorate.backends.service import KeyReserved
from quorate.client.flow import Flow
from quorate.engine.shutdown import is_over
from quorate.errors import NodeFailed, NotHappened, QuorateError, Rejected
from quorate.recipes.calls import Caller
from quorate.recipes.candidates import register
from quorate.recipes.endless import is_temporary
from quorate.recipes.occupancy import vacate
from quorate.recipes.partitioning.incarnation import Incarnation
from quorate.recipes.partitioning.table import Table, encode_member
from quorate.recipes.partitioning.tenure import MemberOptions, Tenure
from quorate.recipes.undo import abandon_session
from quorate.recipes.waits import Waits
from quorate.store import commands

__all__ = ["Member"]

RETRY_SECONDS: Final = 0.25
"""The pause between attempts to join."""
PATIENCE_SECONDS: Final = 60.0
"""A member that joins again logs an error if another process has had its name for so long."""
CHECK_SECONDS: Final = 5.0
"""How soon a member notices that its event loop was closed without a shutdown."""
LINGERING_LEASES: Final = {"consul": 3}
"""For how many leases a dead process may keep its name, if that is not two. An election renews every lease once."""

_log = logging.getLogger("quorate.recipes")


@final
class Member:
    """The logic of a member. ``caller`` tells it about the end of its event loop, and makes no calls."""

    def __init__(self, table: Table, options: MemberOptions, caller: Caller) -> None:
        self.options: Final = options
        self.backend = table.context.backend
        self.closed: Reply[None] = Reply()
        self._table = table
        self._caller = caller
        self._label = f"the member {options.name!r} of {table.name}"
        self._process = os.getpid()
        self._waits = Waits()
        self._incarnation: Incarnation | None = None
        self._is_closing = False
        self._resumed = settled(None)  # pending while the node is being stopped
        self._is_settled = False  # it has been in a plan, and has claimed what was free
        self._error: QuorateError | None = None  # of the last write, if that has failed
        self._patience = options.stop_seconds + options.function.cancel_seconds + 2 * table.context.timeout

    # For any thread

    @property
    def tenures(self) -> dict[int, Tenure]:
        """The partitions that this member has claimed. Another thread changes the dictionary."""
        incarnation = self._incarnation
        return {} if incarnation is None else incarnation.tenures

    def open(self, timeout: float | None) -> Flow[None]:
        """Join, and wait for the first plan and the partitions that are free. Call :meth:`close` after an error."""
        limit = self._table.context.seconds(timeout)
        leases = LINGERING_LEASES.get(self.backend.capabilities.service, 2)
        self._table.on_change = self._review
        try:
            self._caller.open(self.retire, self._patience)
            register(self)
            yield from self._table.open(limit)
            incarnation = yield from self._join(limit, leases * self.options.lease if timeout is None else limit)
            if incarnation is None:
                raise NotHappened(f"{self._label} was closed before it had joined")
            self.backend.background.start(self._run(incarnation))
        except BaseException:
            self._is_closing = True
            if self._incarnation is not None:
                abandon_session(self._incarnation.session)
            self._finish()
            raise
        yield from self._waits.until(lambda: self._is_settled or self._lasting_error() or self.closed.done, limit)
        if error := self._lasting_error():
            raise error

    def close(self) -> Flow[None]:
        """Begin to leave at once, and return a flow that waits for the functions and the end of the session."""
        self._is_closing = True
        return self._leave(lambda: self.closed.done)

    retire = close

    def suspend(self, resumed: Reply[None]) -> Flow[None]:
        """Like :meth:`close`, but join again when ``resumed`` is settled."""
        self._resumed = resumed
        resumed.then(self._waits.wake)
        return self._leave(lambda: self._incarnation is None)

    def is_inside(self) -> bool:
        """Return whether one of this member's functions asks."""
        return self.options.function.is_inside()

    def run_at_exit(self, flow: Flow[None]) -> None:
        """Run the flow of :meth:`retire` at the end of the interpreter."""
        self._caller.run_at_exit(flow)

    def _leave(self, has_left: Callable[[], bool]) -> Flow[None]:
        is_own_process = self._process == os.getpid()
        if is_own_process:
            for tenure in list(self.tenures.values()):
                tenure.stop()
            self._review_soon()

        def wait() -> Flow[None]:
            # A function would wait for itself, and a forked child for a thread of its parent.
            if is_own_process and not self.is_inside():
                yield from self._waits.until(has_left, self._patience)

        return wait()

    def _must_leave(self) -> bool:
        return self._is_closing or not self._resumed.done

    def _lasting_error(self) -> QuorateError | None:
        error = self._error
        return None if error is None or is_temporary(error) else error

    def _review_soon(self, _: object = None) -> None:
        self._waits.wake()
        with contextlib.suppress(QuorateError):  # the client is closed, which has ended the member
            self.backend.background.call(self._review)

    # Joining

    def _join(self, timeout: float, patience: float) -> Flow[Incarnation | None]:
        """Register in a new session, or return None if the member has to leave.

        The process that had the name before may have died, so this waits ``patience`` seconds for the name.
        """
        table, options = self._table, self.options
        key, deadline = table.member_key(options.name), time.monotonic() + patience
        is_free = commands.compare(key, "version", "==", 0)
        put = commands.do_put(key, encode_member(options.data, options.wait_for_restart), owned=True)
        while True:
            yield from self._waits.until(
                lambda: self._must_leave() or options.name not in table.members, deadline - time.monotonic()
            )
            if self._must_leave():
                return None
            # The session is not shared: its end releases all claims at once, and Consul reserves them if it is lost.
            session = yield from self.backend.open_session(options.lease, "", timeout)
            try:
                with contextlib.suppress(KeyReserved):
                    outcome = yield from table.name.write([is_free], [put], timeout, session)
                    if outcome.succeeded:
                        self._incarnation = Incarnation(
                            table, options, session, outcome.revision, self._must_leave, self._report
                        )
                        return self._incarnation
            except BaseException:
                abandon_session(session)
                raise
            abandon_session(session)
            if time.monotonic() >= deadline:
                raise Rejected(
                    f"another process is {self._label}, and has not left within {patience:g} s; give each process its "
                    "own member name, or omit the name"
                )
            yield from self._waits.until(self._must_leave, RETRY_SECONDS)

    # In the background of the client

    def _review(self) -> None:
        if self._incarnation is not None:
            self._incarnation.review()
        else:
            self._waits.wake()

    def _report(self, error: QuorateError | None) -> None:
        """Take the result of a write. Log an error that an operator has to mend, once."""
        is_new = error is not None and str(error) != str(self._error)
        self._error = error
        if is_new and self._is_settled and self._lasting_error() and not isinstance(error, NodeFailed):
            _log.error("%s cannot take its share, and will keep trying: %s", self._label, error)
        self._is_settled = self._is_settled or error is None
        self._waits.wake()

    def _run(self, incarnation: Incarnation | None) -> Flow[None]:
        context = self._table.context
        try:
            if self._caller.can_await:
                self._watch_event_loop()
            while incarnation is not None or not self._is_closing:
                try:
                    if incarnation is None:
                        yield from self._waits.until(lambda: self._is_closing or self._resumed.done)
                        incarnation = yield from self._join(context.timeout, PATIENCE_SECONDS)
                    if incarnation is not None:
                        yield from self._serve(incarnation)
                except QuorateError as error:
                    if self.backend.background.ends or is_over():
                        return
                    self._report(error)
                    yield from self._waits.until(lambda: self._is_closing, RETRY_SECONDS)
                incarnation = None
        finally:
            self._finish()

    def _serve(self, incarnation: Incarnation) -> Flow[None]:
        """Run an incarnation, and end its session."""
        session = incarnation.session
        stop_listening = self.backend.on_session_event(session, self._review_soon)
        try:
            yield from incarnation.run()
            if session.state == "open":
                yield from self.backend.close_session(session, self._table.context.timeout)
            elif not self._must_leave():
                _log.warning("%s has lost its partitions, and joins again: %s", self._label, session.loss)
        finally:
            stop_listening()
            self._table.disown(session.session)
            if session.state == "open":
                abandon_session(session)
            vacate(self.backend, session)
            self._incarnation = None
            self._waits.wake()

    def _watch_event_loop(self) -> None:
        if self._caller.check_closed():
            self.close()
        elif not self.closed.done:
            self.backend.background.at(time.monotonic() + CHECK_SECONDS, self._watch_event_loop)

    def _finish(self) -> None:
        self._caller.close()
        self._table.close()
        self.closed.set(None)
        self._waits.wake()
