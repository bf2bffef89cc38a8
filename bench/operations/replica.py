"""A process with an embedded node, for `autopilot.py`. Its argument has those of `quorate.Node` as JSON.

It prints a line when the node is ready. Lines of input then start and end its calls, and their end stops the node.
"""

from __future__ import annotations

import json
import sys
import threading
import time
import uuid

import quorate


class Caller:
    """A thread that writes, reads and locks without a pause, with the default timeouts."""

    def __init__(self, client: quorate.Client) -> None:
        self._client, self._key = client, uuid.uuid4().hex
        self._figures = {"calls": 0, "failed": 0, "longest": 0.0}
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._call, daemon=True)
        self._thread.start()

    def _lock(self, name: str) -> None:
        with self._client.lock(f"lock/{name}"):
            pass

    def _call(self) -> None:
        while not self._ends.is_set():
            for call in self._client.increment, self._client.get, self._lock:
                start = time.perf_counter()
                try:
                    call(self._key)
                except Exception as error:
                    self._figures["failed"] += 1
                    print(f"{call.__name__} failed: {error!r}", file=sys.stderr)
                self._figures["calls"] += 1
                self._figures["longest"] = max(self._figures["longest"], time.perf_counter() - start)

    def finish(self) -> dict[str, float]:
        """Return the numbers of calls and of failed ones, and the seconds of the longest."""
        self._ends.set()
        self._thread.join()
        return self._figures


if __name__ == "__main__":
    with quorate.Node(**json.loads(sys.argv[1])) as node, node.client() as client:
        node.wait_ready(60)
        print(json.dumps(node.status()["standing"]), flush=True)
        while sys.stdin.readline():
            caller = Caller(client)
            sys.stdin.readline()
            print(json.dumps(caller.finish()), flush=True)
