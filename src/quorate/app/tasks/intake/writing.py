"""Stores the rows of ``enqueue``: through a worker's editor, or with nothing but a client of the coordination service.

A client writes to the table of the app's rows if its own database has that table, and otherwise to keys. Those keys
are the app's store of tasks, or else the staging area from which workers move the rows to a table; see ``staging.py``.

A write to keys has the condition that the row ``live/enqueuing`` has this release's format. The first such write of an
app stores that row, after it has checked that the app has no old workers. So a process that enqueues has nothing to
remember or to watch. A migration to another cluster deletes the row, and the app's record then prevents its return.

Both functions store rows in order, and an error's ``stored`` says how many of the first certainly are. They return the
*rivals*: the stored rows that have the id of a new row, and another encoded input.
"""

from __future__ import annotations

import os
import types
from collections.abc import Generator, Sequence
from typing import Any, Final, Protocol, final

from quorate._process.fork_delay import lazy_import
from quorate.api import op
from quorate.api.core import Core
from quorate.app.core._core import run_value_max
from quorate.app.core.records.format import FORMAT
from quorate.app.placement.table import HAS_INCOMING, SECRET, WORKERS, Table
from quorate.app.stores.binding import RECORD, decode_record
from quorate.app.tasks import remnants
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.row import RowKey, TaskRow
from quorate.app.tasks.stores import keys
from quorate.app.tasks.stores.interface import Change, StoredRow
from quorate.client.capabilities import Capabilities
from quorate.client.flow import Flow
from quorate.errors import LimitExceeded, Moved, QuorateError, Unsupported

__all__ = ["Rows", "check_sizes", "input_bytes_max", "store_in_worker", "store_rows"]

type Rows = Sequence[TaskRow]
type _Steps[T] = Generator[Any, Any, T]
"""A flow, or the steps of a coroutine. Either is continued with ``yield from``."""

OVERHEAD_BYTES: Final = 512
"""The room that an input leaves for the id and the options of its run."""

_FORMAT: Final = b"%d" % FORMAT
_HAS_INCOMING: Final = op.value(HAS_INCOMING) == _FORMAT


def input_bytes_max(service: Capabilities) -> int:
    """Return the size of the largest input that can be enqueued."""
    return run_value_max(service) - OVERHEAD_BYTES


def check_sizes(rows: Rows, size_max: int) -> None:
    """Raise LimitExceeded if an input has more than ``size_max`` bytes."""
    for row in rows:
        if len(row.input) > size_max:
            raise LimitExceeded(
                f"{row.task}.enqueue(): arguments of {len(row.input):,} bytes are too long: at most {size_max:,} bytes "
                "fit; store the data elsewhere and pass a reference to it"
            )


@types.coroutine
def store_in_worker(editor: RowEditor, rows: Rows) -> _Steps[list[TaskRow]]:
    """Store rows in the event loop of a worker, whose producer then learns of them at once. Await the result."""
    check_sizes(rows, editor.store.value_max)
    return (yield from _store(_WorkerAccess(editor), rows))


def store_rows(core: Core, rows: Rows, timeout: float | None) -> Flow[list[TaskRow]]:
    """Store rows with a client in the app's namespace. This is a flow, so it runs in any thread or event loop."""
    check_sizes(rows, input_bytes_max(core.backend.capabilities))
    return (yield from _store(_ClientAccess(core, timeout), rows))


class _Access(Protocol):
    def insert(self, rows: Rows) -> _Steps[list[bool]]: ...
    def get(self, row_keys: Sequence[RowKey]) -> _Steps[list[StoredRow | None]]: ...
    def change(self, changes: Sequence[Change]) -> _Steps[list[bool]]: ...


def _store(access: _Access, rows: Rows) -> _Steps[list[TaskRow]]:
    are_new = yield from access.insert(rows)
    # A random id is taken only by an earlier write of the same row, whose answer was lost.
    taken = [row for row, is_new in zip(rows, are_new, strict=True) if not (is_new or row.has_random_id)]
    rivals: list[TaskRow] = []
    try:
        while taken:
            found, earlier, taken = (yield from access.get([row.key for row in taken])), taken, []
            for row, stored in zip(earlier, found, strict=True):
                if stored is None:  # it was erased a moment ago
                    [is_settled] = yield from access.insert([row])
                elif stored.row.is_erased and stored.row.incarnation != row.incarnation:
                    [is_settled] = yield from access.change([Change(stored, remnants.succeed(stored.row, row))])
                else:
                    is_settled = True
                    if not stored.row.is_erased and stored.row.input != row.input:
                        rivals.append(stored.row)
                if not is_settled:
                    taken.append(row)
    except QuorateError as error:
        error.stored = 0
        raise
    return rivals


@final
class _WorkerAccess:
    def __init__(self, editor: RowEditor) -> None:
        self._editor = editor

    def insert(self, rows: Rows) -> _Steps[list[bool]]:
        return self._editor.insert(rows).__await__()

    def get(self, row_keys: Sequence[RowKey]) -> _Steps[list[StoredRow | None]]:
        return self._editor.store.get(row_keys).__await__()

    def change(self, changes: Sequence[Change]) -> _Steps[list[bool]]:
        return self._editor.apply(changes).__await__()


@final
class _ClientAccess:
    """Reads and changes go to the driver that has taken the last insertion."""

    def __init__(self, core: Core, timeout: float | None) -> None:
        self._core, self._timeout = core, timeout
        self._driver: Any = keys

    def insert(self, rows: Rows) -> Flow[list[bool]]:
        core = self._core
        if core.backend.capabilities.service == "postgresql":
            with lazy_import():
                from quorate.app.tasks.stores.postgres import flows as table

            if (are_new := (yield from table.insert_rows(core, rows, self._timeout))) is not None:
                self._driver = table
                return are_new
        self._driver = keys
        while True:
            try:
                return (yield from keys.insert_rows(core, rows, self._timeout, _HAS_INCOMING.encoded(core.prefix)))
            except Moved:
                yield from _allow_enqueuing(core, rows[0].task, self._timeout)

    def get(self, row_keys: Sequence[RowKey]) -> Flow[list[StoredRow | None]]:
        # If the table has just gone, the rows count as missing, and their insertion finds the new place.
        return (yield from self._driver.get_rows(self._core, row_keys, self._timeout)) or [None] * len(row_keys)

    def change(self, changes: Sequence[Change]) -> Flow[list[bool]]:
        return (yield from self._driver.change_rows(self._core, changes, self._timeout)) or [False] * len(changes)


def _allow_enqueuing(core: Core, task: str, timeout: float | None) -> Flow[None]:
    """Store the row ``live/enqueuing``. Raises Unsupported for an old worker, and ConfigError if the app has moved."""
    table = Table()
    for row in (yield from core.range("", "", WORKERS, 1, "linearizable", timeout)):
        table.put(row.key, row.value, row.create_revision, row.mod_revision, row.session)
    if old := [worker.name for worker in table.workers.values() if worker.format < FORMAT]:
        raise Unsupported(
            f"{task}.enqueue(): the worker {old[0]} has an earlier release of Quorate, which cannot read this task: "
            "upgrade the workers first"
        )
    # Commands recognize an app by its secret, which does not exist if no worker has ever run.
    secret = op.put(SECRET, os.urandom(32)).part(core.prefix)
    yield from core.transact([op.missing(SECRET).encoded(core.prefix)], [secret], [], timeout)
    record = yield from core.get(RECORD, "linearizable", timeout)
    if record is not None:
        decode_record(record.value).check_present(core.prefix.split(b"/")[-2].decode())
    is_unchanged = op.mod_revision(RECORD) == (0 if record is None else record.mod_revision)
    allow = op.put(HAS_INCOMING, _FORMAT).part(core.prefix)
    yield from core.transact([is_unchanged.encoded(core.prefix)], [allow], [], timeout)
