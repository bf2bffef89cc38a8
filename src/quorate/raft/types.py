"""The values that the core returns: small named tuples.

This file imports no compiled code, so every other file can import it.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

__all__ = [
    "COMMAND",
    "CONFIGURATION",
    "NOOP",
    "AddLearner",
    "AddVoter",
    "Configuration",
    "Entry",
    "Fetch",
    "HardState",
    "HistoryReport",
    "MoveMember",
    "ProgressState",
    "ProposalResult",
    "RaftState",
    "ReadResult",
    "RemoveMember",
    "SnapshotChunk",
]

COMMAND: Final = 0
"""Kind of an entry for the state machine."""
NOOP: Final = 1
"""Kind of the entry with which a leader begins its term (Raft §5.4.2, §8). The state machine skips it."""
CONFIGURATION: Final = 2
"""Kind of an entry that contains a cluster configuration (Raft §6)."""


class Entry(NamedTuple):
    """One entry of the log.

    >>> Entry(index=1, term=2, kind=COMMAND, data=b"x")
    Entry(index=1, term=2, kind=0, data=b'x')
    """

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    term: int
    kind: int = COMMAND
    data: bytes = b""


class HardState(NamedTuple):
    """The state besides the log that must survive a crash (Raft, Figure 2): the current term, and the vote in it.

    The commit index is only stored to save time. It may be older than before the crash; the leader sends it again.
    """

    term: int = 0
    vote: int = 0
    commit: int = 0


class Configuration(NamedTuple):
    """The members of a group (Raft §6). While ``outgoing`` is not empty, decisions need a majority of both lists.

    ``index`` is the log index of the entry that contains it, 0 for the first configuration. ``incarnations`` has the
    incarnation that each member is bound to. ``places`` has bytes for each member, which the protocol never reads: a
    node stores its name and address there.
    """

    index: int = 0  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    incoming: tuple[int, ...] = ()
    outgoing: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False
    incarnations: tuple[tuple[int, int], ...] = ()
    places: tuple[tuple[int, bytes], ...] = ()

    @property
    def joint(self) -> bool:
        """Whether decisions need two majorities."""
        return bool(self.outgoing)

    @property
    def members(self) -> tuple[int, ...]:
        """All voters and learners, sorted."""
        return tuple(sorted({*self.incoming, *self.outgoing, *self.learners}))


class SnapshotChunk(NamedTuple):
    """A part of a received snapshot. Write it at ``offset`` (bytes); after the one with ``done``, load the snapshot."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    term: int
    offset: int
    data: bytes
    size: int
    digest: int
    done: bool
    configuration: Configuration


class Fetch(NamedTuple):
    """Entries that ``peer`` needs and that are no longer in memory. They all have this ``term``.

    Read them from ``first_index`` on, up to ``last_index`` or up to ``max_bytes`` of data, but at least one.
    """

    id: int
    peer: int
    first_index: int
    last_index: int
    term: int
    max_bytes: int


class ReadResult(NamedTuple):
    """The outcome of a ``ReadIndex``: the read may be served now if ``status`` is "accepted", otherwise never."""

    id: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    status: str


class ProposalResult(NamedTuple):
    """The outcome of a proposal. Every status but "accepted" and "forwarded" proves that nothing was appended.

    "accepted": the leader appended it at ``index`` in ``term``. It is committed when the entry with both is.
    """

    id: int
    status: str
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    term: int
    leader: int


class AddVoter(NamedTuple):
    """Make ``id`` a voter, and bind it to ``incarnation`` if that is not 0."""

    id: int
    incarnation: int = 0
    place: bytes = b""


class AddLearner(NamedTuple):
    """Make ``id`` a learner, which receives the log and does not vote. A voter is demoted."""

    id: int
    incarnation: int = 0
    place: bytes = b""


class RemoveMember(NamedTuple):
    """Remove ``id`` from the configuration."""

    id: int


class MoveMember(NamedTuple):
    """Change the ``place`` of the member ``id``. The voters stay the same."""

    id: int
    place: bytes


class ProgressState(NamedTuple):
    """Progress of a peer, as its leader sees it: ``match`` and ``next`` are indexes, ``inflight`` counts messages."""

    state: Literal["probe", "replicate", "snapshot"]
    match: int
    next: int
    inflight: int
    inflight_bytes: int
    paused: bool
    recent_active: bool
    learner: bool
    snapshot_index: int
    snapshot_offset: int


class HistoryReport(NamedTuple):
    """What a node knows of disks that went back in time. Without such a fault, all fields have their defaults."""

    dissenters: tuple[int, ...] = ()
    """Members whose history differs from that of this node or of its leader."""
    conflict_index: int = 0
    """The first entry of this node that contradicts the history of the last leader."""
    is_outvoted: bool = False
    """Whether a majority has another history. Stop the node then, and keep its disk."""
    rollbacks: int = 0
    """How often this node, or a follower while this node led, was found to lack entries that it had acknowledged."""
    missing: int = 0
    """How many of those entries this node has yet to get back."""
    acknowledged: tuple[int, int] = (0, 0)
    """Index and term of the last such entry. The node votes only for logs that reach it. Store it when it changes."""


class RaftState(NamedTuple):
    """A readable copy of a node's state. Times are microseconds."""

    id: int
    role: Literal["follower", "pre_candidate", "candidate", "leader"]
    term: int
    vote: int
    leader: int
    commit: int
    applied: int
    first_index: int
    last_index: int
    snapshot_index: int
    persisted_index: int
    configuration: Configuration
    progress: dict[int, ProgressState]
    transfer_target: int
    rejected: dict[str, int]
    lease_until: int
    deadline: int
    uncommitted_bytes: int
    failed: bool
