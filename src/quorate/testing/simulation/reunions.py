"""The part of the clients' history that must be linearizable after a majority has lost entries."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, final

from quorate.raft import COMMAND
from quorate.testing.history import NEVER, History, Operation
from quorate.testing.simulation.state_machine import Registers

__all__ = ["Reunion"]


@final
class Reunion:
    """The moment at which all nodes share one history again, which they have applied up to ``index``."""

    def __init__(self, history: History, index: int) -> None:
        self._history: Final = history
        self._index: Final = index
        self._position: Final = history.invoke(None, None, "read")
        history.failed(self._position)  # it has only marked the position

    def list_operations(self, applied: Mapping[int, tuple[int, int, bytes]]) -> list[Operation]:
        """Return the operations since then, after one write for each register with the value that it had.

        An earlier write counts only if the log has it later on, and then as one with an unknown outcome.
        """
        registers, later_writes = Registers(), set()
        for index, (_, kind, command) in sorted(applied.items()):
            if kind == COMMAND and index <= self._index:
                registers.apply(index, command)
            elif kind == COMMAND:
                later_writes.add(Registers.write_of(command))
        operations = [Operation("reunion", key, "write", value, None, -1, 0) for key, value in registers.values.items()]
        for operation in self._history:
            value = operation.argument[1] if operation.kind == "cas" else operation.argument
            if operation.call > self._position:
                operations.append(operation)
            elif (operation.key, value) in later_writes:
                operations.append(operation._replace(result=None, reply=NEVER))
        return operations
