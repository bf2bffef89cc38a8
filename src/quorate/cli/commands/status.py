"""``quorate status``: the status of every member, as a table, as JSON, or as Prometheus metrics.

Each member is queried directly, so members that do not answer are listed too.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Final

import click

from quorate.api.connect import connect
from quorate.backends.urls import is_service_url
from quorate.cli import visible
from quorate.cli.data import digests
from quorate.cli.inputs.connection import client_options
from quorate.cli.output.formats import print_json
from quorate.cli.output.tables import console, fitted
from quorate.client._client import NativeClient
from quorate.client.outcomes import member_error
from quorate.client.urls import parse_url
from quorate.engine.messages import Kind, decode_status
from quorate.engine.secret import secret_of
from quorate.errors import NoQuorum, QuorateError, Unsupported
from quorate.node.history import history_alarms, past_rollbacks
from quorate.node.lost_files import describe_loss
from quorate.node.membership import OWN_VIEW, Membership, MemberStatus
from quorate.node.metrics import metrics_text

if TYPE_CHECKING:
    from quorate.engine._engine import Secret

__all__ = ["query_members", "status"]

CONCURRENT_QUERIES: Final = 16
SILENT_SECONDS: Final = 5.0
DIFFERENT_EXIT_CODE: Final = 3
RESULT_WORDS: Final = {
    "same": "{digest}",
    "different": "{digest} differs",
    "alone": "{digest}, but there is no other digest to compare it with",
    "behind": "not compared: it is behind, at entry {applied}; let it catch up, or raise --timeout",
    "ahead": "not compared: it has applied entry {applied}, which the leader does not have; writes may be lost",
    "busy": "not compared: it is busy with backups or writes; try again, or raise --timeout",
    "too_old": "not compared: it runs Quorate 0.7 or earlier; upgrade it",
    "no_answer": "not compared: it does not answer",
}
VERDICT_WORDS: Final = {
    "same": "all members have the same state at entry {index}",
    "different": "the members differ at entry {index}; keep a copy of each directory, then remove the members that "
    "differ and add them again with empty directories and --join",
    "no_majority": "the members differ at entry {index}, and no majority agrees; keep all directories, and start the "
    "missing members, or keep the data of one member with `quorate recover`",
    "incomplete": "not all members could be compared at entry {index}",
}


@click.command()
@click.option("--prometheus", is_flag=True, help="Print metrics for Prometheus.")
@click.option("--verify", is_flag=True, help="Compare a digest of every member's state. Needs operator rights.")
@client_options
def status(prometheus: bool, verify: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """Show the role, term, progress and disk latency of every member.

    Exit codes: 0 all members are healthy and one leads; 1 there is no leader, or a member does not answer, has lost its
    data, has another history, has a full disk or is cut off from the leader. With --verify: also 1 if a member could
    not be compared, and 3 if members differ.
    """
    if verify and prometheus:
        raise click.UsageError("--verify has no metrics; omit --prometheus")
    if is_service_url(url):
        if verify:
            raise Unsupported("--verify compares Quorate's nodes; use the tools of this service instead")
        _show_service(url, timeout, prometheus=prometheus, as_json=as_json)
        return
    members = query_members(url, timeout)
    if not any("term" in member for member in members):
        raise NoQuorum(f"no member shows its status: {_summarize_errors(members)}")
    comparison = digests.verify(members, secret_of(parse_url(url).secret), timeout) if verify else None
    if prometheus:
        click.echo(metrics_text([member for member in members if "term" in member]), nl=False)
    elif as_json:
        print_json({"members": members} | ({"verify": comparison} if comparison else {}))
    else:
        _show(members)
        if comparison:
            _show_comparison(comparison)
    if comparison and comparison["verdict"] != "same":
        raise SystemExit(DIFFERENT_EXIT_CODE if comparison["verdict"] == "different" else 1)
    has_leader = any(member.get("role") == "leader" for member in members)
    is_healthy = all(map(_is_healthy, members)) and not _cut_off(members) and not any(history_alarms(members))
    raise SystemExit(0 if has_leader and is_healthy else 1)


def _is_healthy(member: dict[str, Any]) -> bool:
    """Return whether a member answers, has its data and can write."""
    return "term" in member and not member.get("trouble") and not any(map(member["disk"].get, ("full", "lost")))


def _cut_off(members: list[dict[str, Any]]) -> list[str]:
    """Return the names of members that seem healthy, but that the leader has not heard from for a while."""
    silent = {
        name
        for member in members
        for name, follower in member.get("followers", {}).items()
        if follower["silent"] is None or follower["silent"] > SILENT_SECONDS
    }
    return [
        member["name"]
        for member in filter(_is_healthy, members)
        if member["name"] in silent and not member["leader"] and member["uptime"] > SILENT_SECONDS
    ]


def _summarize_errors(members: list[dict[str, Any]]) -> str:
    """Explain why no member answered. Each reason appears once, with all addresses that share it.

    >>> _summarize_errors([{"address": at, "error": f"no node reachable: {at} (refused)"} for at in ("a:1", "b:1")])
    'no node reachable: a:1, b:1 (refused)'
    """
    addresses: dict[tuple[str, ...], list[str]] = {}
    for member in members:
        addresses.setdefault(tuple(member["error"].split(member["address"])), []).append(member["address"])
    return "; ".join(", ".join(group).join(reason) for reason, group in addresses.items())


def _show_service(url: str | None, timeout: float, *, prometheus: bool, as_json: bool) -> None:
    """Show the status of PostgreSQL, ZooKeeper, Consul or etcd."""
    with connect(url) as client:
        service = client.capabilities.service
        if prometheus:
            raise Unsupported(f"{service} has its own metrics for Prometheus")
        client.wait_ready(timeout)
        service_status = client.status(timeout=timeout)
    if as_json:
        print_json(service_status)
    else:
        click.echo(visible(f"{service} {service_status['version']} at {', '.join(service_status['servers'])}"))


def query_members(url: str | None, timeout: float) -> list[dict[str, Any]]:
    """Return the status of each member, or an ``error`` for a member that does not answer.

    The query starts with the addresses in the URL, and continues with the members that those nodes know.
    """
    target = parse_url(url)
    secret = secret_of(target.secret)
    pending = list(target.addresses)
    names: dict[int, str] = {}
    ids: dict[str, int] = {}
    troubles: dict[int, str] = {}
    by_address: dict[str, dict[str, Any]] = {}
    with ThreadPoolExecutor(CONCURRENT_QUERIES) as pool:
        while pending:
            for address, (status, members) in zip(
                pending, pool.map(lambda address: _query(address, timeout, secret), pending), strict=True
            ):
                by_address[address] = status
                names |= {member.id: member.name for member in members if member.name}
                troubles |= {member.id: member.trouble for member in members if member.trouble}
                if "term" in status:
                    names[status["id"]] = status["name"]
                ids |= {member.address: member.id for member in members if member.address}
                by_address |= {address: {} for address in ids if address not in by_address}
            pending = [address for address, status in by_address.items() if not status]
    by_node: dict[Any, dict[str, Any]] = {}
    for address, status in by_address.items():
        status["address"] = address
        by_node.setdefault(status.get("id", address), status)  # a member may be reached at several addresses
    for id, trouble in troubles.items():
        if id in by_node:
            by_node[id]["trouble"] = trouble
    for address, id in ids.items():
        if id in by_node:  # it answered at another address, such as a mapped port
            by_node.pop(address, None)
        elif address in by_node and id in names:
            by_node[address] |= {"id": id, "name": names[id]}
    if any("term" in status for status in by_node.values()):
        for status in by_node.values():
            if "error" in status:
                status["error"] = member_error(status["error"])
    return [_normalize(status, names) for status in by_node.values()]


def _query(address: str, timeout: float, secret: Secret | None) -> tuple[dict[str, Any], tuple[MemberStatus, ...]]:
    try:
        with NativeClient([address], follow=False, label="quorate status", secret=secret) as node:
            _, reply = node.ask(Kind.STATUS, b"", timeout).wait()
            _, members = node.ask(Kind.MEMBERS, OWN_VIEW, timeout).wait()
            return decode_status(reply or b""), Membership.decode(members or b"").members
    except QuorateError as error:
        return {"error": str(error)}, ()


def _normalize(raw: dict[str, Any], names: dict[int, str]) -> dict[str, Any]:
    """Convert a raw status to the format of ``Node.status()``: names instead of ids, and seconds instead of ms."""
    if "term" not in raw:
        return raw
    status = dict(raw)
    status["leader"] = names.get(raw["leader"], str(raw["leader"])) if raw["leader"] else None
    status["uptime"] = status.pop("uptime_ms", 0) / 1000
    status["sessions"] = raw.get("store", {}).get("sessions", 0)
    status["followers"] = {
        names.get(int(id), id): {
            "match": follower["match"],
            "lag": max(raw["last_index"] - follower["match"], 0),
            "silent": follower["silent_ms"] / 1000 if "silent_ms" in follower else None,
            "learner": bool(follower["learner"]),
        }
        for id, follower in raw.get("followers", {}).items()
    }
    return status


def _show(members: list[dict[str, Any]]) -> None:
    out = console()
    columns = [
        "node",
        "address",
        "role",
        "term",
        "commit",
        "applied",
        "lag",
        "fdatasync p99 ms",
        "sessions",
        "MiB",
        "up",
    ]
    highest_commit = max(member.get("commit", 0) for member in members)
    rows = []
    for member in members:
        if "term" not in member:
            name = visible(member.get("name", "unknown"))
            rows.append([name, visible(member["address"]), "no answer", *[""] * (len(columns) - 3)])
            continue
        memory = member.get("memory", {}).get("resident", 0) / (1 << 20)
        lag = max(highest_commit - member["applied"], 0)
        role = "lost files" if member["disk"].get("lost") else member["role"].replace("_", " ")
        rows.append([
            visible(str(member.get("name", member["id"]))), visible(member["address"]),
            role, str(member["term"]), str(member["commit"]), str(member["applied"]),
            str(lag), f"{member['disk'].get('sync_p99_us', 0) / 1000:.2f}", str(member["sessions"]), f"{memory:.0f}",
            _age(member["uptime"]),
        ])  # fmt: skip
    out.print(fitted(out, columns, rows, left=3, spare=("commit", "MiB", "sessions", "term")))
    for member in members:
        if "error" in member:
            out.print(visible(f"{member['address']}: {member['error']}"))
        elif member.get("durability") == "memory":
            out.print(f"{visible(member['name'])}: stores nothing on disk (durability=memory)")
        if member.get("trouble"):
            out.print(visible(f"{member['name']}: {member['trouble']}"))
        if member.get("disk", {}).get("full"):
            out.print(f"{visible(member['name'])}: no disk space")
        if member.get("disk", {}).get("lost"):
            click.echo(visible(f"{member['name']}: {describe_loss(member['disk']['loss'], member['address'])}"))
    for line in (*history_alarms(members), *past_rollbacks(members)):
        click.echo(visible(line))
    if not any(member.get("role") == "leader" for member in members):
        out.print("no leader; a majority of the members must run and reach each other")
    for name in _cut_off(members):
        out.print(f"{visible(name)}: cut off from the leader; check the network and the addresses of the members")


def _show_comparison(comparison: dict[str, Any]) -> None:
    for member in comparison["members"]:
        click.echo(visible(f"{member['name']}: {RESULT_WORDS[member['result']].format_map(member)}"))
    verdict = comparison["verdict"]
    if verdict == "different" and all(member["result"] != "same" for member in comparison["members"]):
        verdict = "no_majority"
    click.echo(VERDICT_WORDS[verdict].format_map(comparison))


def _age(seconds: float) -> str:
    """Format a duration.

    >>> _age(59.9), _age(3600), _age(200_000)
    ('59 s', '60 min', '55 h')
    """
    if seconds < 100:
        return f"{int(seconds)} s"
    return f"{seconds / 60:.0f} min" if seconds < 100 * 60 else f"{int(seconds / 3600)} h"
