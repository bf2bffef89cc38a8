"""Reports of a disk that went back in time: in the log, in the status, and in the error that stops a node."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, final

from quorate.errors import StorageError
from quorate.node.cluster.membership import Membership

__all__ = ["HistoryLog", "history_alarms", "outvoted_error", "past_rollbacks"]

CAUSE: Final = "restored from an older copy, such as a snapshot of its machine"

NameOf = Callable[[int], str | None]
"""Returns the name of the member with an id."""


@final
class HistoryLog:
    """Logs an error for each new finding in the group ``history`` of a node's status."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._seen: Mapping[str, int] = {"differing_id": 0, "rollbacks": 0, "missing": 0}

    def check(self, history: Mapping[str, int], name_of: NameOf) -> None:
        """Log what has changed since the last call."""
        seen, self._seen = self._seen, history
        if history["differing_id"] not in (0, seen["differing_id"]):
            self._log(_describe_difference(history, name_of))
        if history["rollbacks"] > seen["rollbacks"]:
            self._log(_describe_rollback(history, name_of))
        if history["missing"] and not seen["missing"]:
            self._log(_describe_missing(history))

    def _log(self, text: str) -> None:
        logging.getLogger("quorate.node").error(text, extra={"fields": {"node": self._name}})


def history_alarms(members: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield what is wrong now, according to the statuses of all members."""
    for member in members:
        history = member.get("history", {})
        if history.get("differs"):
            yield f"{member['name']}: {_describe_difference(history, _names(members).get)}"
        if history.get("missing"):
            yield f"{member['name']}: {_describe_missing(history)}"


def past_rollbacks(members: Sequence[Mapping[str, Any]]) -> list[str]:
    """Describe the last rollback that each member knows of. The leader and the follower give the same text."""
    histories = [member["history"] for member in members if member.get("history", {}).get("rollbacks")]
    return sorted({_describe_rollback(history, _names(members).get) for history in histories})


def _names(members: Sequence[Mapping[str, Any]]) -> dict[int, str]:
    return {member["id"]: member["name"] for member in members if "id" in member and "name" in member}


def _describe_difference(history: Mapping[str, int], name_of: NameOf) -> str:
    """Describe ``differs`` in the group ``history`` of a node's status."""
    name = name_of(history["differing_id"]) or history["differing_id"]
    return (
        f"the member {name} has a different history from this node, so acknowledged writes may be lost. A member's "
        f"disk was probably {CAUSE}. A member that disagrees with a majority stops, and its log then says how to add "
        "it again. If there is no leader, start all members, or keep one history with `quorate recover`"
    )


def _describe_rollback(history: Mapping[str, int], name_of: NameOf) -> str:
    """Describe the last of the ``rollbacks`` in the group ``history`` of a node's status."""
    name = name_of(history["rolled_back_id"]) or history["rolled_back_id"]
    return (
        f"the member {name} lost entries that it had acknowledged, so it had to receive them again. Its disk was "
        f"probably {CAUSE}. If it was not, check whether the disk ignores fsync"
    )


def _describe_missing(history: Mapping[str, int]) -> str:
    """Describe ``missing`` in the group ``history`` of a node's status."""
    return (
        f"this node lacks {history['missing']:,} of the entries that it had acknowledged, and votes only for members "
        "that have them. If there is no leader, start the other members, or use `quorate recover` if they are lost"
    )


def outvoted_error(membership: Membership, id: int, directory: str | None, first: int, last: int) -> StorageError:
    """Return the error of a node whose entries from ``first`` to ``last`` are not those of the majority."""
    own = membership.find(id)
    name, address = ("NAME", "ADDRESS") if own is None else (own.name, own.address)
    others = ",".join(member.address for member in membership.members if member is not own) or "ADDRESSES"
    advice = (
        f"To rejoin, run `quorate members remove {name}`, start the node with a new, empty data directory and with "
        f"`--join {others} --listen {address}` in place of --members, and run "
        f"`quorate members add {name} {address} --promote`. A node with --peers needs only the new directory"
    )
    if directory is not None:
        advice = f"Keep this directory: `quorate recover` makes the lost writes readable in a copy of it. {advice}"
    return StorageError(
        f"this node has stopped, because a majority of the cluster has a different history. The cluster lacks this "
        f"node's revisions {first} to {last}, which may have been acknowledged, and may have issued their tokens "
        f"again. A member's disk was probably {CAUSE}",
        file=directory,
        advice=advice,
    )
