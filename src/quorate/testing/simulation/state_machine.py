"""State machines that the simulator replicates: their interface, and the registers that it brings along."""

from __future__ import annotations

import struct
from typing import Any, Final, Protocol, final, runtime_checkable

__all__ = ["CAS", "WRITE", "Registers", "StateMachine"]


@runtime_checkable
class StateMachine(Protocol):
    """A state machine for :class:`~quorate.testing.SimCluster`. It must use no clock and no randomness."""

    def apply(self, index: int, command: bytes) -> Any:
        """Apply a committed command and return its result. Indexes grow, with gaps."""

    def snapshot(self) -> bytes:
        """Return the whole state, with everything that later results depend on."""

    def restore(self, data: bytes) -> None:
        """Replace the state by one that ``snapshot`` returned."""


WRITE: Final = 1
CAS: Final = 2

_COMMAND: Final = struct.Struct("<IIBIII")
_ROW: Final = struct.Struct("<III")
_COUNTS: Final = struct.Struct("<II")


@final
class Registers:
    """Numbered registers of integers. A command that a client sends again takes effect once."""

    __slots__ = ("sessions", "values")

    def __init__(self) -> None:
        self.values: dict[int, int] = {}
        self.sessions: dict[int, tuple[int, int]] = {}

    @staticmethod
    def command(
        client: int, number: int, kind: int, key: int, value: int, expected: int = 0, padding: int = 0
    ) -> bytes:
        """Return a command: request ``number`` of ``client`` sets ``key`` to ``value``.

        A compare-and-set does so only if the register has the value ``expected``.
        """
        return _COMMAND.pack(client, number, kind, key, value, expected) + bytes(padding)

    @staticmethod
    def write_of(command: bytes) -> tuple[int, int]:
        """Return the register of a command, and the value that it would set."""
        _, _, _, key, value, _ = _COMMAND.unpack_from(command)
        return key, value

    def apply(self, index: int, command: bytes) -> int:
        """Return 1 if the register was set, else 0. A repeated command returns the result of the first time."""
        client, number, kind, key, value, expected = _COMMAND.unpack_from(command)
        last_number, result = self.sessions.get(client, (0, 0))
        if number <= last_number:
            return result
        result = 1
        if kind == CAS and self.values.get(key, 0) != expected:
            result = 0
        else:
            self.values[key] = value
        self.sessions[client] = (number, result)
        return result

    def snapshot(self) -> bytes:
        parts = [_COUNTS.pack(len(self.values), len(self.sessions))]
        parts += [_ROW.pack(key, value, 0) for key, value in sorted(self.values.items())]
        parts += [_ROW.pack(client, *self.sessions[client]) for client in sorted(self.sessions)]
        return b"".join(parts)

    def restore(self, data: bytes) -> None:
        values, sessions = _COUNTS.unpack_from(data)
        rows = list(_ROW.iter_unpack(data[_COUNTS.size :]))
        assert len(rows) == values + sessions, "the snapshot is incomplete"
        self.values = {key: value for key, value, _ in rows[:values]}
        self.sessions = {client: (number, result) for client, number, result in rows[values:]}
