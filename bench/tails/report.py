"""The tables and the plot of the days that the systems have lived."""

from __future__ import annotations

import statistics
from pathlib import Path
from typing import Any

from common.output import pyplot, save_plot, spread, table
from tails.scenes import SCENES

TABLES = {
    "p99 of a put, ms": ("put", "p99"),
    "median of a put, ms": ("put", "p50"),
    "p99.9 of a put, ms": ("put", "p99.9"),
    "p99 of a lock's acquisition and release, ms": ("lock", "p99"),
    "p99 of a local read, ms": ("read", "p99"),
    "p99 of how late the service's event loop runs, ms": ("loop", "p99"),
    "the latest that the service's event loop runs, ms": ("loop", "max"),
}
WORST = "the worst scene"

Days = list[dict[str, Any]]
"""For each round, the summary of each scene."""


def column(days: Days, operation: str, quantile: str) -> dict[str, str]:
    """Return the cells of one system, by the titles of their rows."""
    rounds = {str(SCENES[name].__doc__): [day[name][operation][quantile] for day in days] for name in days[0]}
    rounds[WORST] = max(rounds.values(), key=statistics.median)
    return {title: spread(values, ",.1f" if max(values) < 100 else ",.0f") for title, values in rounds.items()}


def render(result: dict[str, Any]) -> str:
    parts = [result["machine"], f"Each system has {result['keys']:,} keys."]
    for title, (operation, quantile) in TABLES.items():
        columns = [column(days, operation, quantile) for days in result["systems"].values()]
        rows = [[scene, *(cells[scene] for cells in columns)] for scene in (columns[0] if columns else ())]
        parts.append(table([title, *result["systems"]], rows))
    names = list(result["bare_syncs"][0])
    syncs = [spread([times[name] for times in result["bare_syncs"]], ",.1f") for name in names]
    parts.append(table(["the disk alone, ms", *names], [["a write and a sync every 2 ms", *syncs]]))
    return "\n\n".join(parts)


def plot(result: dict[str, Any], file: Path) -> None:
    """Draw the p99 of the puts of each second of the first day. Each scene gets the same width."""
    if (plt := pyplot(9)) is None:
        return
    figure, axes = plt.subplots(figsize=(9, 3.5))
    names: list[str] = []
    for title, (day, *_) in result["systems"].items():
        names = list(day)
        lines = [scene["put_p99_by_second"] for scene in day.values()]
        places = [
            number + (second + 0.5) / len(line) for number, line in enumerate(lines) for second in range(len(line))
        ]
        axes.plot(places, [value for line in lines for value in line], label=title, linewidth=1)
    axes.set(yscale="log", ylabel="p99 of the puts of one second, ms", xlim=(0, len(names)))
    axes.yaxis.set_major_formatter("{x:,.0f}")
    axes.set_xticks([number + 0.5 for number in range(len(names))], names)
    for number in range(1, len(names)):
        axes.axvline(number, color="0.85", linewidth=0.5)
    axes.legend(loc="lower center", bbox_to_anchor=(0.5, 1), ncols=len(result["systems"]), frameon=False)
    save_plot(figure, file)
