"""The record of a run: one JSON object a line, in the order in which things happened.

Each line has the seconds since the start (``t``) and the kind of ``event``:

===============================  =======================================================================================
``begin``                        the first line: format, version, seed and options of the run
``invoke``                       a client is about to send an operation
``ok``, ``fail``, ``unknown``    its outcome; ``fail`` means that it certainly did not happen
``fault``, ``healed``            a fault begins, and ends
``skipped``, ``instead``         a fault was left out, or was caused in another way
``refused``                      a node refused to start on a damaged log, as it must
``office``                       a node has another role or term, or does not answer (``silent``)
``alarm``                        a node reports that a history differs, or lacks acknowledged entries
``phase``, ``whole``             the run enters its next phase; all nodes have recovered
``digests``                      a checksum of each node's data at the end
``odd``                          something that must not happen
``note``                         a detail for the reader
===============================  =======================================================================================

The order of the lines is what the checks rely on. A call is written before anything is sent, and an outcome after it
has arrived. Released versions write the same events, so their names stay.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from quorate.errors import InvalidArgument
from quorate.testing.history import NEVER, hashable

__all__ = ["Record", "RecordedOperation", "operations", "read_history"]

FORMAT: Final = 1

Event = dict[str, Any]


class RecordedOperation(NamedTuple):
    """One operation of a client, with its outcome: ``ok``, ``fail`` or ``unknown``.

    ``call`` and ``reply`` are positions in the order of all events, and ``began`` and ``ended`` are seconds since the
    start of the run. An unknown outcome has the ``reply`` NEVER.
    """

    client: str
    workload: str
    key: str
    kind: str
    argument: Any
    outcome: str
    result: Any
    error: str
    call: int
    reply: int
    began: float
    ended: float


class Record:
    """Writes the events of a run, from any number of threads. A context manager that closes the file.

    >>> record = Record(None, {"seed": 1})
    >>> number = record.invoke("c1", "registers", "r/0", "write", 5)
    >>> record.reply(number, "ok")
    >>> [event["event"] for event in record.events]
    ['begin', 'invoke', 'ok']
    """

    def __init__(self, path: Path | None, head: dict[str, Any]) -> None:
        self._lock = threading.Lock()
        self._file: IO[str] | None = path.open("w", encoding="utf-8") if path is not None else None
        self._started = time.monotonic()
        self._last_operation = 0
        self.events: list[Event] = []
        self.acknowledged = 0
        self.add("begin", format=FORMAT, **head)

    @property
    def now(self) -> float:
        """Seconds since the record began."""
        return time.monotonic() - self._started

    def add(self, event: str, **fields: Any) -> None:
        """Write an event that is not part of an operation."""
        with self._lock:
            self._append({"t": round(self.now, 6), "event": event, **fields})
            if self._file is not None:
                self._file.flush()

    def add_error(self, source: str, error: BaseException | str, *, node: str | None = None, **fields: Any) -> None:
        """Write an ``odd`` event: an error that must not happen."""
        text = error if isinstance(error, str) else f"{type(error).__name__}: {error}"
        self.add("odd", what=source, node=node, error=text, **fields)

    def invoke(self, client: str, workload: str, key: str, kind: str, argument: Any = None) -> int:
        """Write that a client is about to send an operation. Return the number of the operation."""
        with self._lock:
            self._last_operation += 1
            number = self._last_operation
            event = {"t": round(self.now, 6), "event": "invoke", "op": number, "client": client, "load": workload,
                     "key": key, "kind": kind, "argument": argument}  # fmt: skip
            self._append(event)
            return number

    def reply(self, number: int, outcome: str, result: Any = None, error: str = "") -> None:
        """Write the outcome of an operation: ``ok`` with a result, or ``fail`` or ``unknown`` with an error."""
        with self._lock:
            event: Event = {"t": round(self.now, 6), "event": outcome, "op": number}
            if outcome == "ok":
                self.acknowledged += 1
                event["result"] = result
            else:
                event["error"] = error
            self._append(event)

    def _append(self, event: Event) -> None:
        self.events.append(event)
        if self._file is not None:
            self._file.write(json.dumps(event) + "\n")

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()

    def __enter__(self) -> Record:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


def read_history(path: str | Path) -> list[Event]:
    """Return the events of a file that :class:`Record` wrote. An incomplete last line, as of a killed run, is dropped.

    Raises InvalidArgument if the file is not such a history.
    """
    events: list[Event] = []
    with Path(path).open(encoding="utf-8", errors="replace") as file:
        for number, line in enumerate(file, 1):
            try:
                event = json.loads(line)
                event["event"], event["t"]
            except ValueError, KeyError, TypeError:
                if events and not line.endswith("\n"):
                    break
                raise InvalidArgument(f"{path}, line {number}: not a history of `quorate torture`") from None
            events.append(event)
    if not events or events[0]["event"] != "begin":
        raise InvalidArgument(f"{path} is not a history of `quorate torture`: its first line does not describe a run")
    if events[0].get("format") != FORMAT:
        raise InvalidArgument(
            f"{path} has format {events[0].get('format')}, but this version reads only format {FORMAT}"
        )
    return events


def operations(events: Iterable[Event]) -> Iterator[RecordedOperation]:
    """Yield the operations in the order of their calls. One without an outcome counts as unknown."""
    replies: dict[int, tuple[int, Event]] = {}
    calls: list[tuple[int, Event]] = []
    for position, event in enumerate(events):
        if event["event"] == "invoke":
            calls.append((position, event))
        elif "op" in event:
            replies[event["op"]] = (position, event)
    for position, call in calls:
        reply_position, reply = replies.get(call["op"], (NEVER, {"event": "unknown", "t": float("inf")}))
        outcome = reply["event"]
        yield RecordedOperation(
            client=call["client"],
            workload=call["load"],
            key=call["key"],
            kind=call["kind"],
            argument=hashable(call["argument"]),
            outcome=outcome,
            result=hashable(reply.get("result")),
            error=reply.get("error", ""),
            call=position,
            reply=reply_position if outcome != "unknown" else NEVER,
            began=call["t"],
            ended=reply["t"],
        )
