"""The tickets of one worker. A ticket is a request for a permit. It lives in memory only, so its permit ends with the
worker's session.

A :class:`RemoteClient` keeps a stream open on which the limit's server sends grants. The client sends all its tickets
when it opens the stream, and then sends their changes in numbered updates. If the stream breaks, the client opens a new
one in the same way, so the server always learns all tickets. The client never accepts a grant from an earlier stream.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol, final

import msgspec

from quorate.app.calling.caller import Caller
from quorate.app.health.status import LimitLoad
from quorate.app.limits.direct import ANSWER_SECONDS, DirectPermits
from quorate.app.limits.queue import WaitQueue
from quorate.app.limits.records import GRANTED, RELEASED, STARTED, WAITING, Bounds, LimitStatus, Turns, Waiter
from quorate.app.model.definition import Definition
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.host import Host
from quorate.errors import QuorateError

__all__ = ["HEARTBEAT_SECONDS", "LimitClients", "LocalClient", "PermitClient", "RemoteClient", "Ticket"]

HEARTBEAT_SECONDS: Final = 10.0
"""The server sends a message on each stream at least this often, so that a client can notice a broken stream."""
UPDATE_TIMEOUT_SECONDS: Final = 5.0
RETRY_SECONDS: Final = 0.05
RETRY_SECONDS_MAX: Final = 1.0
STREAM_SECONDS_MIN: Final = 0.1
"""How long a stream must last to count as opened. After a shorter stream, the client pauses before it reconnects,
because a server that cannot write ends every stream at once."""
NEW_TICKETS_MAX: Final = 1000
"""The maximum number of new tickets in one request. Each takes less than 1 KiB."""


@final
class Ticket:
    """A request for a permit.

    ``notify`` is called when the permit is granted. It may also be called shortly before, as an advance notice, so it
    has to check ``is_granted``.
    """

    __slots__ = ("_client", "notify", "waiter")

    def __init__(self, client: PermitClient, waiter: Waiter, notify: Callable[[], None]) -> None:
        self.waiter = waiter
        self.notify = notify
        self._client = client

    @property
    def is_granted(self) -> bool:
        """Whether the ticket has its permit."""
        return self.waiter.state in (GRANTED, STARTED)

    def start(self) -> None:
        """Report that the work begins now. If the limit has a rate, the start counts toward it from this moment."""
        if self.waiter.state == GRANTED:
            self.waiter.state = STARTED
            self._client.note_start(self.waiter)

    def release(self) -> None:
        """Return the permit, or stop waiting for it. Further calls do nothing."""
        if self._client.tickets.pop(self.waiter.number, None) is not None:
            self._client.note_release(self.waiter)


class PermitClient:
    """Base class of the objects from which a worker's steps request permits."""

    def __init__(self) -> None:
        self.tickets: Final[dict[int, Ticket]] = {}
        self._numbers = itertools.count(1)

    @property
    def waits_for_step_concurrency(self) -> bool:
        """Whether tickets now wait because of the step's own ``concurrency=``, rather than because of a limit."""
        return False

    @property
    def is_busy(self) -> bool:
        """Whether there are changes that the limit's server has not received yet. Tests wait until this is false."""
        return False

    def ask(self, name: str, group: str, priority: int, since: float, notify: Callable[[], None]) -> Ticket:
        """Return a new ticket. If its permit is granted at once, ``notify`` is not called."""
        waiter = Waiter(name, group, priority, since, next(self._numbers))
        ticket = self.tickets[waiter.number] = Ticket(self, waiter, _ignore)
        self.note_ask(waiter)
        ticket.notify = notify
        return ticket

    def note_ask(self, waiter: Waiter) -> None:
        """Handle a new ticket."""
        raise NotImplementedError

    def note_start(self, waiter: Waiter) -> None:
        """Handle the start of a ticket's work."""

    def note_release(self, waiter: Waiter) -> None:
        """Handle the release of a ticket, and set its state to ``RELEASED``."""
        raise NotImplementedError


def _ignore() -> None:
    pass


@final
class LocalClient(PermitClient):
    """Grants a fixed number of permits within this worker, for a step's ``concurrency=``."""

    def __init__(self, concurrency: int) -> None:
        super().__init__()
        self._queue = WaitQueue(Bounds(concurrency))

    @property
    def waits_for_step_concurrency(self) -> bool:
        """Always True, because only the step's own ``concurrency=`` applies."""
        return True

    def note_ask(self, waiter: Waiter) -> None:
        """Queue a new ticket, and grant it at once if a permit is free."""
        has_other_waiters = bool(self._queue.lanes)
        self._queue.add(waiter)
        if not has_other_waiters:  # if others wait, either no permit is free, or a grant is already scheduled
            self._grant()

    def note_release(self, waiter: Waiter) -> None:
        """Free the permit, but grant it to another ticket only in the next pass of the event loop.

        A workflow run may release many tickets in a row. A freed permit must not go to a waiting ticket that the run is
        about to release too.
        """
        self._queue.remove(waiter)
        if self._queue.lanes:
            asyncio.get_running_loop().call_soon(self._grant)

    def _grant(self) -> None:
        now = time.monotonic()
        if granted := self._queue.grant(sys.maxsize, now):
            for waiter in (*granted, *self._queue.take_waiters_to_notify(now)):
                if (ticket := self.tickets.get(waiter.number)) is not None:
                    ticket.notify()


@final
class RemoteClient(PermitClient):
    """Requests permits from the server of an app's limit. ``bounds`` are what this worker's code declares."""

    def __init__(self, clients: LimitClients, definition: Definition, bounds: Bounds) -> None:
        super().__init__()
        self._clients = clients
        self._definition = definition
        self.bounds: Final = bounds
        self.joint_clients: Final[list[PermitClient]] = []
        """The clients that request permits through this one: one for each step that also has ``concurrency=``."""
        self.direct: Final = DirectPermits(clients.host.environment.tasks, self._request_directly)
        self._unsent_asks: dict[int, Waiter] = {}
        self._unsent_starts: list[int] = []
        self._unsent_releases: list[int] = []
        self._must_send_update = asyncio.Event()
        self._must_reopen = asyncio.Event()
        self._stream_session_and_owner: object = None
        """What :meth:`_find_session_and_owner` returned when the current stream was opened."""
        self._stream_numbers = itertools.count(1)
        self._received_message_count = 0
        self._is_stream_open = self._is_sending = self._has_rate = False
        clients.watcher.listen(self._reopen_if_outdated)

    @property
    def is_busy(self) -> bool:
        """Whether the stream is not open yet, or there are changes that the server has not received."""
        has_pending_update = self._is_sending or self._must_send_update.is_set()
        return not self._is_stream_open or has_pending_update or any(client.is_busy for client in self.joint_clients)

    def note_ask(self, waiter: Waiter) -> None:
        """Send a new ticket to the server with the next update."""
        self._unsent_asks[waiter.number] = waiter
        self._must_send_update.set()

    def note_start(self, waiter: Waiter) -> None:
        """Report the start of a ticket's work: at once if the limit has a rate, and otherwise with the next update."""
        self._unsent_starts.append(waiter.number)
        if self._has_rate:
            self._must_send_update.set()

    def note_release(self, waiter: Waiter) -> None:
        """Report the release of a ticket, unless the ticket was never sent to the server."""
        waiter.state = RELEASED
        if self._unsent_asks.pop(waiter.number, None) is None:
            self._unsent_releases.append(waiter.number)
            self._must_send_update.set()

    def _find_session_and_owner(self) -> tuple[int, object]:
        """Return this worker's session (0 if it has none), and the record of which worker owns the limit's server."""
        table = self._clients.watcher.table
        worker = table.workers.get(self._clients.worker_name())
        return 0 if worker is None else worker.session, table.claim(self._definition.name, 0)

    def _reopen_if_outdated(self) -> None:
        """Reopen the stream if this worker has a new session, or the server has moved."""
        if self._stream_session_and_owner != self._find_session_and_owner():
            self._must_reopen.set()

    async def run(self) -> None:
        """Keep the stream from the server open, until the task is canceled."""
        tasks, pause = self._clients.host.environment.tasks, RETRY_SECONDS
        while True:
            self._must_reopen.clear()
            session, _ = self._stream_session_and_owner = self._find_session_and_owner()
            listener = tasks.start(self._listen(session, next(self._stream_numbers), pause))
            listener.add_done_callback(lambda _: self._must_reopen.set())
            try:
                await self._must_reopen.wait()
            finally:
                listener.cancel()
            await asyncio.wait([listener])
            pause = RETRY_SECONDS if self._is_stream_open else min(2 * pause, RETRY_SECONDS_MAX)
            self._is_stream_open = False

    def _request_directly(self, *changes: object) -> Awaitable[list[bool]]:
        return self._clients.caller.call(*self._build_call_arguments("grant_directly", ANSWER_SECONDS, *changes))

    def _build_call_arguments(self, method: str, seconds: float, *arguments: Any) -> Any:
        reference = self._clients.caller.reference(self._definition, b"", 0, seconds)
        return reference, self._definition.methods[method], arguments, {}

    async def _listen(self, session: int, stream_id: int, pause: float) -> None:
        """Open a stream, and handle its grants until it ends. If it fails to open, sleep for ``pause`` seconds."""
        host, waiters = self._clients.host, [ticket.waiter for ticket in self.tickets.values()]
        waiters.sort(key=lambda waiter: (waiter.state == WAITING, -waiter.priority, waiter.since))
        initial_count = sum(waiter.state != WAITING for waiter in waiters) + NEW_TICKETS_MAX
        self._unsent_asks = {waiter.number: waiter for waiter in waiters[initial_count:]}
        self._unsent_starts, self._unsent_releases, self._received_message_count = [], [], 0
        arguments = self._build_call_arguments(
            "attend", 3 * HEARTBEAT_SECONDS, session, stream_id, self.bounds, waiters[:initial_count]
        )
        asked_at = time.monotonic()
        with contextlib.suppress(QuorateError), contextlib.ExitStack() as stack:
            stack.callback(setattr, self.direct, "is_offered", False)
            async with contextlib.aclosing(self._clients.caller.stream(*arguments)) as stream:
                async for turns in stream:
                    if not host.is_alive():
                        # This worker's session may have ended, and the server may have granted these permits to others.
                        break
                    if not self._is_stream_open:
                        self._is_stream_open = True
                        self._must_send_update.set()
                        stack.callback(host.environment.tasks.start(self._send_updates(session, stream_id)).cancel)
                    self._handle_grants(turns)
        self._is_stream_open &= time.monotonic() >= asked_at + STREAM_SECONDS_MIN
        if not self._is_stream_open:
            await asyncio.sleep(pause)

    def _handle_grants(self, turns: Turns) -> None:
        self._received_message_count += 1
        self._has_rate, self.direct.is_offered = turns.has_rate, turns.grants_directly
        # A deployment may have just added a rate to the limit. The starts that are not reported yet count against that
        # rate, so report them now.
        if self._has_rate and self._unsent_starts:
            self._must_send_update.set()
        for number in turns.granted:
            if (ticket := self.tickets.get(number)) is not None:
                ticket.waiter.state = GRANTED
                ticket.notify()
        for number in turns.soon:
            if (ticket := self.tickets.get(number)) is not None:
                ticket.notify()
        if self._clients.host.environment.runtime.clock.is_manual:
            # A test's manual clock does not advance until this worker has acknowledged all of the server's messages.
            # So acknowledge `turns` now, with an update that carries the new _received_message_count.
            self._must_send_update.set()

    async def _send_updates(self, session: int, stream_id: int) -> None:
        for sequence in itertools.count(1):
            self._is_sending = False
            await self._must_send_update.wait()
            self._is_sending = True
            asks = [
                self._unsent_asks.pop(number) for number in list(itertools.islice(self._unsent_asks, NEW_TICKETS_MAX))
            ]
            changes = (asks, self._unsent_starts, self._unsent_releases, self._received_message_count)
            self._unsent_starts, self._unsent_releases = [], []
            if not self._unsent_asks:
                self._must_send_update.clear()
            is_stream_current = None
            while is_stream_current is None:
                try:
                    arguments = self._build_call_arguments(
                        "update", UPDATE_TIMEOUT_SECONDS, session, stream_id, sequence, *changes
                    )
                    is_stream_current = await self._clients.caller.call(*arguments)
                except QuorateError:  # retry any error: a lost release would leak a permit
                    await asyncio.sleep(RETRY_SECONDS)
            if not is_stream_current:
                self._must_reopen.set()
                return


class HostedServer(Protocol):
    """The parts of a :class:`LimitServer` that the worker hosting it uses."""

    @property
    def is_busy(self) -> bool: ...
    def summary(self) -> LimitStatus: ...
    def apply_placement_changes(self) -> None: ...


@final
class LimitClients:
    """One worker's client for each limit of its app, and the limit servers that the worker hosts."""

    def __init__(self, host: Host, caller: Caller, watcher: TableWatcher, worker_name: Callable[[], str]) -> None:
        self.host: Final = host
        self.caller: Final = caller
        self.watcher: Final = watcher
        self.worker_name: Final = worker_name
        self.by_component: Final[dict[str, RemoteClient]] = {}
        self.servers: Final[dict[HostedServer, None]] = {}
        self.waiters: Final[dict[asyncio.Future[bool], object]] = {}
        """Maps the future of each waiting ``acquire()`` to its context. The result says whether it got the permit."""
        self.tickets_of_steps: Final[dict[Ticket, object]] = {}
        """Maps each ticket that a step requested with ``acquire()`` to the step's id. It covers only limits with
        ``concurrency`` or ``per_group``, whose permits are lost when the worker's session ends."""
        self.count_waiting_tasks: Callable[[str], Awaitable[dict[str, int]]] | None = None
        """Returns how many runs wait in the backlog, for each task with a limit. Few of them have a ticket."""
        self._tasks: list[asyncio.Task[None]] | None = None
        watcher.listen(self._notify_servers)

    def add(self, definition: Definition, bounds: Bounds) -> None:
        """Add the client of a limit. After :meth:`start`, it connects at once."""
        client = self.by_component[definition.name] = RemoteClient(self, definition, bounds)
        if self._tasks is not None:
            self._tasks.append(self.host.environment.tasks.start(client.run()))

    def has_acquired(self, step: object) -> bool:
        """Return whether the code of a step holds a permit that cannot outlast the session."""
        return any(ticket.is_granted and holder == step for ticket, holder in self.tickets_of_steps.items())

    def start(self) -> None:
        """Connect the clients. Call this once the worker has joined the app."""
        self._tasks = [self.host.environment.tasks.start(client.run()) for client in self.by_component.values()]

    def close(self) -> None:
        """Disconnect the clients."""
        for task in self._tasks or ():
            task.cancel()

    def refuse_waiters(self) -> None:
        """End all waits in ``acquire()``, because the worker has stopped."""
        while self.waiters:
            self.waiters.popitem()[0].set_result(False)

    @property
    def waiting_contexts(self) -> list[object]:
        """The contexts that wait in ``acquire()``. A test's clock may advance while they wait."""
        return list(self.waiters.values())

    @property
    def is_busy(self) -> bool:
        """Whether a request or a grant is in flight between a client and a server."""
        return any(part.is_busy for part in (*self.by_component.values(), *self.servers))  # type: ignore[attr-defined]

    def loads(self) -> dict[str, LimitLoad]:
        """Return the load figures of the limits whose servers run in this worker."""
        statuses = [server.summary() for server in self.servers]
        return {status.name: msgspec.convert(status, LimitLoad, from_attributes=True) for status in statuses}

    def _notify_servers(self) -> None:
        for server in list(self.servers):
            server.apply_placement_changes()
