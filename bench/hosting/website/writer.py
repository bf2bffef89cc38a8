"""A process that makes one write at a time: `python -m hosting.website.writer`.

Each line of its input has a kind of write and a number of seconds, as JSON. The process writes for that long, and at
least once. Then it prints the number of its writes.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable

import django
import psycopg

import quorate
from hosting.website import app
from peers.queues.common import DATABASE, ORDER


def answer_requests(writes: dict[str, Callable[[], object]]) -> None:
    for line in sys.stdin:
        kind, seconds = json.loads(line)
        count, end = 0, time.perf_counter() + seconds
        while not count or time.perf_counter() < end:
            writes[kind]()
            count += 1
        print(count, flush=True)


def main() -> None:
    django.setup()
    from hosting.website import tasks  # declaring a task needs the settings

    def take_lock() -> None:
        with client.lock(f"lock-{os.getpid()}"):
            pass

    with psycopg.connect(os.environ[DATABASE], autocommit=True) as connection, quorate.connect() as client:
        answer_requests(
            {
                "insert": lambda: connection.execute(ORDER),
                "enqueue": lambda: app.counted.enqueue(500),
                "django": lambda: tasks.counted.enqueue(500),
                "outbox": lambda: app.shop.send_sync(connection, app.counted.start, 500),
                "lock": take_lock,
            }
        )


if __name__ == "__main__":
    main()
