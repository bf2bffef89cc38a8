"""A node in its own process. It reads commands from its standard input, one a line, and answers each with a JSON line.

Run as ``python worker.py NAME ID MEMBERS DATA_DIR [SETTINGS]``; MEMBERS is JSON of [id, name, address], SETTINGS of a
RaftConfig.
"""

from __future__ import annotations

import ctypes
import json
import signal
import sys
import threading
from typing import Any

from quorate.config import RaftConfig
from quorate.engine import messages
from quorate.engine.messages import Kind
from quorate.errors import QuorateError
from quorate.node.node import NativeNode
from quorate.storage import Faults
from quorate.store import commands
from quorate.store.views import Result


def hold_the_gil(seconds: float) -> None:
    """Call a C function that keeps the GIL, as a badly written extension does."""
    ctypes.PyDLL(None).usleep(int(seconds * 1e6))


FAULTS = Faults()


class Load:
    """Writes in a loop until it is halted; counts the writes and keeps the errors."""

    def __init__(self, node: NativeNode) -> None:
        self.node = node
        self.ending = threading.Event()
        self.written = 0
        self.failures: list[str] = []
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def run(self) -> None:
        while not self.ending.is_set():
            try:
                self.node.execute(commands.increment("counter"), timeout=30.0)
            except QuorateError as error:
                self.failures.append(repr(error))
            else:
                self.written += 1

    def halt(self) -> list[Any]:
        self.ending.set()
        self.thread.join()
        return [self.written, self.failures]


loads: list[Load] = []
client_sessions: list[Any] = []


def obey(node: NativeNode, order: list[Any]) -> Any:
    action, *rest = order
    if action == "put":
        return node.execute(commands.put(rest[0], rest[1]), timeout=5.0).revision
    if action == "content":
        node.barrier()
        return {row.key.decode(): row.value.decode() for row in node.reader.range()[0]}
    if action == "load":
        loads.append(Load(node))
        return True
    if action == "written":
        return loads[-1].written
    if action == "halt":
        return loads.pop().halt()
    if action == "lock":
        name, ttl = rest
        client_sessions.append(node.client_session(ttl))
        client_sessions[-1].opening.wait()
        answer = client_sessions[-1].submit(commands.acquire(name, session=1, acquisition=1), 20.0).wait()[1]
        if not Result.decode(answer).granted:
            node.ask(Kind.AWAIT, messages.await_request(client_sessions[-1].session, 1), timeout=30.0).wait()
        node.barrier()
        permit = node.reader.permit(name.encode(), 1)
        return bool(permit and permit.queue[0].session == client_sessions[-1].session)
    if action == "sessions":
        node.barrier()
        return [node.reader.session(session) is not None for session in rest[0]]
    if action == "waiters":
        node.barrier()
        permit = node.reader.permit(rest[0].encode(), 1)
        return permit.waiters if permit else 0
    if action == "own":
        return [client_session.session for client_session in client_sessions]
    if action == "hold":
        hold_the_gil(rest[0])
        return True
    if action == "put_many":
        first, count, size = rest
        proposals = [
            node.propose(commands.put(f"key-{first + i:06}", f"{first + i:0{size}}"), timeout=30.0)
            for i in range(count)
        ]
        return [reply.wait()[0] for reply in proposals][-1]
    if action == "slow":
        FAULTS.slow(rest[0], seconds=rest[1], path=rest[2])
        return True
    if action == "quick":
        FAULTS.clear()
        return True
    assert action == "status"
    return node.status()


def end(*_: object) -> None:
    raise SystemExit(0)


def main() -> None:
    signal.signal(signal.SIGTERM, end)
    name, id, members, data_dir, *more = sys.argv[1:]
    table = {load[0]: (load[1], load[2]) for load in json.loads(members)}
    settings = {
        "election_timeout_min_ms": 500,
        "election_timeout_max_ms": 1000,
        **(json.loads(more[0]) if more else {}),
    }
    config = RaftConfig(**settings)
    with NativeNode(
        name, int(id), table, data_dir=data_dir, segment_bytes=1 << 20, config=config, faults=FAULTS
    ) as node:
        print(json.dumps("started"), flush=True)
        for line in sys.stdin:
            try:
                answer: Any = obey(node, json.loads(line))
            except QuorateError as error:
                answer = {"error": type(error).__name__, "message": str(error)}
            print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()
