"""Words for where a node stands, from its entry in ``quorate status --json``. The console uses them too."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from quorate.node.cluster.split_brain import WAITING

__all__ = ["PAUSED", "describe_role", "describe_waits", "is_policy_paused", "needed_members"]

PAUSED: Final = "automatic membership changes are paused until all members have the setting `peers`"


def needed_members(members: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the members that have to be healthy. With ``peers``, the cluster forgets silent learners by itself."""
    if is_policy_paused(members) or not any(member.get("role") == "leader" and "peers" in member for member in members):
        return members
    return [member for member in members if "term" in member or not member.get("learner")]


def is_policy_paused(members: list[dict[str, Any]]) -> bool:
    """Return whether a leader with ``peers`` waits for other members to have that setting."""
    return any(member.get("peers", {}).get("is_paused") for member in members)


def describe_role(member: dict[str, Any]) -> str:
    """Return the role of a node, or why it has none."""
    if WAITING in member:
        return "waits"
    if "term" not in member:
        return "silent learner" if member.get("learner") else "no answer"
    if member["disk"].get("lost"):
        return "lost files"
    return "learner" if member.get("learner") else str(member["role"]).replace("_", " ")


def describe_waits(member: dict[str, Any]) -> Iterator[str]:
    """Yield what a node waits for."""
    name = member.get("name", member["address"])
    if awaited := member.get("peers", {}).get("waits_for"):
        yield f"{name} waits for {awaited}"
    elif WAITING in member:
        yield f"{name} waits: {member[WAITING]}"
