"""Count words on several processes, kill some of them along the way, and check that no count is wrong.

    python examples/count_words.py README.md docs/guide/*.md

The script starts a temporary cluster of three nodes, and three workers. Each distinct word is a component that stores
its own count, and each occurrence is one call to that component. While the calls run, the script kills two workers and
the cluster's leader. The other processes take over, and the interrupted calls are retried. At the end, every count must
match the result of collections.Counter.

To use your own cluster, pass --url or set QUORATE_URL. The script then kills only workers, which you start first:

    quorate app run examples.count_words:app --workers 4
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

import quorate
import quorate.app as q
from quorate.testing import ProcessCluster

CONCURRENCY = 64  # calls in flight
TIMEOUT = 60.0  # seconds for one call, including retries

# The app: this part runs in every worker.

app = q.App("words")


@app.sharded(slots=64)
class Word(q.Component[str]):
    """The count of one word. The word is the component's key."""

    @q.call(idempotent=True)  # retried after a crash, but applied only once
    async def add(self) -> int:
        """Count one occurrence, and return the new count."""
        count = await self.state.get(int, default=0) + 1
        await self.state.put(count)
        return count

    @q.call(idempotent=True)
    async def pop(self) -> int:
        """Return the count, and reset it to zero."""
        count = await self.state.get(int, default=0)
        await self.state.delete()
        return count

    @q.cast
    async def kill(self) -> None:
        """Simulate a crash of the worker that owns this word."""
        os.kill(os.getpid(), signal.SIGKILL)


@app.on("ping")
async def ping(_: None) -> None:
    """Do nothing. Broadcasting a ping returns the number of running workers."""


# The driver: this part starts the processes, makes the calls, and checks the result.


async def add_words(words: list[str], kills: int, cluster: ProcessCluster | None) -> None:
    """Call add() for each word. Kill workers at even intervals, and the cluster's leader halfway through."""
    kill_at = {len(words) * number // (kills + 1) for number in range(1, kills + 1)}
    pending = enumerate(words)  # shared by all senders

    async def sender() -> None:
        for position, word in pending:
            if position in kill_at:
                print(f"{position:,} words sent: killing the worker that owns {word!r}", flush=True)
                await Word.at(word, timeout=TIMEOUT).kill()
            if cluster is not None and kills and position == len(words) // 2:
                leader = await asyncio.to_thread(cluster.leader, TIMEOUT)
                print(f"{position:,} words sent: killing node {leader}, the leader of the cluster", flush=True)
                cluster.kill(leader)
            await Word.at(word, timeout=TIMEOUT).add()

    await asyncio.gather(*(sender() for _ in range(CONCURRENCY)))


async def pop_counts(words: Iterable[str]) -> Counter[str]:
    """Return the stored counts of these words, and reset them to zero."""
    counts: Counter[str] = Counter()
    pending = iter(words)  # shared by all readers

    async def reader() -> None:
        for word in pending:
            counts[word] = await Word.at(word, timeout=TIMEOUT).pop()

    await asyncio.gather(*(reader() for _ in range(CONCURRENCY)))
    return counts


@contextlib.asynccontextmanager
async def temporary_cluster(workers: int) -> AsyncIterator[ProcessCluster]:
    """Start three nodes and the workers, connect the app to them, and stop everything on exit."""
    print(f"starting 3 nodes and {workers} workers", flush=True)
    for name in [name for name in os.environ if name.startswith("QUORATE_")]:
        del os.environ[name]  # settings such as QUORATE_SECRET belong to some other cluster
    script = Path(__file__).resolve()
    with ProcessCluster(3) as cluster:
        # `quorate app run` supervises the workers, and restarts the ones that are killed.
        command = [sys.executable, "-m", "quorate", "app", "run", f"{script.stem}:app"]
        command += [f"--workers={workers}", f"--url={cluster.url}", "--log-level=warning"]
        async with app.connect(cluster.url):
            with subprocess.Popen(command, cwd=script.parent) as supervisor:
                try:
                    while await app.broadcast("ping", None) < workers:
                        if supervisor.poll() is not None:
                            raise quorate.NodeFailed("the workers did not start; see their output above")
                        await asyncio.sleep(0.1)
                    yield cluster
                finally:
                    supervisor.terminate()


async def run(url: str | None, words: list[str], kills: int, workers: int) -> int:
    """Count the words, compare the counts with the expected ones, and return the exit code."""
    if task := asyncio.current_task():  # on a signal, cancel this task so that it stops its processes
        for signum in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(signum, task.cancel)

    expected = Counter(words)
    async with contextlib.AsyncExitStack() as stack:
        cluster = None
        if url:
            await stack.enter_async_context(app.connect(url))
            await pop_counts(expected)  # clear the counts of an interrupted run
        else:
            cluster = await stack.enter_async_context(temporary_cluster(workers))
        print(f"counting {len(words):,} words, with one call for each", flush=True)
        started = time.perf_counter()
        await add_words(words, kills, cluster)
        print(f"done in {time.perf_counter() - started:.1f} s; checking the counts", flush=True)
        counts = await pop_counts(expected)

    if counts:
        print("most frequent:", ", ".join(f"{word} ({count:,})" for word, count in counts.most_common(3)))
    for word in expected:
        if counts[word] != expected[word]:
            print(f"FAILED: {word!r} occurs {expected[word]} times, but was counted {counts[word]} times")
            return 1
    print(f"OK: {len(expected):,} different words, each occurrence counted once")
    return 0


def read_words(paths: list[Path]) -> list[str]:
    """Return the words of these files, in lowercase."""
    try:
        texts = [path.read_text(encoding="utf-8", errors="replace") for path in paths]
    except OSError as error:
        raise SystemExit(f"cannot read {error.filename}: {error.strerror}") from None
    return [word for text in texts for word in re.findall(r"\w{1,64}", text.lower())]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path, nargs="+", help="text files to read")
    parser.add_argument("--kills", type=int, default=2, help="workers to kill; 0 also spares the leader (default: 2)")
    parser.add_argument("--url", default=os.environ.get("QUORATE_URL"), help="URL of a cluster with running workers")
    parser.add_argument("--workers", type=int, default=3, help="workers to start if there is no URL (default: 3)")
    args = parser.parse_args()
    if args.workers < 2:
        parser.error(f"invalid --workers {args.workers}: expected at least 2, so that one can take over")
    try:
        return asyncio.run(run(args.url, read_words(args.file), args.kills, args.workers))
    except quorate.QuorateError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    except asyncio.CancelledError:
        return 130


if __name__ == "__main__":
    sys.exit(main())
