"""Tables for developers, printed after the page: the ratios that tuning aims at, and two builds side by side."""

from __future__ import annotations

import statistics
from collections.abc import Callable

from common.output import table
from peers.harness.report import cell, measured_rows
from peers.harness.results import BEFORE, EMBEDDED, FLOOR, QUORATE, SOCKETS, Results

Ratio = Callable[[Results, str], tuple[float | None, float | None]]
"""Returns the numerator and the denominator for one configuration of Quorate."""
TITLES = {EMBEDDED: "embedded", SOCKETS: "over sockets"}


def _over(row: str, figure: str, other: str, other_row: str | None = None) -> Ratio:
    return lambda results, peer: (results.median(peer, row, figure), results.median(other, other_row or row, figure))


def _tail(row: str) -> Ratio:
    return lambda results, peer: (results.p99(peer, row), results.median(peer, row, "p50"))


RATIOS: list[tuple[str, Ratio, str]] = [
    ("durable put over the floor", _over("put", "p50", FLOOR), "{:.2f}"),
    ("64 awaited puts, of the floor", _over("put-64", "rate", FLOOR), "{:.0%}"),
    ("1,024 awaited puts against etcd", _over("put-1024", "rate", "etcd"), "{:.1f}×"),
    ("`with lock:` over Redis", _over("lock", "p50", "redis"), "{:.2f}"),
    ("`with lock:` and `background_release` over Redis", _over("lock-background", "p50", "redis", "lock"), "{:.2f}"),
    ("lock and release in asyncio, p99 over p50", _tail("lock-aio"), "{:.1f}"),
    ("lock and release in threads, p99 over p50", _tail("lock"), "{:.1f}"),
]


def _was_measured(results: Results, peer: str) -> bool:
    return any(peer in one["peers"] for one in results.run["rounds"])


def ratios(results: Results) -> str:
    """Return the table of `RATIOS`. A dash means that the run lacks one of the two figures."""
    columns = {
        prefix + peer: TITLES[peer] + suffix
        for peer in QUORATE
        for prefix, suffix in ((BEFORE, ", before"), ("", ""))
        if _was_measured(results, prefix + peer)
    }
    lines = []
    for title, ratio, form in RATIOS:
        pairs = (ratio(results, peer) for peer in columns)
        lines.append([title, *(form.format(ours / other) if ours and other else "–" for ours, other in pairs)])
    return table(["Quorate's ratios", *columns.values()], lines) if columns else ""


def before_and_after(results: Results) -> str:
    """Return a table of both builds, with the median of the ratios of each round. It is empty without `--before`."""
    lines = []
    for peer in (peer for peer in QUORATE if _was_measured(results, BEFORE + peer)):
        for row in measured_rows(results):
            before, after = (results.values(name, row.name, row.figure) for name in (BEFORE + peer, peer))
            if not before and row.variant_of is None:
                continue
            changes = [new / old for old, new in zip(before, after, strict=False) if old]
            change = f"{statistics.median(changes):.2f}" if changes else "–"
            cells = (cell(results, name, row) for name in (BEFORE + peer, peer))
            lines.append([f"{row.name}, {TITLES[peer]}", *cells, change])
    return table(["row", "before", "after", "after over before"], lines) if lines else ""
