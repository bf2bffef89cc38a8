"""The stored record of a worker's process, which outlives the worker's session. This module does no I/O."""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

import msgspec

__all__ = ["FROZEN_SECONDS", "LifeSign", "WorkerProcess", "process_id"]

FROZEN_SECONDS: Final = 60.0
"""The default of ``app.run(frozen_seconds=)``."""

LifeSign: TypeAlias = Literal["unknown", "alive", "silent", "ended"]
"""What is known about a process: nothing yet, it shows a sign of life, it shows no sign, or it has certainly ended."""


class WorkerProcess(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stored row for one call of ``app.run()``. Durations are in seconds.

    While this row exists, no other worker repeats the attempts of the process.
    """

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
