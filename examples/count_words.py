"""Count the words of files on several processes, kill some of these meanwhile, and check every count.

    python examples/count_words.py README.md docs/guide/*.md

This starts three nodes and three workers, with free ports and a temporary directory. Each word is a component with its
own count, and each occurrence is a call. During the load, workers and the cluster's leader are killed: others take
over, and the calls under way are sent again. At the end, every count must equal that of collections.Counter.

With --url or QUORATE_URL, it uses that cluster and your workers, and kills only workers. Start them first:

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

AT_ONCE = 64
"""Calls under way at a time."""
TIMEOUT = 60.0

app = q.App("words")


@app.sharded(slots=64)
class Word(q.Component[str]):
    """The count of one word."""

    @q.call(idempotent=True)  # sent again after a crash, and still counted once
    async def add(self) -> int:
        count = await self.state.get(int, default=0) + 1
        await self.state.put(count)
        return count

    @q.call(idempotent=True)
    async def take(self) -> int:
        """Return the count and begin at zero."""
        count = await self.state.get(int, default=0)
        await self.state.delete()
        return count

    @q.cast
    async def kill(self) -> None:
        """Kill the worker that owns this word."""
        os.kill(os.getpid(), signal.SIGKILL)


@app.on("roll call")
async def answer(_: None) -> None:
    """Do nothing. A broadcast returns how many workers have received it."""


@contextlib.asynccontextmanager
async def start_workers(url: str, count: int) -> AsyncIterator[None]:
    """Run workers of this file until the block ends. `quorate app run` replaces those that are killed."""
    file = Path(__file__).resolve()
    command = [sys.executable, "-m", "quorate", "app", "run", f"{file.stem}:app", f"--workers={count}", f"--url={url}"]
    with subprocess.Popen(command, cwd=file.parent) as process:
        try:
            while await app.broadcast("roll call", None) < count:
                if process.poll() is not None:
                    raise quorate.NodeFailed("the workers did not start; their output says why")
                await asyncio.sleep(0.1)
            yield
        finally:
            process.terminate()


async def load(words: list[str], kills: int, cluster: ProcessCluster | None) -> None:
    """Send each word to its component, and kill workers and the leader of the cluster on the way."""
    kill_at = {len(words) * number // (kills + 1) for number in range(1, kills + 1)}
    source = iter(enumerate(words))

    async def send() -> None:
        for number, word in source:
            if number in kill_at:
                print(f"{number:,} words sent; killing the worker that counts {word!r}")
                await Word.at(word, timeout=TIMEOUT).kill()
            if cluster is not None and kills and number == len(words) // 2:
                leader = await asyncio.to_thread(cluster.leader, TIMEOUT)
                print(f"{number:,} words sent; killing node {leader}, the leader of the cluster")
                cluster.kill(leader)
            await Word.at(word, timeout=TIMEOUT).add()

    await asyncio.gather(*(send() for _ in range(AT_ONCE)))


async def take(words: Iterable[str]) -> Counter[str]:
    """Return the counts of these words, and set them to zero."""
    counts: Counter[str] = Counter()
    source = iter(words)

    async def fetch() -> None:
        for word in source:
            counts[word] = await Word.at(word, timeout=TIMEOUT).take()

    await asyncio.gather(*(fetch() for _ in range(AT_ONCE)))
    return counts


async def run(url: str | None, words: list[str], kills: int, workers: int) -> int:
    if task := asyncio.current_task():  # a signal cancels the run, which then stops its processes
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    expected = Counter(words)
    async with contextlib.AsyncExitStack() as stack:
        cluster = None
        if url:
            await stack.enter_async_context(app.connect(url))
            await take(expected)  # what an interrupted run left
        else:
            print(f"starting 3 nodes and {workers} workers")
            for name in [name for name in os.environ if name.startswith("QUORATE_")]:
                del os.environ[name]  # a secret or a store is meant for another cluster
            cluster = stack.enter_context(ProcessCluster(3))
            await stack.enter_async_context(app.connect(cluster.url))
            await stack.enter_async_context(start_workers(cluster.url, workers))
        begun = time.perf_counter()
        await load(words, kills, cluster)
        seconds = time.perf_counter() - begun
        counts = await take(expected)
    print(f"{len(words):,} words in {seconds:.1f} s; the most frequent: {counts.most_common(3)}")
    wrong = [word for word in expected if counts[word] != expected[word]]
    if wrong:
        print(f"WRONG: {wrong[0]!r} occurs {expected[wrong[0]]} times and was counted {counts[wrong[0]]} times")
        return 1
    print(f"{len(expected):,} different words, each occurrence counted once")
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path, nargs="+")
    parser.add_argument(
        "--kills", type=int, default=2, help="how many workers to kill; 0 spares the leader too (default: 2)"
    )
    parser.add_argument("--url", default=os.environ.get("QUORATE_URL"), help="a cluster whose workers are running")
    parser.add_argument("--workers", type=int, default=3, help="how many workers to start without a URL (default: 3)")
    options = parser.parse_args()
    if options.workers < 2:
        parser.error(f"invalid --workers {options.workers}: expected at least 2, so that one can take over")
    words: list[str] = []
    try:
        for path in options.file:
            words += re.findall(r"\w{1,64}", path.read_text(encoding="utf-8", errors="replace").lower())
    except OSError as error:
        raise SystemExit(f"{error.filename} cannot be read: {error.strerror}") from None
    try:
        return asyncio.run(run(options.url, words, options.kills, options.workers))
    except quorate.QuorateError as error:
        print(f"not finished: {error}", file=sys.stderr)
        return 1
    except asyncio.CancelledError:
        return 130


if __name__ == "__main__":
    sys.exit(main())
