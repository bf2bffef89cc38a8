"""The log next to a plain loop of write and fdatasync on the same disk; replay; snapshots.

    python -m bench storage [--path DIR] [--rounds N]

The plain loop writes the same payload to a zero-filled file from one thread, without headers, checksums or
notifications, so it shows the limit of the disk. Native code drives the log without the GIL: once with one batch
outstanding, as a single client would, and once with eight, as in a busy node, where batches share an fsync.
"""

from __future__ import annotations

import argparse
import functools
import importlib.util
import shutil
import statistics
import subprocess
import sys
import sysconfig
import tempfile
import time
from pathlib import Path
from types import ModuleType

from common.output import machine
from common.processes import BENCH
from quorate.storage import DataDirectory, Log, Storage, replay

BATCHES = [(1, 128, 300), (16, 128, 300), (64, 128, 200), (256, 128, 150), (1024, 128, 100), (4, 16384, 200)]
"""Entries in a batch, bytes of an entry, batches in a round."""


@functools.cache
def log_load() -> ModuleType:
    """Compile log_load.pyx and import it. The installed Quorate must have been built from this tree."""
    sources, kernels = BENCH.parent / "src", BENCH.parent / "csrc"
    with tempfile.TemporaryDirectory() as folder:
        source = shutil.copy(Path(__file__).with_name("log_load.pyx"), folder)
        subprocess.run([sys.executable, "-m", "cython", "-3", "--cplus", "-I", sources, source], check=True)
        includes = [f"-I{path}" for path in (sysconfig.get_path("include"), sources, kernels)]
        for command in (
            ["cc", "-O3", "-fPIC", "-c", kernels / "buffer.c"],
            ["c++", "-O3", "-fPIC", "-shared", *includes, "log_load.cpp", "buffer.o", "-o", "log_load.so"],
        ):
            subprocess.run(list(map(str, command)), cwd=folder, check=True)
        spec = importlib.util.spec_from_file_location("log_load", f"{folder}/log_load.so")
        assert spec is not None and spec.loader is not None  # noqa: PT018
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        return module


def microseconds(seconds: list[float], quantile: float) -> float:
    return sorted(seconds)[int(len(seconds) * quantile)] * 1e6


def measure_append(path: Path, rounds: int, sync: bool) -> None:
    print(f"\nAppend, fdatasync {'on' if sync else 'off'} (times in µs; throughput in payload MB/s)\n")
    print("| entries × bytes | plain p50 | log p50 | plain p99 | log p99 | p50 ratio ", end="")
    print("| plain MB/s | log, 1 out | log, 8 out |")
    print("|---|---|---|---|---|---|---|---|---|")
    for count, size, batches in BATCHES:
        plain_times: list[float] = []
        log_times: list[float] = []
        rates: dict[str, list[float]] = {"plain": [], "one": [], "eight": []}
        megabytes = count * size * batches / 1e6
        with tempfile.TemporaryDirectory(dir=path) as folder, Storage(f"{folder}/d", node=1) as storage:
            log = storage.log
            if not sync:
                log.close()
                storage.close()
                directory = DataDirectory(f"{folder}/d")
                log = Log(directory, sync=False)
            for number in range(rounds + 1):
                times, took = log_load().plain(f"{folder}/plain", batches=batches, size=count * size, sync=sync)
                one, took_one = log_load().drive(log, batches=batches, count=count, size=size)
                _, took_eight = log_load().drive(log, batches=batches, count=count, size=size, window=8)
                if number:  # the first round warms up
                    plain_times += times
                    log_times += one
                    for name, seconds in (("plain", took), ("one", took_one), ("eight", took_eight)):
                        rates[name].append(megabytes / seconds)
                # Compact the log, so that segments are recycled as in a running node.
                log.wait(log.append(base=log.last))
                time.sleep(0.2)
            if not sync:
                log.close()
                directory.close()
        p50 = microseconds(plain_times, 0.5), microseconds(log_times, 0.5)
        p99 = microseconds(plain_times, 0.99), microseconds(log_times, 0.99)
        medians = {name: statistics.median(values) for name, values in rates.items()}
        print(
            f"| {count} × {size} | {p50[0]:.0f} | {p50[1]:.0f} | {p99[0]:.0f} | {p99[1]:.0f} | {p50[0] / p50[1]:.2f} "
            f"| {medians['plain']:.1f} | {medians['one']:.1f} ({medians['one'] / medians['plain']:.2f}×) "
            f"| {medians['eight']:.1f} ({medians['eight'] / medians['plain']:.2f}×) |"
        )


def measure_replay(path: Path) -> None:
    with tempfile.TemporaryDirectory(dir=path) as folder:
        count = 1_000_000
        with Storage(f"{folder}/d", node=1) as storage:
            log_load().drive(storage.log, batches=count // 1000, count=1000, size=120, window=8)
        start = time.perf_counter()
        replayed = replay(f"{folder}/d/log")
        took = time.perf_counter() - start
        size = sum(file.stat().st_size for file in Path(f"{folder}/d/log").glob("*.log"))
        assert replayed.last[1] == count
        print(f"\nReplay: {count:,} entries of 120 B in {took:.2f} s: ", end="")
        print(f"{count / took / 1e6:.2f} M/s, {size / took / 1e6:.0f} MB/s")


def snapshots(path: Path) -> None:
    part = bytes(range(256)) * 4096
    with tempfile.TemporaryDirectory(dir=path) as folder, Storage(f"{folder}/d", node=1) as storage:
        start = time.perf_counter()
        writer = storage.snapshots.create(term=1, index=1, configuration=b"", configuration_index=0)
        for _ in range(150):
            writer.write(part)
        writer.finish()
        wrote = time.perf_counter() - start
        with storage.snapshots.open() as reader:
            start = time.perf_counter()
            read = sum(len(chunk) for chunk in reader.chunks())
            took = time.perf_counter() - start
        print(
            f"Snapshot of {read / 1e6:.0f} MB: written, synced and verified at {read / wrote / 1e6:.0f} MB/s, ", end=""
        )
        print(f"read and checked at {read / took / 1e6:.0f} MB/s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--path", type=Path, default=Path(), help="a directory on the disk to measure")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    print(machine(options.path))
    measure_append(options.path, options.rounds, True)
    measure_append(options.path, max(2, options.rounds // 2), False)
    measure_replay(options.path)
    snapshots(options.path)
