"""What a pilot needs from its node. `runner.py` provides it for a real node, and the simulator for its own."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from quorate.node.autopilot.documents import Card, Message, Record, Roster
from quorate.node.autopilot.situation import Decision
from quorate.node.cluster.membership import Membership

__all__ = ["Host", "View"]


class View(NamedTuple):
    """Raft, as this node sees it at one moment."""

    term: int
    leader: int
    """0 if it has been silent for `Settings.quiet_seconds`. Raft itself lets a learner remember it for ever."""
    last_entry: tuple[int, int]
    """Term and index."""
    standing: str
    """As in the node's status: "voter", "learner", "joining", "removed" or "refused"."""
    membership: Membership
    """The newest configuration in the log. On the leader, it has the progress and the silence of each member."""
    is_settled: bool
    """Whether that configuration is applied and not joint. A leader must also have applied an entry of its term."""
    roster: Roster | None
    """The roster in this node's store, unless it belongs to another cluster."""
    store_bytes: int = 0
    is_disk_full: bool = False
    unconnected: frozenset[int] = frozenset()
    """The members to which this node cannot send."""
    former_roster: Roster | None = None
    """The last roster that this run has seen in the store, of any cluster."""


class Host(Protocol):
    """The node of a pilot. It calls `Pilot.step` when the last step asked for it, and whenever there is news."""

    def resolve(self) -> None:
        """Begin to look up ``peers``, and later call `Discovery.resolved`."""

    def ask(self, address: str, knock: Message) -> None:
        """Begin to read a card, and later call `Discovery.answered`. The knock goes to `Pilot.hear` there."""

    def save(self, record: Record) -> None:
        """Store the record durably."""

    def inode(self) -> int:
        """Return the inode of IDENTITY in the node's directory, or 0 without one."""

    def show(self, card: Card, *, serves_clients: bool) -> None:
        """Let others read this card."""

    def enter(self, record: Record) -> None:
        """Store the record, and run Raft with an empty log in its cluster. `first_voters` has the configuration."""

    def restart(self, record: Record) -> None:
        """Store the record, stop, do what its fields ``abandons`` and ``recovers`` say, and start a new pilot."""

    def hold_votes(self) -> None:
        """Let the wait that `allow_votes` ends begin anew."""

    def allow_votes(self) -> None:
        """End the wait in which a node that starts with data neither votes nor campaigns.

        That wait also ends by itself: when the node hears a leader, or after `pilot.hold_seconds`.
        """

    def withdraw(self) -> None:
        """Take no further part in Raft. A run that starts with the record's ``withdrawal`` never takes part."""

    def hint(self, places: Mapping[int, tuple[str, str]]) -> None:
        """Let Raft look for these members, by id, at this name and address first."""

    def carry_out(self, decision: Decision, view: View) -> None:
        """Write the roster of a decision, and then make its change. Each fails if its part of the view is out of date.

        The change is not tried if the write fails. The next view is taken after the outcome is known.
        """

    def report_rivals(self, addresses: Sequence[str]) -> None:
        """Raise the alarm that these peers belong to a second cluster. An empty list ends it."""

    def report_duplicates(self, count: int, report: str) -> None:
        """Raise the alarm that so many running nodes share their ids. A count of 0 ends it."""

    def log(self, level: int, text: str) -> None:
        """Write a line to the node's log."""
