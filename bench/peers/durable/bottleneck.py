"""What limits the rate of runs: the processor, the disk, or the number of callers.

If the disk is the limit, a system is faster on tmpfs. If the callers are, the cores are partly idle, and more callers
raise the rate. Processor time is that of the whole machine, so nothing else may run on it.
"""

from __future__ import annotations

import importlib
import os
import tempfile
from pathlib import Path
from unittest import mock

from common.environment import loop_seconds
from common.output import table
from peers.durable.common import RETENTION, Run
from peers.durable.production import CALLERS, RETENTION_SECONDS, STEPS, Load

STORAGE = {"disk": (None, [CALLERS, 4 * CALLERS]), "tmpfs": ("/dev/shm", [CALLERS])}
"""Where the data is stored, and the numbers of callers that are measured there."""
COLUMNS = ["runs a second", "user ms a run", "kernel ms a run", "idle", "stolen", "Python loop, ns"]


def read_ticks() -> list[int]:
    """Return the time that all cores have spent in user code, in the kernel, idle, and waiting for the hypervisor."""
    user, nice, system, idle, iowait, irq, softirq, steal = map(int, Path("/proc/stat").read_text().split()[1:9])
    return [user + nice, system + irq + softirq, idle + iowait, steal]


async def measure(load: Load, run: Run, callers: int, seconds: float) -> list[str]:
    """Return the cells of COLUMNS."""
    before = read_ticks()
    rate, _ = await load(run, STEPS, callers, seconds)
    ticks = [end - start for start, end in zip(before, read_ticks(), strict=True)]
    user, kernel, idle, stolen = (part / sum(ticks) for part in ticks)
    available_ms = 1e3 * (os.cpu_count() or 1) / rate
    times = [f"{user * available_ms:.2f}", f"{kernel * available_ms:.2f}"]
    return [f"{rate:,.0f}", *times, f"{idle:.0%}", f"{stolen:.0%}", f"{1e9 * loop_seconds():.0f}"]


async def print_bottleneck(systems: dict[str, str], load: Load, seconds: float) -> None:
    rows = []
    for storage, (parent, caller_counts) in STORAGE.items():
        for name, program in systems.items():
            with (
                tempfile.TemporaryDirectory(dir=parent) as folder,
                mock.patch.dict(os.environ, {RETENTION: str(RETENTION_SECONDS)}),
            ):
                async with importlib.import_module(f"peers.durable.{name}").serve(program, Path(folder)) as system:
                    run = next(iter(system.styles.values()))
                    await load(run, STEPS, CALLERS, RETENTION_SECONDS + 1)  # until erasing begins
                    for callers in caller_counts:
                        cells = await measure(load, run, callers, seconds)
                        rows.append([f"{system.name}, {storage}, {callers} callers", *cells])
    print(table(["three steps, with erasure", *COLUMNS], rows), end="\n\n", flush=True)
