"""The properties that a Raft cluster must have as a whole, checked after every step that could break one.

The checkers see what every node sees, and the disks besides. They change nothing and share no code with the protocol,
so that a mistake there cannot hide itself. The names are those of the Raft paper, Figure 3.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Protocol

from quorate.raft import HistoryReport
from quorate.testing.simulation.disk import Disk
from quorate.testing.simulation.failure import Violation

__all__ = ["Checkers", "ObservedNode"]

DESERTED_SECONDS_MAX: Final = 4
"""For how long a leader may fail to notice that most voters are in later terms. Its clock runs at half speed at worst.
"""


class ObservedNode(Protocol):
    """What the checkers look at in a node."""

    id: int
    incarnation: int
    life: int
    raft: Any
    disk: Disk
    configuration: Any
    role: str
    term: int
    applied: int
    paused: bool


class Checkers:
    """One method for each property, called where the property could break.

    ``nodes`` are all nodes by id, and ``log_bound`` is how many applied entries a node may keep in its log.
    """

    __slots__ = (
        "_deserted",
        "_log_bound",
        "_nodes",
        "_settings",
        "_wiped",
        "applied",
        "committed",
        "committed_in",
        "entries",
        "leaders",
        "results",
    )

    def __init__(self, nodes: Mapping[int, ObservedNode], settings: Mapping[str, Any], log_bound: int) -> None:
        self._nodes = nodes
        self._settings = settings
        self._log_bound = log_bound
        self.leaders: dict[int, tuple[int, int]] = {}
        """Term → (node, life) of its leader. A restarted node is another process, so it has another life."""
        self.entries: dict[tuple[int, int], tuple[int, bytes, int]] = {}
        """(index, term) → (kind, data, term of the entry before), for every entry that any node ever wrote."""
        self.committed: list[int] = [0]
        """Terms of the committed entries, by index. Indexes begin at 1."""
        self.committed_in: list[int] = [0]
        """The lowest term in which the entry was known to be committed. Leaders of later terms must have the entry."""
        self.applied: dict[int, tuple[int, int, bytes]] = {}
        """Index → (term, kind, data) of the entry that the state machines applied there."""
        self.results: dict[int, Any] = {}
        self._wiped: set[tuple[int, int]] = set()
        self._deserted: dict[tuple[int, int, int], int] = {}
        """For how many seconds in a row a process was seen to lead while most voters were in later terms."""

    # -- the properties of Figure 3

    def became_leader(self, node: ObservedNode, term: int) -> None:
        """Election Safety: a term has one leader at most. Leader Completeness: the leader has what was committed."""
        known = self.leaders.setdefault(term, (node.id, node.life))
        if known != (node.id, node.life):
            if known[0] != node.id or node.disk.term >= term:
                raise Violation("election safety", f"nodes {known[0]} and {node.id} are both leaders of term {term}")
            # A sole voter becomes leader before its new term is on disk. If it crashes then, no other node has seen
            # anything of that term, and its next process may use the term again for other entries.
            self.leaders[term] = (node.id, node.life)
            for position in [position for position in self.entries if position[1] == term]:
                del self.entries[position]
        self._check_votes(node, term)
        self._check_completeness(node, term)

    def _check_votes(self, node: ObservedNode, term: int) -> None:
        """A leader has durable votes of a majority of each half of its configuration (Raft §5.2, §6)."""
        configuration = node.configuration
        for half in (configuration.incoming, configuration.outgoing):
            votes = 0
            for voter in half:
                other = self._nodes.get(voter)
                if other is None or voter == node.id or (voter, other.incarnation) in self._wiped:
                    votes += 1
                    continue
                votes += other.disk.has_voted(term, node.id)
            if half and votes <= len(half) // 2:
                raise Violation(
                    "elected by a majority",
                    f"node {node.id} is leader of term {term} with only {votes} votes of {half}",
                )

    def _check_completeness(self, node: ObservedNode, term: int) -> None:
        """Leader Completeness, for the newest entry committed in an earlier term. Log Matching covers the others."""
        index = len(self.committed) - 1
        while index and self.committed_in[index] >= term:
            index -= 1
        log = node.raft.log
        if index < log.first_index - 1 or index == 0:
            return
        if index > log.last_index:
            raise Violation(
                "leader completeness",
                f"node {node.id} is leader of term {term} with a log that ends at {log.last_index}, but "
                f"{index}@{self.committed[index]} was committed in term {self.committed_in[index]}",
            )
        if log.term(index) != self.committed[index]:
            raise Violation(
                "leader completeness",
                f"node {node.id} is leader of term {term} with {index}@{log.term(index)}, but "
                f"{index}@{self.committed[index]} is committed",
            )

    def wrote(self, node: ObservedNode, first_index: int, entries: list[Any]) -> None:
        """Log Matching: an index and a term identify one entry, and the whole log before it."""
        log = node.raft.log
        term_before = log.term(first_index - 1) if first_index >= log.first_index else -1
        known_entries = self.entries
        index = first_index
        for entry in entries:
            term = entry.term
            value = (entry.kind, entry.data, term_before)
            known = known_entries.setdefault((index, term), value)
            if known != value and (known[:2] != value[:2] or (term_before >= 0 and known[2] >= 0)):
                raise Violation(
                    "log matching",
                    f"node {node.id} wrote {index}@{term} as {value[:2]} after an entry of term {term_before}; another "
                    f"node has {known[:2]} after an entry of term {known[2]}",
                )
            if term < term_before:
                raise Violation(
                    "log matching", f"node {node.id} wrote {index}@{term} after an entry of term {term_before}"
                )
            term_before = term
            index += 1

    def changed(self, node: ObservedNode, index: int, commit: int) -> None:
        """A leader appends one configuration at a time, and none before it commits in its term (dissertation §4.1)."""
        term = node.term
        if node.configuration.index > commit:
            raise Violation(
                "one change at a time",
                f"leader {node.id} appends a configuration at {index} while the one at {node.configuration.index} "
                f"is not committed (commit {commit})",
            )
        if commit == 0 or self.committed[commit] != term:
            raise Violation(
                "no change before a commit in the term",
                f"leader {node.id} appends a configuration at {index} in term {term} after committing only {commit}",
            )

    def installed(self, node: ObservedNode, snapshot: Any) -> None:
        """After a snapshot from a leader, the rest of the log follows from it, and its configuration is in force."""
        log = node.raft.log
        index, term = snapshot.index, snapshot.term
        if log.last_index > index >= log.first_index - 1:
            next_term = log.term(index + 1)
            term_before = self.entries[(index + 1, next_term)][2]
            if term_before not in (-1, term):
                raise Violation(
                    "log matching",
                    f"node {node.id} keeps {index + 1}@{next_term}, which follows an entry of term {term_before}, "
                    f"after a snapshot that ends with {index}@{term}",
                )
        elif log.last_index == index and node.configuration != snapshot.configuration:
            raise Violation(
                "snapshot with its configuration",
                f"node {node.id} uses {node.configuration}, but its snapshot has {snapshot.configuration}",
            )

    def persisted(self, node: ObservedNode) -> None:
        """The disk holds every entry that the core counts as durable.

        An entry may be replaced while it is being written. The report of that write must not count for the new entry.
        """
        log = node.raft.log
        index = node.raft.state().persisted_index
        if index >= log.first_index and not node.disk.holds(index, log.term(index)):
            raise Violation(
                "counted as durable",
                f"node {node.id} counts {index}@{log.term(index)} as durable, but its disk does not have it",
            )

    def advanced(self, node: ObservedNode, old: int, new: int, term: int, *, leads: bool) -> None:
        """The commit index of a node advanced: all nodes agree on the entries, and a majority has them on disk."""
        log = node.raft.log
        committed, committed_in = self.committed, self.committed_in
        for index in range(max(old + 1, log.first_index), new + 1):
            entry_term = log.term(index)
            if index < len(committed):
                if committed[index] != entry_term:
                    raise Violation(
                        "state machine safety",
                        f"node {node.id} committed {index}@{entry_term}, but another node committed "
                        f"{index}@{committed[index]}",
                    )
                if term < committed_in[index]:
                    committed_in[index] = term
            elif index == len(committed):
                committed.append(entry_term)
                committed_in.append(term)
                for other in self._nodes.values():
                    if other.role == "leader" and other.term > term and other.raft is not None:
                        self._check_completeness(other, other.term)
            else:
                raise Violation("state machine safety", f"node {node.id} committed {index} before {len(committed)}")
        if leads and new > 0:
            entry_term = log.term(new)
            if entry_term != term:
                raise Violation(
                    "commit by counting", f"leader {node.id} of term {term} committed {new}@{entry_term} (Raft §5.4.2)"
                )
            self._check_durable_quorum(node, new, entry_term)

    def _check_durable_quorum(self, node: ObservedNode, index: int, term: int) -> None:
        """An entry that a leader commits is durable on a majority of each half of its configuration."""
        configuration = node.configuration
        for half in (configuration.incoming, configuration.outgoing):
            copies = 0
            for voter in half:
                other = self._nodes.get(voter)
                # A voter that was wiped since had the entry when the leader counted it. The new disk does not vote.
                if other is None or (voter, other.incarnation) in self._wiped or other.disk.holds(index, term):
                    copies += 1
            if half and copies <= len(half) // 2:
                raise Violation(
                    "durable quorum",
                    f"leader {node.id} committed {index}@{term}, which is durable only on {copies} of the voters "
                    f"{half}",
                )

    def wiped(self, voter: int, incarnation: int) -> None:
        """Note that a node lost its disk. ``incarnation`` is that of the new, empty one."""
        self._wiped.add((voter, incarnation))

    def apply(self, node: ObservedNode, index: int, term: int, kind: int, data: bytes) -> None:
        """State Machine Safety: all nodes apply the same entry at an index, in order and without gaps."""
        if index != node.applied + 1:
            raise Violation("state machine safety", f"node {node.id} applies {index} after {node.applied}")
        value = (term, kind, data)
        known = self.applied.setdefault(index, value)
        if known != value:
            raise Violation(
                "state machine safety", f"node {node.id} applies {value} at {index}, but another node applied {known}"
            )
        if index >= len(self.committed) or self.committed[index] != term:
            raise Violation("state machine safety", f"node {node.id} applies {index}@{term}, which was never committed")

    def sent_snapshot(self, node: ObservedNode, message: Any) -> None:
        """Note that a leader sends a chunk of its snapshot. Only the laws of rollbacks need that."""

    def asked_for_vote(self, node: ObservedNode, request: Any) -> None:
        """Note that a node receives a RequestVote. Only the laws of rollbacks need that."""

    def restored(self, node: ObservedNode, snapshot: Any) -> None:
        """A snapshot from a leader covers only committed entries."""
        index, term = snapshot.index, snapshot.term
        if index >= len(self.committed) or self.committed[index] != term:
            raise Violation(
                "state machine safety", f"node {node.id} loads snapshot {index}@{term}, which was never committed"
            )

    def answered(self, node: ObservedNode, index: int, result: Any) -> None:
        """The state machine is deterministic: the command at an index has the same result on all nodes.

        This also holds for a node that loaded a snapshot, so it finds a snapshot that lacks a part of the state.
        """
        known = self.results.setdefault(index, result)
        if known != result:
            raise Violation(
                "deterministic state machine",
                f"node {node.id} returns {result!r} at {index}, but another node returned {known!r}",
            )

    def served_read(self, node: ObservedNode, index: int, floor: int) -> None:
        """A node serves a read from a state that has everything acknowledged before the read began, up to ``floor``."""
        if node.applied < index:
            raise Violation("reads wait", f"node {node.id} serves a read at {index} but applied only {node.applied}")
        if index < floor:
            raise Violation(
                "linearizable reads",
                f"node {node.id} serves a read at {index} that started after {floor} was acknowledged",
            )

    def reported(self, node: ObservedNode, report: Any) -> None:
        """No node reports a difference or a loss while no disk goes back in time."""
        if report != HistoryReport():
            raise Violation("no false alarm", f"node {node.id} reports {report}")

    # -- durable before visible

    def released(self, node: ObservedNode, message: Any) -> None:
        """A node sends a vote or an acknowledgement only after its disk holds what the message promises."""
        kind = message.type
        disk = node.disk
        # A disk in a later term keeps the promises of this one, because the node refuses everything from this term.
        if disk.term > message.term:
            return
        if kind == "RequestVoteResponse":
            if message.granted and not message.pre_vote and (disk.term, disk.vote) != (message.term, message.receiver):
                raise Violation(
                    "durable before visible",
                    f"node {node.id} grants its vote to {message.receiver} in term {message.term}, but its disk "
                    f"has a vote for {disk.vote} in term {disk.term}",
                )
        elif message.success and (message.match_index > disk.last or message.term > disk.term):
            raise Violation(
                "durable before visible",
                f"node {node.id} acknowledges {message.match_index} in term {message.term}, but its disk ends at "
                f"{disk.last} in term {disk.term}",
            )

    # -- bounds, sampled

    def sample(self) -> None:
        """Check what needs the whole state of each node. Called once in a simulated second."""
        for node in self._nodes.values():
            if node.raft is None:
                continue
            state = node.raft.state()
            if not state.applied <= state.commit <= state.last_index:
                raise Violation(
                    "order of indexes",
                    f"node {node.id}: applied {state.applied}, commit {state.commit}, last {state.last_index}",
                )
            for peer, progress in state.progress.items():
                if peer == node.id:
                    continue
                if progress.inflight > self._settings["max_inflight_messages"]:
                    raise Violation(
                        "bounded inflight", f"node {node.id} has {progress.inflight} messages in flight to {peer}"
                    )
                if progress.match >= progress.next or progress.match > state.last_index:
                    raise Violation("order of indexes", f"node {node.id}, progress of {peer}: {progress}")
            if state.role == "leader":
                self._check_leadership(node, state)
            kept = state.applied - state.first_index
            if kept > self._log_bound:
                raise Violation("bounded log", f"node {node.id} keeps {kept} applied entries in its log")

    def _check_leadership(self, node: ObservedNode, state: Any) -> None:
        """A leader steps down after it was removed, and after a majority has moved on to later terms."""
        configuration = state.configuration
        voters = {*configuration.incoming, *configuration.outgoing}
        if configuration.index <= state.commit and self.committed[state.commit] == state.term and node.id not in voters:
            raise Violation(
                "a removed leader steps down",
                f"node {node.id} is still leader of term {state.term} after {configuration} removed it",
            )
        moved_on = [id for id in configuration.incoming if id in self._nodes and self._nodes[id].disk.term > state.term]
        process = (node.id, node.incarnation, node.life)
        if (
            node.paused
            or not self._settings.get("check_quorum", True)
            or 2 * len(moved_on) <= len(configuration.incoming)
        ):
            self._deserted.pop(process, None)
            return
        seconds = self._deserted[process] = self._deserted.get(process, 0) + 1
        if seconds > DESERTED_SECONDS_MAX:
            raise Violation(
                "check quorum",
                f"node {node.id} has been leader of term {state.term} for seconds, while {moved_on} are in later terms",
            )
