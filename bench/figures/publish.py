"""Measure the pages in bench/results, and copy their tables into the manual and the README.

Each command waits for a quiet machine, and runs in a private network. No option shortens it. A page is written as soon
as it is measured; one that fails or is refused keeps its previous content. The code must be committed, and the run
fails as long as any page comes from another machine. bench/README.md says what to install.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from common.private_network import isolate_network
from common.processes import BENCH, MAIN, STOP_SECONDS
from figures.catalog import COUNTED, TIMED, Page
from figures.origins import describe_origin, machine_of, machines_of
from figures.pages import RESULTS, result, update_pages
from figures.tables import TABLE, cells_without_range, without
from quorate.raft import BUILD

BUSY_CORES_MAX = 0.2
SAMPLE_SECONDS = 3.0
SLOWDOWN_MAX = 4
"""A command that takes this many times its page's usual duration is considered stuck."""
MACHINE = re.compile(r"^.*, \d+ cores, .*\n", re.M)


class NotPublished(Exception):
    """A page was not measured, or its figures break a rule."""


def log(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", file=sys.stderr, flush=True)


def busy_cores() -> float:
    """Return how many cores work in the next seconds. The load average would still show the previous benchmark."""

    def busy_seconds() -> float:
        user, nice, system, _, _, irq, softirq, steal = map(int, Path("/proc/stat").read_text("ascii").split()[1:9])
        return (user + nice + system + irq + softirq + steal) / os.sysconf("SC_CLK_TCK")

    before = busy_seconds()
    time.sleep(SAMPLE_SECONDS)
    return (busy_seconds() - before) / SAMPLE_SECONDS


def wait_until_quiet(seconds: float) -> float:
    """Return the number of busy cores as soon as it is small."""
    deadline = time.monotonic() + seconds
    while (busy := busy_cores()) > BUSY_CORES_MAX:
        if time.monotonic() > deadline:
            raise NotPublished(f"{busy:.1f} cores are still busy after {seconds:g} s: stop other work")
        log(f"waiting for a quiet machine: {busy:.1f} cores are busy")
    return busy


def run_benchmark(command: str, seconds: float) -> str:
    """Return the output of a benchmark, and end the processes that it has left."""
    with tempfile.TemporaryFile("w+", encoding="utf-8") as output:  # a leftover process would keep a pipe open
        arguments = [sys.executable, str(MAIN), *shlex.split(command)]
        process = subprocess.Popen(arguments, cwd=BENCH.parent, stdout=output, start_new_session=True)
        try:
            if status := process.wait(seconds):
                raise NotPublished(f"the benchmark exited with {status}: see its error above")
        except subprocess.TimeoutExpired:
            raise NotPublished(f"the benchmark did not end within {seconds:g} s: run it alone to see why") from None
        finally:
            process.send_signal(signal.SIGINT)  # if it still runs, it stops its servers
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(STOP_SECONDS)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        output.seek(0)
        return output.read()


def check(text: str, page: Page, is_timed: bool) -> None:
    if not (tables := TABLE.findall(text)):
        raise NotPublished("the benchmark printed no table: check its command in figures/catalog.py")
    if missing := [peer for peer in page.peers if peer not in tables[0]]:
        raise NotPublished(f"no figures of {', '.join(missing)}: install what bench/README.md lists")
    if is_timed and (cells := cells_without_range(text, page.single_round)):
        raise NotPublished(f"figures without a range, {cells}: expected at least three successful rounds of each")


def measure(page: Page, *, is_timed: bool, wait_seconds: float) -> str:
    """Run the commands of a page, and return its text."""
    sections = []
    for command in page.commands:
        origin = describe_origin(f"{wait_until_quiet(wait_seconds):.2f} cores busy before the start")
        if machine_of(origin) is None:
            raise NotPublished("the code differs from its commit: commit or revert the changes")
        log(f"python -m bench {command}")
        output = run_benchmark(command, SLOWDOWN_MAX * 60 * page.minutes)
        body = TABLE.sub(lambda table: without(table[0], page.omitted), MACHINE.sub("", output))
        sections.append(f"## `python -m bench {command}`\n\n{origin}\n\n{body.strip()}\n")
        print(sections[-1], flush=True)
        check(sections[-1], page, is_timed)
    return "\n".join(sections)


def publish(names: Sequence[str], wait_seconds: float) -> None:
    """Measure some pages. Fail at the end if one was refused, or if any page has another origin than this run."""
    if BUILD != "release":
        raise SystemExit(f"cannot publish the figures of a {BUILD} build: install a release build with `pip install .`")
    if (this_machine := machine_of(describe_origin())) is None:
        raise SystemExit("cannot publish figures without a clean commit: commit the code that `git status` lists")
    isolate_network()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # unwinds, and so ends the benchmark
    catalog = TIMED | COUNTED
    failed = []
    for name in names:
        try:
            text = measure(catalog[name], is_timed=name in TIMED, wait_seconds=wait_seconds)
            (RESULTS / f"{name}.md").write_text(text, "utf-8")
            update_pages()
        except (NotPublished, ValueError) as error:
            log(f"{name} is not published: {error}")
            failed.append(name)
    for name in catalog:
        if name not in failed and machines_of(result(name)) != {this_machine}:
            log(f"{name} was not measured on this machine at a clean commit")
            failed.append(name)
    if failed:
        raise SystemExit(f"some pages are not current: see above, and measure them with --only {' '.join(failed)}")


def main() -> None:
    names = [*TIMED, *COUNTED]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--only", nargs="*", choices=names, default=names,
        help="measure these pages (default: all); without a name, only copy the tables",
    )  # fmt: skip
    parser.add_argument("--wait", type=float, default=600.0, metavar="SECONDS", help="for a quiet machine, each time")
    options = parser.parse_args()
    if options.only:
        publish(options.only, options.wait)
    else:
        update_pages()
