"""The rows that ``enqueue`` stores in the coordination service, and their write. ``relay.py`` turns them into runs.

::

    incoming/<task>/p<rank><group>/<time><number><random>      an IncomingRow
    incoming/<task>/<time><number><random>                     the same, as an old caller may name it

All parts are in hex. A higher priority has a lower rank, the group is a hash or empty, and the time is in microseconds.
Each of the two forms is a *section* of a task's rows. The rows of one priority are a *level*, and those of one group in
a level are a *lane*. A section of the second form is a single level and lane.

A write has the condition that the row ``live/incoming`` has this release's format. The first write of an app stores
that row, after it has checked that the app has queues and no old workers. Workers watch it, and host the relay only
from then on. So an app that never enqueues pays nothing, and a process that does has nothing to remember or to watch. A
migration to another cluster deletes the row, and the app's record then prevents its return.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from typing import Final, TypeAlias

import msgspec
import xxhash

from quorate.api import op
from quorate.api.core import Core
from quorate.app.core._core import run_value_max
from quorate.app.core.records.format import FORMAT
from quorate.app.delivery.relay import OVERHEAD_BYTES_MAX
from quorate.app.limits.records import PRIORITY_MAX
from quorate.app.placement.table import HAS_INCOMING, SECRET, WORKERS, Table
from quorate.app.stores.binding import RECORD, decode_record
from quorate.client.capabilities import Capabilities
from quorate.client.flow import Flow
from quorate.client.keys import prefix_end
from quorate.errors import LimitExceeded, NeverSupported, QuorateError, Unsupported
from quorate.store import commands

__all__ = [
    "INCOMING",
    "VERSION",
    "IncomingRow",
    "Rows",
    "end_of",
    "folder_of",
    "lane_for",
    "lane_of",
    "level_of",
    "rank_of",
    "row_bytes_max",
    "row_too_long_error",
    "section_of",
    "store_rows",
    "task_of",
    "time_of",
]

INCOMING: Final = b"incoming/"
VERSION: Final = 1

Rows: TypeAlias = Sequence[tuple[bytes, bytes]]
"""The names and the values of some rows of one task."""

_LANE: Final = re.compile(rb"((incoming/[^/]*/p)([0-9a-f]{8}))[0-9a-f]*/")
_SECTION: Final = re.compile(rb"incoming/[^/]*(?:/.?)?", re.DOTALL)
_DEFAULT_RANK: Final = b"%08x" % PRIORITY_MAX
_FORMAT: Final = b"%d" % FORMAT
_HAS_INCOMING: Final = op.value(HAS_INCOMING) == _FORMAT


class IncomingRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The start of a task. It names no method, so that a row can do nothing else.

    ``arguments`` are those of the run's ``start_with``: the input, and the options with the time of the row.
    """

    version: int
    id: str
    arguments: bytes
    headers: dict[str, str] | None
    signature: bytes


def folder_of(task: str) -> bytes:
    """Return the common prefix of a task's rows."""
    return b"%b%b/" % (INCOMING, task.encode())


def task_of(name: bytes) -> str:
    """Return the task of a row."""
    return name[len(INCOMING) :].partition(b"/")[0].decode(errors="replace")


def lane_for(task: str, priority: int, group: str) -> bytes:
    """Return the prefix of the names of new rows.

    >>> lane_for("render", 1, "acme") < lane_for("render", 0, "") == b"incoming/render/p3b9aca00/"
    True
    """
    group_hash = xxhash.xxh32_hexdigest(group.encode()).encode() if group else b""
    return b"%bp%08x%b/" % (folder_of(task), PRIORITY_MAX - priority, group_hash)


def section_of(name: bytes) -> bytes:
    """Return the prefix of a row's section, even for a malformed name that another program has written."""
    match = _SECTION.match(name)
    assert match is not None, "the name has the prefix INCOMING"
    return match[0]


def level_of(name: bytes) -> bytes:
    """Return the prefix of a row's level."""
    return match[1] if (match := _LANE.match(name)) else section_of(name)


def lane_of(name: bytes) -> bytes:
    """Return the prefix of a row's lane."""
    return match[0] if (match := _LANE.match(name)) else section_of(name)


def rank_of(name: bytes) -> bytes:
    """Return bytes that sort rows by descending priority."""
    return match[3] if (match := _LANE.match(name)) else _DEFAULT_RANK


def end_of(prefix: bytes) -> bytes:
    """Return the position after a section, level or lane. A name that is not inside a folder is a section by itself."""
    return prefix_end(prefix) if prefix[len(INCOMING) :].partition(b"/")[2] else prefix + b"\0"


def time_of(name: bytes) -> float | None:
    """Return when a row was written, in seconds since 1970, or None if its name does not say so."""
    try:
        return int(name.rpartition(b"/")[2][:14], 16) / 1e6
    except ValueError:
        return None


def store_rows(core: Core, rows: Rows, timeout: float | None) -> Flow[None]:
    """Store rows in order, in the app's namespace. An error's ``stored`` says how many of the first certainly are."""
    count, condition = 0, [_HAS_INCOMING.encoded(core.prefix)]
    try:
        for puts in _transactions(core, rows):
            while not (yield from core.transact(condition, puts, [], timeout)).succeeded:
                yield from _allow_incoming_rows(core, task_of(rows[0][0]), timeout)
            count += len(puts)
    except QuorateError as error:
        error.stored = count
        raise


def row_bytes_max(service: Capabilities) -> int:
    """Return the size of the largest row from which a run can be made."""
    return run_value_max(service) - OVERHEAD_BYTES_MAX


def row_too_long_error(task: str, size: int, size_max: int) -> LimitExceeded:
    """Return the error for a row that exceeds :func:`row_bytes_max`."""
    return LimitExceeded(
        f"{task}.enqueue(): arguments of {size:,} bytes are too long: at most {size_max:,} bytes fit; store the data "
        "elsewhere and pass a reference to it"
    )


def _transactions(core: Core, rows: Rows) -> Iterator[list[bytes]]:
    """Yield the encoded puts of each transaction. Raises LimitExceeded for a row from which no run could be made."""
    service = core.backend.capabilities
    value_max = row_bytes_max(service)
    puts: list[bytes] = []
    size = 0
    for name, value in rows:
        if len(value) > value_max:
            raise row_too_long_error(task_of(name), len(value), value_max)
        if puts and (len(puts) == service.transaction_operations - 1 or size + len(value) > service.value_max // 4):
            yield puts
            puts, size = [], 0
        puts.append(commands.do_put(core.prefix + name, value))
        size += len(value)
    if puts:
        yield puts


def _allow_incoming_rows(core: Core, task: str, timeout: float | None) -> Flow[None]:
    """Store the row ``live/incoming``. Raises Unsupported if the app cannot run the task, and ConfigError if it has
    moved."""
    table = Table()
    for row in (yield from core.range("", "", WORKERS, 1, "linearizable", timeout)):
        table.put(row.key, row.value, row.create_revision, row.mod_revision, row.session)
    if old := [worker.name for worker in table.workers.values() if worker.format < FORMAT]:
        raise Unsupported(
            f"{task}.enqueue(): the worker {old[0]} has an earlier release of Quorate, which cannot read this task: "
            "upgrade the workers first"
        )
    if any(name == task and offer.task is None for name, offer in table.offers()):
        raise NeverSupported(f"{task}.enqueue() needs a store with indexes: give it the methods of q.IndexStore")
    # Commands recognize an app by its secret, which does not exist if no worker has ever run.
    secret = op.put(SECRET, os.urandom(32)).part(core.prefix)
    yield from core.transact([op.missing(SECRET).encoded(core.prefix)], [secret], [], timeout)
    record = yield from core.get(RECORD, "linearizable", timeout)
    if record is not None:
        decode_record(record.value).check_present(core.prefix.split(b"/")[-2].decode())
    is_unchanged = op.mod_revision(RECORD) == (0 if record is None else record.mod_revision)
    allow = op.put(HAS_INCOMING, _FORMAT).part(core.prefix)
    yield from core.transact([is_unchanged.encoded(core.prefix)], [allow], [], timeout)
