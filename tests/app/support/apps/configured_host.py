"""A program that configures its process and then runs a node and a worker: ``configured_host.py SETTING...``.

It checks that they work, and that they leave the process as they have found it.
"""

import asyncio
import faulthandler
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import spawn
from pathlib import Path

import quorate
import quorate.app as q

PATIENCE = 200
TERMINATING = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)

app = q.App("configured")


def delete_directory():
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)


def embed_python():
    sys.executable = "/bin/false"
    spawn.set_executable(sys.executable)  # multiprocessing copies it at its import


SETTINGS = {
    "SIGCHLD ignored": lambda: signal.signal(signal.SIGCHLD, signal.SIG_IGN),
    "signals ignored": lambda: [signal.signal(number, signal.SIG_IGN) for number in TERMINATING],
    "signals handled": lambda: [signal.signal(number, lambda *_: None) for number in TERMINATING],
    "signals blocked": lambda: signal.pthread_sigmask(signal.SIG_BLOCK, [*TERMINATING, signal.SIGCHLD]),
    "SIGPIPE at its default": lambda: signal.signal(signal.SIGPIPE, signal.SIG_DFL),
    "closed streams": lambda: os.closerange(0, 3),
    "embedded Python": embed_python,
    "socket timeout": lambda: socket.setdefaulttimeout(0.000_001),
    "umask": lambda: os.umask(0),
    "deleted directory": delete_directory,
    "start method": lambda: multiprocessing.set_start_method("forkserver"),
    "daemon": lambda: setattr(multiprocessing.current_process(), "daemon", True),
    "thread": lambda: None,
}


@app.task(process=True, retry=q.Retry(attempts=1))
def run_programs() -> list[int]:
    os.write(1, b"noise")
    print("noise")
    return [subprocess.call(["sh", "-c", script]) for script in ("exit 7", "kill -TERM $$")]


@app.task(process=True, retry=q.Retry(attempts=2, pause=0.01), grace=PATIENCE)
def die_and_wait(marker: str) -> None:
    if q.attempt() == 1:
        os._exit(3)
    try:
        Path(marker).touch()
        time.sleep(2 * PATIENCE)
    finally:
        Path(marker).unlink()


def describe_process(own_socket):
    return (
        [signal.getsignal(number) for number in (*TERMINATING, signal.SIGCHLD, signal.SIGPIPE)],
        signal.pthread_sigmask(signal.SIG_BLOCK, []),
        multiprocessing.get_start_method(allow_none=True),
        multiprocessing.current_process().daemon,
        multiprocessing.active_children(),
        spawn.get_executable(),
        os.get_blocking(own_socket.fileno()),
        os.stat(".").st_ino,
        dict(os.environ),
    )


async def until(condition):
    while not condition():
        await asyncio.sleep(0.01)


async def work(node, marker):
    async with app.run(node, ttl=60, processes=1) as running:
        assert await run_programs.at(timeout=PATIENCE).execute() == [7, -signal.SIGTERM]
        run = await die_and_wait.at(timeout=PATIENCE).start(str(marker))
        await until(marker.exists)
        await run.cancel()
        await until(lambda: not marker.exists())
        signal.raise_signal(signal.SIGPIPE)  # as when the loop writes to a peer that has just died
        if "thread" not in sys.argv:
            asyncio.get_running_loop().call_soon(os.kill, os.getpid(), signal.SIGTERM)
            assert await running.wait_for_signal() == signal.SIGTERM


def serve(folder, own_socket):
    before = describe_process(own_socket)
    with quorate.Node("n1", data_dir=folder / "data", listen="127.0.0.1:0") as node:
        try:
            quorate.Node("n2", durability="memory", listen=node.address).start()
        except quorate.ConfigError:  # to word this error, the node inspects all sockets of the process
            asyncio.run(work(node, folder / "marker"))
        else:
            raise AssertionError("the address is in use")
    assert (folder / "data").stat().st_mode & 0o077 == 0
    changes = [(old, new) for old, new in zip(before, describe_process(own_socket), strict=True) if old != new]
    assert not changes, changes


def main():
    folder, errors = Path.cwd(), os.fdopen(os.dup(2), "w")
    sys.excepthook = lambda *error: traceback.print_exception(*error, file=errors)
    faulthandler.dump_traceback_later(PATIENCE, exit=True, file=errors)
    with socket.socket() as own_socket, ThreadPoolExecutor(1) as thread:
        for name in sys.argv[1:]:
            SETTINGS[name]()
        if "thread" in sys.argv:
            thread.submit(serve, folder, own_socket).result()
        else:
            serve(folder, own_socket)


if __name__ == "__main__":
    main()
