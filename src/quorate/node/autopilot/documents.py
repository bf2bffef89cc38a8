"""What nodes with ``peers`` tell each other and store, and its form as JSON.

A reader ignores fields that it does not know, and uses the defaults of missing ones. The ids of clusters are
hexadecimal, and an empty one means none.
"""

from __future__ import annotations

import functools
import types
import typing
from typing import Any, Final, NamedTuple

from quorate.node.cluster.membership import RANDOM_IDS

__all__ = [
    "FORMAT",
    "RANDOM_IDS",
    "ROSTER_KEY",
    "TOPIC",
    "Ballot",
    "Card",
    "Founder",
    "Message",
    "Origin",
    "Proposal",
    "Record",
    "Roster",
    "Traits",
    "from_json",
    "to_json",
]


FORMAT: Final = 1
TOPIC: Final = "peers"
"""The topic of the bulletin that has the card."""
ROSTER_KEY: Final = b".quorate/peers"


class Ballot(NamedTuple):
    """An attempt to form a cluster. Later attempts compare higher."""

    round: int = 0
    proposer: int = 0


class Founder(NamedTuple):
    """One of the first voters."""

    id: int
    name: str
    address: str


class Proposal(NamedTuple):
    """A cluster that empty nodes may form, or have formed."""

    ballot: Ballot
    cluster: str
    founders: tuple[Founder, ...]


class Origin(NamedTuple):
    """The stopped node from whose directory a cluster was recovered. If that node runs again, it was only copied."""

    cluster: str
    id: int
    last_entry: tuple[int, int]


class Record(NamedTuple):
    """What a node keeps in its directory. It is on disk before the node's card shows any of it."""

    id: int
    name: str
    promised: Ballot = Ballot()
    accepted: Proposal | None = None
    cluster: str = ""
    """The cluster to which the node belongs. From then on it forms no other."""
    predecessors: tuple[str, ...] = ()
    """The clusters from which that one was recovered, the oldest first."""
    is_removed: bool = False
    """Whether a person has removed the node."""
    has_log: bool = False
    """Whether a log was created for this id. If that log is gone, the node needs another id."""
    abandons: str = ""
    """A cluster whose files have yet to be moved aside."""
    recovers: bool = False
    """Whether the files have yet to become those of a new cluster."""
    format: int = FORMAT
    former_id: int = 0
    """The id that the node had before its cluster was recovered."""
    claims: tuple[str, ...] = ()
    """The predecessors after the recovery of a stopped node, unless its peers show a reason against that."""
    withdrawal: str = ""
    """Why the node takes no part in Raft: "copy", "recovered" or "yielded". Only another id or cluster ends that."""
    origin: Origin | None = None
    yielded: tuple[str, ...] = ()
    """The claims that the node has left to another survivor, whose cluster it is going to join."""
    copies: tuple[str, ...] = ()
    """The last clusters that named this one as their predecessor, but have turned out to be copies of it."""
    inode: int = 0
    """That of IDENTITY when the node was last ready, or 0. A directory with another one has been copied since."""


class Card(NamedTuple):
    """What a node says about itself."""

    id: int
    name: str
    address: str = ""
    size: int = 0
    """0 for a node without the setting ``peers``, whose card is made from its welcome."""
    run: int = 0
    """A random number for each start."""
    serial: int = 0
    """Grows with each change of the card."""
    may_found: bool = False
    promised: Ballot = Ballot()
    accepted: Proposal | None = None
    cluster: str = ""
    predecessors: tuple[str, ...] = ()
    has_data: bool = False
    leader: int = 0
    leader_address: str = ""
    last_entry: tuple[int, int] = (0, 0)
    """Term and index. They are shown only without a leader, when they stand still."""
    is_leaving: bool = False
    store_bytes_max: int = 0
    """The largest store that fits into the node's memory limit, or 0 without one."""
    waits_for: str = ""
    """Why the node is not ready, for people."""
    recovery: int = 0
    """The ticket of the last order to recover."""
    objection: str = ""
    """Why the node has refused that order."""
    is_paused: bool = False
    """Of the leader: its policy waits until all members have the setting."""
    spares: tuple[int, ...] = ()
    """Of the leader: the learners that stay learners for now."""
    refused: tuple[tuple[int, str], ...] = ()
    """Of the leader: nodes that it does not admit, each with "removed", "namesake", "small" or "full"."""
    peers_hash: str = ""
    """Equal for nodes with the same setting ``peers``."""
    known: tuple[str, ...] = ()
    """Of an empty node: the addresses of the peers that it knows at first hand."""
    caller: str = ""
    """Of an empty node: the address of a node with data, because of which it forms no cluster."""
    withdrawal: str = ""
    """As in `Record`."""
    unused: tuple[tuple[int, int], ...] = ()
    """Of the leader: the id and the run of each copy of a member that it does not use."""
    zone: str = ""
    may_vote: bool = True
    """The setting ``voter``."""
    is_durable: bool = True
    """Whether the node stores its log on a disk."""
    is_disk_full: bool = False
    unreached: tuple[int, ...] = ()
    """The members to which the node has no connection. A learner names only voters."""
    is_new: bool = False
    """Whether the node has joined in this run, and is not ready yet."""
    can_found: bool = False
    """Whether the node's release can apply a founding, which moves the revision up to the clock."""
    is_continued: bool = False
    """Whether this run has only taken a shared node over from another process."""
    former_id: int = 0
    """See `Record`."""
    ready_voters: tuple[int, ...] = ()
    """Of the leader: the voters that may report ready."""
    troubles: tuple[tuple[int, str], ...] = ()
    """Of the leader: the voters that answer but are not healthy, each with the reason for people."""
    claims: tuple[str, ...] = ()
    origin: Origin | None = None
    copies: tuple[str, ...] = ()
    """These three are as in `Record`."""
    boot_id: str = ""
    """Equal for nodes that run on one kernel, or empty if it is unknown."""


class Message(NamedTuple):
    """What the reader of a card may leave: a knock, or a person's order to recover."""

    address: str = ""
    """Where the card of the node that knocks can be read."""
    run: int = 0
    serial: int = 0
    recovery: int = 0
    """The ticket of the order, a random number."""
    peers_hash: str = ""
    has_data: bool = False
    """These two repeat the card of the node that knocks, which may be impossible to read."""


class Traits(NamedTuple):
    """What a new leader must know about a member that is silent. See `Card`."""

    id: int
    zone: str = ""
    is_durable: bool = True
    boot_id: str = ""


class Roster(NamedTuple):
    """What one leader must know from the one before. Its existence in the store means that the policy has begun."""

    cluster: str
    sizes: tuple[tuple[int, int], ...] = ()
    """The id and the ``size`` of each member, but at most the size that counts.

    The policy deletes a member here before it removes the member. So any other member that is missing from the
    configuration was removed by a person.
    """
    removed: tuple[int, ...] = ()
    """The last of those members."""
    stopped: tuple[tuple[int, int], ...] = ()
    """The id and the run of each voter that may stop without a successor."""
    format: int = FORMAT
    traits: tuple[Traits, ...] = ()
    """Of the members that have a zone, a boot id, or no disk."""
    fixed_ids: tuple[int, ...] | None = None
    """The nodes that began without ``peers``, and have been members since the policy began.

    Any other such node was removed before, and so by a person. A stored roster may lack this list.
    """
    silences: tuple[tuple[int, int], ...] = ()
    """The id of each silent voter, and the seconds that leaders have counted. It stays empty without shared nodes."""
    trouble_times: tuple[tuple[int, int], ...] = ()
    """The same for each voter with any trouble, such as a full disk. See `History`."""


def to_json(value: Any) -> Any:
    """Return a document as dictionaries and lists."""
    if hasattr(value, "_asdict"):
        return {name: to_json(field) for name, field in value._asdict().items()}
    return [to_json(item) for item in value] if isinstance(value, tuple) else value


def from_json[T](kind: type[T], value: Any) -> T:
    """Return the document in parsed JSON. Raises ValueError if a field is missing or has another type.

    >>> from_json(Ballot, {"round": 3, "added_later": True})
    Ballot(round=3, proposer=0)
    """
    try:
        document: T = _convert(kind, value)
    except TypeError as error:
        raise ValueError(str(error)) from None
    return document


_field_types: Final = functools.cache(typing.get_type_hints)


def _convert(kind: Any, value: Any) -> Any:
    if type(value) is kind and (kind is not int or 0 <= value < 1 << 64):
        return value
    parts = typing.get_args(kind)
    if isinstance(kind, types.UnionType):
        return None if value is None else _convert(parts[0], value)
    if parts and isinstance(value, list):
        kinds = parts[:1] * len(value) if parts[-1] is ... else parts
        return tuple(_convert(part, item) for part, item in zip(kinds, value, strict=True))
    if hasattr(kind, "_fields") and isinstance(value, dict):
        fields = _field_types(kind)
        return kind(**{name: _convert(fields[name], field) for name, field in value.items() if name in fields})
    raise ValueError(f"expected {kind.__name__}, not {value!r:.40}")
