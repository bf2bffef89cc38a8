"""The floor: a durable write on two of three disks without any protocol. See `floor.c`."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

from common.processes import compile_c

RECORD_BYTES = 128


class Floor:
    """`floor.c`, compiled into ``folder``. It also writes there, so pass the folder that holds the nodes' data."""

    def __init__(self, folder: str | Path) -> None:
        self.folder = folder
        self.program = compile_c(Path(__file__).with_name("floor.c"), folder)

    def run(self, window: int, count: int, size: int = RECORD_BYTES) -> dict[str, Any]:
        """Commit ``count`` records of ``size`` bytes with ``window`` of them outstanding, and return the figures."""
        command = [str(part) for part in (self.program, window, count, size, self.folder)]
        figures: dict[str, Any] = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
        return figures


def describe_floor(figures: dict[str, Any]) -> str:
    """Return the line about disk and loopback that follows a table."""
    return (
        f"fdatasync alone: p50 {figures['sync_p50_us']} µs, p99 {figures['sync_p99_us']} µs; "
        f"loopback round trip alone: p50 {figures['echo_p50_us']} µs; "
        f"a durable write on two of three disks without a protocol: p50 {figures['p50_us']} µs"
    )
