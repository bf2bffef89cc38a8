"""The real Raft core, inside a model of the node.

The model follows handshake.pxi for connections, members.pxi for the table of peers and the standing, and
member_changes.pxi for changes. It does not refuse a change that costs the majority: the policy must not ask for one.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from autopilot.simulator.machines import Machine
from quorate import raft
from quorate.node.autopilot.documents import Roster
from quorate.node.autopilot.host import View
from quorate.node.cluster.membership import ADD, DEMOTE, MOVE, PROMOTE, Membership, MemberStatus

if TYPE_CHECKING:
    from autopilot.simulator.world import World

CONFIG = raft.RaftConfig(heartbeat_ms=125, election_timeout_min_ms=250, election_timeout_max_ms=500)
UNANSWERED_SECONDS = 2.0
"""A node closes a connection on which its messages get no answer."""
IN_TOUCH_SECONDS = 0.3
"""A node that was heard this recently when Raft's clock stopped would have been heard all the time."""


class RosterWrite(NamedTuple):
    """A compare-and-set. Any other command stands for a client's write."""

    revision: int
    roster: Roster


class Replica:
    def __init__(self, world: World, machine: Machine) -> None:
        self.world, self.clock, self.network = world, world.clock, world.network
        self.machine, self.disk = machine, machine.disk
        self.id, self.cluster = machine.id, self.disk.record.cluster
        self.is_running = not self.disk.record.withdrawal
        self._holds_votes, self._holds = False, 0
        self.core = raft.Raft(
            self.id,
            voters=[founder.id for founder in self.disk.founders],
            places={id: f"{name} {address}".encode() for id, name, address in self.disk.founders},
            incarnation=self.id,
            seed=world.random.getrandbits(32),
            now=self._now_us(),
            config=CONFIG,
            history=b"",
            hard_state=self.disk.hard_state,
            log=raft.RaftLog(entries=self.disk.entries),
        )
        self.roster: Roster | None = None
        self.former_roster: Roster | None = None
        self.roster_revision = 0
        self.results: dict[bytes, bool] = {}
        """Whether each applied command has succeeded."""
        self.links: dict[int, Replica] = {}
        """The connections that this node has opened. It sends on no others."""
        self._hints: Mapping[int, tuple[str, str]] = {id: (name, at) for id, name, at in self.disk.founders}
        self._peers: set[int] = set()  # the members of the configurations in force
        self._callers: dict[int, tuple[Replica, str]] = {}  # each with the address in its hello
        self._refusals: dict[int, int] = {}  # the configuration by which each peer says that this is not a member
        self._heard: dict[int, float] = {}
        self._tracked_since: dict[int, float] = {}
        self._led_term = 0
        self._tick_us = math.inf
        self._network_version = -1
        self._latency = self.network.delay()
        self._follow_configuration()

    def start(self, hold_seconds: float = 0.0) -> None:
        self._holds_votes = True
        if hold_seconds:
            self.hold_votes(hold_seconds)
        else:
            self.allow_votes()
        if self.machine.is_disk_full:
            self.report_disk()
        self.connect()

    def report_disk(self) -> None:
        self.clock.stir()
        self.step(raft.DiskStalled(False, full=self.machine.is_disk_full, now=self._now_us()))

    def hold_votes(self, seconds: float) -> None:
        self._holds_votes = True
        self._holds += 1
        self.clock.after(seconds, self._end_hold, self._holds)

    def _end_hold(self, number: int) -> None:
        if number == self._holds:
            self.allow_votes()

    def allow_votes(self) -> None:
        if self._holds_votes and self.is_running:
            self.clock.stir()
            self._holds_votes, self._tick_us = False, math.inf
            self.step(raft.Tick(self._now_us()))

    # Raft

    def _now_us(self) -> int:
        return round((self.clock.now - self.clock.raft_lag) * 1e6)

    def submit(self, event_type: Any, *arguments: Any) -> bool:
        """Pass a request to the core, and return whether it was taken."""
        self.clock.stir()
        update = self.step(event_type(*arguments, now=self._now_us()))
        return all(result.status in ("accepted", "forwarded") for result in update.proposals)

    def change(self, changes: Sequence[tuple[int, int, str, str]]) -> bool:
        progress = self.core.state().progress
        if any(operation == PROMOTE and progress[id].state != "replicate" for operation, id, _, _ in changes):
            return False
        return self.submit(raft.ProposeChange, [_raft_change(*change) for change in changes])

    def step(self, event: raft.Event) -> raft.Update:
        update = self.core.step(event)
        self._send(update.messages + update.messages_after_persistence)
        if update.leader == self.id and update.term != self._led_term:
            self._led_term, self._tracked_since = update.term, dict.fromkeys(self._peers, self.clock.now)
            self.world.laws.elected(self)
        if update.ticket or update.apply:
            self._store(update)
        deadline = self.core.deadline
        if deadline < self._tick_us:
            self._tick_us = deadline
            self.clock.after_raft(max(deadline - event.now, 1) / 1e6, self._tick, deadline)
        return update

    def _tick(self, deadline: int) -> None:
        if self.is_running and deadline == self._tick_us and not self._holds_votes:
            self._tick_us = math.inf
            self.step(raft.Tick(self._now_us()))

    def _store(self, update: raft.Update) -> None:
        self.clock.stir()
        entries, committed = update.entries, update.apply
        self.disk.hard_state = update.hard_state or self.disk.hard_state
        if entries:
            self.disk.entries[update.first_index - 1 :] = entries
        for entry in committed:
            self._apply(entry)
        is_undone = entries and update.first_index <= self.configuration.index
        if is_undone or any(entry.kind == raft.CONFIGURATION for entry in entries + committed):
            self._follow_configuration()
            self.connect()
        if committed:
            self.step(raft.Applied(committed[-1].index, self._now_us()))
        if update.ticket:
            index, term = entries[-1][:2] if entries else (0, 0)
            self.step(raft.Persisted(update.ticket, index, term, now=self._now_us()))

    def _apply(self, entry: raft.Entry) -> None:
        self.world.laws.applied(self, entry)
        if entry.kind == raft.COMMAND:
            write = self.world.commands[entry.data]
            self.results[entry.data] = write is None or write.revision == self.roster_revision
            if write and write.roster.cluster != self.cluster:  # it was inherited, and its revision means nothing
                self.former_roster = write.roster
            elif write and self.results[entry.data]:
                self.roster = self.former_roster = write.roster
                self.roster_revision = entry.index

    def _send(self, messages: list[raft.Message]) -> None:
        for message in messages:
            other = self.links.get(message.receiver)
            if other and not self.network.is_cut(self.machine, other.machine):
                self.clock.after_raft(self._latency, other._receive, message)

    def _receive(self, message: raft.Message) -> None:
        is_lagging = self.machine in self.network.laggards or self.machine.is_disk_full
        if self.is_running and not (is_lagging and message.type == "AppendEntries"):
            if message.type != "RequestVote":
                self._heard[message.sender] = self.clock.now
            elif self._holds_votes:
                return
            if self.step(raft.Receive(message, self._now_us())).leader:
                self.allow_votes()

    # Connections

    def hint(self, places: Mapping[int, tuple[str, str]]) -> None:
        if self.id in places and places[self.id][1] != (self._hint_for(self.id) or self._place(self.id)[1]):
            self.clock.after(UNANSWERED_SECONDS, self._close_unanswered)
        self._hints, self._network_version = places, -1
        self._membership = None
        self.connect()

    def connect(self) -> None:
        """Call each peer to which this node has no connection."""
        if self.is_running and self._network_version != self.network.version:
            self._network_version = self.network.version
            for id in sorted({*self._peers, *self._callers}):
                self._call(id)

    def disconnect(self, other: Replica) -> None:
        if self.links.get(other.id) is other:
            del self.links[other.id]
            self._network_version = -1
            self.submit(raft.Unreachable, other.id)
            if self.core.leader == other.id:
                self.submit(raft.LeaderConnectionClosed)
            if self._callers.get(other.id, (None, ""))[0] is other:  # and not its next run, which has called already
                del self._callers[other.id]

    def _close_unanswered(self) -> None:
        """A node that does not know this one calls back at the address in the hello, which may have been an old one."""
        for other in list(self.links.values()):
            if self.is_running and self.id not in other.links:
                self.disconnect(other)

    def _call(self, id: int) -> None:
        if id == self.id or id in self.links:
            return
        addresses = [self._hint_for(id), self._place(id)[1]] if id in self._peers else [self._callers[id][1]]
        for address in addresses:
            process = self.network.reach(self.machine, address)
            other = process.replica if process else None
            if other is None or not other.is_running or (other.cluster, other.id) != (self.cluster, id):
                continue
            if not other._accepts(self):
                self._refusals[id] = other._committed_index
            elif self._accepts(other):
                self.clock.stir()
                self.links[id] = other
                self._refusals.pop(id, None)
                other._callers[self.id] = self, self._hint_for(self.id) or self._place(self.id)[1]
                other._call(self.id)
            return

    def _accepts(self, caller: Replica) -> bool:
        return caller.id in self._peers or caller.configuration.index > self._committed_index

    def _forget(self, id: int) -> None:
        for table in (self.links, self._callers, self._refusals):
            table.pop(id, None)

    def _follow_configuration(self) -> None:
        self.configuration = committed = self.core.configuration
        if self.core.commit < committed.index:
            committed = self.core.configuration_at(self.core.commit)
        self._committed_index = committed.index
        self._places = {id: place.decode().split() for id, place in committed.places + self.configuration.places}
        self._membership: Membership | None = None
        before = self._peers
        self._peers = {*committed.members, *self.configuration.members}
        self._tracked_since = {id: self._tracked_since.get(id, self.clock.now) for id in self._peers}
        self.network.version += 1
        for id in sorted(before - self._peers):
            self.clock.after_raft(2 * self._latency, self._dismiss, id)

    def _dismiss(self, id: int) -> None:
        if id not in self._peers:
            other = self.links.get(id)
            self._forget(id)
            if other and other.links.pop(self.id, None):
                self.network.version += 1  # it calls again, and is refused

    def _hint_for(self, id: int) -> str:
        return self._hints[id][1] if id in self._hints else ""

    def _place(self, id: int) -> Sequence[str]:
        return self._places.get(id) or self._hints.get(id, ("", ""))

    # What the pilot sees

    def silence(self, id: int) -> float:
        """Return the seconds since the last message of a node."""
        if id == self.id:
            return 0.0
        seconds, rest = self.clock.now - self._heard.get(id, -math.inf), self.clock.raft_rest()
        return seconds - rest if seconds - rest < IN_TOUCH_SECONDS else seconds

    def wake(self, rest: float) -> None:
        """Account for the heartbeats that were skipped."""
        for id, heard in self._heard.items():
            if self.clock.now - rest - heard < IN_TOUCH_SECONDS:
                self._heard[id] = heard + rest

    @property
    def leader(self) -> int:
        leader = self.core.leader
        return leader if self.is_running and self.silence(leader) < self.machine.settings.quiet_seconds else 0

    @property
    def standing(self) -> str:
        configuration = self.configuration
        is_voter = self.id in configuration.incoming or self.id in configuration.outgoing
        if not is_voter and self.id not in configuration.learners:
            return "removed" if configuration.index else "joining"
        if self._refusals and max(self._refusals.values()) > configuration.index:
            return "removed"
        return "voter" if is_voter else "learner"

    @property
    def is_settled(self) -> bool:
        core = self.core
        if self.configuration.outgoing or not 0 < self.configuration.index <= core.applied:
            return False
        return core.leader != self.id or core.log.term(core.applied) == core.term

    def view(self) -> View:
        if self.core.leader == self.id:
            matches = {id: progress.match for id, progress in self.core.state().progress.items()}
            membership = self._describe(matches | {self.id: len(self.disk.entries)})
        else:
            membership = self._membership = self._membership or self._describe({})
        last_entry = self.disk.last_entry
        view = View(self.core.term, self.leader, last_entry, self.standing, membership, self.is_settled, self.roster)
        connected = {id for id, other in self.links.items() if not self.network.is_cut(self.machine, other.machine)}
        return view._replace(
            is_disk_full=self.machine.is_disk_full,
            unconnected=frozenset(self.configuration.members) - connected - {self.id},
            former_roster=self.former_roster,
        )

    def _describe(self, matches: dict[int, int]) -> Membership:
        configuration, leader = self.configuration, self.core.leader
        members = []
        for id in dict.fromkeys(configuration.incoming + configuration.outgoing + configuration.learners):
            name, address = self._place(id)
            role: Any = "learner" if id in configuration.learners else "voter"
            silent = min(self.silence(id), self.clock.now - self._tracked_since[id]) if matches else None
            connected = id == self.id or id in self.links
            match = matches.get(id)
            members.append(MemberStatus(id, name, address, role, id == leader, connected, id, match, None, silent))
        return Membership(configuration.index, leader, len(self.disk.entries), configuration.joint, tuple(members))


def _raft_change(operation: int, id: int, name: str, address: str) -> Any:
    place = f"{name} {address}".encode() if name else b""
    if operation in (ADD, DEMOTE):
        return raft.AddLearner(id, place=place)
    if operation == MOVE:
        return raft.MoveMember(id, place)
    return raft.AddVoter(id) if operation == PROMOTE else raft.RemoveMember(id)
