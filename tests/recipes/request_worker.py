"""A process that serves requests until it is killed: ``python request_worker.py FOLDER MEMBERS [NAME]``.

With a name, it embeds that node. Its wall clock is wrong. It appends the times of its allowed hits to the file `hits`,
and its stale values to `stale`. The file `database` has the version of a value, and the last one whose invalidation has
returned. The process answers each line of input: `get`, or `freeze`, which holds the GIL for an hour.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import logging
import mmap
import os
import random
import sys
import threading
import time
from pathlib import Path

import quorate

RATE, BURST = 200, 100
LEASE = 1.0
VERSION, INVALIDATED = range(2)


def open_database(folder: Path) -> memoryview:
    with (folder / "database").open("r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")


def hit_forever(client: quorate.Client, folder: Path) -> None:
    """Hit in bursts, with pauses in which the bucket fills beside the tokens that are held."""
    limiter = client.limiter("api", rate=RATE, burst=BURST, when_cut_off="deny", timeout=1)
    log = os.open(folder / "hits", os.O_WRONLY | os.O_APPEND)
    while True:
        time.sleep(1 - time.monotonic() % 1)  # all processes at once
        for _ in range(random.choice((5, BURST))):
            began = time.monotonic()
            if limiter.hit("anna"):
                os.write(log, f"{began} {time.monotonic()}\n".encode())


def get_forever(users: quorate.Cache[int, int], database: memoryview, folder: Path) -> None:
    while True:
        invalidated = database[INVALIDATED]
        if (version := users.get(7)) < invalidated:
            (folder / "stale").write_text(f"version {version} after the invalidation for {invalidated}")
        time.sleep(0.002)


def main() -> None:
    logging.disable(logging.WARNING)
    folder, members, names = Path(sys.argv[1]), json.loads(sys.argv[2]), sys.argv[3:]
    time.time = lambda: random.uniform(1e9, 3e9)
    database = open_database(folder)

    def load(key: int) -> int:
        version = database[VERSION]
        time.sleep(random.choice((0.0, 0.02)))
        return version

    with contextlib.ExitStack() as stack:
        if names:
            client = stack.enter_context(quorate.Node(names[0], members=members, data_dir=folder / names[0])).client()
        else:
            client = quorate.connect(f"quorate://{','.join(members.values())}")
        users = client.cache("users", load, lease=LEASE)
        threading.Thread(target=hit_forever, args=(client, folder), daemon=True).start()
        threading.Thread(target=get_forever, args=(users, database, folder), daemon=True).start()
        for line in sys.stdin:
            print(json.dumps([users.get(7), users.stats().is_leased]), flush=True)
            if line == "freeze\n":
                ctypes.PyDLL(None).sleep(3600)


if __name__ == "__main__":
    main()
