"""``quorate bench``: measure a cluster from one Python thread, and this machine's disk and loopback for comparison.

The rows named "native" bypass Python and show the capacity of the cluster. The baselines always come from this machine,
even if the cluster runs elsewhere.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import click
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

from quorate._process.system import sync_file
from quorate.api import op
from quorate.api.client import Client
from quorate.api.connect import connect
from quorate.cli.inputs.connection import client_options
from quorate.cli.inputs.options import PathParam
from quorate.cli.output.formats import print_json
from quorate.cli.output.tables import console, table
from quorate.client.native import NativeBackend

__all__ = ["bench"]

PREFIX: Final = "quorate-bench/"
KEYS: Final = 1000
PROBES: Final = 200
RECORD_BYTES: Final = 128
"""The size of each write and round trip of the baselines, which is about that of a small put."""
LOAD_FIELDS: Final = ("asked", "failed", "rate", "p50_us", "p99_us")
ECHO_SERVER: Final = """
import socket
with socket.create_server(("127.0.0.1", 0)) as server:
    print(server.getsockname()[1], flush=True)
    with server.accept()[0] as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := connection.recv(65536):
            connection.sendall(data)
"""

Step = Callable[[int], object]


@click.command()
@click.option(
    "--count",
    type=click.IntRange(10),
    default=500,
    show_default=True,
    help="Number of calls in the tests that make one call at a time.",
)
@click.option(
    "--size", type=click.IntRange(0, 1 << 20), default=100, show_default=True, help="Size of a value in bytes."
)
@click.option("--window", type=click.IntRange(2, 4096), multiple=True, default=(64, 1024), show_default=True,
              help="Number of puts in flight. Can be repeated.")  # fmt: skip
@click.option("--dir", "directory", type=PathParam(exists=True, file_okay=False), default=".",
              help="Directory where fdatasync is measured.  [default: the current one]")  # fmt: skip
@client_options
def bench(
    count: int, size: int, window: tuple[int, ...], directory: Path, url: str | None, timeout: float, as_json: bool
) -> None:
    """Measure the writes and reads of a cluster, and compare them with this machine's disk and network.

    The command writes keys under quorate-bench/ and deletes them afterwards.

    Exit codes: 0 success; 1 the cluster did not answer.
    """
    rows: list[dict[str, Any]] = []
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn())
    err = console(stderr=True)
    with (
        Progress(*columns, console=err, transient=True, disable=as_json or not err.is_terminal) as bar,
        connect(url) as client,
    ):

        def timed(label: str, step: Step, calls: int) -> None:
            rows.append({"what": label, **_sequential(step, bar.track(range(calls), description=label))})

        value = bytes(size)
        try:
            client.put(f"{PREFIX}0", value, timeout=timeout)
            with _disk_probe(directory) as sync, _loopback_probe() as echo:
                timed("fdatasync of this disk", sync, PROBES)
                timed("loopback round trip", echo, PROBES)
                timed("put", lambda i: client.put(_key(i), value, timeout=timeout), count)
                rows += [_windowed(client, value, depth, count * 10, timeout, bar) for depth in window]
                rows += [_native(client, value, depth, count * min(depth, 64), timeout, bar) for depth in (1, *window)]
                rows.append(_batched(client, value, count * 20, timeout, bar))
                timed("get", lambda i: client.get(_key(i), timeout=timeout), count)
                timed("get, local", lambda i: client.get(_key(i), consistency="local", timeout=timeout), count)
                timed("fdatasync of this disk, again", sync, PROBES)
        finally:
            client.delete_range(prefix=PREFIX, timeout=timeout)
    if as_json:
        print_json({"size": size, "rows": rows})
        return
    out = console()
    listing = table(out, "what", "per second", "p50 µs", "p99 µs")
    for row in rows:
        listing.add_row(row["what"], f"{row['rate']:,.0f}", f"{row['p50_us']:,.0f}", f"{row['p99_us']:,.0f}")
    out.print(listing)
    for row in rows:
        if row.get("failed"):
            errors = ", ".join(f"{count:,} {name}" for name, count in sorted(row["failed"].items()))
            out.print(f"{row['what']}: {sum(row['failed'].values()):,} of {row['asked']:,} puts failed: {errors}")
    baseline_us = (rows[0]["p50_us"] + rows[-1]["p50_us"]) / 2 + rows[1]["p50_us"]  # disk latency drifts
    put = next(row for row in rows if row["what"] == "put")
    ratio = put["p50_us"] / baseline_us
    out.print(f"one fdatasync and one round trip take {baseline_us:,.0f} µs; a put takes {ratio:.2f}× as long")


def _key(number: int) -> str:
    return f"{PREFIX}{number % KEYS}"


def _summary(times: list[float], seconds: float) -> dict[str, float]:
    times.sort()
    percentiles = {
        name: times[int((len(times) - 1) * fraction)] * 1e6 for name, fraction in (("p50_us", 0.5), ("p99_us", 0.99))
    }
    return {"count": len(times), "rate": len(times) / seconds, **percentiles}


def _sequential(step: Step, numbers: Any) -> dict[str, float]:
    times = []
    started = time.perf_counter()
    for number in numbers:
        sent_at = time.perf_counter()
        step(number)
        times.append(time.perf_counter() - sent_at)
    return _summary(times, time.perf_counter() - started)


def _windowed(client: Client, value: bytes, window: int, count: int, timeout: float, bar: Progress) -> dict[str, Any]:
    """Keep ``window`` puts in flight. Each one is timed until its result is collected."""
    label = f"put, {window} on their way"
    pending: deque[tuple[float, Any]] = deque()
    times = []
    started = time.perf_counter()

    def finish_oldest() -> None:
        sent_at, future = pending.popleft()
        future.result()
        times.append(time.perf_counter() - sent_at)

    for number in bar.track(range(count), description=label):
        if len(pending) == window:
            finish_oldest()
        pending.append((time.perf_counter(), client.submit(op.put(_key(number), value), timeout=timeout)))
    while pending:
        finish_oldest()
    return {"what": label, **_summary(times, time.perf_counter() - started)}


def _native(client: Client, value: bytes, window: int, count: int, timeout: float, bar: Progress) -> dict[str, Any]:
    """Keep ``window`` puts in flight from native code, without a session and without retries."""
    label = f"native, {window:,} on their way"
    backend = client._core.backend
    assert isinstance(backend, NativeBackend)
    puts = [op.put(_key(number), value).command(client._core.prefix) for number in range(KEYS)]
    task = bar.add_task(label, total=None)
    result = backend.load(puts, count=count, window=window, timeout=timeout)
    bar.remove_task(task)
    return {"what": label, "count": result["done"], **{name: result[name] for name in LOAD_FIELDS}}


def _batched(client: Client, value: bytes, count: int, timeout: float, bar: Progress) -> dict[str, Any]:
    """Write batches with put_many. Each put counts with the latency of its batch."""
    label, batch, times = "put_many, 1,000 each", 1000, []
    started = time.perf_counter()
    for first in bar.track(range(0, count, batch), description=label):
        sent_at = time.perf_counter()
        client.put_many([(_key(first + number), value) for number in range(batch)], timeout=timeout)
        times += [time.perf_counter() - sent_at] * batch
    return {"what": label, **_summary(times, time.perf_counter() - started)}


@contextmanager
def _disk_probe(directory: Path) -> Iterator[Step]:
    """Yield a step that does what the log does: a small write to a preallocated file, then fdatasync."""
    with tempfile.TemporaryFile(dir=directory, prefix=".quorate-bench-") as file:
        file.write(bytes(RECORD_BYTES * PROBES * 2))
        file.flush()
        sync_file(file.fileno())
        offset = 0

        def step(number: int) -> None:
            nonlocal offset
            os.pwrite(file.fileno(), b"x" * RECORD_BYTES, offset % (RECORD_BYTES * PROBES * 2))
            sync_file(file.fileno(), data_only=True)
            offset += RECORD_BYTES

        yield step


@contextmanager
def _loopback_probe() -> Iterator[Step]:
    """Yield a step that makes a TCP round trip to another process on this machine."""
    with subprocess.Popen([sys.executable, "-I", "-c", ECHO_SERVER], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            with socket.create_connection(("127.0.0.1", int(process.stdout.readline())), timeout=10.0) as connection:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

                def step(number: int) -> None:
                    connection.sendall(b"x" * RECORD_BYTES)
                    remaining = RECORD_BYTES
                    while remaining:
                        remaining -= len(connection.recv(remaining))

                yield step
        finally:
            process.kill()
