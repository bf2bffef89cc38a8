"""Decides which queued commands of a session share one transaction of the service. Pure.

A session commits one transaction at a time, so concurrent writers would otherwise wait for a commit each. Two kinds of
commands can share one, if they write different keys:

* plain puts
* transactions that only put keys, under the same conditions on keys that none of them writes, as those of ``enqueue``

Their outcomes are the same as if they had run one after the other, except that they get the same revision.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, final

from quorate.backends.command import Command, Operation, Part, body_of
from quorate.store.views import Result, ResultFlag

__all__ = ["CommandBatch", "merge_transactions", "result_of_part"]

OPERATIONS_MAX: Final = 50
BYTES_MAX: Final = 256 << 10
"""The most puts and conditions of a batch, and the most bytes of its commands. A single command may have more."""


@final
class CommandBatch:
    """Counts the commands of one transaction. ``operations_max`` is the limit of the service."""

    def __init__(self, operations_max: int) -> None:
        self._operations_max = min(operations_max, OPERATIONS_MAX)
        self._first: Command | None = None
        self._keys: set[bytes] = set()
        """The keys that the commands write or compare."""
        self._bytes = 0
        self.is_open = True
        """Whether another command may fit."""

    def has_room_for(self, command: Command, size: int) -> bool:
        """Return whether a command of ``size`` bytes can be added. The first one always can."""
        if self._first is None:
            return True
        puts = _puts_of(command)
        return (
            bool(puts)
            and command.compares == self._first.compares
            and self._bytes + size <= BYTES_MAX
            and len(self._keys) + len(puts) <= self._operations_max
            and self._keys.isdisjoint([put.key for put in puts])
        )

    def add(self, command: Command, size: int) -> None:
        """Add a command for which the batch has room."""
        keys = [put.key for put in _puts_of(command)]
        if self._first is None:
            self._first, self._keys = command, {compare.key for compare in command.compares}
            self.is_open = bool(keys) and len(self._keys) == len(command.compares) and self._keys.isdisjoint(keys)
        self._keys.update(keys)
        self._bytes += size


def _puts_of(command: Command) -> Sequence[Part]:
    """Return the puts of a command that can share a transaction, or else nothing."""
    if command.fence is not None:
        return ()
    if command.part is not None:
        return (command.part,) if command.operation is Operation.PUT else ()
    is_plain = command.compares and not command.otherwise
    return command.then if is_plain and all(part.operation is Operation.PUT for part in command.then) else ()


def merge_transactions(commands: Sequence[Command]) -> Command:
    """Return one transaction with the puts of all transactions of a batch."""
    return commands[0]._replace(then=tuple(put for command in commands for put in command.then))


def result_of_part(command: Command, merged: Result) -> Result:
    """Return the result of one transaction of a batch, from that of the whole batch."""
    if not merged.flags & ResultFlag.SUCCEEDED:
        return merged
    count = len(command.then)
    return Result(merged.status, merged.flags, merged.revision, count, body_of(Operation.PUT, None) * count)
