"""What a figure depends on besides Quorate: the processor, the disk, and the build of Python."""

from __future__ import annotations

import os
import platform
import statistics
import sys
import sysconfig
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

SYNCS = 25
BLOCK_BYTES = 4096
LOOP_ROUNDS = 15
LOOP_ITERATIONS = 20_000
OPTIMIZATIONS = {"PGO": "--enable-optimizations", "LTO": "--with-lto"}


def _read_proc(name: str) -> str:
    """Return a file of /proc, or nothing on a system without it."""
    path = Path("/proc", name)
    return path.read_text("utf-8", "replace") if path.exists() else ""


def processor_model() -> str:
    """Return the processor's name and numbers. Hypervisors give several generations the same name."""
    lines = (line.partition(":") for line in _read_proc("cpuinfo").splitlines())
    fields = {name.strip(): value.strip() for name, _, value in lines}
    numbers = [f"{name} {fields[name]}" for name in ("cpu family", "model", "CPU part") if name in fields]
    return f"{fields.get('model name', 'unnamed processor')} ({', '.join([platform.machine(), *numbers])})"


def sync_seconds(folder: str | Path | None) -> float:
    """Return the median time to overwrite a block and sync it. Like a write to a node's log, this allocates nothing."""
    sync = getattr(os, "fdatasync", os.fsync)
    block, durations = os.urandom(BLOCK_BYTES), []
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        file.write(bytes(SYNCS * BLOCK_BYTES))
        os.fsync(file)
        for number in range(SYNCS):
            started = time.perf_counter()
            os.pwrite(file.fileno(), block, number * BLOCK_BYTES)
            sync(file)
            durations.append(time.perf_counter() - started)
    return statistics.median(durations)


def loop_seconds() -> float:
    """Return the processor time of one iteration of a fixed loop. Results compare only while it stays unchanged."""
    durations = []
    for _ in range(LOOP_ROUNDS):
        started, names = time.thread_time(), {}
        for number in range(LOOP_ITERATIONS):
            names[number % 1000] = str(number)
        durations.append(time.thread_time() - started)
    return statistics.median(durations) / LOOP_ITERATIONS


def python_build() -> str:
    """Return the version of Python, its distributor, and how it was compiled."""
    is_shared = "/libpython" in _read_proc("self/maps")
    return (
        f"Python {platform.python_version()} ({_distributor()}, {compilation(sysconfig.get_config_vars(), is_shared)})"
    )


def compilation(config: Mapping[str, Any], is_shared: bool) -> str:
    """Describe how an interpreter was compiled, given its sysconfig and whether it has loaded libpython."""
    words = ["shared" if is_shared else "static"]
    if config.get("Py_ENABLE_SHARED") and not is_shared:
        # Debian builds its executable separately, and its sysconfig describes only the build of the library.
        words.append("PGO and LTO not reported")
    else:
        arguments = config.get("CONFIG_ARGS") or ""
        for name, flag in OPTIMIZATIONS.items():
            words.append(name if flag in arguments and f"{flag}=no" not in arguments else f"no {name}")
    if config.get("Py_GIL_DISABLED"):
        words.append("free-threaded")
    return ", ".join(words)


def _distributor() -> str:
    if sys.base_prefix == "/usr":
        return platform.freedesktop_os_release()["NAME"]
    clues = {"conda-forge": "conda-forge", "Anaconda": "Anaconda", "pyenv": "pyenv", "/uv/": "uv"}
    return next((name for clue, name in clues.items() if clue in sys.version + sys.base_prefix), "unknown distributor")
