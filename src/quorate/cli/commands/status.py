"""``quorate status``: every member of a cluster in one table, as JSON, or as Prometheus text.

Asks each member by itself, so that the ones that do not answer are seen too. What the figures mean is below.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Final

import click

from quorate.api.connect import connect
from quorate.backends.urls import is_service_url
from quorate.cli import visible
from quorate.cli.inputs.options import client_options
from quorate.cli.output.formats import print_json
from quorate.cli.output.tables import console, fitted
from quorate.client._client import NativeClient
from quorate.client.urls import parse_url
from quorate.engine.messages import Kind, decode_status
from quorate.engine.secret import secret_of
from quorate.errors import NoQuorum, QuorateError, Unsupported
from quorate.node.membership import OWN_VIEW, Member, Membership
from quorate.node.metrics import metrics_text

if TYPE_CHECKING:
    from quorate.engine._engine import Secret

__all__ = ["look", "status"]

ASKED_AT_ONCE: Final = 16
SILENT_SECONDS: Final = 5.0


@click.command()
@click.option("--prometheus", is_flag=True, help="Print metrics for Prometheus.")
@client_options
def status(prometheus: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """Show every member of the cluster: role, term, progress, disk latency.

    Exit codes: 0 all members work and one leads; 1 there is no leader, or a member does not answer, has lost its data,
    has a full disk or is cut off from the leader.
    """
    if is_service_url(url):
        _show_service(url, timeout, prometheus=prometheus, as_json=as_json)
        return
    found = look(url, timeout)
    if not any("term" in each for each in found):
        raise NoQuorum(f"no member shows its status: {_reasons(found)}")
    if prometheus:
        click.echo(metrics_text([each for each in found if "term" in each]), nl=False)
    elif as_json:
        print_json({"members": found})
    else:
        _show(found)
    led = any(each.get("role") == "leader" for each in found)
    raise SystemExit(0 if led and all(map(_works, found)) and not _cut_off(found) else 1)


def _works(member: dict[str, Any]) -> bool:
    """Whether a member answers, has its data and can write."""
    return "term" in member and not member.get("trouble") and not member["disk"].get("full")


def _cut_off(members: list[dict[str, Any]]) -> list[str]:
    """Return the names of members that seem to work, but that the leader has not heard from for long."""
    silent = {
        name
        for member in members
        for name, follower in member.get("followers", {}).items()
        if follower["silent"] is None or follower["silent"] > SILENT_SECONDS
    }
    return [
        member["name"]
        for member in filter(_works, members)
        if member["name"] in silent and not member["leader"] and member["uptime"] > SILENT_SECONDS
    ]


def _reasons(found: list[dict[str, Any]]) -> str:
    """Why no member answered: each reason once, with all addresses that have it.

    >>> _reasons([{"address": each, "error": f"no node reachable: {each} (refused)"} for each in ("a:1", "b:1")])
    'no node reachable: a:1, b:1 (refused)'
    """
    addresses: dict[tuple[str, ...], list[str]] = {}
    for each in found:
        addresses.setdefault(tuple(each["error"].split(each["address"])), []).append(each["address"])
    return "; ".join(", ".join(same).join(reason) for reason, same in addresses.items())


def _show_service(url: str | None, timeout: float, *, prometheus: bool, as_json: bool) -> None:
    """What a client knows of ZooKeeper, Consul or etcd."""
    with connect(url) as client:
        service = client.capabilities.service
        if prometheus:
            raise Unsupported(f"{service} has its own metrics for Prometheus")
        client.wait_ready(timeout)
        found = client.status(timeout=timeout)
    if as_json:
        print_json(found)
    else:
        click.echo(visible(f"{service} {found['version']} at {', '.join(found['servers'])}"))


def look(url: str | None, timeout: float) -> list[dict[str, Any]]:
    """What each member says of itself, by address; ``error`` of one that did not answer.

    The members are those of the URL, and those that they know of.
    """
    target = parse_url(url)
    secret = secret_of(target.secret)
    waiting = list(target.addresses)
    names: dict[int, str] = {}
    owners: dict[str, int] = {}
    troubles: dict[int, str] = {}
    found: dict[str, dict[str, Any]] = {}
    with ThreadPoolExecutor(ASKED_AT_ONCE) as pool:
        while waiting:
            for address, (one, members) in zip(
                waiting, pool.map(lambda address: _ask(address, timeout, secret), waiting), strict=True
            ):
                found[address] = one
                names |= {member.id: member.name for member in members if member.name}
                troubles |= {member.id: member.trouble for member in members if member.trouble}
                if "term" in one:
                    names[one["id"]] = one["name"]
                owners |= {member.address: member.id for member in members if member.address}
                found |= {each: {} for each in owners if each not in found}
            waiting = [address for address, one in found.items() if not one]
    by_node: dict[Any, dict[str, Any]] = {}
    for address, one in found.items():
        one["address"] = address
        by_node.setdefault(one.get("id", address), one)  # a member may be reached at several addresses
    for id, trouble in troubles.items():
        if id in by_node:
            by_node[id]["trouble"] = trouble
    for address, id in owners.items():
        if id in by_node:  # it answered at another address, such as a mapped port
            by_node.pop(address, None)
    return [_as_people_say(one, names) for one in by_node.values()]


def _ask(address: str, timeout: float, secret: Secret | None) -> tuple[dict[str, Any], tuple[Member, ...]]:
    try:
        with NativeClient([address], follow=False, label="quorate status", secret=secret) as node:
            _, answer = node.ask(Kind.STATUS, b"", timeout).wait()
            _, members = node.ask(Kind.MEMBERS, OWN_VIEW, timeout).wait()
            return decode_status(answer or b""), Membership.decode(members or b"").members
    except QuorateError as error:
        return {"error": str(error)}, ()


def _as_people_say(seen: dict[str, Any], names: dict[int, str]) -> dict[str, Any]:
    """Names in place of numbers, seconds in place of milliseconds: the shape of a node's own ``status()``."""
    if "term" not in seen:
        return seen
    made = dict(seen)
    made["leader"] = names.get(seen["leader"], str(seen["leader"])) if seen["leader"] else None
    made["uptime"] = made.pop("uptime_ms", 0) / 1000
    made["sessions"] = seen.get("store", {}).get("sessions", 0)
    made["followers"] = {
        names.get(int(id), id): {
            "match": each["match"],
            "lag": max(seen["last_index"] - each["match"], 0),
            "silent": each["silent_ms"] / 1000 if "silent_ms" in each else None,
            "learner": bool(each["learner"]),
        }
        for id, each in seen.get("followers", {}).items()
    }
    return made


def _show(found: list[dict[str, Any]]) -> None:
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
    newest = max(each.get("commit", 0) for each in found)
    rows = []
    for each in found:
        if "term" not in each:
            rows.append(["?", visible(each["address"]), "no answer", *[""] * (len(columns) - 3)])
            continue
        memory = each.get("memory", {}).get("resident", 0) / (1 << 20)
        rows.append([
            visible(str(each.get("name", each["id"]))), visible(each["address"]), each["role"].replace("_", " "),
            str(each["term"]), str(each["commit"]), str(each["applied"]), str(max(newest - each["applied"], 0)),
            f"{each['disk'].get('sync_p99_us', 0) / 1000:.2f}", str(each["sessions"]), f"{memory:.0f}",
            _age(each["uptime"]),
        ])  # fmt: skip
    out.print(fitted(out, columns, rows, left=3, spare=("commit", "MiB", "sessions", "term")))
    for each in found:
        if "error" in each:
            out.print(visible(f"{each['address']}: {each['error']}"))
        elif each.get("durability") == "memory":
            out.print(f"{visible(each['name'])}: stores nothing on disk (durability=memory)")
        if each.get("trouble"):
            out.print(visible(f"{each['name']}: {each['trouble']}"))
        if each.get("disk", {}).get("full"):
            out.print(f"{visible(each['name'])}: no disk space")
    if not any(each.get("role") == "leader" for each in found):
        out.print("no leader; a majority of the members must run and reach each other")
    for name in _cut_off(found):
        out.print(f"{visible(name)}: cut off from the leader; check the network and the addresses of the members")


def _age(seconds: float) -> str:
    """
    >>> _age(59.9), _age(3600), _age(200_000)
    ('59 s', '60 min', '55 h')
    """
    if seconds < 100:
        return f"{int(seconds)} s"
    return f"{seconds / 60:.0f} min" if seconds < 100 * 60 else f"{int(seconds / 3600)} h"
