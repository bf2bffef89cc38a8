"""The component of a limit. Its single instance, the *server*, decides who gets a permit.

Workers request permits for steps and ``acquire()`` blocks with *tickets*, which are not stored. Each worker receives
its grants on a stream. A new server grants nothing until every worker that can host the limit has opened its stream and
reported which permits it holds. From then on, the worker ignores the former server. A worker's permits are freed when
its session ends.

A permit for a whole workflow run is requested by messages, and the request is stored in the map ``runs``. The run sends
``enqueue``, and the server grants the permit with ``admit``. If the limit has a rate, the run then reports its start
with ``confirm``. The run's last commit sends ``leave``, which frees the permit. While permits are free, a new run
needs none of these messages; see ``direct.py``.

The server writes outside of its calls' transactions, so that a grant never waits for a transaction. Still, no
message is acknowledged before its effect is stored, because the acknowledging commit is queued after the handler's
write. Each handler may be repeated at any time. For example, if a late duplicate of ``enqueue`` queues a run that has
already left, the run answers ``admit`` with another ``leave``.

A permit counts against a rate from the moment it is granted. Once the server learns that the work has started, the
permit counts for one more window of the rate. The real start lies between the grant and that report, so no network
delay can bring two starts closer together than the rate allows. The record of the starts is durable before a grant is
sent.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import heapq
import itertools
import math
import operator
import time
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Final

import msgspec

from quorate.app.common.batches import in_batches
from quorate.app.core._core import Batch, Changes, new_message_id
from quorate.app.core.records.messages import StoredMessage
from quorate.app.limits.client import HEARTBEAT_SECONDS, LimitClients
from quorate.app.limits.queue import WaitQueue
from quorate.app.limits.records import (
    GRANTED,
    PREFIX,
    PRIORITY_MAX,
    STARTED,
    VERSION,
    WAITING,
    Bounds,
    DirectAsk,
    Lane,
    LimitHolder,
    LimitRecord,
    LimitStatus,
    Turns,
    Waiter,
    split_run_name,
)
from quorate.app.limits.starts import Starts
from quorate.app.model.clock import Alarm
from quorate.app.model.component import Component
from quorate.app.model.methods import call, read, stream, tolerates_duplicates
from quorate.app.model.retry import Retry
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.invocation import Refused
from quorate.app.state.store import Entry
from quorate.errors import Moved, Overloaded, QuorateError, Unsupported

__all__ = ["LimitServer"]

GRANTS_PER_PASS_MAX: Final = 200
"""How many permits are granted in one pass of the event loop."""
WRITTEN_RUNS_MAX: Final = 32
LIST_LENGTH_MAX: Final = 100
"""The maximum length of each list that ``look()`` and ``rivals()`` return."""
BLOCKING_RUNS_MAX: Final = 1000
"""``rivals()``, which serves the search for deadlocks, omits a group that is blocked by more runs than this."""
COUNT_SECONDS: Final = 5.0
COUNT_REST_FACTOR: Final = 20
"""The tasks in the backlog are counted every ``COUNT_SECONDS``, but for at most a twentieth of the time."""
RUN_CHECK_SECONDS: Final = 2.0
"""The timeout of a request that checks whether a run exists, and the pause before a retry."""
DIRECT_SECONDS: Final = 1.0
"""A run that has got its permit directly is sent ``admit`` if it has not returned the permit within this time."""
QUEUING_SECONDS: Final = 1.0
"""After a run has had to queue, all runs queue for this long, so that none passes its ``enqueue`` message."""
_DIRECT_PRIORITY: Final = PRIORITY_MAX + 1
"""Until ``admit`` is sent, a direct holder is stored as a waiter with this priority, and with its own as ``number``."""
_RUNS_MAP: Final = "runs"
_RETRY_FOREVER: Final = Retry(attempts=None)

_encode: Final = msgspec.msgpack.Encoder().encode


@dataclass(eq=False)
class _WorkerLink:
    """The server's view of one worker: its latest stream for grants, and its requests for permits (*tickets*)."""

    number: int
    """The number of the stream. Each new stream of the worker has a higher one."""
    bounds: Bounds
    tickets: dict[int, Waiter] = field(default_factory=dict)
    sequence: int = 0
    """The number of the last update that was applied."""
    turns: Turns = field(default_factory=Turns)
    """The next message for the worker: which of its tickets are granted, and which will probably be granted soon."""
    wakeup: asyncio.Event = field(default_factory=asyncio.Event)
    is_open: bool = True
    sent: int = 0
    """How many messages the server has sent on the stream."""
    received: int = 0
    """How many of the sent messages the worker has acknowledged."""


class LimitServer(Component[None]):
    """Grants the permits of one limit. It is the only instance of the limit's component."""

    schema = VERSION

    clients: LimitClients
    _activation: Activation = None  # type: ignore[assignment]

    async def on_activate(self) -> None:
        """Load the workflow runs that hold or wait for a permit, and the recent starts that count against a rate."""
        state, environment = self._activation.state, self._activation.environment
        self._name, self._table, self._clock = (
            state.definition.name,
            self.clients.watcher.table,
            environment.runtime.clock,
        )
        self._queue = WaitQueue(Bounds())
        self._links: dict[int, _WorkerLink] = {}
        """The stream and the tickets of each worker, by the worker's session."""
        self._runs: dict[str, Waiter] = {}
        self._runs_per_workflow = Counter[str]()
        self._unstarted_holders: set[Waiter] = set()
        """The holders that have not reported their start yet. They count against each rate."""
        self._missing_workers: list[str] = []
        self._knows_all_holders = self._is_grant_scheduled = False
        self._alarm: tuple[float, Alarm] | None = None
        self._seen_placement_changes = -1
        self._queuing_until = math.inf
        self._stored_tasks = 0
        """How many tasks with this limit waited in the backlog without a ticket when they were last counted."""
        while state.key.queue:  # wait for the last writes of an earlier instance
            await state.key.queue[-1].wait()
        await state.prepare()
        self._record = await state.get(LimitRecord, default=LimitRecord(VERSION))
        self._starts = Starts(self._record.starts)
        runs = []
        async for name, run in state.map(_RUNS_MAP, Waiter).items():
            run.name = name
            if run.state == WAITING and run.priority == _DIRECT_PRIORITY:
                run.state, run.priority = STARTED, run.number
                environment.deadlines.add(time.monotonic() + DIRECT_SECONDS, self._admit_direct_holder, run)
            runs.append(run)
        # Two stable sorts, because one combined key would allocate a tuple for each run.
        for field_name in ("number", "since"):
            runs.sort(key=operator.attrgetter(field_name))
        for run in runs:
            self._add_run(run)
        self._last_queued_run = runs[-1] if runs else None
        self._removed_runs_check = environment.tasks.start(self._forget_removed_runs(runs))
        self._task_counter = environment.tasks.repeat(self._count_stored_tasks)
        self.clients.servers[self] = None
        self._hold = self._activation.hold(self)  # keeps the server active; may call close() at once, so it comes last
        self.apply_placement_changes()

    async def _forget_removed_runs(self, runs: list[Waiter]) -> None:
        """Free the permits of runs that were removed with their workflow while no server ran.

        ``runs`` is sorted oldest first. A workflow of the same name may have been declared again since, but its runs
        are all newer than the removed ones. So once a run is found to exist, later runs of its workflow are skipped.
        """
        unchecked_workflows = self._runs_per_workflow.keys() & self.clients.host.definitions.keys()
        for run in runs:
            if not unchecked_workflows:
                return
            if (workflow := split_run_name(run.name)[0]) not in unchecked_workflows:
                continue
            if await self._run_exists(run):
                unchecked_workflows.remove(workflow)
            elif run.name in self._runs and self._may_grant():
                # Count a start against the rate, to be safe. The run may instead have started and ended normally, while
                # the ``confirm`` message that reports its start is still in flight.
                self._count_start(run)
                self._remove_runs([run.name])
                self._write(self._add_record_to(Changes()))
                self._grant_soon()

    async def _run_exists(self, run: Waiter) -> bool:
        workflow, token, id = split_run_name(run.name)
        definition, key = self.clients.host.definitions[workflow], id.encode()
        reference = self.clients.caller.reference(definition, key, definition.slot_of(key), RUN_CHECK_SECONDS)
        while run.name in self._runs:
            try:
                return bool(await self.clients.caller.call(reference, definition.methods["has_token"], (token,), {}))
            except QuorateError:
                await asyncio.sleep(RUN_CHECK_SECONDS)
        return False

    # Called by the activation and the worker

    def close(self) -> None:
        """Grant nothing more, because the instance is being deactivated."""
        self.clients.servers.pop(self, None)
        self._task_counter.cancel()
        self._removed_runs_check.cancel()
        if self._alarm is not None:
            self._alarm[1].cancel()

    async def finish(self, deadline: float) -> None:
        """Close the server. The deactivation has nothing to wait for."""
        self.close()

    @property
    def is_busy(self) -> bool:
        """Whether a grant is scheduled, being stored, or in flight to a worker."""
        links = [link for link in self._links.values() if link.is_open]
        is_sending = any(link.wakeup.is_set() or link.sent > link.received for link in links)
        return self._is_grant_scheduled or is_sending or bool(self._activation.state.key.queue)

    def apply_placement_changes(self) -> None:
        """Free the permits of the sessions that have ended, and of the workflows that were removed."""
        table = self._table
        if self._seen_placement_changes == table.placement_changes or self._activation.ending is not None:
            return
        self._seen_placement_changes = table.placement_changes
        for session in self._links.keys() - {worker.session for worker in table.workers.values()}:
            self._drop_link(session)
        if removed := self._runs_per_workflow.keys() - table.declarations.keys():
            self._remove_runs([name for name in self._runs if split_run_name(name)[0] in removed])
        self._apply_worker_reports()

    # Called by the clients in workers

    @stream
    async def attend(self, session: int, number: int, bounds: Bounds, tickets: list[Waiter]) -> AsyncIterator[Turns]:
        """Open a worker's stream: replace all tickets of its session with ``tickets``, and yield their grants.

        ``number`` identifies the stream, and is higher for each new stream of the worker.
        """
        if all(worker.session != session for worker in self._table.workers.values()):
            raise Refused(Overloaded(f"{self._name} does not know this worker's session yet; try again"))
        if session in self._links:
            if self._links[session].number >= number:
                raise Refused(Unsupported(f"{self._name} has had a later stream of this worker"))
            self._drop_link(session)
        link = self._links[session] = _WorkerLink(number, bounds)
        self._add_tickets(link, session, tickets)
        self._apply_worker_reports()
        deadlines = self._activation.environment.deadlines
        try:
            while self._links.get(session) is link:
                turns, link.turns, link.sent = link.turns, Turns(), link.sent + 1
                turns.has_rate = bool(self._queue.bounds.rates)
                # A rate needs the report of each start. A test's clock would not wait for DIRECT_SECONDS.
                turns.grants_directly = not (turns.has_rate or self._clock.is_manual)
                link.wakeup.clear()
                yield turns
                deadlines.add(time.monotonic() + HEARTBEAT_SECONDS, asyncio.Event.set, link.wakeup)
                await link.wakeup.wait()
                deadlines.remove(link.wakeup)
        finally:  # the worker can receive no more grants, so drop its waiters; its holders keep their permits
            deadlines.remove(link.wakeup)
            link.is_open = False
            for ticket in [ticket for ticket in link.tickets.values() if ticket.state == WAITING]:
                self._queue.remove(link.tickets.pop(ticket.number))

    @read
    async def update(
        self, session: int, number: int, sequence: int, asks: list[Waiter], starts: list[int], releases: list[int],
        received: int,
    ) -> bool:  # fmt: skip
        """Apply the changes to a worker's tickets. Return False if the worker has to open a new stream.

        ``number`` identifies the stream, and ``sequence`` numbers the updates within it. ``asks`` are new tickets;
        ``starts`` and ``releases`` are ticket numbers. ``received`` counts the stream's messages that have arrived.
        """
        link = self._links.get(session)
        if link is None or link.number != number or not link.is_open:
            return False
        if sequence > link.sequence:  # otherwise this is a duplicate, because reads may be retried
            link.sequence, link.received = sequence, received
            self._add_tickets(link, session, asks)
            self._count_start(*filter(None, map(link.tickets.get, starts)))
            for ticket in filter(None, [link.tickets.pop(released, None) for released in releases]):
                if ticket.state == GRANTED:
                    self._queue.record_unused_grant(time.monotonic())
                self._unstarted_holders.discard(ticket)
                self._queue.remove(ticket)
            self._grant_permits()
            # Once all holders have started, reset the stored ``unstarted``. Otherwise the next server would count their
            # starts against the rate a second time.
            if self._record.unstarted and not self._unstarted_holders and self._may_grant():
                self._write(self._add_record_to(Changes()))
        return True

    def _add_tickets(self, link: _WorkerLink, session: int, tickets: list[Waiter]) -> None:
        for ticket in tickets:
            # Skip tickets in the state RELEASED. When a worker retries a call, it encodes each ticket's current state,
            # and it may have released the ticket since the first try.
            if ticket.state <= STARTED:
                ticket.session, link.tickets[ticket.number] = session, ticket
                self._queue.add(ticket)
                if ticket.state == GRANTED:
                    self._unstarted_holders.add(ticket)

    def _drop_link(self, session: int) -> None:
        """Forget a worker's stream, and free all permits of its session."""
        link = self._links.pop(session)
        for ticket in link.tickets.values():
            self._count_start(ticket)  # to be safe: its work may have started before the worker could report it
            self._queue.remove(ticket)
        link.tickets.clear()
        link.wakeup.set()

    def _apply_worker_reports(self) -> None:
        """Apply the strictest bounds that any worker declares, and check whether all have reported their holders."""
        workers = [worker for worker in self._table.workers.values() if self._name in worker.offers]
        missing = sorted(worker.name for worker in workers if worker.session not in self._links)
        reported = Bounds.strictest(link.bounds for link in self._links.values())
        # A worker that has just joined may declare the bounds of one that has just left.
        self._queue.set_bounds(Bounds.strictest([reported, self._queue.bounds]) if missing else reported)
        self._missing_workers = missing if not self._knows_all_holders or self._queue.bounds != reported else []
        if not self._knows_all_holders:
            # A table that is older than the claim may lack workers, even this one. Once it shows the claim, this
            # worker's client opens a new stream, which repeats the check.
            claim = self._table.claim(self._name, 0)
            if not self._missing_workers and claim is not None and claim.epoch == self._activation.owned.epoch:
                self._knows_all_holders, self._queuing_until = True, time.monotonic() + QUEUING_SECONDS
                # The former server stored how many holders had not reported their start. Each may have started since,
                # so count them all against the rate now. A holder that has not started yet thus counts twice, because
                # its worker has reported it again. That errs on the safe side.
                self._add_starts(self._record.unstarted)
        self._grant_soon()

    # New runs that ask directly

    @read
    async def grant_directly(self, asks: list[DirectAsk], releases: list[str]) -> list[bool]:
        """Free the permits of ended runs, and give free permits to new runs. Return which of those have got one."""
        self._remove_runs(releases)
        self._grant_permits()
        queue, state, now, since = self._queue, self._activation.state, time.monotonic(), self._clock.now()
        is_open, holders = self._may_grant() and since >= self._paused_until and not queue.bounds.rates, list[Waiter]()
        for name, group, priority in [ask for ask in asks if ask[0] not in self._runs]:  # reads may be retried
            if not (is_open and queue.has_free_permit(group)):
                self._queuing_until = max(self._queuing_until, now + QUEUING_SECONDS)
            elif now >= self._queuing_until:
                self._add_run(run := Waiter(name, group, priority, since, 0, STARTED))
                holders.append(Waiter(name, group, _DIRECT_PRIORITY, since, priority))
                self._activation.environment.deadlines.add(now + DIRECT_SECONDS, self._admit_direct_holder, run)
        self._store_runs(holders)
        queue.count_grants(now, len(holders))
        if any(grants := [name in self._runs for name, _, _ in asks]):
            if state.refusal is not None or not state.key.is_loaded:
                raise Refused(state.key.discarded())
            if state.key.queue:
                await self._wait_for_commit(state.key.queue[-1])
        return grants

    def _admit_direct_holder(self, run: Waiter) -> None:
        if self._activation.ending is None:  # otherwise the next server does this
            self._admit(run)

    # Messages from runs

    @call(idempotent=True, retry=_RETRY_FOREVER)
    @tolerates_duplicates
    async def enqueue(self, name: str, group: str, priority: int, since: float) -> None:
        """Add a run to the queue."""
        if name not in self._runs:
            number = (
                self._last_queued_run.number + 1
                if self._last_queued_run is not None and self._last_queued_run.since == since
                else 0
            )
            run = self._last_queued_run = Waiter(name, group, priority, since, number)
            self._add_run(run)
            self._store_runs([run])
            self._grant_soon()

    @call(idempotent=True, retry=_RETRY_FOREVER)
    @tolerates_duplicates
    async def confirm(self, name: str) -> None:
        """Handle a run's report that it has started with its permit: count the start against the limit's rates."""
        if (run := self._runs.get(name)) is not None and run.state == GRANTED:
            self._count_start(run)
            self._write(self._add_record_to(self._changes_for_runs([run])))
            self._grant_soon()

    @call(idempotent=True, retry=_RETRY_FOREVER)
    @tolerates_duplicates
    async def leave(self, name: str) -> None:
        """Free the permit of a run, or end its wait."""
        self._remove_runs([name])
        self._grant_soon()

    def _add_run(self, run: Waiter) -> None:
        self._runs[run.name] = run
        self._runs_per_workflow[split_run_name(run.name)[0]] += 1
        self._queue.add(run)
        if run.state == GRANTED:
            self._unstarted_holders.add(run)

    def _remove_runs(self, names: list[str]) -> None:
        runs = [self._runs.pop(name) for name in names if name in self._runs]
        for run in runs:
            self._runs_per_workflow[workflow := split_run_name(run.name)[0]] -= 1
            if not self._runs_per_workflow[workflow]:
                del self._runs_per_workflow[workflow]
            self._unstarted_holders.discard(run)  # count no start: a run that has started reports that with ``confirm``
            self._queue.remove(run)
            self._activation.environment.deadlines.remove(run)
        self._store_runs(runs)

    def _admit(self, run: Waiter) -> None:
        """Store that a run has its permit, and send it ``admit`` in the same commit."""
        workflow, token, id = split_run_name(run.name)
        if not self._queue.bounds.rates:
            self._count_start(run)
        changes, arguments = self._changes_for_runs([run]), _encode((token, run.state == GRANTED))
        changes.messages.append(
            StoredMessage(new_message_id(), workflow, id.encode(), "", "admit", arguments, self._clock.now())
        )
        self._write(changes)

    # Called by programs and operators

    @call(idempotent=True)
    async def pause(self, seconds: float | None) -> None:
        """Delay new starts for at least ``seconds`` from now. None ends the pause."""
        record = self._record
        record.paused_until = 0.0 if seconds is None else max(record.paused_until, self._clock.now() + seconds)
        if (batch := self._write(self._add_record_to(Changes()))) is None:
            raise Refused(self._activation.state.key.discarded())
        self._grant_soon()
        await self._wait_for_commit(batch)

    @read
    async def look(self) -> LimitStatus:
        """Return the limit's status, including its holders and the number of waiters in each group."""
        await self._count_stored_tasks()
        worker_names, now = {worker.session: worker.name for worker in self._table.workers.values()}, self._clock.now()
        holders = (
            LimitHolder(
                holder.name if holder.session else _describe_run(holder.name), holder.group, holder.priority, worker
            )
            for holder in itertools.islice(self._queue.holders, LIST_LENGTH_MAX)
            for worker in [worker_names.get(holder.session, "")]
        )
        top = heapq.nlargest(LIST_LENGTH_MAX, self._queue.lanes.values(), key=lambda lane: (lane.priority, lane.size))
        lanes = (Lane(lane.group, lane.priority, lane.size, max(now - lane.oldest.since, 0.0)) for lane in top)
        return msgspec.structs.replace(self.summary(), holders=tuple(holders), lanes=tuple(lanes))

    async def _count_stored_tasks(self) -> float:
        """Count the tasks that wait for this limit in the backlog, and return the seconds until the next count."""
        began, count_waiting = time.monotonic(), self.clients.count_waiting_tasks
        if count_waiting is None:
            return math.inf
        counts = {}
        with contextlib.suppress(QuorateError):  # the health report shows an outage of the store
            if self._queue.lanes:  # otherwise the tasks wait for a worker, and not for the limit
                counts = await count_waiting(self._name.removeprefix(PREFIX))
            waiters = itertools.chain.from_iterable(self._queue.lanes.values()) if counts else ()
            with_tickets = sum(waiter.name.partition(" ")[0] in counts for waiter in waiters)
            self._stored_tasks = max(sum(counts.values()) - with_tickets, 0)
        return max(COUNT_SECONDS, COUNT_REST_FACTOR * (time.monotonic() - began))

    @read
    async def rivals(self, group: str | None) -> list[tuple[str, list[str]]]:
        """Return the groups whose queued runs are blocked only by other runs, each with the blocking runs' names.

        The search for deadlocks calls this. With a ``group``, only that group is examined. With None, the result may
        list only some of the blocked groups.
        """
        queue = self._queue
        groups = (
            [group] if group is not None else (lane.group for lane in queue.lanes.values() if not lane.oldest.session)
        )
        is_full, by_group = (len(queue.holders) >= (queue.bounds.concurrency or math.inf), dict[str, list[Waiter]]())
        for holder in queue.holders if group is None else [one for one in queue.holders if one.group == group]:
            by_group.setdefault(holder.group, []).append(holder)
        blocked = (
            (one, by_group[one] if queue.is_full(one) else list(queue.holders))
            for one in groups
            if is_full or queue.is_full(one)
        )
        return [
            (one, [holder.name for holder in holders])
            for one, holders in itertools.islice(blocked, LIST_LENGTH_MAX if queue.bounds.per_group else 1)
            if len(holders) <= BLOCKING_RUNS_MAX and not any(holder.session for holder in holders)
        ]

    def summary(self) -> LimitStatus:
        """Return the limit's status with only its totals, and no lists of holders or waiting groups."""
        queue, now = self._queue, self._clock.now()
        running = sum(holder.session != 0 for holder in queue.holders)
        admitted, tickets = (len(queue.holders) - running, sum(len(link.tickets) for link in self._links.values()))
        waiting = tickets - running + (self._stored_tasks if queue.lanes else 0)
        oldest_since = min((lane.oldest.since for lane in queue.lanes.values()), default=now)
        return LimitStatus(
            self._name.removeprefix(PREFIX), queue.bounds, running, waiting, admitted,
            len(self._runs) - admitted, max(now - oldest_since, 0.0), queue.grants_per_second(time.monotonic()),
            max(self._paused_until - now, 0.0), tuple(self._missing_workers),
        )  # fmt: skip

    # Granting

    @property
    def _paused_until(self) -> float:
        """When the pause ends. If no worker declares the limit any more, this is 0, so that queued runs can start."""
        is_retired = self._knows_all_holders and self._queue.bounds == Bounds()
        return 0.0 if is_retired else self._record.paused_until

    def _grant_soon(self) -> None:
        if not self._is_grant_scheduled:
            self._is_grant_scheduled = True
            self._activation.environment.tasks.loop.call_soon(self._run_scheduled_grant)

    def _run_scheduled_grant(self) -> None:
        self._is_grant_scheduled = False
        self._grant_permits()

    def _grant_permits(self) -> None:
        queue, now = self._queue, self._clock.now()
        if not (queue.lanes and self._knows_all_holders and self._may_grant()):
            return
        if now < self._paused_until:
            self._set_alarm(self._paused_until)
            return
        starts_left = [
            (count - len(self._unstarted_holders) - self._starts.count(now, per), per)
            for count, per in queue.bounds.rates
        ]
        granted = queue.grant(min([GRANTS_PER_PASS_MAX, *(left for left, _ in starts_left)]), time.monotonic())
        if exhausted_windows := [per for left, per in starts_left if left <= len(granted)]:
            self._set_alarm(min(self._starts.next_expiry(now, per) for per in exhausted_windows))
        elif len(granted) == GRANTS_PER_PASS_MAX:
            self._grant_soon()
        self._unstarted_holders.update(granted)
        for run in [waiter for waiter in granted if not waiter.session]:
            self._admit(run)
        if not (tickets := [(self._links[ticket.session], ticket.number) for ticket in granted if ticket.session]):
            return
        send = functools.partial(self._send_grants, tickets)
        if not starts_left:
            send(None)
        elif (batch := self._write(self._add_record_to(Changes()))) is not None:
            batch.callbacks.append(send)

    def _send_grants(self, tickets: list[tuple[_WorkerLink, int]], error: QuorateError | None) -> None:
        if error is None:
            for link, number in tickets:
                if not link.turns.granted:
                    link.wakeup.set()
                link.turns.granted.append(number)
            for ticket in self._queue.take_waiters_to_notify(time.monotonic()):
                if ticket.session:
                    self._links[ticket.session].turns.soon.append(ticket.number)
                    self._links[ticket.session].wakeup.set()

    def _set_alarm(self, at: float) -> None:
        def ring() -> None:
            self._alarm = None
            self._grant_permits()

        if at < (math.inf if self._alarm is None else self._alarm[0]):
            if self._alarm is not None:
                self._alarm[1].cancel()
            self._alarm = at, self._clock.call_later(min(at - self._clock.now(), 86_400.0), ring)

    def _count_start(self, *holders: Waiter) -> None:
        """Count the start of each permit holder against the limit's rates, unless it is already counted."""
        uncounted = {holder for holder in holders if holder.state == GRANTED}
        for holder in uncounted:
            holder.state = STARTED
        self._unstarted_holders -= uncounted
        self._add_starts(len(uncounted))

    def _add_starts(self, count: int) -> None:
        """Count ``count`` starts against the limit's rates, as of now."""
        if not self._knows_all_holders:  # the rate may not be known yet
            self._record.unstarted += count
        elif count and (windows := [per for _, per in self._queue.bounds.rates]):
            self._starts.add(self._clock.now(), count, shortest=min(windows), longest=max(windows))

    # Storing

    def _may_grant(self) -> bool:
        """Return whether this instance may still grant permits: it is active, and its worker has a session."""
        # The placement table may show the end of this worker's session before the worker notices it. The server then
        # forgets the bounds that this worker has declared. If no other worker has reported bounds, the server would
        # grant without any, so it must stop.
        is_member = self.clients.worker_name() in self._table.workers
        return self._activation.ending is None and self.clients.host.is_alive() and is_member

    def _store_runs(self, runs: list[Waiter]) -> None:
        for batch in in_batches(runs, min(self._activation.state.key.slot.storage.store.entries_max, WRITTEN_RUNS_MAX)):
            self._write(self._changes_for_runs(batch))

    def _changes_for_runs(self, runs: list[Waiter]) -> Changes:
        """Return the changes that store the requests of runs, or that delete them if the runs have left."""
        head, changes = self._activation.state.key.latest, Changes()
        generation = head.generation(_RUNS_MAP)
        for run in runs:
            value = _encode(msgspec.structs.replace(run, name="")) if run.name in self._runs else None
            changes.add(Entry("item", f"{_RUNS_MAP}/{generation}/{run.name}".encode(), value))
        if _RUNS_MAP not in (head.generations or ()):
            changes.generations[_RUNS_MAP] = generation
        return changes

    def _add_record_to(self, changes: Changes) -> Changes:
        """Add the limit's record, with its pause and its recent starts, to ``changes``, and return ``changes``."""
        record = self._record
        record.starts = list(self._starts.buckets)
        if self._knows_all_holders:
            record.unstarted = sum(waiter.session != 0 for waiter in self._unstarted_holders)
        changes.fields.update(schema=VERSION, value=(msgspec.Raw(_encode(record)),))
        return changes

    def _write(self, changes: Changes) -> Batch | None:
        """Queue a commit. If it fails, this instance is replaced, and none of its later commits is stored."""
        state = self._activation.state
        try:
            if state.refusal is not None or not state.key.is_loaded:
                raise Moved("an earlier commit has failed")
            batch = state.key.submit(changes, merge=True)
        except QuorateError:
            state.mark_stale()
            return None
        batch.callbacks.append(self._check_commit)
        return batch

    async def _wait_for_commit(self, batch: Batch) -> None:
        """Wait for a commit. It is outside the call's transaction, so the reply would not wait for it."""
        try:
            await batch.wait()
        except QuorateError as error:
            raise Refused(error) from None

    def _check_commit(self, error: QuorateError | None) -> None:
        if error is not None:
            self._activation.state.mark_stale()


def _describe_run(name: str) -> str:
    workflow, _, id = split_run_name(name)
    return f"{workflow} {id!r}"
