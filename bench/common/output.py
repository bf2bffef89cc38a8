"""What every report needs: a description of the machine, Markdown tables and plots."""

from __future__ import annotations

import os
import platform
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from quorate.raft import BUILD


def machine() -> str:
    """Describe the machine, the build and the load of the last minute. Figures of a busy machine mean little."""
    return (
        f"{platform.machine()}, {os.cpu_count()} cores, Python {platform.python_version()}, build {BUILD}, "
        f"load {os.getloadavg()[0]:.1f}"
    )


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
