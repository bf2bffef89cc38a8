"""The page of a run, and its plot."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from common.output import pyplot, save_plot, spread, table
from peers.harness.results import FLOOR, P99_SAMPLES_MIN, QUORATE, Results
from peers.harness.rows import ROWS, Row

FEWER_ROUNDS = "†"


def format_time(*seconds: float) -> str:
    """Return one time, or the median and the range of several, in a fitting unit."""
    median = statistics.median(seconds)
    for limit, unit, scale in ((1e-6, "ns", 1e9), (1e-3, "µs", 1e6), (10.0, "ms", 1e3)):
        if median < limit:
            return spread((value * scale for value in seconds), ".1f" if median * scale < 10 else ",.0f", unit)
    return spread(seconds, ".1f", "s")


def format_figure(row: Row, *values: float) -> str:
    if row.figure == "p50":
        return format_time(*values)
    return spread(values, ",.0f" if row.figure == "rate" else ".1f")


def cell(results: Results, peer: str, row: Row) -> str:
    """Return the median of a row with its range. The idle cost is followed by the memory."""
    if not (values := results.values(peer, row.name, row.figure)):
        return "–"
    text = format_figure(row, *values)
    if len(values) < len(results.run["rounds"]):
        text += FEWER_ROUNDS
    if row.figure == "percent" and (memory := results.median(peer, row.name, "bytes")):
        text += f", {memory / 2**20:,.0f}"
    return text


def measured_rows(results: Results) -> list[Row]:
    return [row for row in ROWS if row.name in results.run["rows"]]


def _peers(results: Results) -> list[str]:
    """Return the names of the systems, Quorate first."""
    names = results.run["peers"]
    return [*(name for name in QUORATE if name in names), *(name for name in names if name not in QUORATE)]


def _table(results: Results, title: str, rows: Sequence[Row]) -> str:
    """Return a table with a column for each row and a line for each system."""
    variants = [row for row in rows if any(row.variant_of == other.name for other in rows)]
    columns = [row for row in rows if row not in variants]

    def has_figure(peer: str, row: Row) -> bool:
        return bool(results.values(peer, row.name, row.figure))

    lines = []
    for peer in _peers(results):
        if any(has_figure(peer, row) for row in columns):
            cells = (cell(results, peer, row) for row in columns)
            lines.append([results.run["peers"][peer]["title"], *cells])
        for variant in (row for row in variants if has_figure(peer, row)):
            cells = (cell(results, peer, variant) if row.name == variant.variant_of else "" for row in columns)
            lines.append([f"… with {variant.title}", *cells])
    if any(has_figure(FLOOR, row) for row in columns):
        lines.append(["floor", *(cell(results, FLOOR, row) for row in columns)])
    return table([title, *(row.title for row in columns)], lines)


def _p99_table(results: Results) -> str:
    """Return the p99 of the latencies that have enough samples, or nothing if none has."""

    def p99(peer: str, row: Row) -> str:
        return format_time(*results.values(peer, row.name, "p99")) if results.p99(peer, row.name) else "–"

    peers = _peers(results)
    latencies = [row for row in measured_rows(results) if row.figure == "p50"]
    rows = [row for row in latencies if any(results.p99(peer, row.name) for peer in peers)]
    lines = [[results.run["peers"][peer]["title"], *(p99(peer, row) for row in rows)] for peer in peers]
    return table(["p99", *(row.title for row in rows)], lines) if rows else ""


def _missing_figures(results: Results) -> str:
    """Explain the dashes: what a system does not support, and what failed."""
    reasons: dict[str, dict[str, None]] = {}
    for name, peer in results.run["peers"].items():
        for row in measured_rows(results):
            if row.variant_of is None and not results.values(name, row.name, row.figure):
                system = peer["title"].partition(",")[0]
                reasons.setdefault(system, {})[peer["without"].get(row.kind, f"{row.name} failed")] = None
    return " ".join(f"{system}: {'; '.join(texts)}." for system, texts in reasons.items())


def _method(results: Results) -> str:
    run = results.run
    text = (
        f"Medians of {len(run['rounds'])} rounds, and their range. Each round restarts every system and measures each"
        f" figure for up to {run['seconds']['turn']:g} s, with one client process, values of 100 bytes and all members"
        f" on one disk. p99 is left out below {P99_SAMPLES_MIN} samples in all."
    )
    if any(FEWER_ROUNDS in cell(results, peer, row) for peer in run["peers"] for row in measured_rows(results)):
        text += (
            f" {FEWER_ROUNDS} marks fewer rounds: a failure is repeated only until its outages add up to"
            f" {run['seconds']['outage']:g} s."
        )
    disk = [results.median(FLOOR, "disk", name) or 0.0 for name in ("sync_p50_us", "sync_p99_us", "echo_p50_us")]
    if any(disk):
        text += " fdatasync alone: p50 {}, p99 {}; loopback round trip: {}.".format(*map(format_time, disk))
    return text


def page(results: Results) -> str:
    """Return the Markdown of a run. A run with a delay has only one table."""
    run, rows = results.run, measured_rows(results)
    if "round_trip" in run:
        parts = [
            _table(results, f"Round trip of {format_time(run['round_trip'])}", rows),
            "Every packet is delayed, also between a client and a member. The round trip is the measured one.",
        ]
    else:
        titles = dict.fromkeys(row.table for row in rows)
        parts = [_table(results, title, [row for row in rows if row.table == title]) for title in titles]
        setups = [[run["peers"][name][key] for key in ("title", "version", "fsync", "via")] for name in _peers(results)]
        parts += [_p99_table(results), table(["", "version", "a put is acknowledged after", "client"], setups)]
    parts.append(_method(results))
    if reasons := _missing_figures(results):
        parts.append(f"Missing figures. {reasons}")
    if failed := Counter(name for one in run["rounds"] for name in one.get("failed", ())):
        parts.append(f"Rounds that failed: {'; '.join(f'{count} of {name}' for name, count in failed.items())}.")
    return "\n\n".join(filter(None, [run["machine"], *parts])) + "\n"


def plot(results: Results, file: Path) -> None:
    """Draw a panel for each row, with a bar for each system."""
    panels = []
    for row in measured_rows(results):
        medians = {peer: value for peer in _peers(results) if (value := results.median(peer, row.name, row.figure))}
        if medians and row.variant_of is None:
            panels.append((row, medians))
    if not panels or (plt := pyplot(font_size=9)) is None:
        return
    height = -(-len(panels) // 2)
    figure, grid = plt.subplots(height, 2, figsize=(11, 1.9 * height), squeeze=False)
    for axes in grid.flat[len(panels) :]:
        axes.set_visible(False)
    for axes, (row, medians) in zip(grid.flat, panels, strict=False):
        colors = ["#27496d" if peer in QUORATE else "#a9c4e0" for peer in medians]
        axes.barh(range(len(medians)), list(medians.values()), color=colors)
        for position, (peer, value) in enumerate(medians.items()):
            axes.text(value, position, f" {cell(results, peer, row)}", va="center", fontsize=7)
        axes.set_yticks(range(len(medians)), [results.run["peers"][peer]["title"] for peer in medians], fontsize=7)
        axes.invert_yaxis()
        axes.set_xscale("log")
        axes.set_xticks([])
        axes.minorticks_off()
        axes.set_xlim(min(medians.values()) / 3, max(medians.values()) * 30)
        better = "longer" if row.figure == "rate" else "shorter"
        axes.set_title(f"{row.table}: {row.title} ({better} is better)", fontsize=8, loc="left")
        axes.spines[["top", "right", "bottom"]].set_visible(False)
    save_plot(figure, file)
