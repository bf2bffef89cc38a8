"""What every report needs: a description of the machine, Markdown tables and plots."""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from common.environment import loop_seconds, processor_model, python_build, sync_seconds
from common.processes import BENCH
from quorate.raft import BUILD

ROUNDS_MIN = 3


def machine(folder: str | Path | None = None, *, load: str | None = None) -> str:
    """Describe the machine, the builds and the load of the last minute. Figures of a busy machine mean little.

    The disk is that of ``folder``, or else that of temporary files. ``load`` replaces the load average.
    """
    load = load or f"load {os.getloadavg()[0]:.1f}"
    return (
        f"{processor_model()}, {os.cpu_count()} cores, disk sync {1e6 * sync_seconds(folder):,.0f} µs, "
        f"{python_build()}, Python loop {1e9 * loop_seconds():.0f} ns, build {BUILD}, {load}"
    )


def current_commit(tree: Path = BENCH.parent) -> str:
    """Return the commit of a working tree, followed by `+` if its code has changes.

    The manual, its plots and the results are not code. `figures` writes to them while it measures.
    """

    def git(*arguments: str) -> str:
        return subprocess.run(["git", *arguments], cwd=tree, capture_output=True, text=True, check=True).stdout.strip()

    try:
        changes = git("status", "--porcelain", "--untracked-files=no", "--", ".", ":!docs", ":!*.md")
        return git("rev-parse", "--short", "HEAD") + ("+" if changes else "")
    except OSError, subprocess.CalledProcessError:
        return "unknown"


def print_machine() -> None:
    parser = argparse.ArgumentParser(description="Describe this machine as the results of the benchmarks do.")
    parser.add_argument("--dir", help="a folder on the disk to measure (default: that of temporary files)")
    folder = parser.parse_args().dir
    if folder and not os.path.isdir(folder):
        parser.error(f"invalid --dir {folder!r}: expected an existing folder")
    print(machine(folder))


def spread(rounds: Iterable[float], form: str = ",.0f", unit: str = "") -> str:
    """Return the median and the range of some rounds, such as ``12 ms (10–15)``.

    Fewer than ROUNDS_MIN get no range, and `figures` refuses a figure without one.
    """
    if not (values := sorted(rounds)):
        return "–"
    median = f"{statistics.median(values):{form}} {unit}".strip()
    return f"{median} ({values[0]:{form}}–{values[-1]:{form}})" if len(values) >= ROUNDS_MIN else median


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a Markdown table."""
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(row) + " |" for row in lines)


def pyplot(font_size: int) -> Any:
    """Return matplotlib.pyplot, set up for reproducible SVG files, or None if it is not installed."""
    try:
        import matplotlib

        matplotlib.use("svg")
        import matplotlib.pyplot as plt
    except ImportError:
        print("skipping the plot: run `pip install matplotlib`", file=sys.stderr)
        return None
    matplotlib.rcParams.update({"svg.hashsalt": "quorate", "svg.fonttype": "none", "font.size": font_size})
    return plt


def save_plot(figure: Any, file: Path) -> None:
    figure.tight_layout()
    figure.savefig(file, metadata={"Date": None})
