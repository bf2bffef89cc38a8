"""Queues the steps of a run that need a permit to start, because they have ``limit=`` or ``concurrency=``.

A step's request for a permit is a *ticket*. The step starts no attempt until the permit is granted. If all unfinished
steps of a run wait for permits for a while, the run is *parked*: it is unloaded, and only the tickets stay in memory.
The tickets are not stored. Instead, the run keeps a stored reminder, so that if the run's slot moves to another worker,
that worker replays the run. It requests the permits again, each with the time at which the step first began to wait, so
the steps get the same positions in the queue.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Callable, Container, Iterator
from typing import Final, TypeAlias, final

from quorate.app.core.records.runs import TIMER, JournalEntry, RunRecord
from quorate.app.core.records.slots import SlotId
from quorate.app.delivery.dispatcher import Dispatcher
from quorate.app.delivery.reminders import LIMIT_SECONDS
from quorate.app.limits.client import LimitClients, LocalClient, PermitClient, Ticket
from quorate.app.limits.joint import JointClient
from quorate.app.model.clock import Alarm
from quorate.app.runtime.host import Host
from quorate.app.runtime.invocation import InternalCall
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.workflows.replay.program import StepPolicy
from quorate.app.workflows.replay.steps import Step
from quorate.errors import QuorateError

__all__ = ["Parking", "RunPermits"]

UNLOAD_SECONDS: Final = 1.0
"""How long a run stays loaded when it only waits for permits."""
TEST_UNLOAD_SECONDS: Final = 0.005
"""Replaces ``UNLOAD_SECONDS`` under a test's manual clock."""
PERMIT_HOLD_SECONDS: Final = 5.0
"""How long a granted permit is held while its run is being loaded again. After that, the run must request a new one,
which is held twice as long. Otherwise a run that always takes longer to load would miss every permit."""
NEXT_HOLD_EXPIRY_SECONDS: Final = 600.0
"""The longer hold is forgotten if the run has not requested a new permit within this time."""

OnPermit: TypeAlias = Callable[[str], None]


@final
class Parking:
    """Keeps the queue positions of *parked* runs: runs that were removed from memory while their steps await permits.

    It holds their tickets (requests for permits). For each step method, it also holds the client that requests permits.
    """

    def __init__(self, host: Host, dispatcher: Dispatcher, clients: LimitClients | None) -> None:
        self.parked: Final[dict[SlotId, dict[bytes, RunPermits]]] = {}
        self.deadlines: Final = host.environment.deadlines
        self.unload_seconds: Final = TEST_UNLOAD_SECONDS if host.storage.clock.is_manual else UNLOAD_SECONDS
        self.clock: Final = host.environment.runtime.clock
        self._host = host
        self._dispatcher = dispatcher
        self._runs_being_loaded: set[tuple[OwnedSlot, bytes]] = set()
        self._next_hold_seconds: dict[tuple[SlotId, bytes], float] = {}
        """For each run that has just missed a permit, how long its next one is held."""
        self._clients = clients
        self._client_of_step: dict[object, PermitClient] = {}
        host.listen(self._forget_slot)

    def client_of(self, policy: StepPolicy) -> PermitClient:
        """Return the client from which a step requests its permit. It covers both ``limit=`` and ``concurrency=``."""
        client = self._client_of_step.get(policy.function)
        if client is None:
            client = self._client_of_step[policy.function] = self._new_client(policy)
        return client

    def _new_client(self, policy: StepPolicy) -> PermitClient:
        if policy.limit is None:
            assert policy.concurrency, "the step needs a permit"
            return LocalClient(policy.concurrency)
        assert self._clients is not None, "the app has declared the limit"
        remote = self._clients.by_component[policy.limit.definition.name]
        return JointClient(policy.concurrency, remote) if policy.concurrency else remote

    def find(self, owned: OwnedSlot, key: bytes) -> RunPermits | None:
        """Return the tickets of a run that was unloaded while it waits for permits, or None for any other run."""
        return self.parked.get(owned.slot_id, {}).get(key)

    def release(self, owned: OwnedSlot, key: bytes, keys_to_keep: Container[str] = ()) -> None:
        """If a run is unloaded and waits for permits, release its tickets, except for the steps in ``keys_to_keep``."""
        if permits := self.find(owned, key):
            permits.release_all(keys_to_keep)

    def wake(self, owned: OwnedSlot, key: bytes) -> None:
        """Load a run. If that fails, fire the run's reminder now, which also loads it and is retried on failure."""

        def on_load_ended(outcome: asyncio.Future[QuorateError | None] | None) -> None:
            self._runs_being_loaded.discard((owned, key))
            if (outcome is None or outcome.result() is not None) and not owned.closing:
                self._dispatcher.take(self._dispatcher.scheduler.find(owned, key, "reminder", TIMER))

        if (owned, key) not in self._runs_being_loaded:
            self._runs_being_loaded.add((owned, key))
            call = InternalCall("reminder", "on_reminder", LIMIT_SECONDS, lambda _, run, state: run.on_reminder(""))
            call.outcome.add_done_callback(on_load_ended)
            try:
                self._host.invoke(owned, key, call)
            except QuorateError:
                on_load_ended(None)

    def set_next_hold(self, owned: OwnedSlot, key: bytes, seconds: float) -> None:
        """Set how long the next permits of a run are held while the run is being loaded."""
        run = owned.slot_id, key
        self._next_hold_seconds[run] = seconds
        self.deadlines.add(time.monotonic() + NEXT_HOLD_EXPIRY_SECONDS, self._next_hold_seconds.pop, run)

    def next_hold(self, owned: OwnedSlot, key: bytes) -> float:
        """Return how many seconds the next permits of a run are held while the run is being loaded."""
        return self._next_hold_seconds.get((owned.slot_id, key), PERMIT_HOLD_SECONDS)

    def _forget_slot(self, slot_id: SlotId) -> None:
        for permits in list(self.parked.get(slot_id, {}).values()):
            permits.release_all()


@final
class RunPermits:
    """The tickets (requests for permits) of one run's waiting steps.

    A loaded run passes a callback to :meth:`adopt`. When a step gets its permit, the callback receives the step's key.
    The callback receives "" if no permit was granted, but ``expects_grant`` may have changed.
    """

    __slots__ = (
        "_alarm", "_hold_seconds", "_key", "_on_permit", "_owned", "_parking", "_shown", "_tickets", "expects_grant",
        "inherited",
    )  # fmt: skip

    def __init__(self, parking: Parking, owned: OwnedSlot, key: bytes) -> None:
        self.expects_grant = False
        """Whether the run should stay loaded, because a permit may come soon."""
        self.inherited: set[str] = set()
        """The keys of the waiting steps that may have been running when a worker died."""
        self._parking = parking
        self._owned = owned
        self._key = key
        self._shown = owned.describe(key)
        self._hold_seconds = parking.next_hold(owned, key)
        self._tickets: dict[str, Ticket] = {}
        self._on_permit: OnPermit | None = None
        self._alarm: Alarm | None = None

    def __bool__(self) -> bool:
        return bool(self._tickets)

    def adopt(self, on_permit: OnPermit) -> None:
        """Note that the run is loaded. From now on, call ``on_permit`` when one of its steps gets a permit."""
        self._unpark()
        self._on_permit = on_permit

    def park(self, timer: float | None) -> None:
        """Keep the tickets while the run is unloaded. Load the run again at the time ``timer``, if there is one.

        The caller must make sure that none of the tickets has been granted yet.
        """
        self._parking.deadlines.remove(self)
        if timer is not None:
            # Use an alarm in memory, not a stored reminder. A run has only one reminder, and that is already in use: it
            # makes the next owner of the slot load the run.
            self._alarm = self._parking.clock.call_later(min(timer - self._parking.clock.now(), 86_400.0), self._wake)
        self._on_permit = None
        self._parking.parked.setdefault(self._owned.slot_id, {})[self._key] = self

    def _unpark(self) -> None:
        self._parking.deadlines.remove(self)
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm = None
        parked = self._parking.parked.get(self._owned.slot_id, {})
        if parked.get(self._key) is self:
            del parked[self._key]
            if not parked:
                del self._parking.parked[self._owned.slot_id]

    def take(self, step: Step, record: RunRecord, since: float) -> list[Ticket] | None:
        """Return the tickets for an attempt if the step has its permits. Otherwise queue the step, and return None."""
        ticket = self._tickets.get(step.key)
        if ticket is None:
            name, notify = f"{self._shown}: {step.name}", functools.partial(self._notify, step.key)
            client = self._parking.client_of(step.policy)
            ticket = self._tickets[step.key] = client.ask(name, record.group, record.priority, since, notify)
        if not ticket.is_granted:
            self._expect_grant()
            return None
        del self._tickets[step.key]
        self.expects_grant &= bool(self._tickets)
        return [ticket]

    def release(self, key: str) -> None:
        """Release the ticket of a step, if it has one."""
        if (ticket := self._tickets.pop(key, None)) is not None:
            ticket.release()
        self.expects_grant &= bool(self._tickets)

    def release_all(self, keys_to_keep: Container[str] = ()) -> None:
        """Release the tickets of all steps except those in ``keys_to_keep``."""
        for key in [key for key in self._tickets if key not in keys_to_keep]:
            self.release(key)
        if not self._tickets:
            self._unpark()

    def entries(self, steps: dict[str, Step]) -> Iterator[tuple[str, JournalEntry]]:
        """Yield a journal entry for each waiting step, to show to operators."""
        for key, ticket in self._tickets.items():
            step, limit = steps[key], steps[key].policy.limit
            is_local = self._parking.client_of(step.policy).waits_for_step_concurrency
            where = "its worker" if is_local or limit is None else f"the limit {limit.name}"
            yield key, JournalEntry("sleep", f"{step.name}: a place in {where}", ticket.waiter.since, step.line)

    def _expect_grant(self) -> None:
        self.expects_grant = True
        until = time.monotonic() + self._parking.unload_seconds
        self._parking.deadlines.add(until, RunPermits._stop_expecting_grant, self)

    def _stop_expecting_grant(self) -> None:
        self.expects_grant = False
        if self._on_permit is not None:
            self._on_permit("")

    def _notify(self, key: str) -> None:
        """Handle the notice that the permit of the step ``key`` is granted, or soon will be."""
        is_granted = self._tickets[key].is_granted
        if self._on_permit is None:
            if is_granted:
                self._parking.deadlines.add(time.monotonic() + self._hold_seconds, RunPermits._release_and_wake, self)
            self._wake()
        elif is_granted:
            self._on_permit(key)
        else:
            self._expect_grant()
            self._on_permit("")

    def _release_and_wake(self) -> None:
        self._parking.set_next_hold(self._owned, self._key, 2 * self._hold_seconds)
        self.release_all()
        self._wake()

    def _wake(self) -> None:
        self._parking.wake(self._owned, self._key)
