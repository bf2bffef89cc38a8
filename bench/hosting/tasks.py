"""The functions that every system runs as tasks. An attempt that is interrupted notes no end."""

from __future__ import annotations

import asyncio
import ctypes
import os
import time
from collections.abc import Callable
from typing import Any

from hosting.log import LOG, note

PLACES = 8
"""How many tasks a worker runs at a time."""


async def on_loop(name: str, seconds: float) -> None:
    note(os.environ[LOG], "begun", name)
    await asyncio.sleep(seconds)
    note(os.environ[LOG], "done", name)


def in_thread(name: str, seconds: float) -> None:
    note(os.environ[LOG], "begun", name)
    time.sleep(seconds)
    note(os.environ[LOG], "done", name)


def with_gil(name: str, seconds: float) -> None:
    """Hold the GIL as a long regular expression does, but leave the processor to the other scenarios."""
    note(os.environ[LOG], "begun", name)
    ctypes.PyDLL(None).usleep(round(seconds * 1e6))
    note(os.environ[LOG], "done", name)


FUNCTIONS: dict[str, Callable[[str, float], Any]] = {"on_loop": on_loop, "in_thread": in_thread, "with_gil": with_gil}
