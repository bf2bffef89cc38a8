"""Lets the simulator run a class with ``@quorate.command``, encoded as its real replicas encode it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, final

from quorate.replicated.classes import machine_of
from quorate.replicated.machine import Failure

__all__ = ["Raised", "SimulatedObject"]


@dataclass(frozen=True)
class Raised:
    """The result of a command that has raised an exception. Nodes agree if their exceptions have the same class."""

    kind: type[Exception]
    error: Exception = field(compare=False)


@final
class SimulatedObject:
    """A :class:`~quorate.testing.StateMachine` around an object with commands. It has the latest version."""

    def __init__(self, cls: Callable[[], Any]) -> None:
        self.machine = machine_of(cls)

    def apply(self, index: int, command: bytes) -> Any:
        result = self.machine.detach(self.machine.apply(index, command))
        return Raised(type(result.error), result.error) if isinstance(result, Failure) else result

    def snapshot(self) -> bytes:
        data = self.machine.snapshot()
        self.machine.check_snapshot(data)
        return data

    def restore(self, data: bytes) -> None:
        self.machine.restore(data, [])
