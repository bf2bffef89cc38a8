"""What every report needs: a description of the machine, Markdown tables and plots."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from common.environment import loop_seconds, processor_model, python_build, sync_seconds
from quorate.raft import BUILD


def machine(folder: str | Path | None = None) -> str:
    """Describe the machine, the builds and the load of the last minute. Figures of a busy machine mean little.

    The disk is that of ``folder``, or else that of temporary files.
    """
    return (
        f"{processor_model()}, {os.cpu_count()} cores, disk sync {1e6 * sync_seconds(folder):,.0f} µs, "
        f"{python_build()}, Python loop {1e9 * loop_seconds():.0f} ns, build {BUILD}, load {os.getloadavg()[0]:.1f}"
    )


def print_machine() -> None:
    parser = argparse.ArgumentParser(description="Describe this machine as the results of the benchmarks do.")
    parser.add_argument("--dir", help="a folder on the disk to measure (default: that of temporary files)")
    folder = parser.parse_args().dir
    if folder and not os.path.isdir(folder):
        parser.error(f"invalid --dir {folder!r}: expected an existing folder")
    print(machine(folder))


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
