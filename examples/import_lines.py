"""Load files into a cluster at full speed, one key per line, and verify every node's copy.

Run these commands in two terminals. While the import runs, try `kill -9` on any node:

    quorate up
    python examples/import_lines.py FILE...

The keys are lines/000000001, lines/000000002, and so on. The script deletes the keys of an earlier run, but only after
it has checked that all files are readable.

After the import, it reads the lines back from each node. They must all be there, in order, with the same SHA-256 hash
as the files, and each must have been written exactly once.
"""

from __future__ import annotations

import argparse
import hashlib
import itertools
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote, urlsplit

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskProgressColumn, TimeRemainingColumn

import quorate
from quorate.limits import VALUE_BYTES_MAX

# The address of the cluster that `quorate up` starts by default.
DEFAULT_URL = "quorate://127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
PREFIX = "lines/"
BATCH_SIZE = 4096
TIMEOUT = 60.0  # seconds for one batch, which may have to wait for an election


def line_key(number: int) -> str:
    return f"{PREFIX}{number:09d}"


def check_files(paths: list[Path]) -> None:
    """Exit with an error if a file cannot be imported."""
    for path in paths:
        if path.is_dir():
            raise SystemExit(f"{path} is a directory; expected a file")
        if path.exists() and not path.is_file():
            continue  # a pipe can be read only once
        try:
            with path.open("rb") as file:
                for number, line in enumerate(file, 1):
                    if len(line) > VALUE_BYTES_MAX:
                        raise SystemExit(f"{path}, line {number}: longer than the limit of {VALUE_BYTES_MAX:,} bytes")
        except OSError as error:
            raise SystemExit(f"cannot read {path}: {error.strerror}; nothing was changed") from None


def read_lines(paths: list[Path]) -> Iterator[bytes]:
    for path in paths:
        with path.open("rb") as file:
            yield from file


def import_files(client: quorate.Client, paths: list[Path], progress: Progress) -> tuple[int, str]:
    """Write all lines to the cluster. Return their number and their hash."""
    task = progress.add_task("importing", total=sum(path.stat().st_size for path in paths))
    digest = hashlib.sha256()
    count = 0
    lines = read_lines(paths)
    while batch := list(itertools.islice(lines, BATCH_SIZE)):
        # put_many() applies the writes in order and exactly once, even if the leader changes.
        client.put_many([(line_key(number), line) for number, line in enumerate(batch, count + 1)], timeout=TIMEOUT)
        for line in batch:
            digest.update(line)
        count += len(batch)
        progress.update(task, advance=sum(map(len, batch)))
    return count, digest.hexdigest()


def scan(client: quorate.Client) -> Iterator[quorate.KeyValue]:
    """Yield the stored lines in order, fetching one page at a time."""
    start = PREFIX.encode()
    while True:
        page = client.range(start, f"{PREFIX}~", limit=BATCH_SIZE, timeout=TIMEOUT)
        yield from page
        if not page.more:
            return
        start = page[-1].key + b"\0"  # the smallest key after this page


def find_problem(client: quorate.Client, expected_count: int, expected_hash: str) -> str | None:
    """Compare the stored lines with the imported ones. Describe the first difference, or return None."""
    digest = hashlib.sha256()
    count = 0
    for count, entry in enumerate(scan(client), 1):
        if entry.key.decode() != line_key(count):
            return f"line {count} is missing; the next key is {entry.key.decode()}"
        if entry.version != 1:  # the version counts the writes of a key
            return f"line {count} was written {entry.version} times"
        digest.update(entry.value)
    if count != expected_count:
        return f"found {count} lines instead of {expected_count}"
    if digest.hexdigest() != expected_hash:
        return "the content differs"
    return None


def single_node_url(url: str, address: str) -> str:
    """Return a URL for only the node at this address, with the namespace and options of the cluster's URL."""
    parts = urlsplit(url.strip())
    namespace = "" if parts.scheme == "unix" else parts.path
    query = "&".join(filter(None, (parts.query, "follow=no")))
    return f"quorate://{quote(address, safe='[]:')}{namespace}?{query}"


def run(url: str, paths: list[Path]) -> int:
    """Import the files, verify each node, and return the exit code."""
    console = Console(markup=False, emoji=False, highlight=False, soft_wrap=True)
    columns = ("{task.description}", BarColumn(), TaskProgressColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with quorate.connect(url) as client:
        client.delete_range(prefix=PREFIX, timeout=TIMEOUT)
        started = time.perf_counter()
        with Progress(*columns, console=console, disable=not console.is_terminal) as progress:
            count, sha256 = import_files(client, paths, progress)
        seconds = time.perf_counter() - started
        addresses = [member.address for member in client.members(timeout=TIMEOUT)]
    console.print(f"{count:,} lines in {seconds:.2f} s: {count / seconds:,.0f} durable writes/s; sha256 {sha256[:16]}…")

    exit_code = 0
    for address in addresses:
        # Reads are linearizable, so a lagging node catches up before it answers. A missing line would be a lost write.
        with quorate.connect(single_node_url(url, address)) as node:
            problem = find_problem(node, count, sha256)
        if problem is None:
            console.print(f"node {address}: OK, every line was stored exactly once")
        else:
            console.print(f"node {address}: FAILED, {problem}")
            exit_code = 1
    return exit_code


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path, nargs="+", help="files to import")
    parser.add_argument(
        "--url", default=os.environ.get("QUORATE_URL") or DEFAULT_URL, help="cluster URL (default: QUORATE_URL)"
    )
    args = parser.parse_args()
    check_files(args.file)
    try:
        return run(args.url, args.file)
    except quorate.QuorateError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
