"""``quorate status``: the status of every member, as a table, as JSON, or as Prometheus metrics.

Each member is queried directly, so members that do not answer are listed too.
"""

from __future__ import annotations

from typing import Any, Final

import click

from quorate._durations import format_duration
from quorate.api.connect import connect
from quorate.backends.urls import is_service_url
from quorate.cli import visible
from quorate.cli.data import digests
from quorate.cli.data.held_snapshots import describe_hold, find_holds
from quorate.cli.data.survey import query_members
from quorate.cli.data.survival import assess, cut_off, describe_settings, find_leader, is_healthy, troubles
from quorate.cli.inputs.connection import client_options
from quorate.cli.output.formats import print_json
from quorate.cli.output.tables import console, fitted
from quorate.client.urls import parse_url
from quorate.engine.secret import secret_of
from quorate.errors import NoQuorum, Unsupported
from quorate.node.cluster.split_brain import WAITING, second_cluster_reports
from quorate.node.reports.lost_files import describe_loss
from quorate.node.reports.metrics import metrics_text
from quorate.node.reports.notices import describe_notices, has_alarm
from quorate.node.reports.rollbacks import history_alarms, past_rollbacks
from quorate.node.reports.snapshots import describe_snapshots
from quorate.node.reports.standing import PAUSED, describe_role, describe_waits, is_policy_paused, needed_members

__all__ = ["query_members", "status"]

DIFFERENT_EXIT_CODE: Final = 3
RESULT_WORDS: Final = {
    "same": "{digest}",
    "different": "{digest} differs",
    "alone": "{digest}, but there is no other digest to compare it with",
    "behind": "not compared: it is behind, at revision {applied}; let it catch up, or raise --timeout",
    "ahead": "not compared: it has applied revision {applied}, which the leader does not have; writes may be lost",
    "busy": "not compared: it is busy with backups or writes; try again, or raise --timeout",
    "no_answer": "not compared: it does not answer",
}
VERDICT_WORDS: Final = {
    "same": "all members have the same state at revision {index}",
    "different": "the members differ at revision {index}; keep a copy of each directory, then remove the members that "
    "differ and add them again with empty directories, and with --peers or --join",
    "no_majority": "the members differ at revision {index}, and no majority agrees; keep all directories, and start "
    "the missing members, or keep the data of one member with `quorate recover`",
    "incomplete": "not all members could be compared at revision {index}",
}


@click.command()
@click.option("--prometheus", is_flag=True, help="Print metrics for Prometheus.")
@click.option("--verify", is_flag=True, help="Compare a digest of every member's state. Needs operator rights.")
@client_options
def status(prometheus: bool, verify: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """Show the role, term, progress and disk latency of every member.

    Exit codes: 0 all members are healthy and one leads; 1 there is no leader, there are two clusters, or a node waits,
    does not answer, has lost its data, has a different history, has a full disk, is cut off from the leader, runs from
    a copy of another node's directory, or is an unhealthy voter. With --verify: also 1 if a member could not be
    compared, and 3 if members differ.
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
    is_split = bool(second_cluster_reports(members))
    comparison = None
    if verify and not is_split:  # its verdict would advise emptying the directories of the smaller cluster
        comparison = digests.verify(members, secret_of(parse_url(url).secret), timeout)
    holds = find_holds(url, timeout) if find_leader(members) and not (prometheus or is_split) else None
    if prometheus:
        click.echo(metrics_text([member for member in members if "term" in member]), nl=False)
    elif as_json:
        survives, fatal_hosts, fatal_zones = assess(members) or (None, None, None)
        summary = {"members": members, "survives": survives, "fatal_hosts": fatal_hosts, "fatal_zones": fatal_zones}
        print_json(summary | {"held_snapshots": holds} | ({"verify": comparison} if comparison else {}))
    else:
        _show(members)
        _show_holds(holds)
        if comparison:
            _show_comparison(comparison)
    if comparison and comparison["verdict"] != "same":
        raise SystemExit(DIFFERENT_EXIT_CODE if comparison["verdict"] == "different" else 1)
    if is_split:
        raise SystemExit(DIFFERENT_EXIT_CODE if verify else 1)
    needed = needed_members(members)
    needs_person = cut_off(needed) or troubles(needed) or any(history_alarms(members)) or has_alarm(members)
    needs_person = needs_person or any(map(describe_snapshots, needed))
    raise SystemExit(0 if find_leader(members) and all(map(is_healthy, needed)) and not needs_person else 1)


def _summarize_errors(members: list[dict[str, Any]]) -> str:
    """Explain why no member answered. Each reason appears once, with all addresses that share it.

    >>> _summarize_errors([{"address": at, "error": f"no node reachable: {at} (refused)"} for at in ("a:1", "b:1")])
    'no node reachable: a:1, b:1 (refused)'
    >>> _summarize_errors([{"address": at, "error": f"{at} waits for c:1"} for at in ("a:1", "b:1")])
    'each of a:1, b:1 waits for c:1'
    """
    addresses: dict[tuple[str, ...], list[str]] = {}
    for member in members:
        addresses.setdefault(tuple(member["error"].split(member["address"], 1)), []).append(member["address"])
    return "; ".join(
        ("each of " if len(group) > 1 and not reason[0] else "") + ", ".join(group).join(reason)
        for reason, group in addresses.items()
    )


def _show_service(url: str | None, timeout: float, *, prometheus: bool, as_json: bool) -> None:
    """Show the status of PostgreSQL, ZooKeeper, Consul or etcd."""
    with connect(url) as client:
        service = client.capabilities.service
        if prometheus:
            raise Unsupported(f"{service} has its own metrics for Prometheus")
        client.wait_ready(timeout)
        service_status = client.status(timeout=timeout)
    holds = find_holds(url, timeout)
    if as_json:
        print_json(service_status | {"held_snapshots": holds})
    else:
        click.echo(visible(f"{service} {service_status['version']} at {', '.join(service_status['servers'])}"))
        _show_holds(holds)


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
    by_commit = sorted(members, key=lambda member: member.get("commit", 0))
    highest_commits = {member.get("cluster"): member.get("commit", 0) for member in by_commit}
    rows = []
    for member in members:
        if "term" not in member:
            name = visible(member.get("name", "unknown"))
            rows.append([name, visible(member["address"]), describe_role(member), *[""] * (len(columns) - 3)])
            continue
        memory = member.get("memory", {}).get("resident", 0) / (1 << 20)
        lag = max(highest_commits[member.get("cluster")] - member["applied"], 0)
        rows.append([
            visible(str(member.get("name", member["id"]))), visible(member["address"]),
            describe_role(member), str(member["term"]), str(member["commit"]), str(member["applied"]),
            str(lag), f"{member['disk'].get('sync_p99_us', 0) / 1000:.2f}", str(member["sessions"]), f"{memory:.0f}",
            format_duration(member["uptime"]),
        ])  # fmt: skip
    out.print(fitted(out, columns, rows, left=3, spare=("commit", "MiB", "sessions", "term")))
    for member in members:
        for line in describe_waits(member):
            click.echo(visible(line))
        if "error" in member and WAITING not in member:
            out.print(visible(f"{member['address']}: {member['error']}"))
        elif member.get("durability") == "memory":
            out.print(f"{visible(member['name'])}: stores nothing on disk (durability=memory)")
        if member.get("trouble"):
            out.print(visible(f"{member['name']}: {member['trouble']}"))
        if member.get("disk", {}).get("full"):
            out.print(f"{visible(member['name'])}: no disk space")
        if member.get("disk", {}).get("lost"):
            click.echo(visible(f"{member['name']}: {describe_loss(member['disk']['loss'], member['address'])}"))
        if trouble := describe_snapshots(member):
            click.echo(visible(f"{member['name']}: {trouble}"))
    reports = *second_cluster_reports(members), *describe_notices(members)
    for line in (*history_alarms(members), *past_rollbacks(members), *reports):
        click.echo(visible(line))
    clusters = {member["cluster"] for member in members if "cluster" in member}
    for cluster in sorted(clusters):
        names = ", ".join(member["name"] for member in members if member.get("cluster") == cluster)
        click.echo(visible(f"the id of the cluster{f' of {names}' if len(clusters) > 1 else ''} is {cluster}"))
    if is_policy_paused(members):
        click.echo(PAUSED)
    for line in describe_settings(members):
        click.echo(visible(line))
    if not find_leader(members):
        out.print("no leader; a majority of the members must run and reach each other")
    for name in cut_off(members):
        out.print(f"{visible(name)}: cut off from the leader; check the network and the addresses of the members")
    for name, trouble in troubles(members).items():
        click.echo(visible(f"{name}: {trouble}, so it does not count as a healthy voter"))
    if survival := assess(members):
        click.echo("\n".join(map(visible, survival.describe())))


def _show_holds(holds: list[dict[str, str]] | None) -> None:
    for hold in holds or ():
        click.echo(visible(describe_hold(hold)))


def _show_comparison(comparison: dict[str, Any]) -> None:
    for member in comparison["members"]:
        click.echo(visible(f"{member['name']}: {RESULT_WORDS[member['result']].format_map(member)}"))
    verdict = comparison["verdict"]
    if verdict == "different" and all(member["result"] != "same" for member in comparison["members"]):
        verdict = "no_majority"
    click.echo(VERDICT_WORDS[verdict].format_map(comparison))
