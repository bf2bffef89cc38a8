"""Copies figures from bench/results into the manual and the README. A missing result leaves no old figure behind."""

from __future__ import annotations

import re

from common.processes import BENCH
from figures.tables import TABLE, rows_of, without

RESULTS = BENCH / "results"
COPY = re.compile(r"^(<!-- table (\d+) of bench/results/(\S+)\.md(?: without (.*))? -->\n)(?:\|.*\n)*", re.M)
CORE_TABLE = re.compile(r"(?<=figures` writes this table -->\n)(?:\|.*\n)*")
STANDBY_LOCKS = re.compile(r"(?<=<!-- standby -->).*?(?=\slocks)")
SOCKETS = "Quorate, over sockets"


def tables(name: str) -> list[str]:
    file = RESULTS / f"{name}.md"
    return TABLE.findall(file.read_text("utf-8")) if file.exists() else []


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


def with_current_figures(readme: str) -> str:
    """Replace the figures in both tables of the README, and the rate of locks among its limits."""

    def beside_etcd(name: str, column: str) -> str:
        return f"{figure(name, SOCKETS, column)} | etcd: {figure(name, 'etcd', column)}"

    ours, theirs = (figure("workflows", "three steps", system) for system in ("Quorate", "Restate"))
    failover = figure("failover", SOCKETS, "leader paused")
    rows = {
        "workflows a second, with three steps each": f"{ours} | Restate, one node: {theirs}",
        "acquire and release a lock": beside_etcd("peers", "acquire + release"),
        "the leader hangs → next write, with default settings": f"{failover} | –",
    }
    for label, figures in rows.items():
        readme = re.sub(rf"^\| {label} \|.*", f"| {label} | {figures} |", readme, flags=re.M)
    locks = figure("standby", "a lock with a name of its own, taken and released", "16 processes")
    readme = STANDBY_LOCKS.sub(locks, readme)
    return CORE_TABLE.sub("".join(tables("core")), readme)


PAGES = {
    "docs/benchmarks.md": with_current_tables,
    "docs/guide/history.md": with_current_tables,
    "docs/reference/app.md": with_current_tables,
    "README.md": with_current_figures,
}


def update_pages() -> None:
    for name, update in PAGES.items():
        page = BENCH.parent / name
        page.write_text(update(page.read_text("utf-8")), "utf-8")
