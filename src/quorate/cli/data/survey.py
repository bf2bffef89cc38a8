"""Asks every node that a URL leads to for its status, and sorts the answers by cluster."""

from __future__ import annotations

import contextlib
import socket
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from quorate.client._client import NativeClient
from quorate.client.outcomes import member_error
from quorate.client.urls import parse_url
from quorate.engine.addresses import Address, parse_address
from quorate.engine.messages import Kind, decode_status
from quorate.engine.secret import secret_of
from quorate.errors import QuorateError
from quorate.node.autopilot.recovery import is_replaced_in_bulletins
from quorate.node.cluster.bulletin import read_bulletin
from quorate.node.cluster.joining import TurnedAway, ask_one
from quorate.node.cluster.membership import OWN_VIEW, Membership, MemberStatus
from quorate.node.cluster.split_brain import OTHER_CLUSTER, WAITING
from quorate.node.cluster.split_brain_evidence import Sighting, describe_clusters

if TYPE_CHECKING:
    from quorate.engine._engine import Secret

__all__ = ["query_members"]

CONCURRENT_QUERIES: Final = 16
GREETING_SECONDS: Final = 0.5
"""How long to wait for a node to say that it refuses clients. A client would try again until its timeout."""
NO_MEMBER_ADVICE: Final = "no member has this address, so remove it from the URL, or start the node that should join"


@dataclass(frozen=True)
class _Answer:
    status: dict[str, Any]
    sighting: Sighting | None = None


def query_members(url: str | None, timeout: float) -> list[dict[str, Any]]:
    """Return the status of each member, or an ``error`` for a member that does not answer.

    The query starts with all addresses of the URL, and continues with the members that those nodes know.
    """
    answers = _collect(url, timeout)
    clusters = _group([answer.sighting for answer in answers.values() if answer.sighting])
    statuses = {address: answer.status | {"address": address} for address, answer in answers.items()}
    for cluster in clusters:
        _describe_members(cluster, statuses)
    founded = [[node for node in cluster if node.address in statuses] for cluster in clusters if cluster[0].is_founded]
    founded = [cluster for cluster in founded if not _is_replaced(cluster, statuses)]
    for other in founded[1:]:
        report = describe_clusters(founded[0], other)
        for ours, theirs in ((founded[0], other), (other, founded[0])):
            for node in ours:
                statuses[node.address][OTHER_CLUSTER] = {"nodes": len(theirs), "report": report}
    if clusters or any(WAITING in status for status in statuses.values()):
        _reword_errors(list(statuses.values()), is_founded=bool(founded))
    return list(statuses.values())


def _is_replaced(cluster: list[Sighting], statuses: dict[str, dict[str, Any]]) -> bool:
    """Return whether a recovery has replaced a cluster that has no leader. Its nodes grant no lock, and will follow."""
    return all(
        any(is_replaced_in_bulletins(statuses[node.address], other) for other in statuses.values()) for node in cluster
    )


def _reword_errors(statuses: list[dict[str, Any]], *, is_founded: bool) -> None:
    """Replace the advice to start a cluster, because some of its nodes have answered."""
    silent = [status for status in statuses if "error" in status]
    # The URL may name the host of a silent member otherwise than the cluster does.
    has_every_member_answered = is_founded and not any("id" in status for status in silent)
    for status in silent:
        if has_every_member_answered:
            status["error"] = member_error(status["error"], NO_MEMBER_ADVICE)
        else:
            status["error"] = member_error(status["error"])


def _collect(url: str | None, timeout: float) -> dict[str, _Answer]:
    target = parse_url(url)
    secret = secret_of(target.secret)
    answers: dict[str, _Answer] = {}
    expected: dict[str, tuple[Sighting, MemberStatus]] = {}  # who named an address that is not in the URL, and for whom
    with ThreadPoolExecutor(CONCURRENT_QUERIES) as pool:
        pending = [address for given in target.addresses for address in _nodes_at(given, timeout, secret, pool)]
        outdated: set[str] = set()
        while pending:
            queries = pool.map(lambda address: _query(address, timeout, secret, waits=address not in outdated), pending)
            answers |= zip(pending, queries, strict=True)
            for address in pending:
                sighting = answers[address].sighting
                if sighting is None:
                    continue
                if address in expected and _is_stranger(sighting, *expected[address]):
                    answers[address] = _Answer({"error": "a node of an unrelated cluster has this address now"})
                    continue
                for member in sighting.membership.members:
                    if member.address and member.address not in answers:
                        expected.setdefault(member.address, (sighting, member))
            pending = [address for address in expected if address not in answers]
            sightings = [answer.sighting for answer in answers.values() if answer.sighting]
            outdated.update(address for address in pending if _is_elsewhere(*expected[address], sightings))
    return answers


def _is_elsewhere(informant: Sighting, member: MemberStatus, sightings: list[Sighting]) -> bool:
    """Return whether a member has answered at another address, or a newer configuration gives it another one."""
    ours = [sighting for sighting in sightings if not sighting.is_apart_from(informant)]
    if any(sighting.welcome.node == member.id for sighting in ours):
        return True
    newest = max((sighting.membership for sighting in ours), key=lambda membership: membership.index)
    recorded = newest.find(member.id)
    return newest.index > informant.membership.index and recorded is not None and recorded.address != member.address


def _is_stranger(sighting: Sighting, informant: Sighting, member: MemberStatus) -> bool:
    return sighting.name != member.name and sighting.is_apart_from(informant)


def _nodes_at(given: str, timeout: float, secret: Secret | None, pool: Executor) -> list[str]:
    """Return the addresses of the nodes behind a name, or the name itself unless there are several.

    Addresses at which nothing answers are left out, because a host may have more of them than its node listens on.
    """
    name = parse_address(given)
    try:
        infos = [] if name.path else socket.getaddrinfo(name.host, name.port, type=socket.SOCK_STREAM)
    except OSError:
        return [given]
    addresses = sorted({Address(str(info[4][0]), name.port) for info in infos}, key=str)
    if len(addresses) < 2:
        return [given]

    def identify(address: Address) -> object:
        with contextlib.suppress(QuorateError, OSError):
            try:
                welcome = ask_one(address, secret, timeout)
            except TurnedAway:
                return address
            return welcome.cluster, welcome.node, welcome.fingerprint
        return None

    nodes = {node: str(address) for node, address in zip(pool.map(identify, addresses), addresses, strict=True) if node}
    return list(nodes.values()) if len(nodes) > 1 else [given]


def _query(address: str, timeout: float, secret: Secret | None, *, waits: bool) -> _Answer:
    """Ask one node. Without ``waits``, give up at once if it does not answer the first greeting."""
    welcome = None
    topics: dict[str, Any] = {}
    try:
        welcome = ask_one(parse_address(address), secret, min(timeout, GREETING_SECONDS))
    except TurnedAway as refusal:
        with contextlib.suppress(QuorateError, OSError):  # a node with too many clients refuses this too
            _, topics = read_bulletin(parse_address(address), secret, timeout)
            reason = topics.get(WAITING, refusal.reason)  # a refusal has room for only 255 bytes
            if card := topics.get("peers"):
                error = f"{address} waits for {card['waits_for']}"
                return _Answer({**topics, "name": card["name"], WAITING: reason, "error": error})
            return _Answer({**topics, WAITING: reason, "error": f"{address} waits: {reason}"})
    except (QuorateError, OSError) as error:
        if not waits:  # otherwise the client tries again, and explains its failure better
            return _Answer({"error": str(error)})
    try:
        with NativeClient([address], follow=False, label="quorate status", secret=secret) as node:
            _, reply = node.ask(Kind.STATUS, b"", timeout).wait()
            _, members = node.ask(Kind.MEMBERS, OWN_VIEW, timeout).wait()
        where = parse_address(address)
        with contextlib.suppress(QuorateError, OSError):  # the node may have too many clients by now
            welcome, topics = read_bulletin(where, secret, timeout)
        sighting = Sighting(address, welcome or ask_one(where, secret, timeout), Membership.decode(members or b""))
        return _Answer(topics | decode_status(reply or b"") | {"cluster": sighting.welcome.cluster.hex()}, sighting)
    except (QuorateError, OSError) as error:
        return _Answer({"error": str(error)})


def _group(sightings: list[Sighting]) -> list[list[Sighting]]:
    """Return the nodes of each cluster. Empty nodes come last, because they fit any cluster with their id."""
    clusters: list[list[Sighting]] = []
    for sighting in sorted(sightings, key=lambda sighting: not sighting.is_founded):
        for cluster in clusters:
            if not any(map(sighting.is_apart_from, cluster)):
                cluster.append(sighting)
                break
        else:
            clusters.append([sighting])
    return clusters


def _describe_members(cluster: list[Sighting], statuses: dict[str, dict[str, Any]]) -> None:
    """Leave one status for each node of a cluster, and add what the others know about it."""
    by_id: dict[int, dict[str, Any]] = {}
    copies = []  # further nodes that run with one of those ids
    for node in cluster:
        status = statuses[node.address]
        first = by_id.setdefault(node.welcome.node, status)
        if first is not status and first.get("peers", {}).get("run") == status.get("peers", {}).get("run"):
            del statuses[node.address]  # a member may be reached at several addresses
        elif first is not status:
            copies.append(status)
    views = sorted((node.membership for node in cluster), key=lambda membership: -membership.index)
    members = [member for view in views for member in view.members]
    for member in members:
        silent = statuses.get(member.address)
        if silent is not None and "id" not in silent:
            if by_id.setdefault(member.id, silent) is silent:
                silent.update(id=member.id, name=member.name)
            elif WAITING not in silent:
                del statuses[member.address]  # it answered at another address, such as a mapped port
        if member.trouble and member.id in by_id:
            by_id[member.id].setdefault("trouble", member.trouble)
    names = {member.id: member.name for member in members} | {id: status["name"] for id, status in by_id.items()}
    roles = {member.id: member.role for member in views[0].members}
    recorded = {member.id: member.address for member in views[0].members}
    for id, status in by_id.items():
        status.update(voter=roles.get(id) == "voter", learner=roles.get(id) == "learner")
        status["recorded_address"] = recorded.get(id) or status["address"]  # the URL may name its host otherwise
        if "term" in status:
            status["voters"] = list(roles.values()).count("voter")
            _normalize(status, names)
    for status in copies:
        status.update(voter=False, learner=False, voters=list(roles.values()).count("voter"))
        _normalize(status, names)


def _normalize(status: dict[str, Any], names: dict[int, str]) -> None:
    """Convert a raw status to the format of ``Node.status()``: names instead of ids, and seconds instead of ms."""
    status["leader"] = names.get(status["leader"], str(status["leader"])) if status["leader"] else None
    status["uptime"] = status.pop("uptime_ms", 0) / 1000
    status["sessions"] = status.get("store", {}).get("sessions", 0)
    status["followers"] = {
        names.get(int(id), id): {
            "match": follower["match"],
            "lag": max(status["last_index"] - follower["match"], 0),
            "silent": follower["silent_ms"] / 1000 if "silent_ms" in follower else None,
            "learner": bool(follower["learner"]),
        }
        for id, follower in status.get("followers", {}).items()
    }
