"""Processes of one host share a node: one process runs it, and another one takes over when that process ends."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import textwrap
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import quorate
import quorate.aio
from quorate.node._node import own_birth
from quorate.raft import BUILD

WORKER = """
import sys, quorate
node = quorate.Node("a", data_dir=sys.argv[1], shared=True).start()
node.wait_ready(100)
client = node.client()
lock = client.lock(sys.argv[2], lease=600)
assert lock.acquire()
print("ready", flush=True)
for line in sys.stdin:  # each line is a key to write
    client.put(line.strip(), b"", timeout=100)
    print("runs" if node.running else "uses", lock.held, flush=True)
"""


class Worker:
    """Another process that shares the node, holds a lock, and writes keys."""

    def __init__(self, directory: Path, name: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", WORKER, str(directory), name],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == "ready\n"

    def put(self, word: str) -> str:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(f"{word}\n")
        self.process.stdin.flush()
        return self.process.stdout.readline().strip()

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[[str], Worker]]:
    workers = []

    def start(name: str) -> Worker:
        workers.append(Worker(tmp_path / "data", name))
        return workers[-1]

    yield start
    for worker in workers:
        worker.kill()


def test_another_process_takes_over_and_keeps_its_locks(start: Callable[[str], Worker]) -> None:
    first = start("lock of the first")
    second = start("lock of the second")
    assert first.put("a") == "runs True"
    assert second.put("b") == "uses True"
    first.kill()
    assert second.put("c") == "runs True"
    third = start("lock of the third")
    assert third.put("d") == "uses True"


@pytest.mark.skipif(not own_birth(), reason="this system does not tell processes apart")
def test_locks_of_the_killed_process_that_ran_the_node_are_free_at_once(
    tmp_path: Path, start: Callable[[str], Worker]
) -> None:
    first, second = start("first"), start("second")
    assert first.put("a") == "runs True"
    first.kill()
    assert second.put("b") == "runs True"
    with quorate.Node("a", data_dir=tmp_path / "data", shared=True) as node, node.client() as client:
        with client.lock("first", timeout=30):  # much less than its lease
            assert second.put("c") == "runs True"
        assert not client.lock("second").acquire(timeout=0)


@pytest.mark.slow
def test_no_acknowledged_write_is_lost_while_the_node_changes_processes(
    start: Callable[[str], Worker], tmp_path: Path
) -> None:
    written: list[int] = []
    is_over = threading.Event()
    write_done = threading.Semaphore(0)

    def write(client: quorate.Client) -> None:
        while not is_over.is_set():
            client.put(f"n/{len(written)}", b"", timeout=100)
            written.append(len(written))
            write_done.release()

    def wait_for_writes() -> None:
        while write_done.acquire(blocking=False):
            pass
        for _ in range(10):
            assert write_done.acquire(timeout=100)

    with quorate.Node("a", data_dir=tmp_path / "data", shared=True) as node, node.client() as client:
        thread = threading.Thread(target=write, args=(client,))
        thread.start()
        for turn in range(3):
            wait_for_writes()
            worker = start(f"lock {turn}")
            node.stop()  # the worker takes over
            wait_for_writes()
            node.start()
            worker.kill()  # this process takes over again
        wait_for_writes()
        is_over.set()
        thread.join()
        assert client.count(prefix="n/") == len(written)


@pytest.mark.skipif(BUILD in ("sanitize", "thread"), reason="the sanitizer has an allocator of its own")
@pytest.mark.parametrize("size", [10_000, 200_000])
def test_forked_worker_keeps_no_copy_of_the_store_and_can_take_over(tmp_path: Path, size: int) -> None:
    program = """
        import os, sys, time, quorate

        def resident():
            with open("/proc/self/statm") as file:
                _, pages, of_files, *_ = map(int, file.read().split())
            return (pages - of_files) * os.sysconf("SC_PAGE_SIZE")

        size = int(sys.argv[2])
        value = b"x" * size
        node = quorate.Node("a", data_dir=sys.argv[1], shared=True).start()
        node.wait_ready(100)
        client = node.client()
        for batch in range(40):
            puts = [quorate.op.put(f"key/{batch}/{part}", value) for part in range(1_000_000 // size)]
            client.transaction().then(*puts).commit(timeout=100)
        row, in_parent = client.get("key/0/0"), resident()
        reading, writing = os.pipe()
        if os.fork() == 0:
            print(in_parent - resident(), flush=True)
            os.write(writing, b"!")
            while not node.running:
                time.sleep(0.01)
            print(row.value == client.get("key/39/0", timeout=100).value == value, flush=True)
            os._exit(0)
        os.read(reading, 1)
        assert client.get("key/20/0").value == value
        node.stop()
        os.wait()
    """
    command = [sys.executable, "-c", textwrap.dedent(program), str(tmp_path / "data"), str(size)]
    saved, is_whole = subprocess.check_output(command, text=True, timeout=100).split()
    assert int(saved) > 36_000_000
    assert is_whole == "True"


def test_forked_workers_continue_when_their_parent_is_killed(tmp_path: Path) -> None:
    """As when a web server loads the application, forks its workers, and is killed."""
    program = """
        import os, signal, sys, quorate
        node = quorate.Node("a", data_dir=sys.argv[1], shared=True).start()
        node.wait_ready(100)
        client = node.client()
        client.put("parent", b"")
        reading, writing = os.pipe()
        if os.fork() == 0:
            client.put("child", b"")
            os.kill(os.getppid(), signal.SIGKILL)
            client.put("orphan", b"", timeout=100)
            print(len(client.range()), flush=True)
            os._exit(0)
        signal.pause()
    """
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(program), str(tmp_path / "data")],
        stdout=subprocess.PIPE,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == -signal.SIGKILL
    assert done.stdout == "3\n"


def test_processes_of_multiprocessing_share_a_node(tmp_path: Path) -> None:
    program = """
        import multiprocessing, sys, quorate

        def use(method, number):
            with quorate.Node("a", data_dir=sys.argv[1], shared=True) as node:
                node.wait_ready(100)
                with node.client() as client:
                    client.put(f"{method} {number}", b"", timeout=100)

        if __name__ == "__main__":
            for method in "fork", "forkserver", "spawn":
                context = multiprocessing.get_context(method)
                workers = [context.Process(target=use, args=(method, number)) for number in range(2)]
                for worker in workers:
                    worker.start()
                for worker in workers:
                    worker.join()
    """
    (tmp_path / "program.py").write_text(textwrap.dedent(program))
    subprocess.run([sys.executable, "program.py", "data"], cwd=tmp_path, timeout=100, check=True)
    with quorate.Node("a", data_dir=tmp_path / "data") as node:
        node.wait_ready(100)
        keys = [row.key.decode() for row in node.client().range()]
        assert keys == ["fork 0", "fork 1", "forkserver 0", "forkserver 1", "spawn 0", "spawn 1"]


def test_shared_node_accepts_remote_clients(tmp_path: Path) -> None:
    with quorate.Node("a", data_dir=tmp_path / "data", listen="127.0.0.1:0", shared=True) as node:
        node.wait_ready(100)
        assert node.status()["leader"] is not None
        with quorate.connect(f"quorate://{node.address}") as other, node.client() as client:
            other.put("k", b"v")
            assert client.get("k") is not None


def test_shared_node_works_in_asyncio(tmp_path: Path) -> None:
    async def main() -> None:
        async with quorate.aio.Node("a", data_dir=tmp_path / "data", shared=True) as node:
            await node.wait_ready(100)
            async with node.client() as client:
                await client.put("k", b"v")
                assert (await client.get("k")).value == b"v"

    asyncio.run(main())


def test_socket_of_a_killed_process_is_replaced(tmp_path: Path, start: Callable[[str], Worker]) -> None:
    start("x").kill()
    assert (tmp_path / "data" / "socket").exists()
    assert start("y").put("k") == "runs True"


def test_shared_node_needs_a_directory_with_a_short_path(tmp_path: Path) -> None:
    with pytest.raises(quorate.ConfigError, match="pass data_dir="):
        quorate.Node("a", durability="memory", shared=True)
    with pytest.raises(quorate.ConfigError, match="choose a shorter data_dir"):
        quorate.Node("a", data_dir=tmp_path / ("d" * 100), shared=True)


def test_directory_that_an_unshared_node_uses_is_refused(tmp_path: Path) -> None:
    with (
        quorate.Node("a", data_dir=tmp_path / "data"),
        pytest.raises(quorate.ConfigError, match="already open in this process"),
    ):
        quorate.Node("a", data_dir=tmp_path / "data", shared=True).start()
    assert os.listdir(tmp_path / "data")


OTHER_USER = """
import os, sys, quorate
client = quorate.Node("a", data_dir=sys.argv[1], shared=True).start().client()
client.put("a", b"", timeout=100)
if not os.fork():
    if os.geteuid():
        os.chmod(sys.argv[1], 0)  # only root can change its user
    else:
        os.setuid(65534)
    try:
        client.get("a")
    except quorate.QuorateError as error:
        print(repr(error), flush=True)
    os._exit(0)
os.wait()
os.chmod(sys.argv[1], 0o700)
"""


def test_worker_that_has_dropped_its_rights_learns_who_owns_the_directory(tmp_path: Path) -> None:
    """gunicorn does this with --preload and --user."""
    output = subprocess.check_output([sys.executable, "-c", OTHER_USER, tmp_path / "data"], text=True, timeout=200)
    assert output.startswith("ConfigError")
    assert f"belongs to the user {tmp_path.owner()}" in output
