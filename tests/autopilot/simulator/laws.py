"""What must hold at every moment. The laws judge by disks, logs and messages, and not by what a pilot believes."""

from __future__ import annotations

from bisect import bisect
from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from autopilot.simulator.clock import Clock
from autopilot.simulator.machines import Disk, Machine, Network
from quorate import raft
from quorate.node.autopilot.documents import Card, Record
from quorate.node.autopilot.situation import Decision
from quorate.node.cluster.membership import DEMOTE, PROMOTE, REMOVE

if TYPE_CHECKING:
    from autopilot.simulator.process import Process
    from autopilot.simulator.replica import Replica

NOTICE_SECONDS = 2.1
"""How long a leader may miss that a node leaves: a read of its card can time out, and the result counts as fresh."""
LEARN_SECONDS = 4.5
"""How long a member may go on after it has read of a recovery. A leader may first wait for two requests to end."""
LAG_SECONDS = 4.0
"""A new voter has all entries of this age. The leader compares logs with the older of two samples of its own."""


class Violation(AssertionError):
    """A broken law. The text begins with its name."""


def require(condition: object, law: str, text: str) -> None:
    if not condition:
        raise Violation(f"{law}: {text}")


def has_majority(configuration: raft.Configuration, ids: Collection[int]) -> bool:
    halves = [configuration.incoming, configuration.outgoing or configuration.incoming]
    return all(2 * sum(id in ids for id in half) > len(half) for half in halves)


@dataclass
class History:
    """What a cluster has committed."""

    entries: list[raft.Entry] = field(default_factory=list)
    times: list[float] = field(default_factory=list)
    configuration: raft.Configuration = field(default_factory=raft.Configuration)
    vote_changes: int = 0
    inherited: list[bytes] = field(default_factory=list)
    """The commands of its predecessor that a survivor still had."""

    @property
    def commands(self) -> list[bytes]:
        return self.inherited + [entry.data for entry in self.entries if entry.kind == raft.COMMAND]


class Laws:
    def __init__(self, clock: Clock, network: Network) -> None:
        self.clock, self.network = clock, network
        self.histories: defaultdict[str, History] = defaultdict(History)
        self.counts: Counter[str] = Counter()
        self.lost_clusters: set[str] = set()
        """Those that a person has rightly ordered to recover."""
        self.removals: set[int] = set()
        """The members whose removal a person has asked for."""
        self.removed: set[int] = set()
        self.leavers: set[int] = set()
        """The nodes that were told to stop since the cluster was last settled."""
        self.copied: set[int] = set()
        """The ids with which two machines have started since the cluster last settled."""
        self.staging: set[str] = set()
        """The clusters that were recovered from a copy of a disk whose original is still in use."""
        self._recovered_from: dict[str, str] = {}
        self._foundings: dict[str, set[int]] = {}  # the ids in the founder's view
        self._proposals: list[tuple[str, set[int]]] = []
        self._acceptors: defaultdict[str, set[int]] = defaultdict(set)

    def settled(self, leader: Replica) -> None:
        """Forget the orders that have come to nothing, so that they excuse no later removal or recovery."""
        self.removals -= set(leader.configuration.members)
        self.lost_clusters.discard(leader.cluster)
        self.leavers.clear()
        self.copied.clear()

    # At most one cluster is founded

    def shown(self, process: Process, card: Card) -> None:
        record = process.machine.disk.record
        is_durable = card.promised == record.promised and card.accepted in (None, record.accepted)
        require(is_durable, "founding", f"{process.machine} shows a promise that is not on its disk")

    def saved(self, process: Process, record: Record) -> None:
        machine, before = process.machine, process.machine.disk.record
        if record.is_removed and record.former_id in self.removals:  # a removal outlasts the new id of a recovery
            self.removals.add(record.id)
        require(not record.is_removed or record.id in self.removals, "removal", f"nobody has removed {machine}")
        if record.accepted and record.accepted != before.accepted and not record.cluster:
            require(record.accepted.ballot >= before.promised, "founding", f"{machine} breaks its promise")
            self._acceptors[record.accepted.cluster].add(record.id)
            if record.accepted.ballot.proposer == record.id:
                self._proposals.append((record.accepted.cluster, self._view_of(process)))
        if record.cluster and not before.cluster:
            self._check_setting(process, record)
            if record.cluster not in self.histories:
                self._founded(process, record.cluster)

    def _check_setting(self, process: Process, record: Record) -> None:
        is_allowed = process.settings.cluster in ("", record.cluster, *record.predecessors)
        require(is_allowed, "founding", f"{process.machine} enters a cluster against its setting `cluster`")

    def _view_of(self, process: Process) -> set[int]:
        """Return the ids at the addresses of the last lookup, and at those that the node has learned in other ways."""
        others = {*process.peers, *process.pilot.discovery.peers} - {process.machine.address}
        return {process.machine.id, *(process.answered_by.get(address, 0) for address in others)}

    def _founded(self, process: Process, cluster: str) -> None:
        view, machine = self._view_of(process), process.machine
        require(view <= self._acceptors[cluster], "founding", f"{machine} founds without the consent of every peer")
        unwilling = {machine.id for machine in self.network.machines.values() if not machine.settings.voter}
        require(
            len(view - unwilling) >= process.settings.size, "founding", f"{machine} founds with fewer nodes than `size`"
        )
        self._check_unreached(process, view)
        self._foundings[cluster], self.histories[cluster] = view, History()
        for other in self._foundings.keys() - {cluster}:
            is_excused = self._was_unseen(other, by=cluster) or self._was_unseen(cluster, by=other)
            require(is_excused, "one cluster", f"{machine} founds a second cluster, although the views share a disk")
        self.counts["foundings" if len(self._foundings) == 1 else "foundings from disjoint views"] += 1

    def _check_unreached(self, proposer: Process, view: set[int]) -> None:
        """No founding completes after a member has reached a founder, unless the call crosses its last answer."""
        for machine in self.network.machines.values():
            if machine.id in view and (founder := machine.process):
                read_at = proposer.answered_at.get(machine.address, 0.0) - 3 * self.network.latency
                known_at = self.clock.now if founder is proposer else max(read_at, self.clock.now - NOTICE_SECONDS)
                require(founder.reached_at > known_at, "reached founder", f"a member has called {machine} before")

    def _was_unseen(self, cluster: str, *, by: str) -> bool:
        """Return whether ``by`` was proposed from a view that shares no disk with the founding of ``cluster``."""
        return any(proposed == by and not view & self._foundings[cluster] for proposed, view in self._proposals)

    # A member stops only if its cluster was recovered, or if it is a copy

    def goes_on(self, process: Process) -> None:
        is_late = process.replica and process.replica.is_running and self.clock.now - process.learned_at > LEARN_SECONDS
        require(not is_late, "recovered cluster", f"{process.machine} goes on, although it has read of the recovery")

    def withdrew(self, process: Process) -> None:
        if (record := process.machine.disk.record).claims or record.yielded:
            has_begun = self.histories[record.cluster].entries
            require(not has_begun, "one successor", f"{process.machine} has served before it gave up its recovery")
            return
        is_right = process.learned_at <= self.clock.now or process.machine.id in self.copied
        require(is_right, "copies", f"{process.machine} withdraws without a reason")
        is_used = process.learned_at > self.clock.now and process.replica and process.replica.leader
        require(not is_used, "copies", f"{process.machine} withdraws, although the leader uses it")

    def reported_duplicates(self, process: Process, count: int) -> None:
        require(not count or self.copied, "copies", f"{process.machine} takes a restart for a copy")

    # No acknowledged write is lost

    def elected(self, leader: Replica) -> None:
        if old := self._recovered_from.get(leader.cluster):
            for other, its_old in self._recovered_from.items():
                is_rival = its_old == old and other != leader.cluster and self.histories[other].entries
                is_rival = is_rival and self.staging.isdisjoint((other, leader.cluster))
                require(not is_rival, "one successor", f"{leader.machine} serves beside another recovered directory")
        committed = self.histories[leader.cluster].entries
        if committed and leader.core.term >= committed[-1].term:
            has_all = leader.disk.entries[: len(committed)] == committed
            require(has_all, "writes", f"{leader.machine} leads without a committed entry")

    def applied(self, replica: Replica, entry: raft.Entry) -> None:
        history = self.histories[replica.cluster]
        if entry.index > len(history.entries):
            history.entries.append(entry)
            history.times.append(self.clock.now)
            if entry.kind == raft.CONFIGURATION:
                self._configured(replica, history, replica.core.configuration_at(entry.index))
        elif entry != history.entries[entry.index - 1]:
            raise Violation(f"writes: {replica.machine} applies another entry at {entry.index}")

    def recovered(self, survivor: Machine, disk: Disk) -> None:
        old = survivor.disk.record.cluster
        require(old in self.lost_clusters, "recovery", f"{survivor} recovers a cluster that needs no recovery")
        self.lost_clusters.remove(old)
        self.removed.discard(disk.record.id)  # the person has chosen it again
        disks = [machine.disk for machine in self.network.machines.values() if machine.disk.record.cluster == old]
        kept = {entry.data for one in disks for entry in one.entries}
        inherited = [command for command in self.histories[old].commands if command in kept]
        self.histories[disk.record.cluster] = History(inherited=inherited)
        self.counts["recoveries"] += 1

    def recovered_directory(self, old: str, new: str) -> None:
        self._recovered_from[new] = self._recovered_from.get(old, old) if not self.histories[old].entries else old

    def abandoned(self, process: Process, record: Record) -> None:
        self._check_setting(process, record)
        require(record.cluster not in self.staging, "staging", f"{process.machine} leaves production for a copy")
        if self._recovered_from.get(record.abandons) in record.predecessors:  # another survivor was chosen
            return
        is_harmless = record.abandons in record.predecessors or not process.machine.disk.entries
        require(is_harmless, "writes", f"{process.machine} gives up the data of a cluster that nobody has recovered")

    # No change costs a running majority

    def decided(self, leader: Replica, decision: Decision) -> None:
        self.counts["decisions"] += 1
        promoted = {id for operation, id, _, _ in decision.changes if operation == PROMOTE}
        demoted = {id for operation, id, _, _ in decision.changes if operation in (DEMOTE, REMOVE)}
        before = set(leader.configuration.incoming)
        after = before - demoted | promoted
        text = f"{leader.machine} decides: {decision.reason}"
        members = [machine for machine in self.network.machines.values() if machine.id in leader.configuration.members]
        require(all(machine.has_peers for machine in members), "moving to peers", text)
        require(leader.is_settled, "one change at a time", text)
        if after == before:
            return
        require(decision.reason, "reasons", text)
        # No leader can know of a failure before the node has been silent for a moment.
        running = {id for id in after if leader.silence(id) <= leader.machine.settings.quiet_seconds}
        running &= {leader.id, *leader.links}
        require(2 * len(running) > len(after), "running majority", text)
        sizes = dict(leader.roster.sizes) if leader.roster else {}
        present = [
            id
            for id in leader.configuration.members
            if id not in self.leavers | self.removals and leader.silence(id) < leader.machine.settings.replace_after
        ]
        size = max([leader.machine.settings.size, *(sizes.get(id, 0) for id in present)])
        require(len(after) >= min(len(before), size), "size", text)
        for machine in members:
            if machine.id in promoted and machine.process:
                require(self.clock.now - machine.process.leaving_since < NOTICE_SECONDS, "no vote for a leaver", text)
                is_unnoticed = self.clock.now - machine.process.started_at < NOTICE_SECONDS
                require(machine.process.settings.voter or is_unnoticed, "voter=false", text)
                due = bisect(self.histories[leader.cluster].times, self.clock.now - LAG_SECONDS)
                require(len(machine.disk.entries) >= due, "no vote for a laggard", text)

    def _configured(self, replica: Replica, history: History, configuration: raft.Configuration) -> None:
        before, history.configuration = history.configuration, configuration
        history.vote_changes += configuration.incoming != before.incoming
        added = set(configuration.members) - set(before.members)
        require(not (before.index and added & self.removed), "removal", "a removed node is a member again")
        # The roster lacks a member for a moment after it is added, and before the policy itself removes it.
        known = dict(replica.roster.sizes) if replica.roster else {}
        self.removed |= {id for id in before.members if id not in configuration.members and id in known} & self.removals

    # Readiness

    def became_ready(self, process: Process) -> None:
        replica = process.replica
        is_member = replica and replica.leader and replica.id in replica.configuration.members
        require(is_member, "readiness", f"{process.machine} is ready without a place or without a leader")
