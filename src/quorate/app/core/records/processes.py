"""The row that stands for a worker's process, also while it has no session. This module does no I/O."""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

import msgspec

__all__ = ["FROZEN_SECONDS", "LifeSign", "WorkerProcess", "process_id"]

FROZEN_SECONDS: Final = 60.0
"""The default of ``app.run(frozen_seconds=)``."""

LifeSign: TypeAlias = Literal["unknown", "alive", "silent", "ended"]
"""What is known of a process: nothing yet, that it shows a sign of life, that it shows none, or that it has ended."""


class WorkerProcess(msgspec.Struct, frozen=True, omit_defaults=True):
    """One ``app.run()``. No other worker repeats its attempts while this row exists. Durations are in seconds."""

    id: str
    worker: str
    address: str
    lease: float
    frozen_seconds: float
    is_encrypted: bool = False
    machine: str = ""
    """Identifies the machine and the network namespace of the process; see ``transport/machines.py``."""
    revision: int = 0
    """The revision of the row, which the process rewrites whenever it joins."""


def process_id(stamp: bytes) -> str:
    """Derive the id of a process from any of its stamps. The id is short, because each executing run stores it."""
    return stamp[:6].hex()
