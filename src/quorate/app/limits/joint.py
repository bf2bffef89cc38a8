"""The permits of a step that has both ``concurrency=`` and a limit. A ticket gets both at once, or holds neither.

::

    in the backlog ──the worker has room──▶ asked at the limit ──granted, and there is still room──▶ holds both
          ▲                                          │
          └──────granted, but the worker is full─────┘

A full worker asks for nothing. Otherwise it asks for one ticket for each free permit of its own, in the fair order. A
ticket that the limit does not grant at once, perhaps because its group is full, stays in the limit's queue, and the
next tickets are asked for beside it. The first grant that finds the worker full goes back with all waiting tickets, so
grants are returned at most once for each step that starts.

The server sees only ordinary asks and releases. It counts no start for a ticket that is released before it has started,
and orders a ticket that is asked for again by its original time.
"""

from __future__ import annotations

import asyncio
import functools
import time
from typing import Final, final

from quorate.app.limits.client import PermitClient, RemoteClient, Ticket
from quorate.app.limits.queue import WaitQueue
from quorate.app.limits.records import GRANTED, RELEASED, Bounds, Waiter

__all__ = ["JointClient"]

EXPECTED_GRANT_SECONDS: Final = 0.02
"""A ticket that the limit has not granted after this long is taken to wait there. A wrong guess costs one grant."""


@final
class JointClient(PermitClient):
    """Grants a permit of a limit together with one of ``concurrency`` permits of this worker."""

    def __init__(self, concurrency: int, remote: RemoteClient) -> None:
        super().__init__()
        self._concurrency = concurrency
        self._remote = remote
        self._backlog = WaitQueue(Bounds(per_group=min(concurrency, remote.bounds.per_group or concurrency)))
        """Chooses the next ticket to ask for. Its holders are the asked ones: no more of a lane than could start."""
        self._backlog_entries: dict[int, Waiter] = {}
        """The backlog's entry of each ticket that waits. Here and below, the key is the ticket's number."""
        self._asked: dict[int, Ticket] = {}
        self._held: dict[int, Ticket] = {}
        """The tickets of the limit that wait, and those that are granted."""
        self._expected_until: dict[int, float] = {}
        """The asked tickets whose grant may be on its way, each with the time until which it is expected."""
        self._missed_grants = 0
        """How many expected grants have not come since the last one that has."""
        self._next_pass: asyncio.Handle | None = None
        remote.joint_clients.append(self)

    @property
    def waits_for_worker(self) -> bool:
        """See :class:`PermitClient`."""
        return not self._free_permits

    @property
    def _free_permits(self) -> int:
        return self._concurrency - len(self._held)

    @property
    def is_busy(self) -> bool:
        """See :class:`PermitClient`."""
        return self._next_pass is not None

    def note_ask(self, waiter: Waiter) -> None:
        """See :class:`PermitClient`."""
        # Each lane is a group of its own, so that the asked tickets of a group do not hold back a more urgent one.
        lane = f"{waiter.priority} {waiter.group}"
        entry = self._backlog_entries[waiter.number] = Waiter("", lane, waiter.priority, waiter.since, waiter.number)
        self._backlog.add(entry)
        self._ask_soon()

    def note_start(self, waiter: Waiter) -> None:
        """See :class:`PermitClient`."""
        self._held[waiter.number].start()

    def note_release(self, waiter: Waiter) -> None:
        """See :class:`PermitClient`."""
        waiter.state, number = RELEASED, waiter.number
        self._ask_soon()  # first, so that the server hears of the next ticket when it hears of this release
        if number in self._backlog_entries:
            self._leave_backlog(number)
        if (ticket := self._held.pop(number, None) or self._asked.pop(number, None)) is not None:
            ticket.release()

    def _leave_backlog(self, number: int) -> None:
        self._backlog.remove(self._backlog_entries.pop(number))
        self._expected_until.pop(number, None)

    def _ask_soon(self) -> None:
        if self._next_pass is not None:
            self._next_pass.cancel()
        self._next_pass = asyncio.get_running_loop().call_soon(self._ask_next)

    def _ask_next(self) -> None:
        self._next_pass = None
        if not self._free_permits:
            return
        now = time.monotonic()
        for number in [number for number, until in self._expected_until.items() if until <= now]:
            del self._expected_until[number]
            self._missed_grants += 1
        # The misses double the number of asks in each round, so a thousand full groups are passed in ten rounds.
        wanted = max(self._free_permits, self._missed_grants)
        for entry in self._backlog.grant(wanted - len(self._expected_until), now):
            waiter, notify = self.tickets[entry.number].waiter, functools.partial(self._on_limit_notice, entry.number)
            ticket = self._remote.ask(waiter.name, waiter.group, waiter.priority, waiter.since, notify)
            self._asked[entry.number] = ticket
            self._expected_until[entry.number] = now + EXPECTED_GRANT_SECONDS
        if self._expected_until and self._backlog.lanes:
            seconds = max(next(iter(self._expected_until.values())) - now, 0.001)
            self._next_pass = asyncio.get_running_loop().call_later(seconds, self._ask_next)

    def _on_limit_notice(self, number: int) -> None:
        ticket = self.tickets[number]
        if number not in self._asked:  # a late notice that its turn was near
            return
        if not self._asked[number].is_granted:
            if self._free_permits:
                ticket.notify()
        elif not self._free_permits:
            self._withdraw_asked()
        else:
            self._held[number], self._missed_grants = self._asked.pop(number), 0
            self._leave_backlog(number)
            self._ask_soon()
            ticket.waiter.state = GRANTED
            ticket.notify()
            for entry in () if self._free_permits else self._backlog.take_upcoming(time.monotonic()):
                if (near := self.tickets.get(entry.number)) is not None:
                    near.notify()

    def _withdraw_asked(self) -> None:
        """Take all asked tickets back, because the limit would grant them one after another."""
        while self._asked:
            number, ticket = self._asked.popitem()  # the last one first, so the first one ends up in front
            ticket.release()
            self._backlog_entries[number] = self._backlog.put_back(self._backlog_entries[number])
        self._expected_until.clear()
