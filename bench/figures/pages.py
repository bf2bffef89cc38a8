"""Copies figures from bench/results into the manual and the README. A missing result leaves no old figure behind."""

from __future__ import annotations

import re

from common.processes import BENCH
from figures.tables import TABLE, rows_of, without

RESULTS = BENCH / "results"
COPY = re.compile(r"^(<!-- table (\d+) of bench/results/(\S+)\.md(?: without (.*))? -->\n)(?:\|.*\n)*", re.M)
CORE_TABLE = re.compile(r"(?<=figures` writes this table -->\n)(?:\|.*\n)*")
SPEED_TABLE = re.compile(r"(?<=figures` writes these figures -->\n)(?:\|.*\n)*")
DISK_SYNC = re.compile(r"(?<=disk sync )[\d,]+ µs")
SOCKETS = "Quorate, over sockets"
EQUAL_TIMEOUTS = ("Quorate, 150 ms (default)", "etcd, 150 ms")
TAILS = {
    "p99 of a put on a quiet cluster, ms": "quiet",
    "the worst p99 of a put under load, maintenance or a slow node, ms": "the worst scene",
}


def result(name: str) -> str:
    file = RESULTS / f"{name}.md"
    return file.read_text("utf-8") if file.exists() else ""


def tables(name: str) -> list[str]:
    return TABLE.findall(result(name))


def with_current_tables(page: str) -> str:
    """Replace the table after each marker ``<!-- table N of bench/results/FILE [without TITLE; TITLE] -->``."""

    def copy(marker: re.Match[str]) -> str:
        if len(tables(marker[3])) < int(marker[2]):
            return marker[1]
        table, titles = tables(marker[3])[int(marker[2]) - 1], marker[4].split("; ") if marker[4] else []
        head, *rows = rows_of(table)
        if unknown := set(titles) - {*head, *(row[0] for row in rows)}:
            raise ValueError(f"the table has no row or column {sorted(unknown)}: correct its marker in the manual")
        return marker[1] + without(table, titles)

    return COPY.sub(copy, page)


def figure(name: str, row_title: str, column_prefix: str) -> str:
    """Return the first cell of a result that is in such a row and column."""
    for head, _, *rows in map(rows_of, tables(name)):
        for row in rows:
            for title, cell in zip(head, row, strict=True):
                if row[0] == row_title and title.startswith(column_prefix):
                    return cell
    return "not measured"


def speed_row(label: str, name: str, ours: str, theirs: str) -> str:
    """Return a row of the README. It has the disk of its own result, because pages are measured at different times."""
    sync = DISK_SYNC.search(result(name))
    return f"| {label} | {ours} | {theirs} | {sync[0] if sync else 'not measured'} |\n"


def speed_table() -> str:
    def beside_etcd(label: str, name: str, column: str, ours: str, theirs: str) -> str:
        return speed_row(label, name, figure(name, ours, column), f"etcd, three nodes: {figure(name, theirs, column)}")

    ours, theirs = (figure("workflows", "three steps", system) for system in ("Quorate", "Restate"))
    rows = [
        "| all on one machine with two cores | Quorate, three nodes | compared with | one disk sync |\n",
        "|---|---:|---:|---:|\n",
        speed_row("workflows a second, with three steps each", "workflows", ours, f"Restate, one node: {theirs}"),
        beside_etcd("acquire and release a lock", "peers", "acquire + release", SOCKETS, "etcd"),
        beside_etcd("the leader is killed → next write", "failover", "leader killed", *EQUAL_TIMEOUTS),
        beside_etcd("the leader hangs → next write", "failover", "leader paused", *EQUAL_TIMEOUTS),
    ]
    for label, scene in TAILS.items() if result("tails") else ():
        ours, theirs = (figure("tails", scene, system) for system in ("Quorate over sockets", "etcd"))
        rows.append(speed_row(label, "tails", ours, f"etcd, three nodes, one round: {theirs}"))
    return "".join(rows)


def with_current_figures(readme: str) -> str:
    """Replace both tables of the README."""
    readme = SPEED_TABLE.sub(speed_table(), readme)
    return CORE_TABLE.sub("".join(tables("core")), readme)


PAGES = {
    "README.md": with_current_figures,
    **{
        page.relative_to(BENCH.parent).as_posix(): with_current_tables
        for page in sorted((BENCH.parent / "docs").rglob("*.md"))
        if COPY.search(page.read_text("utf-8"))
    },
}


def update_pages() -> None:
    for name, update in PAGES.items():
        page = BENCH.parent / name
        page.write_text(update(page.read_text("utf-8")), "utf-8")
