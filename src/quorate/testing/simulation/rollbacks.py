"""The laws for disks that go back in time.

While a majority still has every committed entry and every vote, all properties of Raft hold, and no node may find a
difference. Once a majority has forgotten one, Raft promises nothing, and weaker laws remain: no node gives up the
history that it has applied, and in a healed network the running nodes agree, or report that they do not. As soon as
all nodes share one history again, under a leader of a new term, the properties of Raft hold again for that history.

The laws compare the applied entries themselves, and not the marks by which the protocol compares histories.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple, final

from quorate.testing.simulation.checkers import Checkers, ObservedNode
from quorate.testing.simulation.disk import Disk
from quorate.testing.simulation.failure import Violation

__all__ = ["DiskCopy", "RollbackCheckers"]


class DiskCopy(NamedTuple):
    """A copy of a node's disk, the entries that the node had applied by then, and the number of reunions before it."""

    disk: Disk
    trail: list[Any]
    reunions: int


@final
class RollbackCheckers(Checkers):
    """Checks the weaker laws all the time, and the properties of Raft except between a loss and the next reunion."""

    __slots__ = (
        "_committing_terms",
        "_discarded",
        "_doubtful_index",
        "_doubtful_term",
        "_eligible",
        "_last_index",
        "_losable",
        "_repaired",
        "_reunion_term",
        "_sent_trails",
        "_trails",
        "is_lost",
        "reunions",
    )

    def __init__(self, nodes: Mapping[int, ObservedNode], settings: Mapping[str, Any], log_bound: int) -> None:
        super().__init__(nodes, settings, log_bound)
        self.is_lost = False
        """Whether a majority of the disks has lacked a committed entry or a deciding vote since the last reunion."""
        self.reunions = 0
        """How often all nodes have come to share one history again after a loss."""
        self._reunion_term = -1
        self._doubtful_term = 0
        """The highest term at the last rollback. Up to it, a term may have had two leaders."""
        self._doubtful_index = 0
        """The highest index in any log at the last reunion. Up to it, a client may have seen an entry that is lost."""
        self._discarded: dict[int, list[Disk]] = {}
        """The disks that each node had before its rollbacks."""
        self._last_index = 0
        self._losable: dict[int, int] = {}
        """The highest index in any log at the last rollback of each node."""
        self._repaired: set[int] = set()
        """The nodes that have loaded a leader's snapshot since their last rollback."""
        self._committing_terms: set[int] = set()
        """The terms in which a leader has committed an entry."""
        self._eligible: set[tuple[int, int, int]] = set()
        """(voter, candidate, term) of the requests for votes whose logs reach what the voter is known to have lost."""
        self._trails: dict[int, list[Any]] = {}
        """The entries from which the state of each node was built, including those in its snapshots."""
        self._sent_trails: dict[tuple[int, int, int, int], list[Any]] = {}
        """(receiver, index, term, digest) of a snapshot → the entries in it."""

    # -- copies

    def copy_disk(self, node: ObservedNode) -> DiskCopy:
        """Return what is durable on a node now."""
        return DiskCopy(node.disk.copy(), list(self._trails.get(node.id, ())), self.reunions)

    def is_harmless(self, node: ObservedNode, copy: DiskCopy) -> bool:
        """Whether a majority would still have every committed entry and vote if a node returned from this copy."""
        if copy.reunions < self.reunions:
            return False  # it may have another history
        disks = [copy.disk if id == node.id else self._nodes[id].disk for id in node.configuration.incoming]
        index, term = len(self.committed) - 1, max(self.leaders, default=0)
        with_entry = sum(disk.holds(index, self.committed[index]) for disk in disks)
        with_vote = sum(not term or disk.has_voted(term, self.leaders[term][0]) for disk in disks)
        return 2 * min(with_entry, with_vote) > len(disks)

    def roll_back(self, node: ObservedNode, copy: DiskCopy) -> None:
        """Replace the disk of a stopped node."""
        self.is_lost = self.is_lost or not self.is_harmless(node, copy)
        self._discarded.setdefault(node.id, []).append(node.disk)
        self._losable[node.id] = self._last_index
        self._repaired.discard(node.id)
        terms = [max(other.term, other.disk.term) for other in self._nodes.values()]
        self._doubtful_term = max(self._doubtful_term, *terms)
        node.disk, self._trails[node.id] = copy.disk, copy.trail

    def _has_majority(self, node: ObservedNode, has: Callable[[Disk], bool], *, ever: bool = False) -> bool:
        """Whether most voters have something on their disks, or ``ever`` had it before a rollback."""
        voters = node.configuration.incoming
        disks = ([self._nodes[id].disk, *(self._discarded.get(id, ()) if ever else ())] for id in voters)
        return 2 * sum(any(map(has, versions)) for versions in disks) > len(voters)

    def _note_quorum(self, node: ObservedNode, has: Callable[[Disk], bool]) -> None:
        """A vote or an acknowledgement may be counted after the disk of its sender has gone back."""
        if not self._has_majority(node, has) and self._has_majority(node, has, ever=True):
            self.is_lost = True

    # -- the end of a loss

    def sample(self) -> None:
        if self.is_lost and (leader := self._find_uniting_leader()) is not None:
            self._reunite(leader)
        super().sample()

    def _find_uniting_leader(self) -> ObservedNode | None:
        """Return the leader of a term after all rollbacks, once each node has stored and applied an entry of it."""
        nodes = self._nodes.values()
        leader = next((node for node in nodes if node.raft is not None and node.role == "leader"), None)
        if leader is None or leader.term <= self._doubtful_term:
            return None
        for node in nodes:
            trail = self._trail(node)
            if node.raft is None or node.term != leader.term or not trail or trail[-1][0] != leader.term:
                return None
            if not node.disk.holds(len(trail), leader.term) or _differ(trail, self._trail(leader)):
                return None
        return leader

    def _reunite(self, leader: ObservedNode) -> None:
        """Forget what the checkers know of other histories, and take the leader's for the only one."""
        trail, log = self._trail(leader), leader.raft.log
        self.committed = [0, *(term for term, _, _ in trail)]
        self.committed += map(log.term, range(len(self.committed), leader.raft.commit + 1))
        self.committed_in = [0, *[leader.term] * (len(self.committed) - 1)]
        self.leaders = {leader.term: (leader.id, leader.life)}
        self.applied, self.results = dict(enumerate(trail, 1)), {}
        self.entries = {
            (index, term): (kind, data, self.committed[index - 1]) for index, (term, kind, data) in self.applied.items()
        }
        super().wrote(leader, len(trail) + 1, log.entries(len(trail) + 1, log.last_index + 1))
        self._doubtful_index, self._reunion_term = self._last_index, leader.term
        self.is_lost, self.reunions = False, self.reunions + 1

    # -- the properties of Raft

    def became_leader(self, node: ObservedNode, term: int) -> None:
        self._note_quorum(node, lambda disk: disk.has_voted(term, node.id))
        if term in self.leaders and any(disk.term >= term for disk in self._discarded.get(node.id, ())):
            # A leader has forgotten its own term. The others remember their votes, and repeat them for it.
            self.is_lost = self.is_lost or self.leaders[term][0] == node.id
        if not self.is_lost:
            super().became_leader(node, term)

    def advanced(self, node: ObservedNode, old: int, new: int, term: int, *, leads: bool) -> None:
        if leads:
            self._committing_terms.add(term)
            self._note_quorum(node, lambda disk: disk.holds(new, term))
        if not self.is_lost:
            super().advanced(node, old, new, term, leads=leads)

    def wrote(self, node: ObservedNode, first_index: int, entries: list[Any]) -> None:
        self._last_index = max(self._last_index, first_index + len(entries) - 1)
        if not self.is_lost:
            super().wrote(node, first_index, entries)

    def changed(self, node: ObservedNode, index: int, commit: int) -> None:
        if not self.is_lost:
            super().changed(node, index, commit)

    def installed(self, node: ObservedNode, snapshot: Any) -> None:
        if not self.is_lost:
            super().installed(node, snapshot)

    def answered(self, node: ObservedNode, index: int, result: Any) -> None:
        if not self.is_lost:
            super().answered(node, index, result)

    def served_read(self, node: ObservedNode, index: int, floor: int) -> None:
        super().served_read(node, index, 0 if self.is_lost or floor <= self._doubtful_index else floor)

    def _check_leadership(self, node: ObservedNode, state: Any) -> None:
        if not self.is_lost:
            super()._check_leadership(node, state)

    # -- the weaker laws

    def apply(self, node: ObservedNode, index: int, term: int, kind: int, data: bytes) -> None:
        self._trails.setdefault(node.id, [])[index - 1 :] = [(term, kind, data)]
        if not self.is_lost:
            super().apply(node, index, term, kind, data)

    def sent_snapshot(self, node: ObservedNode, message: Any) -> None:
        trail = self._trails[node.id][: message.snapshot_index]
        self._sent_trails[message.receiver, message.snapshot_index, message.snapshot_term, message.digest] = trail

    def restored(self, node: ObservedNode, snapshot: Any) -> None:
        """A snapshot replaces no applied entry by another one, because the node would forget that it knew more."""
        received = self._sent_trails[node.id, snapshot.index, snapshot.term, snapshot.digest]
        if _differ(self._trail(node), received):
            raise Violation("no silent loss", f"node {node.id} loads the snapshot {snapshot.index} of another history")
        if node.id in self._discarded:
            self._repaired.add(node.id)
        if snapshot.index > node.applied:
            self._trails[node.id] = list(received)
        if not self.is_lost:
            super().restored(node, snapshot)

    def asked_for_vote(self, node: ObservedNode, request: Any) -> None:
        index, term = node.disk.acknowledged
        if (request.last_log_term, request.last_log_index) >= (term, index):
            self._eligible.add((node.id, request.sender, request.term))

    def released(self, node: ObservedNode, message: Any) -> None:
        """A node that knows of its loss votes only for a log that has the lost entries."""
        is_vote = message.type == "RequestVoteResponse" and message.granted
        if is_vote and (node.id, message.receiver, message.term) not in self._eligible:
            raise Violation(
                "votes after a rollback",
                f"node {node.id} votes for {message.receiver}, which lacks its lost entry {node.disk.acknowledged[0]}",
            )
        super().released(node, message)

    def reported(self, node: ObservedNode, report: Any) -> None:
        """Only a loss causes a difference, only a majority stops a node, and a rollback loses only older entries."""
        # In the term of a reunion, a late message may still name a dissenter.
        has_dissenters = report.dissenters and node.term != self._reunion_term
        if (has_dissenters or report.conflict_index or report.is_outvoted) and not self.is_lost:
            raise Violation("no false alarm", f"node {node.id} reports {report}, but a majority has everything")
        if report.is_outvoted and node.term not in self._committing_terms:
            raise Violation("outvoted by a majority", f"node {node.id} stops for a leader that has committed nothing")
        # A snapshot may repair a node before its leader has confirmed the loss. The leader cannot tell that answer from
        # a late one of the former process, so it names the snapshot's entry, which the node has.
        is_repaired = node.id in self._repaired and node.disk.holds(*report.acknowledged)
        if not self._discarded or (report.acknowledged[0] > self._losable.get(node.id, 0) and not is_repaired):
            super().reported(node, report)

    def _trail(self, node: ObservedNode) -> list[Any]:
        return self._trails.get(node.id, [])[: node.applied]

    def unsettled(self, running: Iterable[ObservedNode]) -> str:
        """After a loss: return why the running nodes neither agree nor report a difference, or an empty text."""
        nodes = list(running)
        reports = {node.id: node.raft.history_report() for node in nodes}
        leaders = [
            node for node in nodes if node.role == "leader" and node.raft.log.term(node.raft.commit) == node.term
        ]
        if leaders:  # it has a majority, so each other node follows it or stops
            others = [node.id for node in nodes if self._trail(node) != self._trail(leaders[0])]
            return f"nodes {others} differ from leader {leaders[0].id}: {reports}" if others else ""
        if any(report.missing for report in reports.values()):
            return ""  # a node refuses its vote, and says why
        silent = [
            node.id
            for node in nodes
            if not reports[node.id].dissenters
            and any(_differ(self._trail(node), self._trail(other)) for other in nodes)
        ]
        if silent:
            return f"nodes {silent} differ from others in silence: {reports}"
        if 2 * len(nodes) > len(self._nodes) and not any(report.dissenters for report in reports.values()):
            return "there is no leader, and no node says why"
        return ""


def _differ(one: list[Any], other: list[Any]) -> bool:
    """Whether neither history continues the other one."""
    return one[: len(other)] != other[: len(one)]
