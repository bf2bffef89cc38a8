"""This process as a worker of the app: joins, claims and hands over slots as the placement decides, and leaves.

All claims of a worker belong to its session, or to that session's companions; see ``capacity.py``. When the session is
lost, the worker gives up all slots and joins again with a new session. Its attempts at tasks and steps go on meanwhile;
see ``own_process.py``.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import math
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence, Sized
from typing import Any, Final, Protocol, final

import msgspec

from quorate.aio import Client, Session
from quorate.api import op
from quorate.app.common.batches import in_batches
from quorate.app.common.repeats import Repeats
from quorate.app.core.records.slots import Claim, Declaration, Offer, SlotId
from quorate.app.core.records.wire import HandOver, Reply, SendAnswer
from quorate.app.placement.capacity import SessionCapacity
from quorate.app.placement.claims import (
    create_claims,
    delete_claims,
    forget_claims,
    read_claims,
    replace_claims,
)
from quorate.app.placement.failover_pause import FailoverPause
from quorate.app.placement.own_process import OwnProcess
from quorate.app.placement.plan import Placer, PlanWrite, encode_plans, has_successor
from quorate.app.placement.table import STAMPS, WORKERS, Table, Worker, component_key, put_declaration
from quorate.app.placement.take_overs import ReplaceClaims, share_transactions
from quorate.app.placement.watcher import TableWatcher
from quorate.app.stores.reserve import commit_with_reserve
from quorate.app.transport.stamps import BLANK_STAMP
from quorate.backends.service import KeyReserved, NoSpace
from quorate.client.backend import ClientSession
from quorate.errors import ConfigError, LimitExceeded, QuorateError, Rejected, SessionLost, StoreFull, Unsupported
from quorate.recipes.claims import guarded_rows_max

__all__ = ["Membership", "check_declarations"]

HANDOVER_SECONDS: Final = 5.0
"""How long running calls may take when their slot is handed over."""
TOGETHER_SECONDS: Final = 0.001
"""How long a closed slot waits for others that are handed over with it."""
PLAN_SECONDS: Final = 0.5
"""How long a worker waits for the plan that gives it the slots that are being handed over."""
PLANNING_SECONDS: Final = 0.001
"""How long a worker computes plans before it lets other tasks run."""
RETRY_SECONDS: Final = 0.1
REPORT_SECONDS: Final = 1.0
"""How long a worker waits for its successors before it logs the delay."""
FULL_SECONDS: Final = 1.0
"""How long a worker that cannot own more slots waits before it tries again."""
SESSION_KEYS_MAX: Final = 100_000
"""The highest value that the store accepts for its ``session_keys`` limit."""
SPARE_KEYS: Final = 100
"""How many keys a session needs beside the claims of declared slots: the worker's rows, its problems, adopted slots."""
DECLARATIONS_MAX: Final = 100
"""How many new components are declared in one transaction, if the service allows that many."""
PLAN_BYTES_MAX: Final = 128 << 10
"""The size up to which plans share a transaction."""
NAMES_MAX: Final = 1000
"""The most workers on one node whose names are told apart by a number."""
DOUBTFUL_LEASE_SHARE: Final = 1 / 3
"""The share of its lease that a worker must have left to count as in contact with the cluster.

With less, its renewals are late, so it suspects an outage that may have ended the sessions of other workers.
"""

type AskToTakeOver = Callable[[str, HandOver], Awaitable[Sequence[int]]]
"""See :meth:`Caller.hand_over`."""

_log = logging.getLogger("quorate.app")


class HostedSlot(Protocol):
    """A slot that this worker owns."""

    slot_id: SlotId
    epoch: int


class SlotHost(Protocol):
    """The part of a worker that serves its slots; see runtime/host.py."""

    @property
    def owned(self) -> Mapping[SlotId, HostedSlot]: ...
    @property
    def owned_by_component(self) -> Mapping[str, Sized]: ...
    @property
    def orphans(self) -> dict[SlotId, bool]: ...
    def use_session(self, session: ClientSession | None) -> None: ...
    def own(self, slot_id: SlotId, epoch: int) -> None: ...
    def runs_jobs(self, slot_id: SlotId) -> bool: ...
    async def deactivate_idle(self, slots: Sequence[Any], reason: str, seconds: float) -> None: ...
    def close(self, owned: Any, reason: str, seconds: float) -> asyncio.Future[None]: ...
    def disown(self, owned: Any, successor: Claim | None = None) -> None: ...
    def drop_all(self) -> None: ...


class UnfinishedWork(Protocol):
    """The attempts for which a stopping worker waits; see worker/stopping.py."""

    @property
    def keeps_attempts(self) -> bool:
        """Whether the worker has attempts or unstored results, and so should rejoin after a lost session."""

    @property
    def lacks_owners(self) -> bool:
        """Whether any of these attempts belongs to a run that has no owner."""

    async def finish(self, deadline: float) -> None:
        """Wait until all results are stored, or the session is lost."""


@final
class Membership:
    """This process as a worker of the app."""

    def __init__(
        self,
        client: Client,
        watcher: TableWatcher,
        host: SlotHost,
        worker: Worker,
        declarations: Mapping[str, Declaration],
        *,
        ttl: float,
        hand_over: AskToTakeOver,
        pause: FailoverPause,
        check: Callable[[], Awaitable[None]] | None = None,
        on_lost: Callable[[Worker], Worker] = lambda worker: worker,
        work: UnfinishedWork | None = None,
        process: OwnProcess | None = None,
    ) -> None:
        self.worker = worker
        """The row that other workers see. It has no name until the worker has joined for the first time."""
        self._client = client
        self._watcher = watcher
        self._host = host
        self._declarations = dict(declarations)
        self._ttl = ttl
        self._check_before_joining = check
        self._on_lost = on_lost
        """Called after a lost session. Returns the ``Worker`` record with which this worker joins again."""
        self._work = work
        self._process = process
        self._in_contact_since = 0.0
        self._ask_to_take_over = hand_over
        self._pause = pause
        self._placer: Placer | None = None
        self._replace_in_session: ReplaceClaims | None = None
        self._changed = asyncio.Event()
        self._session: Session | None = None
        self._row_session: Session | None = None
        """The session that owns the worker's row.

        It is set before ``_session``, because callers can see the row and ask for a stamp before the worker has
        finished joining.
        """
        self._claim_sessions: set[int] = set()
        """The ids of the sessions that own this worker's claims; see ``capacity.py``."""
        self._task: asyncio.Task[None] | None = None
        self._is_stopping = False
        self._stop_deadline = math.inf
        self._repeats = Repeats()
        self._session_keys_limit = 0
        """The limit of keys per session, as this worker last knew it."""
        self._tasks: dict[asyncio.Task[None], None] = {}

    def get_session(self) -> Session | None:
        """Return the worker's session, or None while it is joining."""
        return self._session

    # Joining

    async def start(self) -> None:
        """Join the app. Raises ConfigError if the cluster knows different declarations, or the app is too large."""
        capacity = self._measure_capacity()
        capacity.check_new_components()
        self._watcher.listen(self._changed.set)
        self._session = await self._join()
        try:
            await capacity.wait_for_workers(self.worker, 2 * self._ttl)
        except BaseException:
            await self._session.close()
            raise
        self._task = asyncio.get_running_loop().create_task(self._run(), name="quorate.app worker")

    def _measure_capacity(self) -> SessionCapacity:
        return SessionCapacity(self._client, self._watcher, self.worker, self._declarations)

    async def _check_app(self) -> None:
        """Raise ConfigError if a component was removed or the state migrated, perhaps while this worker was paused."""
        check_declarations(self._declarations, self._watcher.table)
        await self._pause.wait_to_join()
        if self._check_before_joining is not None:
            await self._check_before_joining()

    async def _join(self) -> Session:
        """Open a session and register the worker with it."""
        if self._process is not None:
            await self._process.interrupt_if_deleted()  # interrupt the attempts even if joining will fail
        await self._check_app()
        if time.monotonic() >= self._stop_deadline:  # the worker froze while stopping, and must not get new slots
            raise SessionLost("the time for its stop has run out")
        session = await self._client.session(self._ttl, label=f"worker {self.worker.name or self.worker.node}")
        try:
            self._pause.exempt(session)
            self._claim_sessions = await self._measure_capacity().open_companions(session)
            await self._register_name(session)
            await self._check_app()  # again, because an operator looks for workers only after changing the app
        except BaseException:
            await session.close()
            raise
        session.on_lost(self._changed.set)
        self._in_contact_since = time.monotonic()
        return session

    async def _register_name(self, session: Session) -> None:
        """Register the given name, or the node's name with the first free number."""
        if not self.worker.name:
            returning = {process.worker for process in self._watcher.table.processes.values()}
            for number in range(1, NAMES_MAX + 1):
                name = f"{self.worker.node}-{number}"
                if name in self._watcher.table.workers or name in returning:
                    continue
                if await self._register(session, msgspec.structs.replace(self.worker, name=name)):
                    return
            raise Rejected(f"{NAMES_MAX} workers run on {self.worker.node!r} already: give each a name of its own")
        # The name of a worker that has just died is free only after its session has expired. Consul takes up
        # to twice the time to live for that, and then reserves the name for one more time to live.
        deadline = time.monotonic() + self._ttl * (3.5 if self._client.capabilities.service == "consul" else 2)
        while not await self._register(session, msgspec.structs.replace(self.worker, leaving=False)):
            if time.monotonic() >= deadline:
                raise Rejected(
                    f"another worker named {self.worker.name!r} runs this app: give each worker a name "
                    "of its own, or none"
                )
            await self._watcher.change(RETRY_SECONDS)

    async def _register(self, session: Session, worker: Worker) -> bool:
        """Store the declarations of new components, and the worker's row. Returns False if its name is taken.

        Many declarations need several transactions. The row is in the last one, so no worker offers a component that is
        not declared. If this worker dies before that, the next one stores the rest.
        """
        key, table = WORKERS + worker.name, self._watcher.table
        other_rows = 4  # the worker's own rows
        room = min(DECLARATIONS_MAX, self._client.capabilities.transaction_operations - other_rows)
        while True:
            check_declarations(self._declarations, self._watcher.table)
            undeclared = [name for name in self._declarations if name not in table.declarations]
            batch, is_last = undeclared[:room], len(undeclared) <= room
            own_rows = {key: msgspec.json.encode(worker), STAMPS + worker.name: BLANK_STAMP} if is_last else {}
            writes = [op.put(row, value, owned=True) for row, value in own_rows.items()]
            writes += [put_declaration(name, self._declarations[name]) for name in batch]
            conditions = list(map(op.missing, [key, *map(component_key, batch)]))
            if self._process is not None and is_last:
                conditions += self._process.conditions()
                writes.append(self._process.write(worker.name))
            if_free = self._client.transaction().when(*conditions)
            try:
                committed = await commit_with_reserve(if_free.then(*writes).otherwise(op.get(key)), session=session)
            except KeyReserved:
                return False
            if committed and is_last:
                break
            was_given_away = not committed and self._process is not None and await self._process.interrupt_if_deleted()
            if not committed and committed.results[0] is not None:
                return False
            # If another worker was faster, it may have declared only some of them.
            while batch and not was_given_away and table.declarations.keys().isdisjoint(batch):
                await self._wait_while_joining(session)
        self.worker, self._row_session = worker, session
        if self._process is not None:
            self._process.is_stored = True
        while worker.name not in table.workers or table.workers[worker.name].session != session.id:
            await self._wait_while_joining(session)
        return True

    async def _wait_while_joining(self, session: Session) -> None:
        if not session.alive:  # the worker's row was deleted with it, perhaps before this worker saw the row
            raise SessionLost("the session was lost while the worker joined")
        await self._watcher.change(self._ttl)

    async def _announce(self, session: Session, **changes: Any) -> int:
        """Change the row that other workers see. Returns the revision."""
        self.worker = msgspec.structs.replace(self.worker, **changes)
        row = op.put(WORKERS + self.worker.name, msgspec.json.encode(self.worker), owned=True)
        return (await commit_with_reserve(self._client.transaction().then(row), session=session)).revision

    async def offer(self, declarations: Mapping[str, Declaration], offers: Mapping[str, Offer]) -> None:
        """Announce that this worker can also host more components. Declare those that no other worker has."""
        if (session := self._session) is None:
            raise SessionLost("the worker has lost its session and is rejoining")
        self._declarations.update(declarations)
        for name in [name for name in declarations if name not in self._watcher.table.declarations]:
            if_missing = self._client.transaction().when(op.missing(component_key(name)))
            await commit_with_reserve(if_missing.then(put_declaration(name, declarations[name])), session=session)
        await self._announce(session, offers={**self.worker.offers, **offers})

    async def publish(self, prefix: str, value: bytes | None) -> None:
        """Write or delete a row that is named after this worker, and disappears with its session."""
        session, key = self._session, prefix + self.worker.name
        if session is None:
            raise SessionLost("the worker has lost its session and is rejoining")
        operation = op.delete(key) if value is None else op.put(key, value, owned=True)
        await commit_with_reserve(self._client.transaction().then(operation), session=session)

    async def write_stamp(self, stamp: bytes) -> str | None:
        """Store a stamp, and return the name under which callers find it, or None if the cluster is full."""
        if self._row_session is None:
            raise SessionLost("the worker has not joined yet")
        row = op.put(STAMPS + self.worker.name, stamp, owned=True)
        try:
            await commit_with_reserve(self._client.transaction().then(row), session=self._row_session)
        except NoSpace, StoreFull:
            return None
        return self.worker.name

    async def _run(self) -> None:
        while True:
            session = self._session
            assert session is not None, "a worker lives in a session"
            self._host.use_session(session._client_session)
            limiter = asyncio.get_running_loop().create_task(self._limit_session(session))
            try:
                await self._apply_decisions(session)
            finally:
                limiter.cancel()
            self._host.drop_all()
            self.worker = self._on_lost(self.worker)
            if self._is_stopping and not self._keeps_attempts():
                _log.warning("the worker %s lost its session while it was stopping", self.worker.name)
                return
            _log.warning("the worker %s lost its session and joins again", self.worker.name)
            self._session = None
            with contextlib.suppress(QuorateError):
                await session.close()
            while self._session is None:
                try:
                    self._session = await self._join()
                except QuorateError as error:
                    if self._repeats.may_log(f"join: {type(error).__name__}"):
                        _log.warning("the worker %s cannot join: %s", self.worker.name, error)
                    await asyncio.sleep(REPORT_SECONDS if isinstance(error, ConfigError) else RETRY_SECONDS)
            _log.info("the worker %s has joined again", self.worker.name)

    async def _limit_session(self, session: Session) -> None:
        """Let the session expire if this event loop stops running: native threads would renew it otherwise."""
        while session.alive:
            self.seconds_in_contact()
            session.limit(self._ttl)
            await asyncio.sleep(self._ttl / 10)
        self._changed.set()

    def seconds_in_contact(self) -> float:
        """Return for how many seconds this worker has had a session whose renewals were on time."""
        session, now = self._session, time.monotonic()
        lease_left = session._client_session.deadline - now if session is not None and session.alive else 0.0
        if session is None or lease_left < min(self._ttl, session._client_session.ttl) * DOUBTFUL_LEASE_SHARE:
            self._in_contact_since = now
        return now - self._in_contact_since

    async def _apply_decisions(self, session: Session) -> None:
        """Carry out the decisions of the placement until the session is lost."""
        host, service = self._host, self._client.capabilities
        placer = Placer(
            self.worker.name,
            self._declarations,
            host.owned,
            host.runs_jobs,
            host.orphans,
            service,
            self._pause.applies_to,
        )
        self._placer = placer
        self._replace_in_session = share_transactions(functools.partial(self._replace_claims, session, placer), service)
        while session.alive:
            self._changed.clear()
            pause_at = time.monotonic() + PLANNING_SECONDS
            for _ in placer.prepare(self._watcher.table):
                if time.monotonic() >= pause_at:
                    await asyncio.sleep(0)
                    pause_at = time.monotonic() + PLANNING_SECONDS
            placer.paused_until = self._watcher.paused_until
            decisions = placer.decide(self._watcher.table, time.monotonic())
            for slot_ids in decisions.claims:
                placer.claiming.update(slot_ids)
                self._start(self._claim(session, placer, slot_ids))
            if decisions.plans:  # after the claims, which do not wait for them
                placer.is_writing_plans = True
                self._start(self._write_plans(placer, decisions.plans))
            placer.releasing.update(decisions.releases)
            # Keep only ids in a local variable. A reference to a released slot would keep its keys in memory.
            for slot_ids in in_batches(decisions.releases, placer.hand_over_size()):
                self._start(self._release(session, placer, [host.owned[slot_id] for slot_id in slot_ids]))
            timeout = None if decisions.wake_at is None else max(decisions.wake_at - time.monotonic(), 0.001)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._changed.wait(), timeout)

    def prolong(self) -> None:
        """Keep the session alive for another lease, although the event loop is delayed. Any thread may call this."""
        if (session := self._session) is not None:
            with contextlib.suppress(QuorateError):
                session.limit(self._ttl)

    def rejoin(self) -> None:
        """Stop serving at once. The worker then drops its slots and their cached state, and joins again."""
        if self._session is not None:
            self._session.limit(0)

    def reconsider(self) -> None:
        """Decide again, because something besides the table has changed."""
        self._changed.set()

    def _start(self, step: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(step)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    # Decisions

    async def _write_plans(self, placer: Placer, writes: list[PlanWrite]) -> None:
        """Store plans in few transactions. Stop if another worker is faster; the placer then decides again."""
        rows = encode_plans(writes)
        fitting = max(PLAN_BYTES_MAX // max(len(plan) for _, plan, _ in rows), 1)
        try:
            for batch in in_batches(rows, min(fitting, guarded_rows_max(self._client.capabilities))):
                if not await commit_with_reserve(
                    self._client.transaction()
                    .when(*(op.mod_revision(key) == revision for key, _, revision in batch))
                    .then(*(op.put(key, plan) for key, plan, _ in batch))
                ):
                    break
        except QuorateError as error:
            if self._repeats.may_log("plan"):
                _log.warning("cannot write the plans of the app's slots, and will try again: %s", error)
        finally:
            placer.is_writing_plans = False
            self._changed.set()

    async def _claim(self, session: Session, placer: Placer, slot_ids: list[SlotId]) -> None:
        """Claim free slots. Slots that turn out to have an owner stay with it."""
        owned_by_others: list[SlotId] = []
        while slot_ids:
            revision, known_limit = self._watcher.table.revision, self._session_keys_limit
            try:
                epoch = await create_claims(self._client, session, slot_ids, self.worker.name)
                rows = {} if epoch else await read_claims(self._client, slot_ids)
            except SessionLost:
                break
            except LimitExceeded as error:
                if await self._raise_limit(error, known_limit):
                    continue
                if any(worker.leaving for worker in self._watcher.table.workers.values()):
                    with contextlib.suppress(QuorateError):  # the leaving worker then waits for the next attempt
                        await self._announce(session, full=revision)
                await asyncio.sleep(FULL_SECONDS)
                break  # the plan may give them to others in the meantime
            except QuorateError as error:
                if isinstance(error, KeyReserved) and any(self._pause.is_paused(name) for name, _ in slot_ids):
                    break  # a failover pause has just begun, so the next decision skips the paused slots
                if self._repeats.may_log("claim"):
                    _log.warning("cannot claim slots of %s: %s", slot_ids[0][0], error)
                await asyncio.sleep(RETRY_SECONDS)
                continue  # if the claim succeeded after all, the next attempt finds it
            if self._session is not session:
                return  # the session was lost, and the claims with it
            if epoch:
                for slot_id in slot_ids:
                    self._host.own(slot_id, epoch)
            unclaimed = []
            for slot_id, row in rows.items():
                if row is None:
                    unclaimed.append(slot_id)
                elif row.session in self._claim_sessions:
                    self._host.own(slot_id, row.create_revision)
                else:
                    owned_by_others.append(slot_id)
            placer.claiming.difference_update(slot_id for slot_id in slot_ids if slot_id in self._host.owned)
            slot_ids = unclaimed
        if owned_by_others:  # wait until the table shows their owners
            await self._watcher.change(RETRY_SECONDS)
        placer.claiming.difference_update(slot_ids, owned_by_others)
        self._changed.set()

    async def _raise_limit(self, exceeded: LimitExceeded, known_limit: int) -> bool:
        """Raise the limit of keys per session to what this worker needs if it is the only one left.

        Returns whether it is above the ``known_limit`` of a refused claim. Another claim or worker may have raised it.
        """
        wanted = SPARE_KEYS + sum(declaration.slots for declaration in self._declarations.values())
        try:
            self._session_keys_limit = limit = (await self._client.limits())["session_keys"]
            if limit < min(wanted, SESSION_KEYS_MAX):
                await self._client.set_limits(session_keys=min(wanted, SESSION_KEYS_MAX))
                return True
            if limit > known_limit:
                return True
            reason = str(exceeded)
        except Unsupported:  # only Quorate's nodes have the session_keys limit
            reason = str(exceeded)
        except QuorateError as error:
            reason = f"session_keys={wanted} cannot be set: {error}"
        if self._repeats.may_log("full"):
            _log.warning(
                "the worker %s owns %d slots and cannot take more, because %s. Start more workers, or declare fewer "
                "slots",
                self.worker.name, len(self._host.owned), reason,
            )  # fmt: skip
        return False

    async def _release(self, session: Session, placer: Placer, slots: list[HostedSlot]) -> None:
        """Hand slots over: let their calls finish, deactivate their components, and let the next owners take them.

        No slot waits for a slow one, but slots that are ready at nearly the same time share a transaction.
        """
        await self._host.deactivate_idle(slots, "moved", HANDOVER_SECONDS)
        if self._session is not session:
            return  # it was lost meanwhile, and the slots with it
        closing = {self._host.close(owned, "moved", HANDOVER_SECONDS): owned for owned in slots}
        closed = [closing.pop(task) for task in list(closing) if task.done()]
        while closed or closing:
            if not closed:
                await asyncio.wait(closing, return_when=asyncio.FIRST_COMPLETED)
            if closing:
                await asyncio.wait(closing, timeout=TOGETHER_SECONDS)
            closed += [closing.pop(task) for task in list(closing) if task.done()]
            by_worker: dict[str, list[HostedSlot]] = {}
            for owned in closed:
                by_worker.setdefault(placer.next_owner(owned.slot_id), []).append(owned)
            for worker, group in by_worker.items():
                self._start(self._hand_over(session, placer, worker, group))
            closed = []

    async def _hand_over(self, session: Session, placer: Placer, worker: str, slots: list[HostedSlot]) -> None:
        """Let a worker replace the claims of closed slots. Delete those that it does not replace.

        The worker may take a slot although its answer is lost. This worker has closed the slot for good, and deletes a
        claim only if it still has the old epoch, so that does no harm.
        """
        epochs: Sequence[int] = ()
        if worker in self._watcher.table.workers:
            message = HandOver(0, tuple((*owned.slot_id, owned.epoch) for owned in slots), self._watcher.table.revision)
            try:
                epochs = await self._ask_to_take_over(worker, message)
            except QuorateError as error:
                if self._repeats.may_log("hand over"):
                    _log.info("the worker %s does not take slots over directly: %s", worker, error)
        left, replaced = [], []
        for owned, epoch in zip(slots, itertools.chain(epochs, itertools.repeat(0)), strict=False):
            if epoch > owned.epoch:
                self._host.disown(owned, Claim(worker, 0, epoch))
                placer.releasing.discard(owned.slot_id)
                replaced.append(owned.slot_id)
            else:
                left.append(owned)
        forget_claims(self._client, session, replaced)
        for part in in_batches(left, guarded_rows_max(self._client.capabilities)):
            await self._delete_claims(session, part)
            for owned in part:
                self._host.disown(owned)
                placer.releasing.discard(owned.slot_id)
        self._changed.set()

    async def _delete_claims(self, session: Session, slots: list[HostedSlot]) -> None:
        epochs = {owned.slot_id: owned.epoch for owned in slots}
        while epochs and session.alive:
            try:
                if await delete_claims(self._client, session, epochs):
                    return
                for slot_id, row in (await read_claims(self._client, list(epochs))).items():
                    if row is None or row.create_revision != epochs[slot_id]:
                        del epochs[slot_id]
                        forget_claims(self._client, session, [slot_id])
            except SessionLost:
                return
            except QuorateError as error:
                if self._repeats.may_log("release"):
                    _log.warning("cannot release slots of %s: %s", slots[0].slot_id[0], error)
                await asyncio.sleep(RETRY_SECONDS)

    # Taking over

    def receive_slots(self, message: HandOver, answer: SendAnswer) -> None:
        """Take over slots that their owner has closed, and answer with the new epochs."""
        self._start(self._take_over(message, answer))

    async def _take_over(self, message: HandOver, answer: SendAnswer) -> None:
        epochs = {(component, slot): epoch for component, slot, epoch in message.slots}
        replace, placer, table = self._replace_in_session, self._placer, self._watcher.table
        if self._session is not None and replace is not None and placer is not None:
            until = time.monotonic() + PLAN_SECONDS
            while (
                table.revision < message.revision  # the owner has seen a later plan than this worker
                and time.monotonic() < until
                and not all(placer.is_expected(slot_id, table) for slot_id in epochs)
            ):
                await self._watcher.change(PLAN_SECONDS)
            if slot_ids := [slot_id for slot_id in epochs if placer.is_expected(slot_id, table)]:
                placer.claiming.update(slot_ids)
                await replace({slot_id: epochs[slot_id] for slot_id in slot_ids})
        new_epochs = []
        for slot_id, epoch in epochs.items():
            owned = self._host.owned.get(slot_id)
            # A lower epoch is from a lost session, and this worker has not noticed the loss yet.
            new_epochs.append(owned.epoch if owned is not None and owned.epoch > epoch else 0)
        with contextlib.suppress(QuorateError):  # the former owner then deletes what is left of its claims
            answer(Reply(message.id, msgspec.Raw(msgspec.msgpack.encode(new_epochs))))

    async def _replace_claims(self, session: Session, placer: Placer, epochs: dict[SlotId, int]) -> None:
        replaced = await replace_claims(self._client, session, epochs, self.worker.name)
        if self._session is not session:
            return  # the session was lost, and the claims with it
        for slot_id, epoch in replaced.items():
            self._host.own(slot_id, epoch)
            placer.claiming.discard(slot_id)
            del epochs[slot_id]
        parts = in_batches(list(epochs.items()), guarded_rows_max(self._client.capabilities))
        # All transactions are sent at once. The session keeps their order.
        await asyncio.gather(
            *(delete_claims(self._client, session, dict(part)) for part in parts),
            *(self._claim(session, placer, slot_ids) for slot_ids in in_batches(list(epochs), placer.batch_size)),
            return_exceptions=True,
        )
        self._changed.set()

    # Leaving

    async def stop(self, seconds: float) -> None:
        """Hand all slots over to other workers, if there are any, and leave the app. If canceled, just leave."""
        self._is_stopping, self._stop_deadline = True, time.monotonic() + seconds
        try:
            await self._hand_over_and_leave(self._stop_deadline)
        except asyncio.CancelledError:
            for task in (self._task, *self._tasks):
                if task is not None:
                    task.cancel()
            self._host.drop_all()
            if self._session is not None:
                with contextlib.suppress(QuorateError):  # it then expires, because nothing prolongs it any more
                    await self._session.close(timeout=1.0)
            raise

    def _keeps_attempts(self) -> bool:
        return self._process is not None and self._work is not None and self._work.keeps_attempts

    async def _wait_until_ready_to_leave(self, deadline: float) -> Session | None:
        """Return the live session, if any. A worker with attempts first waits until it has joined again.

        The worker also waits until the runs of those attempts have owners. It may be the only worker, and it claims no
        slots once it is leaving.
        """
        while True:
            session = self._session if self._session is not None and self._session.alive else None
            is_ready = session is not None and not (self._work is not None and self._work.lacks_owners)
            if is_ready or not self._keeps_attempts() or time.monotonic() >= deadline:
                return session
            await self._watcher.change(RETRY_SECONDS)

    async def _hand_over_and_leave(self, deadline: float) -> None:
        while (session := await self._wait_until_ready_to_leave(deadline)) is not None:
            with contextlib.suppress(QuorateError):
                await self._leave(session, deadline)
            if self._work is not None:
                await self._work.finish(deadline)
            if session.alive:
                break
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        for task in self._tasks:
            task.cancel()
        await self._host.deactivate_idle([*self._host.owned.values()], "stopped", max(deadline - time.monotonic(), 1.0))
        left = max(deadline - time.monotonic(), 1.0)
        closing = (self._host.close(owned, "stopped", left) for owned in self._host.owned.values())
        await asyncio.gather(*(future for future in closing if not future.done()))
        if self._process is not None:
            await self._process.delete()
        if self._session is not None:
            with contextlib.suppress(QuorateError):
                await self._session.close()

    async def _leave(self, session: Session, deadline: float) -> None:
        """Wait until other workers have taken all slots over, or cannot take more."""
        since = await self._announce(session, leaving=True)
        host, report_at = self._host, time.monotonic() + REPORT_SECONDS
        while session.alive and any(self._count_passable_slots(since)):
            now = time.monotonic()
            if now >= deadline:
                break
            if now >= report_at:
                report_at = deadline
                _log.info(
                    "the worker %s waits until others have taken %d slots over", self.worker.name, len(host.owned)
                )
            await self._watcher.change(min(deadline - now, 0.1))
        left = sum(self._count_passable_slots(sys.maxsize))
        if left and session.alive:
            _log.warning(
                "the worker %s leaves %d slots without an owner, because %s",
                self.worker.name, left,
                "the others were too slow" if time.monotonic() >= deadline else "the sessions of the others are full",
            )  # fmt: skip

    def _count_passable_slots(self, since: int) -> Iterator[int]:
        """Yield how many slots this worker owns of each component that has a successor; see ``has_successor``."""
        for component, slots in self._host.owned_by_component.items():
            if self._pause.is_paused(component):
                continue
            if slots and has_successor(self._declarations, self._watcher.table, self.worker, component, since):
                yield len(slots)


def check_declarations(declarations: Mapping[str, Declaration], table: Table) -> None:
    """Raise ConfigError if a worker declares a component differently than the table has it."""
    for name, declaration in declarations.items():
        stored = table.declarations.get(name, declaration)
        if stored != declaration:
            advice = "give one of them another name"
            if stored.kind == declaration.kind:
                advice = f"stop the app and run `quorate app migrate APP --slots {name}={declaration.slots}`"
            raise ConfigError(
                f"the component {name} is {_describe(declaration)} here, and {_describe(stored)} for the workers "
                f"that ran this app before: declare it the same, or {advice}"
            )


def _describe(declaration: Declaration) -> str:
    return f"{declaration.kind} with {declaration.slots} slots" if declaration.kind == "sharded" else declaration.kind
