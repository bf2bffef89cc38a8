"""A member during one session: it writes plans, claims the partitions that they give it, and releases the others.

One flow makes these writes, one at a time. A planned move takes three of them: the plan, the release by the old owner
once its function has returned, and the claim by the new one, which also reads the checkpoint. Functions are told to
stop by :meth:`Incarnation.review`, which does not wait for that flow.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable
from typing import Final, final

from quorate.client.backend import ClientSession
from quorate.client.flow import Flow
from quorate.errors import Indeterminate, NodeFailed, QuorateError, StoreFull
from quorate.recipes.claims import claiming, guarded_rows_max, releasing
from quorate.recipes.names import Outcome, transact
from quorate.recipes.partitioning.plan import Plan, Seating, next_plan
from quorate.recipes.partitioning.table import Table
from quorate.recipes.partitioning.tenure import MemberOptions, Tenure
from quorate.recipes.waits import Waits
from quorate.store import commands

__all__ = ["Incarnation"]

RETRY_SECONDS: Final = 0.25
"""The pause after a write that has failed or was refused, unless the table changes first."""
REPLACED_SECONDS: Final = 2.0
"""How long the table may take to show a plan that this member has written, or the one that has refused it."""
UNKNOWN: Final = 0
"""The token of a claim that this session may or may not have."""


@final
class Incarnation:
    """A member that has joined in ``session`` at the revision ``joined``.

    ``must_leave`` says whether the program wants it to end. ``report`` gets the error of each write that has failed,
    and None whenever no write is left to do.
    """

    def __init__(
        self,
        table: Table,
        options: MemberOptions,
        session: ClientSession,
        joined: int,
        must_leave: Callable[[], bool],
        report: Callable[[QuorateError | None], None],
    ) -> None:
        self.session: Final = session
        self.tenures: Final[dict[int, Tenure]] = {}  # any thread may read it
        self._table = table
        self._options = options
        self._joined = joined
        self._must_leave = must_leave
        self._report = report
        self._is_leaving = False
        self._unreleased: dict[int, int] = {}  # the tokens of claims that have no tenure
        self._waits = Waits()
        self._has_news = False  # since the last decision
        self._plan: Plan | None = None  # the plan that `_share` comes from
        self._share: list[int] = []
        self._outdated = (-1, 0.0)  # the revision of a plan that needs a successor, and since when
        service = table.context.backend.capabilities
        self._batch_size = min(guarded_rows_max(service), service.transaction_operations // 2)

    def review(self) -> None:
        """Stop the partitions that this member should not have, and let it decide anew. Call this after each change."""
        table, session = self._table, self.session
        registration = table.members.get(self._options.name)
        is_registered = registration is not None and registration.seat.session == session.session
        if self._must_leave() or (table.revision >= self._joined and not is_registered):
            self._is_leaving = True
        is_held = session.held()
        for number, tenure in list(self.tenures.items()):
            claim = table.claims.get(number)
            if not is_held:
                tenure.revoke(session.loss or "its lease was lost")
            elif table.revision >= tenure.token and (claim is None or claim.session != session.session):
                tenure.revoke("its claim was deleted")
            elif self._is_leaving or (table.plan.seats and table.plan.owners[number] != self._options.name):
                tenure.stop()
            else:
                continue
            tenure.advance()
        self._notify()

    def run(self) -> Flow[None]:
        """Serve until the session is lost, or the member is leaving and its functions have ended.

        The caller then ends the session, which releases the remaining claims in one step.
        """
        self.review()
        try:
            while self.session.state == "open" and (self.tenures or not self._is_leaving):
                self._has_news = False
                try:
                    pause = yield from self._write_next()
                except NodeFailed:
                    raise
                except QuorateError as error:
                    self._report(error)
                    pause = RETRY_SECONDS
                yield from self._waits.until(lambda: self._has_news, pause)
        finally:
            for tenure in list(self.tenures.values()):
                tenure.revoke(self.session.loss or "its client was closed")

    def _notify(self) -> None:
        if not self._has_news:
            self._has_news = True
            self._waits.wake()

    def _write_next(self) -> Flow[float]:
        """Make the most urgent write, if there is one. Return the seconds until the next one, unless news come."""
        table, options = self._table, self._options
        if table.revision < self._joined:
            return math.inf
        # A member that will be waited for keeps its place in the plan.
        leaver = self.session.session if self._is_leaving and not options.wait_for_restart else 0
        seating = table.seating(leaver)
        plan_at = self._time_to_plan(seating)
        if plan_at <= time.monotonic():
            yield from self._write_plan(seating)
            return 0.0
        if self._unreleased:
            yield from self._release(dict(itertools.islice(self._unreleased.items(), self._batch_size)))
            return 0.0
        seat = table.plan.seats.get(options.name)
        if not self._is_leaving and seat is not None and seat.session == self.session.session:
            if free := self._free_partitions():
                return 0.0 if (yield from self._claim(free)) else RETRY_SECONDS
            self._report(None)
        return min(plan_at, seating.valid_until) - time.monotonic()

    def _write(self, when: list[bytes], then: list[bytes]) -> Flow[Outcome]:
        """Commit a transaction. In a full store it uses the reserve, because partitions would stay unowned."""
        context = self._table.context
        try:
            return (yield from transact(context, when, then, context.timeout, self.session))
        except StoreFull:
            return (yield from transact(context, when, then, context.timeout, self.session, reserve=True))

    # Plans

    def _time_to_plan(self, seating: Seating) -> float:
        """Return when it is this member's turn to replace the plan, or infinity."""
        table = self._table
        if seating.fits(table.plan) or table.plan_error is not None:
            self._outdated = (-1, 0.0)
            return math.inf
        if self._outdated[0] != table.plan_revision:
            self._outdated = (table.plan_revision, time.monotonic())
        return self._outdated[1] + seating.delay_of(self._options.name, table.plan)

    def _write_plan(self, seating: Seating) -> Flow[None]:
        table, revision = self._table, self._table.plan_revision
        plan = next_plan(table.plan, seating, {number: claim.member for number, claim in table.claims.items()})
        yield from self._write([self._is_plan_current()], [commands.do_put(table.plan_key, plan.encode())])
        self._outdated = (revision, time.monotonic() + REPLACED_SECONDS)

    def _is_plan_current(self) -> bytes:
        return commands.compare(self._table.plan_key, "mod_revision", "==", self._table.plan_revision)

    # Claims

    def _free_partitions(self) -> list[int]:
        """Return the next partitions to claim."""
        table = self._table
        if self._plan is not table.plan:
            self._plan = table.plan
            self._share = [number for number, owner in enumerate(table.plan.owners) if owner == self._options.name]
        free = (number for number in self._share if number not in table.claims and number not in self.tenures)
        return list(itertools.islice(free, self._batch_size))

    def _claim(self, numbers: list[int]) -> Flow[bool]:
        """Claim partitions, start their functions, and return True. A newer plan or claim refuses all of them."""
        table = self._table
        when, puts = claiming([table.claim_key(number) for number in numbers], self._options.name)
        gets = [commands.do_get(table.checkpoint_key(number)) for number in numbers]
        try:
            outcome = yield from self._write([self._is_plan_current(), *when], gets + puts)
        except Indeterminate:
            self._unreleased.update(dict.fromkeys(numbers, UNKNOWN))
            raise
        if not outcome.succeeded:
            return False
        for position, number in enumerate(numbers):
            tenure = self.tenures[number] = Tenure(
                table, self._options, self.session, number, outcome.revision, self._end
            )
            tenure.begin(outcome.parts[position : position + 1])
        self.review()
        return True

    def _end(self, tenure: Tenure) -> None:
        del self.tenures[tenure.number]
        self._unreleased[tenure.number] = tenure.token
        self._notify()

    def _release(self, tokens: dict[int, int]) -> Flow[None]:
        """Delete claims. If that is refused, or they may not exist, find out which ones this session has."""
        keys = {self._table.claim_key(number): token for number, token in tokens.items()}
        if UNKNOWN not in tokens.values() and (yield from self._write(*releasing(keys))).succeeded:
            rows = [None] * len(keys)
        else:  # the session applies this read after its earlier writes
            rows = (yield from self._write([], [commands.do_get(key) for key in keys])).parts
        for number, row in zip(tokens, rows, strict=False):
            if row and row.session == self.session.session:
                self._unreleased[number] = row.create_revision
            elif row is not False:
                del self._unreleased[number]
