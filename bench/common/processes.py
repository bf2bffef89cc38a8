"""Child processes that exchange lines of JSON, and the processor time and memory of a process."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from quorate.testing import PostgresServer

BENCH = Path(__file__).resolve().parents[1]
MAIN = BENCH / "__main__.py"
"""Starts a benchmark by name, from any folder and in any Python. A child that imports from `common` needs this."""
TIMEOUT = 60.0
"""Seconds after which a benchmark gives up waiting."""
STOP_SECONDS = 20.0


@contextmanager
def child(command: Sequence[Any], python: str = sys.executable) -> Iterator[subprocess.Popen[str]]:
    """Run a Python script that exits when its standard input is closed. Kill it if it does not."""
    process = subprocess.Popen([python, *map(str, command)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        yield process
    finally:
        try:
            process.stdin.close()
            process.wait(STOP_SECONDS)
        except BrokenPipeError, subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        process.stdout.close()


def send(process: subprocess.Popen[str], message: Any) -> None:
    """Write one line of JSON to a child."""
    assert process.stdin is not None
    process.stdin.write(json.dumps(message) + "\n")
    process.stdin.flush()


def receive(process: subprocess.Popen[str]) -> Any:
    """Read one line of JSON from a child."""
    assert process.stdout is not None
    line = process.stdout.readline()
    if not line:
        raise RuntimeError("a child process has exited: see its output above")
    return json.loads(line)


def stop(process: subprocess.Popen[bytes]) -> None:
    """Terminate a process, and kill it if it does not exit."""
    process.terminate()
    try:
        process.wait(STOP_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def compile_c(source: Path, folder: str | Path) -> Path:
    """Compile a C program into ``folder`` and return its path."""
    program = Path(folder, source.stem).resolve()
    compiler = os.environ.get("CC", "cc").split()[-1]
    subprocess.run([compiler, "-O2", "-o", program, source, "-lpthread"], check=True)
    return program


def processor_seconds(pid: int) -> float:
    """Return the processor time of a process to the nanosecond, including that of its threads that have ended."""
    return time.clock_gettime(~pid << 3 | 2)  # what clock_getcpuclockid() returns on Linux; Python lacks that function


def database_seconds(server: PostgresServer) -> float:
    """Return the processor time of all processes of PostgreSQL, those that have ended included."""
    return family_seconds(int((server.directory / "data/postmaster.pid").read_text().split()[0]))


def family_seconds(pid: int = 0) -> float:
    """Return the processor time of a process, by default this one, and of its descendants, ended ones included."""
    children, ticks = defaultdict[int, list[int]](list), Counter[int]()
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            fields, member = path.read_text().rpartition(")")[2].split(), int(path.parent.name)
            children[int(fields[1])].append(member)
            ticks[member] = sum(map(int, fields[11:15]))

    def count_ticks(parent: int) -> int:
        return ticks[parent] + sum(map(count_ticks, children[parent]))

    return count_ticks(pid or os.getpid()) / os.sysconf("SC_CLK_TCK")


def resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
