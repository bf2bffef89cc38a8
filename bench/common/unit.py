"""CPU time of a command, as a multiple of that of a fixed Python loop.

One unit is the CPU time of a fixed loop in the Python that runs this file. It is measured before and after the command,
because the speed of a shared machine changes. Without a command, this prints the unit alone.

    python -m bench unit
    python -m bench unit pip wheel --no-deps --no-build-isolation -w /tmp/wheel .
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time

LOOP = compile("s = 0\nfor i in range(20_000_000): s += i", "unit", "exec")


def unit_seconds() -> float:
    """Return the CPU time of one unit, in seconds."""
    start = time.process_time()
    exec(LOOP, {})  # as at module level: the names are globals
    return time.process_time() - start


def main() -> int:
    if sys.argv[1:] in (["-h"], ["--help"]):
        print(f"usage: python -m bench unit [COMMAND ...]\n\n{__doc__}")
        return 0
    if len(sys.argv) > 1 and not shutil.which(sys.argv[1]):
        raise SystemExit(f"cannot run {sys.argv[1]!r}: expected a command on PATH, followed by its arguments")
    before = unit_seconds()
    if len(sys.argv) == 1:
        print(f"one unit: {before:.2f} s")
        return 0
    start, start_cpu = time.monotonic(), os.times()
    status = subprocess.call(sys.argv[1:])
    wall, cpu = time.monotonic() - start, os.times()
    seconds = cpu.children_user + cpu.children_system - start_cpu.children_user - start_cpu.children_system
    after = unit_seconds()
    unit = (before + after) / 2
    print(f"one unit: {before:.2f} s before, {after:.2f} s after")
    print(f"CPU time: {seconds:.1f} s, {seconds / unit:.1f} units; elapsed: {wall:.1f} s, {wall / unit:.1f} units")
    return status
