"""One simulated node: feeds events to a Raft core, and carries out what each ``Update`` asks for.

This file stands where :mod:`quorate.node` stands in production. It owns the Raft core, a simulated disk, a clock and a
state machine, and decides nothing about the protocol. Where the contract of ``Update`` leaves the order or the delay of
a step open, the node draws one, so that a core that depends on more than the contract fails.

Times are true microseconds unless a name says otherwise (see :mod:`quorate.testing.simulation.clock`).
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol, final

from quorate.errors import InvariantBroken
from quorate.raft import (
    COMMAND,
    CONFIGURATION,
    Applied,
    Compact,
    Fetched,
    HistoryReport,
    Persisted,
    Raft,
    RaftConfig,
    RaftLog,
    Receive,
    SnapshotFailed,
    SnapshotPersisted,
    Tick,
    Unreachable,
)
from quorate.testing.simulation.checkers import Checkers
from quorate.testing.simulation.clock import NEVER_DUE, Clock
from quorate.testing.simulation.disk import Disk, DiskMisuse, Snapshot
from quorate.testing.simulation.failure import Violation
from quorate.testing.simulation.state_machine import StateMachine
from quorate.testing.simulation.transcript import Transcript

__all__ = ["Environment", "SimNode"]

RESULTS_KEPT: Final = 4_096
"""How many results of its state machine a node remembers, for requests whose index is reported late."""
REPORTING_TYPES: Final = frozenset({"AppendEntries", "Heartbeat", "HeartbeatResponse"})
"""The messages by which a core can learn that a disk went back."""
FETCH_ENDS_EARLY: Final = 0.02
"""The chance that reading the log fails at an entry."""


class Environment(Protocol):
    """What a node needs from the simulation around it."""

    seed: int
    now: int
    machine: Callable[[], StateMachine]
    mutation: str | None
    trace: int
    raft_config: RaftConfig
    checkers: Checkers
    disk_us: tuple[int, int]
    snapshot_every: int
    failing_disks: set[int]
    """Nodes whose next sync fails."""

    steps: int
    elections: int
    snapshots: int
    installs: int
    fetched: int
    """Counters for the statistics of the run."""

    def at(self, true: int, handle: Callable[[Any], None], what: Any) -> None:
        """Call ``handle(what)`` at a true time."""

    def after(self, delay: int, handle: Callable[[Any], None], what: Any) -> None:
        """Call ``handle(what)`` after a delay."""

    def apply_delay(self) -> int:
        """Draw how long the state machine takes for one batch."""

    def evicts(self) -> bool:
        """Draw whether a process keeps only a tail of its log in memory, and takes turns for its snapshots."""

    def install_fails(self) -> bool:
        """Draw whether a received snapshot cannot be installed."""

    def send(self, node: SimNode, message: Any) -> None:
        """Send a message to a peer."""

    def died(self, node: SimNode, *, was_leader: bool) -> None:
        """Close the connections of a process that has ended."""

    def proposal_answered(self, node: SimNode, answer: Any) -> None:
        """Take the core's answer to a proposal: refused, or accepted at an index."""

    def proposal_applied(self, request: Any, index: int, same: bool, result: Any) -> None:
        """Report that the index of an accepted proposal was applied, with the same entry or with another one."""

    def proposal_unknown(self, request: Any) -> None:
        """Report that the outcome of a proposal cannot be known any more."""

    def read_answered(self, node: SimNode, read: Any) -> None:
        """Take the core's answer to a read."""


class _Write(NamedTuple):
    """One job for the disk: records of the log, the file of a received snapshot, or the record that refers to it."""

    ticket: int = 0
    sync: bool = True
    hard_state: Any = None
    first_index: int = 0
    entries: Any = ()
    snapshot_file: Snapshot | None = None
    beginning: Snapshot | None = None


@final
class SimNode:
    """A member of the cluster: its disk, and the process that runs on it, if one does."""

    __slots__ = (
        "_batch",
        "_environment",
        "_events",
        "_evicts",
        "_inbox",
        "_incoming",
        "_installed",
        "_is_snapshotting",
        "_is_stepping",
        "_last_ticket",
        "_random",
        "_ready",
        "_report",
        "_tick_at",
        "_tick_for",
        "_unsent",
        "applied",
        "clock",
        "commit",
        "configuration",
        "deadline",
        "disk",
        "disk_us",
        "fresh",
        "id",
        "incarnation",
        "is_outvoted",
        "leader",
        "life",
        "machine",
        "paused",
        "pending",
        "raft",
        "results",
        "role",
        "term",
        "transcript",
    )

    def __init__(self, environment: Environment, id: int, incarnation: int, clock: Clock) -> None:
        self._environment = environment
        self.id = id
        self.incarnation = incarnation
        self.clock = clock
        self.disk = Disk()
        self.fresh = False
        """The disk was added after the first bootstrap, so the first list of members does not apply to it."""
        self.disk_us = environment.disk_us
        self.transcript = Transcript(f"node {id}", environment.trace)
        self.life = 0
        """Grows when a process starts or ends. Callbacks of an earlier process compare it, and do nothing."""
        self.raft: Any = None
        self.is_outvoted = False
        """The last process has stopped, because a majority has another history."""
        self.paused = False
        self.machine: StateMachine = environment.machine()
        self.configuration: Any = None
        self._random = random.Random(f"{environment.seed}/node {id}/{incarnation}")
        self._reset_memory()

    def _reset_memory(self) -> None:
        """Forget everything that a process has in memory."""
        self.role, self.term, self.leader, self.commit, self.applied = "follower", 0, 0, 0, 0
        self.deadline = NEVER_DUE
        """When the core wants its next tick, in local time."""
        self.pending: dict[int, list[tuple[int, Any]]] = {}
        """Index → (term, request) of proposals that were accepted here and are not applied yet."""
        self.results: dict[int, tuple[int, Any]] = {}
        self._events: deque[Any] = deque()  # for the core, in the current step
        self._inbox: list[tuple[Callable[[Any], None], Any]] = []  # what arrived while the process was paused
        self._unsent: deque[tuple[int, list[Any]]] = deque()  # (ticket, messages that wait until it is durable)
        self._ready: list[_Write] = []  # not begun
        self._batch: list[_Write] | None = None  # being written now
        self._last_ticket = 0
        self._report = HistoryReport()
        self._incoming: tuple[int, int, bytearray] | None = None  # (index, term, data so far) of a snapshot
        self._installed = 0  # index of the newest snapshot that the state machine loaded
        self._is_snapshotting = False
        self._is_stepping = False
        self._tick_at = self._tick_for = NEVER_DUE  # the planned tick, and the deadline for which it was planned

    def _note(self, text: str) -> None:
        self.transcript.add((self._environment.now, text, None))

    def _local_time(self) -> int:
        return self.clock.now(self._environment.now)

    # -- start and end of the process

    @property
    def up(self) -> bool:
        """Whether a process runs. It may be paused."""
        return self.raft is not None

    def start(self, voters: Any = (), learners: Any = ()) -> None:
        """Start a process with the data of the disk. The given members are used only if the disk is empty."""
        environment, disk = self._environment, self.disk
        self.life += 1
        self._reset_memory()
        self.machine = environment.machine()
        snapshot = disk.snapshot
        log = RaftLog()
        if snapshot is not None:
            self.machine.restore(snapshot.data)
            self.applied = snapshot.index
            log = RaftLog(
                snapshot_index=snapshot.index,
                snapshot_term=snapshot.term,
                configuration=snapshot.configuration,
                entries=disk.entries,
            )
        elif disk.entries:
            log = RaftLog(entries=disk.entries)
        now = self._local_time()
        mutation: dict[str, Any] = {} if environment.mutation is None else {"mutation": environment.mutation}
        self._evicts = environment.evicts()
        self.is_outvoted = False
        self.raft = Raft(
            self.id,
            voters=voters,
            learners=learners,
            seed=self._random.getrandbits(63),
            now=now,
            config=environment.raft_config,
            hard_state=disk.hard_state,
            log=log,
            applied=self.applied,
            incarnation=self.incarnation,
            history=disk.history,
            acknowledged=disk.acknowledged,
            evict=self._evicts,
            **mutation,
        )
        self.commit = self.applied
        self.term = self.raft.term
        self.configuration = self.raft.configuration
        self._note(
            f"starts process {self.life}: term {disk.term}, vote {disk.vote},"
            f" log ({disk.first}…{disk.last}), applied {self.applied}"
        )
        if snapshot is not None:
            self.step(Compact(snapshot.index, len(snapshot.data), digest=snapshot.digest, now=now))
        if self.raft is not None:
            self.step(Tick(now))

    def crash(self) -> None:
        """End the process by a power loss: only a prefix of the unsynced records stays on the disk."""
        if self.raft is None:
            return
        lost = self.disk.crash(self._random)
        self._note(f"crashes; {lost} unsynced records are lost")
        self._end_process()

    def _end_process(self) -> None:
        was_leader = self.role == "leader"
        self.raft = None
        self.paused = False
        self.life += 1
        self._reset_memory()
        self._environment.died(self, was_leader=was_leader)

    def pause(self) -> None:
        """Stop the process, as SIGSTOP does. Its clock continues."""
        self.paused = True
        self._note("is paused")

    def resume(self) -> None:
        """Continue the process. It handles what arrived meanwhile, in order, before it looks at the clock."""
        if not self.paused:
            return
        self.paused = False
        self._note(f"continues; {len(self._inbox)} events waited")
        inbox, self._inbox = self._inbox, []
        for handle, argument in inbox:
            handle(argument)
        self.clock_changed()

    # -- events from outside

    def receive(self, message: Any) -> None:
        """Take a message from a peer."""
        if self.paused:
            self._inbox.append((self.receive, message))
        elif self.raft is not None:
            if message.type == "RequestVote":
                self._environment.checkers.asked_for_vote(self, message)
            self.step(Receive(message, now=self._local_time()))
            if self.raft is not None and message.type in REPORTING_TYPES:
                self._take_report(self.raft.history_report())

    def _take_report(self, report: HistoryReport) -> None:
        """Act on what the core has found out about disks that went back."""
        if report == self._report:
            return
        self._report = report
        self._note(f"reports {report}")
        self._environment.checkers.reported(self, report)
        self.disk.acknowledged = report.acknowledged
        if report.is_outvoted:
            self.is_outvoted = True
            self.crash()

    def feed(self, make_event: Callable[[int], Any]) -> None:
        """Take any other event. ``make_event`` gets the local time at which the process sees the event."""
        if self.paused:
            self._inbox.append((self.feed, make_event))
        elif self.raft is not None:
            self.step(make_event(self._local_time()))

    def unreachable(self, peer: int) -> None:
        """Take the report of the transport that a peer cannot be reached."""
        self.feed(lambda now: Unreachable(peer, now=now))

    # -- ticks

    def clock_changed(self) -> None:
        """Plan the next tick again, because the clock has jumped or runs at another rate."""
        if self.raft is not None and not self.paused:
            self._tick_at = self._tick_for = NEVER_DUE
            self._wake(self.life)

    def _wake(self, life: int) -> None:
        if life != self.life or self.paused:
            return
        if self._environment.now < self._tick_at < NEVER_DUE:
            return  # this tick was replaced by a later one
        self._tick_at = self._tick_for = NEVER_DUE
        now = self._local_time()
        if now >= self.deadline:
            self.step(Tick(now))
        else:
            self._plan_tick()

    def _plan_tick(self) -> None:
        deadline = self.deadline
        if deadline >= self._tick_for:
            return
        environment = self._environment
        at = self.clock.due(deadline, environment.now)
        if at < self._tick_at:
            # Never plan a tick for the current moment. Otherwise a core that asks for another tick each time would stop
            # the time of the simulation.
            self._tick_at = max(at, environment.now + 1)
            self._tick_for = deadline
            environment.at(self._tick_at, self._wake, self.life)

    # -- a step of the core, and what it asks for

    def step(self, event: Any) -> None:
        """Feed an event to the core, and then the events that follow from it at the same moment."""
        self._events.append(event)
        if self._is_stepping:
            return
        self._is_stepping = True
        events = self._events
        environment = self._environment
        life = self.life
        while events:
            event = events.popleft()
            environment.steps += 1
            try:
                update = self.raft.step(event)
            except InvariantBroken as error:
                self.transcript.add((environment.now, event, None))
                raise Violation("invariant of the core", f"node {self.id}: {error}") from error
            self.transcript.add((environment.now, event, update))
            self._carry_out(update)
            if life != self.life:
                return
        self._is_stepping = False
        if self.deadline < self._tick_for:
            self._plan_tick()

    def _carry_out(self, update: Any) -> None:
        environment = self._environment
        self._check_progress(update)
        if update.ticket:
            self._last_ticket = update.ticket
            self._write(_Write(update.ticket, update.sync, update.hard_state, update.first_index, update.entries))
        if update.snapshot_chunk is not None:
            self._take_chunk(update.snapshot_chunk)
        for message in update.messages:
            self._send(message)
        messages = update.messages_after_persistence
        if messages:
            if self._batch is None:
                for message in messages:
                    self._send(message)
            else:
                self._unsent.append((self._last_ticket, messages))
        if update.apply:
            delay = environment.apply_delay()
            if delay:
                environment.after(delay, self._apply_later, (self.life, update.apply))
            else:
                self._apply(update.apply)
        for read in update.reads:
            environment.read_answered(self, read)
        for proposal in update.proposals:
            environment.proposal_answered(self, proposal)
        for fetch in update.fetches:
            environment.after(self._random.randint(*self.disk_us), self._fetch, (self.life, fetch))
        self.deadline = update.deadline

    def _check_progress(self, update: Any) -> None:
        """Take over the new state of the core, and let the checkers look at each change."""
        environment = self._environment
        checkers = environment.checkers
        entries = update.entries
        self.leader = update.leader
        term, role, commit = update.term, update.role, update.commit
        if role == "pre_candidate" and term > self.term:
            raise Violation(
                "a pre-vote does not raise the term", f"node {self.id} went from term {self.term} to {term}"
            )
        if role != self.role or term != self.term:
            if term < self.term:
                raise Violation("term grows", f"node {self.id} went from term {self.term} to {term}")
            self.term, self.role = term, role
            if role == "leader":
                checkers.became_leader(self, term)
                environment.elections += 1
        if entries:
            checkers.wrote(self, update.first_index, entries)
        if commit > self.commit:
            checkers.advanced(self, self.commit, commit, term, leads=role == "leader")
            self.commit = commit
        elif commit < self.commit:
            raise Violation("commit grows", f"node {self.id} went from commit {self.commit} to {commit}")
        if entries and (
            update.first_index <= self.configuration.index or any(entry.kind == CONFIGURATION for entry in entries)
        ):
            if role == "leader":
                for entry in entries:
                    if entry.kind == CONFIGURATION and entry.term == term:
                        checkers.changed(self, entry.index, commit)
            self.configuration = self.raft.configuration

    def _send(self, message: Any) -> None:
        kind = message.type
        if kind == "InstallSnapshot":
            snapshot = self.disk.snapshots.get(message.snapshot_index)
            if snapshot is None or snapshot.term != message.snapshot_term:
                index, peer = message.snapshot_index, message.receiver
                self.feed(lambda now: SnapshotFailed(index, peer=peer, now=now))
                return
            self._environment.checkers.sent_snapshot(self, message)
            message = message.with_data(snapshot.data[message.offset : message.offset + message.length])
        elif kind == "RequestVoteResponse" or kind == "AppendEntriesResponse":
            self._environment.checkers.released(self, message)
        self._environment.send(self, message)

    # -- the disk

    def _write(self, write: _Write) -> None:
        self._ready.append(write)
        if self._batch is None:
            self._write_batch()

    def _write_batch(self) -> None:
        """Start writing everything that waits. One sync covers all of it."""
        self._batch, self._ready = self._ready, []
        disk = self.disk
        for write in self._batch:
            if write.beginning is not None:
                disk.write_beginning(write.beginning)
            elif write.snapshot_file is None:
                disk.write(write.hard_state, write.first_index, write.entries)
        shortest, longest = self.disk_us
        duration = shortest + int(self._random.random() * (longest - shortest))
        if not any(write.sync for write in self._batch):
            duration //= 10
        self._environment.after(duration, self._batch_written, self.life)

    def _batch_written(self, life: int) -> None:
        if life != self.life:
            return
        if self.paused:
            self._inbox.append((self._batch_written, life))
            return
        batch = self._batch
        assert batch is not None
        failing_disks = self._environment.failing_disks
        if self.id in failing_disks:
            # A node must stop after a failed sync. A second one may succeed although the kernel has dropped the data.
            failing_disks.discard(self.id)
            self.disk.crash(self._random)
            self._note("fails to sync, and stops")
            self._end_process()
            return
        if any(write.sync for write in batch):
            try:
                self.disk.sync()
            except DiskMisuse as error:
                raise Violation("order of writes", f"node {self.id}: {error}") from error
        self._batch = None
        ticket = max(write.ticket for write in batch)
        # As the disk thread of a real node does, start the next batch before reporting this one.
        if self._ready:
            self._write_batch()
        # The messages that waited for this batch may leave before the core learns that it is durable, or after.
        sends_first = self._random.random() < 0.5
        if sends_first:
            self._send_waiting(ticket)
        if ticket:
            # The core may get one event for the whole batch, or one for each ticket in it.
            if len(batch) > 1 and self._random.random() < 0.3:
                for write in batch:
                    if write.ticket:
                        self._report_persisted(write.ticket, write.entries[-1] if write.entries else None)
            else:
                last_entry = next((write.entries[-1] for write in reversed(batch) if write.entries), None)
                self._report_persisted(ticket, last_entry)
        if life == self.life and not sends_first:
            self._send_waiting(ticket)
        for write in batch:
            if write.snapshot_file is not None and life == self.life:
                self._install(write.snapshot_file)

    def _report_persisted(self, ticket: int, last_entry: Any) -> None:
        index, term = (0, 0) if last_entry is None else (last_entry.index, last_entry.term)
        self.step(Persisted(ticket, index, term, now=self._local_time()))
        log = self.raft.log
        if log.first_index <= index <= log.last_index and log.term(index) != term:
            self._environment.checkers.persisted(self)  # the entry was replaced while it was being written

    def _send_waiting(self, ticket: int) -> None:
        """Send the messages that had to wait until this ticket is durable."""
        unsent = self._unsent
        while unsent and unsent[0][0] <= ticket:
            for message in unsent.popleft()[1]:
                self._send(message)

    def _fetch(self, asked: tuple[int, Any]) -> None:
        """Read evicted entries from the disk. Now and then that fails, or yields fewer than the core allows."""
        life, fetch = asked
        if life != self.life:
            return
        entries: list[Any] = []
        size = 0
        for index in range(fetch.first_index, fetch.last_index + 1):
            entry = self.disk.read(index)
            if entry is None or entry.term != fetch.term:
                if index >= self.raft.log.first_index:
                    raise Violation("evicted entries are on disk", f"node {self.id} has {entry} for {fetch}")
                break
            size += len(entry.data)
            if self._random.random() < FETCH_ENDS_EARLY or (entries and size > fetch.max_bytes):
                break
            entries.append(entry)
        self._environment.fetched += len(entries)
        self.feed(lambda now: Fetched(fetch.id, fetch.peer, entries, now=now))

    # -- the state machine

    def _apply_later(self, batch: tuple[int, list[Any]]) -> None:
        life, entries = batch
        if life == self.life:
            if self.paused:
                self._inbox.append((self._apply_later, batch))
            else:
                # A snapshot that was loaded meanwhile covers some of the entries.
                entries = [entry for entry in entries if entry.index > self._installed]
                if entries:
                    self._apply(entries)

    def _apply(self, entries: list[Any]) -> None:
        environment = self._environment
        checkers, machine, results = environment.checkers, self.machine, self.results
        for entry in entries:
            index, term, kind, data = entry
            checkers.apply(self, index, term, kind, data)
            self.applied = index
            if kind == COMMAND:
                result = machine.apply(index, data)
                checkers.answered(self, index, result)
                results[index] = (term, result)
            else:
                result = None
            if self.pending:
                for proposed_in, request in self.pending.pop(index, ()):
                    environment.proposal_applied(request, index, proposed_in == term, result)
        if len(results) > 2 * RESULTS_KEPT:
            for index in sorted(results)[:-RESULTS_KEPT]:
                del results[index]
        self.step(Applied(self.applied, now=self._local_time()))
        self._maybe_snapshot()

    # -- the node's own snapshots

    def _maybe_snapshot(self) -> None:
        """Take a snapshot of the state machine if enough entries were applied since the last one."""
        environment = self._environment
        every = environment.snapshot_every
        last = 0 if self.disk.snapshot is None else self.disk.snapshot.index
        if self.raft is None or self._is_snapshotting or not every:
            return
        # As a real node does, wait for the turn, but not for long.
        has_turn = not self._evicts or self.raft.take_turn(self.applied - last >= every)
        if self.applied - last < (every if has_turn else every + every // 4):
            return
        index = self.applied
        snapshot = Snapshot(
            index, self.raft.log.term(index), self.raft.configuration_at(index), self.machine.snapshot()
        )
        self._is_snapshotting = True
        shortest, longest = self.disk_us
        duration = 5 * (shortest + int(self._random.random() * (longest - shortest)))
        environment.after(duration, self._save_snapshot, (self.life, snapshot))

    def _save_snapshot(self, saved: tuple[int, Snapshot]) -> None:
        life, snapshot = saved
        if life != self.life:
            return
        if self.paused:
            self._inbox.append((self._save_snapshot, saved))
            return
        disk = self.disk
        if disk.snapshot is not None and disk.snapshot.index >= snapshot.index:
            self._is_snapshotting = False
            return
        if not disk.holds(snapshot.index, snapshot.term):
            # A node may apply an entry before its own disk holds it, but a snapshot must wait for the disk. The term is
            # compared too, because the disk may still hold an older tail that is about to be replaced.
            self._environment.after(1_000, self._save_snapshot, saved)
            return
        self._save_history(snapshot)
        base = None
        if self._evicts:
            base = snapshot.index - self._environment.raft_config.compaction_tail
            base = max(min(base, self.raft.base_for_peers), snapshot.index - self._environment.snapshot_every, 0)
        disk.save_own(snapshot, base)
        self._is_snapshotting = False
        self._environment.snapshots += 1
        now = self._local_time()
        self.step(Compact(snapshot.index, len(snapshot.data), digest=snapshot.digest, base=base, now=now))

    def _save_history(self, snapshot: Snapshot) -> None:
        newest = self.disk.snapshot
        if snapshot.index > max(self._installed, 0 if newest is None else newest.index):
            self.disk.history = self.raft.history_at(snapshot.index)

    # -- snapshots from a leader

    def _take_chunk(self, chunk: Any) -> None:
        incoming = self._incoming
        if incoming is None or incoming[:2] != (chunk.index, chunk.term) or chunk.offset == 0:
            incoming = self._incoming = (chunk.index, chunk.term, bytearray())
        data = incoming[2]
        if chunk.offset > len(data):
            raise Violation("snapshot without gaps", f"node {self.id} received {chunk} after {len(data)} bytes")
        data[chunk.offset : chunk.offset + len(chunk.data)] = chunk.data
        if not chunk.done:
            return
        self._incoming = None
        snapshot = Snapshot(chunk.index, chunk.term, chunk.configuration, bytes(data))
        if len(data) != chunk.size or snapshot.digest != chunk.digest:
            raise Violation(
                "snapshot arrives intact",
                f"node {self.id} received {len(data)} of {chunk.size} bytes, with the digest {snapshot.digest:#x} "
                f"instead of {chunk.digest:#x}",
            )
        if self._environment.install_fails():
            self._note(f"cannot install the snapshot at {chunk.index}")
            self._events.append(SnapshotFailed(chunk.index, now=self._local_time()))
            return
        self._write(_Write(snapshot_file=snapshot))

    def _install(self, snapshot: Snapshot) -> None:
        """Load a snapshot whose file is durable, and tell the core.

        The record that refers to the file need not be durable, because a start finds the file without it. But the
        record and the core's step must happen at the same moment. Otherwise the core could write entries after the
        record that the snapshot covers.
        """
        index, term = snapshot.index, snapshot.term
        environment = self._environment
        self._save_history(snapshot)
        self.disk.save_received(snapshot)
        self._write(_Write(beginning=snapshot))
        self._note(f"loaded snapshot ({index}, {term})")
        environment.checkers.restored(self, snapshot)
        # If the log has caught up while the file was being written, the state machine is newer than the snapshot.
        if index > self.applied:
            self.machine.restore(snapshot.data)
            self.applied = self._installed = index
        environment.installs += 1
        for position in [position for position in self.pending if position <= index]:
            for _, request in self.pending.pop(position):
                environment.proposal_unknown(request)
        self.step(SnapshotPersisted(index, term, now=self._local_time()))
        if self.raft is not None:
            self.configuration = self.raft.configuration
            environment.checkers.installed(self, snapshot)
