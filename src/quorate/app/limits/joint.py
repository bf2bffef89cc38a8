"""The permits of a step that has both ``concurrency=`` and a limit.

A *ticket* is one request for permits. It gets the permit of ``concurrency=`` and that of the limit at the same
moment, and never holds only one. It first waits in the *backlog*, a queue inside the worker.

::

    in the backlog ──the worker has room──▶ asked at the limit ──granted, and there is still room──▶ holds both
          ▲                                          │
          └──────granted, but the worker is full─────┘

A worker is *full* if all permits of ``concurrency=`` are held. A full worker asks the limit for nothing. Otherwise it
passes one ticket on to the limit for each of its own free permits, in the order that ``queue.py`` defines. If the limit
does not grant a ticket at once, perhaps because the ticket's group has reached ``per_group``, the ticket stays in the
limit's queue, and the worker passes further tickets on. If a grant arrives while the worker is full, the worker returns
the permit, and withdraws all its tickets that wait at the limit. So a full worker wastes only that grant and any others
that were already in flight.

The limit's server sees only ordinary requests and releases. A ticket that is released before its work has started does
not count against a rate. A withdrawn ticket keeps its original time, and so regains its position in the limit's queue.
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
"""If the limit has not granted a ticket after this long, assume that the ticket has to wait, and request another. If
the grant was only slow, the worker may get one grant more than it can use."""


@final
class JointClient(PermitClient):
    """Grants two permits together: one of a shared limit, and one of the ``concurrency`` permits of this worker."""

    def __init__(self, concurrency: int, remote: RemoteClient) -> None:
        super().__init__()
        self._concurrency = concurrency
        self._remote = remote
        self._backlog = WaitQueue(Bounds(per_group=min(concurrency, remote.bounds.per_group or concurrency)))
        """The local queue that chooses the next ticket to pass on to the limit.

        A "grant" of this queue means that the ticket is passed on. The queue's ``per_group`` therefore bounds how many
        tickets of one group and priority wait at the limit.
        """
        self._backlog_entries: dict[int, Waiter] = {}
        """The backlog's entry for each waiting ticket. In this dict and the next three, the key is the ticket's number.
        """
        self._pending_requests: dict[int, Ticket] = {}
        """The requests to the limit that have not been granted yet."""
        self._granted_requests: dict[int, Ticket] = {}
        """The requests to the limit that have been granted. Each also takes one permit of ``concurrency=``."""
        self._grant_expected_until: dict[int, float] = {}
        """For each ticket whose grant may be in flight, the time until which the grant is expected."""
        self._missed_grants = 0
        """How many expected grants have failed to arrive since the last grant."""
        self._next_requests_handle: asyncio.Handle | None = None
        """The scheduled call of ``_ask_next``, which requests permits from the limit for further tickets."""
        remote.joint_clients.append(self)

    @property
    def waits_for_step_concurrency(self) -> bool:
        """Whether all permits of the step's own ``concurrency=`` are held."""
        return not self._free_permits

    @property
    def _free_permits(self) -> int:
        return self._concurrency - len(self._granted_requests)

    @property
    def is_busy(self) -> bool:
        """Whether this client is about to pass more tickets on to the limit."""
        return self._next_requests_handle is not None

    def note_ask(self, waiter: Waiter) -> None:
        """Add a new ticket to the backlog, from which it is later passed on to the limit."""
        # In the backlog, treat each pair of a priority and a group as a separate group. Otherwise a group's
        # low-priority tickets that wait at the limit could use up per_group, and block its high-priority tickets.
        pair = f"{waiter.priority} {waiter.group}"
        entry = self._backlog_entries[waiter.number] = Waiter("", pair, waiter.priority, waiter.since, waiter.number)
        self._backlog.add(entry)
        self._ask_soon()

    def note_start(self, waiter: Waiter) -> None:
        """Report the start of a ticket's work to the limit."""
        self._granted_requests[waiter.number].start()

    def note_release(self, waiter: Waiter) -> None:
        """Remove a ticket from the backlog, and release its request or permit at the limit."""
        waiter.state, number = RELEASED, waiter.number
        self._ask_soon()  # before the release, so that one update carries both the release and the next request
        if number in self._backlog_entries:
            self._leave_backlog(number)
        if (ticket := self._granted_requests.pop(number, None) or self._pending_requests.pop(number, None)) is not None:
            ticket.release()

    def _leave_backlog(self, number: int) -> None:
        self._backlog.remove(self._backlog_entries.pop(number))
        self._grant_expected_until.pop(number, None)

    def _ask_soon(self) -> None:
        if self._next_requests_handle is not None:
            self._next_requests_handle.cancel()
        self._next_requests_handle = asyncio.get_running_loop().call_soon(self._ask_next)

    def _ask_next(self) -> None:
        self._next_requests_handle = None
        if not self._free_permits:
            return
        now = time.monotonic()
        for number in [number for number, until in self._grant_expected_until.items() if until <= now]:
            del self._grant_expected_until[number]
            self._missed_grants += 1
        # A request may be unanswered because its group has reached per_group, so try the tickets of other groups. Send
        # as many new requests as have gone unanswered. That doubles the total each time, so about ten calls of this
        # method are enough to get past 1,000 full groups.
        wanted_in_flight = max(self._free_permits, self._missed_grants)
        for entry in self._backlog.grant(wanted_in_flight - len(self._grant_expected_until), now):
            waiter, notify = self.tickets[entry.number].waiter, functools.partial(self._on_limit_notice, entry.number)
            ticket = self._remote.ask(waiter.name, waiter.group, waiter.priority, waiter.since, notify)
            self._pending_requests[entry.number] = ticket
            self._grant_expected_until[entry.number] = now + EXPECTED_GRANT_SECONDS
        if self._grant_expected_until and self._backlog.lanes:
            seconds = max(next(iter(self._grant_expected_until.values())) - now, 0.001)
            self._next_requests_handle = asyncio.get_running_loop().call_later(seconds, self._ask_next)

    def _on_limit_notice(self, number: int) -> None:
        """Handle the limit's notice that the ticket ``number`` is granted, or soon will be."""
        ticket = self.tickets[number]
        if number not in self._pending_requests:
            return  # a "granted soon" notice has arrived after the ticket was granted or withdrawn
        if not self._pending_requests[number].is_granted:
            if self._free_permits:
                ticket.notify()
        elif not self._free_permits:
            self._withdraw_requests()
        else:
            self._granted_requests[number], self._missed_grants = self._pending_requests.pop(number), 0
            self._leave_backlog(number)
            self._ask_soon()
            ticket.waiter.state = GRANTED
            ticket.notify()
            for entry in () if self._free_permits else self._backlog.take_waiters_to_notify(time.monotonic()):
                if (upcoming := self.tickets.get(entry.number)) is not None:
                    upcoming.notify()

    def _withdraw_requests(self) -> None:
        """Move all tickets that wait at the limit back to the backlog, because this worker has no free permit.

        Otherwise the limit would keep granting permits that this worker cannot use.
        """
        while self._pending_requests:
            # Take the newest request first, so that the oldest ends up at the front of the backlog.
            number, ticket = self._pending_requests.popitem()
            ticket.release()
            self._backlog_entries[number] = self._backlog.put_back(self._backlog_entries[number])
        self._grant_expected_until.clear()
