"""Histories: the operations that clients sent, with their results, in the order of calls and replies.

The ``call`` and ``reply`` of an operation are positions in one order of all events. They are not times, so no two are
equal. If a client never learned the outcome, ``reply`` is :data:`NEVER`: the operation may take effect at any moment
after its call, or not at all. An operation that certainly did not happen is not part of the history.
"""

from __future__ import annotations

import json
import sys
import threading
from collections.abc import Hashable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from quorate._process.system import expand_home

__all__ = ["NEVER", "History", "Operation", "hashable"]

NEVER: Final = sys.maxsize
"""The ``reply`` of an operation with an unknown outcome."""


class Operation(NamedTuple):
    """One operation of one client on one object.

    For a register, ``kind`` is ``read`` (``result`` is the value), ``write`` (``argument`` is the value) or ``cas``
    (``argument`` is (expected, new), and ``result`` a bool). Other models define their own kinds.
    """

    client: Hashable
    key: Hashable
    kind: str
    argument: Any
    result: Any
    call: int
    reply: int

    def __repr__(self) -> str:
        span = f"[{self.call}, {'?' if self.reply == NEVER else self.reply}]"
        argument = "" if self.kind == "read" else repr(self.argument)
        result = " → ?" if self.reply == NEVER else "" if self.kind == "write" else f" → {self.result!r}"
        return f"client {self.client} {span} {self.kind}({argument}) of {self.key!r}{result}"


class History:
    """Operations as clients saw them. Any number of threads may record at once.

    >>> history = History()
    >>> token = history.invoke("client 1", "x", "write", 5)
    >>> history.ok(token)
    >>> token = history.invoke("client 2", "x", "read")
    >>> history.ok(token, 5)
    >>> [operation.kind for operation in history]
    ['write', 'read']
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._position = 0
        self._open: dict[int, tuple[Hashable, Hashable, str, Any, int]] = {}
        self._done: list[Operation] = []

    def invoke(self, client: Hashable, key: Hashable, kind: str, argument: Any = None) -> int:
        """Record that a client sends an operation. Return a token for its outcome."""
        with self._lock:
            self._position += 1
            self._open[self._position] = (client, key, kind, argument, self._position)
            return self._position

    def ok(self, token: int, result: Any = None) -> None:
        """Record that the operation happened, with its result."""
        with self._lock:
            self._position += 1
            client, key, kind, argument, call = self._open.pop(token)
            self._done.append(Operation(client, key, kind, argument, result, call, self._position))

    def failed(self, token: int) -> None:
        """Record that the operation certainly did not happen, or that a read failed."""
        with self._lock:
            del self._open[token]

    def unknown(self, token: int) -> None:
        """Record that the outcome is unknown. An operation without an outcome counts as unknown too."""
        with self._lock:
            client, key, kind, argument, call = self._open.pop(token)
            if kind != "read":
                self._done.append(Operation(client, key, kind, argument, None, call, NEVER))

    def operations(self) -> list[Operation]:
        """Return all operations in the order of their calls."""
        with self._lock:
            pending = [
                Operation(client, key, kind, argument, None, call, NEVER)
                for client, key, kind, argument, call in self._open.values()
                if kind != "read"
            ]
            return sorted(self._done + pending, key=lambda operation: operation.call)

    def __len__(self) -> int:
        return len(self._done) + len(self._open)

    def __iter__(self) -> Iterator[Operation]:
        return iter(self.operations())

    def save(self, path: str | Path) -> None:
        """Write the history as JSON lines. Keys, arguments and results must fit into JSON."""
        with Path(expand_home(path)).open("w", encoding="utf-8") as file:
            for operation in self.operations():
                fields = operation._asdict()
                if operation.reply == NEVER:
                    fields["reply"] = None
                file.write(json.dumps(fields) + "\n")

    @staticmethod
    def load(path: str | Path) -> list[Operation]:
        """Read a saved history. JSON lists become tuples."""
        with Path(expand_home(path)).open(encoding="utf-8") as file:
            return [_operation(json.loads(line)) for line in file if line.strip()]


def _operation(row: dict[str, Any]) -> Operation:
    fields = {name: hashable(value) for name, value in row.items()}
    if fields["reply"] is None:
        fields["reply"] = NEVER
    return Operation(**fields)


def hashable(value: Any) -> Any:
    """Turn the lists of a value from JSON into tuples."""
    return tuple(map(hashable, value)) if isinstance(value, list) else value
