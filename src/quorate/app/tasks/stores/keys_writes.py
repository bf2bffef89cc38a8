"""Turns insertions and changes of rows into transactions, and commits them.

Each row has one condition, on its home. Many rows share a transaction. If a condition is false, the homes are read, and
the transaction is repeated without the rows that have changed.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import Final, cast, final

from msgspec.structs import replace

from quorate.api.core import Core
from quorate.app.stores.reserve import warn_full
from quorate.app.tasks.row import TaskRow, encode_row
from quorate.app.tasks.stores.interface import Change
from quorate.app.tasks.stores.keys_layout import (
    INPUT_MARK,
    PLACE_MARK,
    TOKEN_BYTES,
    KeyLayout,
    RowHome,
    layout_of,
    stamp_of,
)
from quorate.app.tasks.stores.keys_reads import get_keys
from quorate.client.capabilities import Capabilities
from quorate.client.flow import Flow
from quorate.errors import Moved, QuorateError, StoreFull
from quorate.store.commands import compare, do_delete, do_put
from quorate.store.views import Result, ResultFlag

__all__ = [
    "RowWrite",
    "change_rows",
    "commit",
    "commit_writes",
    "group_writes",
    "has_succeeded",
    "insert_rows",
    "operation_budget",
    "writes_for",
]

INLINE_INPUT_BYTES_MAX: Final = 2048
"""A larger input has a key of its own, so that a claim or an outcome does not write it again."""
KEYS_BYTES_MAX: Final = 4096
"""An allowance for the keys of one row in the size of a transaction."""
CONSUL_OPERATIONS: Final = 60
"""Consul allows 64 operations. Its capabilities promise 20, because a key of a session may take three."""

_SUCCEEDED: Final = int(ResultFlag.SUCCEEDED)


@final
class RowWrite:
    """The operations that replace the row ``old``, which is at ``home``, by ``new``. Either row may be None."""

    __slots__ = (
        "deletions", "guarded_key", "guarded_revision", "home_key", "input_key", "input_put", "operations", "revision",
        "signals", "size", "token",
    )  # fmt: skip

    def __init__(self, layout: KeyLayout, old: TaskRow | None, home: RowHome | None, new: TaskRow | None) -> None:
        row = new or old
        assert row is not None
        id_key = layout.id_key((row.task, row.id))
        self.guarded_key, self.guarded_revision, self.token = home or (id_key, 0, b"")
        self.revision = 0
        """The revision of the commit, once it has succeeded."""
        self.operations: list[bytes] = []
        self.signals: list[bytes] = []
        """The keys to write for those who watch. Rows share them."""
        self.input_key = self.input_put = self.home_key = b""
        self.size = 0
        old_keys, old_wake_key = ([], None) if old is None else layout.index_keys(old)
        if self.token and (new is None or old is None or new.input != old.input):
            old_keys.append(layout.input_key(row.task, self.token))
            self.token = b""
        if new is None:
            old_keys.append(id_key)
        else:
            self._put_row(layout, id_key, new)
            new_keys, wake_key = layout.index_keys(new)
            if wake_key is not None and wake_key != old_wake_key:
                self.signals.append(layout.wake_signal)
            for key in new_keys:
                if key in old_keys:
                    old_keys.remove(key)
                else:
                    self.operations.append(do_put(key, b""))
        if self.guarded_key not in (id_key, self.home_key):
            old_keys.append(self.guarded_key)
        self.operations += map(do_delete, old_keys)
        self.deletions = len(old_keys)

    def _put_row(self, layout: KeyLayout, id_key: bytes, row: TaskRow) -> None:
        if len(row.input) <= INLINE_INPUT_BYTES_MAX:
            value = encode_row(row)
        else:
            if not self.token:
                self.token = os.urandom(TOKEN_BYTES // 2).hex().encode()
                self.input_key = layout.input_key(row.task, self.token)
                self.input_put = do_put(self.input_key, row.input)
            value = INPUT_MARK + self.token + encode_row(replace(row, input=b""))
        self.home_key = id_key
        if row.state in ("waiting", "executing"):
            place = layout.place(row)
            waiting_key, claim_key = layout.waiting + place, layout.claims + place
            if self.guarded_key not in (waiting_key, claim_key):
                self.operations.append(do_put(id_key, PLACE_MARK + place))
            if row.state == "waiting":
                self.home_key = waiting_key
                self.signals.append(layout.marker(row.priority, row.group, row.task))
            else:
                self.home_key, value = claim_key, stamp_of(row.claim) + value
        self.operations.append(do_put(self.home_key, value))
        self.size += len(value) + len(self.input_put)

    @property
    def condition(self) -> bytes:
        """That the row is as it was read, or does not exist."""
        if self.guarded_revision:
            return compare(self.guarded_key, "mod_revision", "==", self.guarded_revision)
        return compare(self.guarded_key, "version", "==", 0)

    @property
    def new_home(self) -> RowHome | None:
        """The row's new revision, or None if the write was refused."""
        return RowHome(self.home_key, self.revision, self.token) if self.revision else None


def insert_rows(
    core: Core, rows: Sequence[TaskRow], timeout: float | None, guard: bytes | None = None, *,
    may_use_reserve: bool = False,
) -> Flow[list[bool]]:  # fmt: skip
    """Store rows in order, in the app whose namespace ``core`` has, and return for each whether it is new.

    ``guard`` is an encoded condition. If it is false, this raises Moved. An error's ``stored`` says how many of the
    first rows certainly exist.
    """
    layout = layout_of(core.prefix)
    writes = [RowWrite(layout, None, None, row) for row in rows]
    first_writes = {write.guarded_key: write for write in reversed(writes)}
    distinct = [write for write in writes if first_writes[write.guarded_key] is write]
    for group in group_writes(core.backend.capabilities, distinct, 1):
        try:
            yield from commit_writes(core, group, [], timeout, guard=guard, may_use_reserve=may_use_reserve)
        except QuorateError as error:
            error.stored = writes.index(group[0])
            raise
    return [write.revision != 0 for write in writes]


def change_rows(core: Core, changes: Sequence[Change], timeout: float | None) -> Flow[list[bool]]:
    """Make changes, and return for each whether its row was still as it had been read."""
    writes = writes_for(layout_of(core.prefix), changes)
    for group in group_writes(core.backend.capabilities, writes, 0):
        yield from commit_writes(core, group, [], timeout)
    return [write.revision != 0 for write in writes]


def writes_for(layout: KeyLayout, changes: Sequence[Change]) -> list[RowWrite]:
    """Return the write for each change."""
    return [RowWrite(layout, row, cast("RowHome", home), new) for (row, home), new in changes]


def operation_budget(service: Capabilities) -> tuple[int, int]:
    """Return how many operations a transaction of rows may have, and how many more than one a deletion takes."""
    return (CONSUL_OPERATIONS, 1) if service.service == "consul" else (service.transaction_operations, 0)


def group_writes(service: Capabilities, writes: Sequence[RowWrite], spare_operations: int) -> Iterator[list[RowWrite]]:
    """Yield the writes of each transaction, which has room for some more operations."""
    group: list[RowWrite] = []
    signals: set[bytes] = set()
    count = size = 0
    count_max, deletion_extra = operation_budget(service)
    count_max, size_max = count_max - spare_operations, service.value_max // 4
    for write in writes:
        own_count = len(write.operations) + bool(write.input_put) + deletion_extra * write.deletions
        signals.update(write.signals)
        if group and (count + own_count + len(signals) > count_max or size + write.size > size_max):
            yield group
            group, signals, count, size = [], set(write.signals), 0, 0
        group.append(write)
        count += own_count
        size += write.size
    if group:
        yield group


def commit_writes(
    core: Core, writes: list[RowWrite], last_operations: list[bytes], timeout: float | None, *,
    guard: bytes | None = None, may_use_reserve: bool = True,
) -> Flow[Result | None]:  # fmt: skip
    """Commit those of one group of writes whose conditions hold, and set their ``revision``.

    Returns the result of the transaction, or None if nothing was left to do.
    """
    guards, service = [] if guard is None else [guard], core.backend.capabilities
    # Other services limit a transaction as they limit a value.
    if (
        service.service != "quorate"
        and writes
        and writes[0].input_put
        and writes[0].size + KEYS_BYTES_MAX > service.value_max
    ):
        return (yield from _commit_input_first(core, writes[0], last_operations, timeout, guard, may_use_reserve))
    while writes or last_operations:
        operations, signals = [], set[bytes]()
        for write in writes:
            operations += write.operations
            signals.update(write.signals)
            if write.input_put:
                operations.append(write.input_put)
        operations += [do_put(key, b"") for key in sorted(signals)]
        conditions = guards + [write.condition for write in writes]
        result = yield from commit(core, conditions, operations + last_operations, timeout, may_use_reserve)
        if has_succeeded(result):
            for write in writes:
                write.revision = result.revision
            return result
        if guards and not has_succeeded((yield from core.transact(guards, [], [], timeout))):
            raise Moved("the tasks were not stored, because the app or its mover has changed")
        homes = yield from get_keys(core, [write.guarded_key for write in writes], timeout)
        revisions = {key: home.mod_revision for key, home in homes.items()}
        writes = [write for write in writes if revisions.get(write.guarded_key, 0) == write.guarded_revision]
    return None


def _commit_input_first(
    core: Core, write: RowWrite, last_operations: list[bytes], timeout: float | None, guard: bytes | None,
    may_use_reserve: bool,
) -> Flow[Result | None]:  # fmt: skip
    """Commit a row whose new input and result are too large for one transaction. No row leads to the input before."""
    input_put, write.input_put = write.input_put, b""
    yield from commit(core, [] if guard is None else [guard], [input_put], timeout, may_use_reserve)
    try:
        result = yield from commit_writes(
            core, [write], last_operations, timeout, guard=guard, may_use_reserve=may_use_reserve
        )
    except StoreFull, Moved:
        yield from core.transact([], [do_delete(write.input_key)], [], timeout)
        raise
    if not write.revision:
        yield from core.transact([], [do_delete(write.input_key)], [], timeout)
    return result


def commit(
    core: Core, conditions: list[bytes], operations: list[bytes], timeout: float | None = None,
    may_use_reserve: bool = True,
) -> Flow[Result]:  # fmt: skip
    """Commit a transaction, in the cluster's reserve if there is no other room."""
    try:
        return (yield from core.transact(conditions, operations, [], timeout))
    except StoreFull as full:
        if not may_use_reserve:
            raise
        result = yield from core.transact(conditions, operations, [], timeout, reserve=True)
        warn_full(full)
        return result


def has_succeeded(result: Result) -> bool:
    """Return whether the conditions of a transaction held."""
    return int(result.flags) & _SUCCEEDED != 0
