"""Reports of a disk that went back in time: in the log, in the status, and in the error that stops a node."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from quorate.errors import StorageError
from quorate.node.membership import MemberStatus

__all__ = ["describe_difference", "describe_missing", "describe_rollback", "outvoted_error"]

CAUSE: Final = "restored from an older copy, such as a snapshot of its machine"

NameOf = Callable[[int], str | None]
"""Returns the name of the member with an id."""


def describe_difference(history: Mapping[str, int], name_of: NameOf) -> str:
    """Describe ``differs`` in the group ``history`` of a node's status."""
    name = name_of(history["differing_id"]) or history["differing_id"]
    return (
        f"the member {name} has another history than this node, so acknowledged writes may be lost. A member's disk "
        f"was probably {CAUSE}. A member stops if a majority has another history, and its log then says how to add it "
        "again. If there is no leader, start all members, or keep one history with `quorate recover`"
    )


def describe_rollback(history: Mapping[str, int], name_of: NameOf) -> str:
    """Describe the last of the ``rollbacks`` in the group ``history`` of a node's status."""
    name = name_of(history["rolled_back_id"]) or history["rolled_back_id"]
    return (
        f"the member {name} has lost entries that it had acknowledged, and the leader sends them again. Its disk was "
        f"probably {CAUSE}. If it was not, check whether the disk ignores fsync"
    )


def describe_missing(history: Mapping[str, int]) -> str:
    """Describe ``missing`` in the group ``history`` of a node's status."""
    return (
        f"this node lacks {history['missing']:,} of the entries that it had acknowledged, and votes only for members "
        "that have them. If there is no leader, start the other members, or use `quorate recover` if they are lost"
    )


def outvoted_error(member: MemberStatus | None, directory: str | None, first: int, last: int) -> StorageError:
    """Return the error of a node whose entries from ``first`` to ``last`` are not those of the majority."""
    name, address = ("NAME", "ADDRESS") if member is None else (member.name, member.address)
    advice = (
        f"To rejoin, start the node with an empty data directory, and run: quorate members remove {name}; "
        f"quorate members add {name} {address} --promote"
    )
    if directory is not None:
        advice = f"Keep this directory: `quorate recover` makes the lost writes readable in a copy of it. {advice}"
    return StorageError(
        f"this node has stopped, because a majority of the cluster has another history. The cluster lacks this node's "
        f"revisions {first} to {last}, which may have been acknowledged, and may have issued their tokens again. "
        f"A member's disk was probably {CAUSE}",
        file=directory,
        advice=advice,
    )
