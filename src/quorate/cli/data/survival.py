"""Which members are healthy, and which losses the cluster survives, from the answers that `survey.py` collects."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from quorate.node.cluster.hosts import hosts_of
from quorate.node.cluster.split_brain import WAITING, second_cluster_reports

__all__ = ["Survival", "assess", "cut_off", "describe_settings", "find_leader", "is_healthy", "troubles"]

SILENT_SECONDS: Final = 5.0


class Survival(NamedTuple):
    """What a cluster can lose, and still have a majority of healthy voters."""

    nodes: int
    fatal_hosts: list[str]
    """The hosts whose loss it does not survive."""
    fatal_zones: list[str] | None
    """The same for zones, or None if no member has one."""

    def describe(self) -> Iterator[str]:
        """Yield the lines for people.

        >>> print(*Survival(2, [], ["east"]).describe(), sep="\\n")
        the cluster survives 2 further failures
        it survives the loss of any host
        it does not survive the loss of the zone east
        """
        yield f"the cluster survives {self.nodes or 'no'} further {'failures' if self.nodes > 1 else 'failure'}"
        for kind, fatal in ("host", self.fatal_hosts), ("zone", self.fatal_zones):
            if fatal:
                yield f"it does not survive the loss of the {kind} {', or of '.join(fatal)}"
            elif fatal is not None:
                yield f"it survives the loss of any {kind}"


def assess(members: list[dict[str, Any]]) -> Survival | None:
    """Return what the cluster survives, or None unless there is one cluster with a leader."""
    leader = find_leader(members)
    if not leader or second_cluster_reports(members):
        return None
    unfit = {*cut_off(members), *troubles(members)}
    voters = [member for member in filter(is_healthy, members) if member["voter"] and member["name"] not in unfit]
    expendable = len(voters) - (leader["voters"] // 2 + 1)

    def fatal(places: Iterable[str]) -> list[str]:
        return sorted(place for place, votes in Counter(places).items() if place and votes > expendable)

    hosts = fatal(hosts_of([(one.get("recorded_address") or one["address"], one.get("boot_id", "")) for one in voters]))
    zones = fatal(map(_zone_of, voters)) if any(map(_zone_of, members)) else None
    return Survival(max(expendable, 0), hosts, zones)


def find_leader(members: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the status of the leader of the newest term, or an empty one."""
    leaders = [member for member in members if member.get("role") == "leader"]
    return max(leaders, key=lambda member: member["term"], default={})


def is_healthy(member: dict[str, Any]) -> bool:
    """Return whether a member answers, has its data and can write."""
    if "term" not in member or member.get("trouble") or WAITING in member:
        return False
    return not any(map(member["disk"].get, ("full", "lost")))


def cut_off(members: list[dict[str, Any]]) -> list[str]:
    """Return the names of members that seem healthy, but that the leader has not heard from for a while."""
    if second_cluster_reports(members):
        return []  # the network is not the cause
    silences = {name: follower["silent"] for name, follower in find_leader(members).get("followers", {}).items()}

    def is_missed(member: dict[str, Any]) -> bool:
        silence = silences.get(member["name"], 0.0)
        # A member may still hear the leader, if its link works in one direction.
        return not member["leader"] if silence is None else bool(silence > SILENT_SECONDS)

    healthy = filter(is_healthy, members)
    return [member["name"] for member in healthy if is_missed(member) and member["uptime"] > SILENT_SECONDS]


def troubles(members: list[dict[str, Any]]) -> dict[str, str]:
    """Return by name why a leader with ``peers`` does not count on voters that seem healthy."""
    reasons = dict(find_leader(members).get("peers", {}).get("troubles", ()))
    return {member["name"]: reasons[member["id"]] for member in filter(is_healthy, members) if member["id"] in reasons}


def describe_settings(members: list[dict[str, Any]]) -> Iterator[str]:
    """Yield why the setting ``voter`` does not have its effect."""
    for member in members:
        if "term" in member and member["voter"] and not member.get("peers", {}).get("may_vote", True):
            yield f"{member['name']} has the setting voter=false, but remains a voter until another can replace it"


def _zone_of(member: dict[str, Any]) -> str:
    return str(member.get("peers", {}).get("zone", ""))
